"""Plant the items of public benchmarks in real text, and compare what we and datatrove find and drop.

    python -m tools.compare.contamination                      # the benchmarks of the test data
    python -m tools.compare.contamination --benchmarks FOLDER  # also those of `BENCHMARKS` in the folder

Each benchmark has an index of its own, built from its file without any option. A planted item counts as found
if its document is dropped. The other problems are those of the training set, except any that have the same
question as a test item. MBPP's training set also repeats test tasks in other words, so its figure is printed
with and without those of `MBPP_REPEATS`. Each second row of the test set is also left out of a second index,
and these rows stand for the training set where there is none. datatrove runs with its default 12-grams, and
with `find_query_ngrams`, without which it does not look for questions.

The folder takes these files from GitHub:

    gsm8k.jsonl, gsm8k_train.jsonl   openai/grade-school-math: test.jsonl, train.jsonl
    TruthfulQA.csv                   sylinrl/TruthfulQA
    HumanEval.jsonl.gz               openai/human-eval
    mbpp.jsonl                       google-research/google-research
    mt_bench.jsonl                   lm-sys/FastChat: mt_bench/question.jsonl
    mgsm_zh.tsv, mgsm_th.tsv         google-research/url-nlp
    SVAMP.json, svamp_train.csv      arkilpatel/SVAMP: SVAMP.json, data/mawps-asdiv-a_svamp/train.csv
    math_train.jsonl                 sangsq/RL-power-sampling: data/math/train.jsonl, a copy of MATH's
    NAME_train.json                  AGI-Edgerunners/LLM-Adapters: dataset/NAME/train.json, for ARC-Easy,
                                     ARC-Challenge, hellaswag, openbookqa, piqa, social_i_qa and winogrande
    cruxeval.jsonl                   facebookresearch/cruxeval
    NQ-open.{dev,train}.jsonl        google-research-datasets/natural-questions
    logical_deduction_five_objects.json
                                     suzgunmirac/BIG-Bench-Hard
"""

import csv
import gzip
import itertools
import json
import random
import re
import sys
import textwrap
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from tools.lib.corpus import crawl_texts
from tools.lib.extraction_pages import read_other_types
from tools.lib.program import Row, new_parser, new_row, report, shared_data

from tokenmill.data.contamination.index import build_index
from tokenmill.data.contamination.items import item_of
from tokenmill.data.contamination.search import count_covered_words, discount_shared_words, find_items

Record = dict[str, Any]
Judge = Callable[[Sequence[str]], list[bool]]
"""A function that returns for each document of a corpus whether it is dropped."""

NUM_REAL_DOCUMENTS = 20_000
PAGE_CHARACTERS = 1_500
MAX_PLANTED_ITEMS = 500
LIMITS: dict[str, dict[str, Any]] = {
    "question of 15 words, alone": {"at_least": 97},
    "question of 6 words, with its answer": {"at_least": 97},
    "25 words, with a word inserted per ten": {"at_least": 90},
    "25 words, with other numbers": {"at_least": 90},
    "25 words, with other names and numbers": {"at_least": 90},
    "answer of 20 words, alone": {"at_least": 90},
    "answer of 25 words, with other numbers": {},
    "training set": {"at_most": 1},
    "training set, with its repeats of test items": {},
    "other half of the test set": {"at_most": 1},
    "real documents": {"at_most": 0.1},
}
"""The share of each kind of document that may or must be dropped, in percent."""
FILLERS = ("really", "also", "then", "indeed", "just", "basically", "now", "quite")
NAMES = ("Olu", "Marek", "Priya", "Ingrid", "Tomas", "Keiko", "Farid", "Noor")
MBPP_REPEATS = {
    538: 310,
    584: 440,
    608: 67,
    649: 170,
    653: 174,
    673: 439,
    841: 296,
    842: 29,
    896: 487,
    922: 415,
    928: 427,
}
"""The test task that a training task repeats, by their ids.

The list is model-labelled. Only tasks that resemble a test task were read, so there may be further repeats.
"""


@dataclass(frozen=True)
class Benchmark:
    """A benchmark's file, and how a page would quote one of its rows. The matcher sees only the rows."""

    file: str
    question: Callable[[Record], str]
    answer: Callable[[Record], str]
    training_file: str = ""
    training_problem: Callable[[Record], tuple[str, str]] | None = None
    """Returns the question and the answer of a training row, if its columns differ from a test row's."""
    is_test: Callable[[Record], bool] = lambda _: True
    """For a file that holds the training set too."""
    repeats: Collection[int] = ()
    """The ``task_id`` of each training row that is a test problem in other words."""
    characters_per_word: float = 0
    """For a script without spaces."""


def fill(template: str) -> Callable[[Record], str]:
    """Return a function that fills a template with the fields of a row."""
    return template.format_map


def labelled_choice(row: Record) -> str:
    """Return the right choice of a row of ARC."""
    return str(row["choices"]["text"][row["choices"]["label"].index(row["answerKey"])])


def parse_prompt(row: Record) -> tuple[str, str]:
    """Return the question and the right choice of a row of LLM-Adapters, which has both in one prompt."""
    prompt = row["instruction"].partition(": ")[2].rpartition("Answer format:")[0]
    question, *choices = re.split(r"\s(?:Answer|Solution|Option|Ending)\d: ", prompt)
    return question.strip(), choices[int(row["answer"][-1]) - 1].strip()


def parse_hellaswag_prompt(row: Record) -> tuple[str, str]:
    """Return the context without the name of its activity, and the right ending."""
    question, answer = parse_prompt(row)
    return question.partition(": ")[2], answer


def fill_numbers(row: Record) -> tuple[str, str]:
    """Return the question and the answer of a row of SVAMP's training set, which lists the numbers apart."""
    numbers = [number.removesuffix(".0") for number in row["Numbers"].split()]
    question = re.sub(r"number(\d+)", lambda slot: numbers[int(slot[1])], row["Question"])
    return question, row["Answer"].removesuffix(".0")


BENCHMARKS = {
    # In the folder of --benchmarks.
    "gsm8k": Benchmark("gsm8k.jsonl", fill("{question}"), fill("{answer}"), "gsm8k_train.jsonl"),
    "truthfulqa": Benchmark("TruthfulQA.csv", fill("{Question}"), fill("{Best Answer}")),
    "humaneval": Benchmark("HumanEval.jsonl.gz", fill("{prompt}"), fill("{canonical_solution}")),
    "mt-bench": Benchmark("mt_bench.jsonl", fill("{turns[0]}"), lambda row: row.get("reference", [""])[0]),
    "mgsm-zh": Benchmark("mgsm_zh.tsv", fill("{question}"), fill("{answer}"), characters_per_word=1.6),
    "mgsm-th": Benchmark("mgsm_th.tsv", fill("{question}"), fill("{answer}"), characters_per_word=4.2),
    "mbpp": Benchmark(
        "mbpp.jsonl",
        fill("{text}"),
        fill("{code}"),
        "mbpp.jsonl",
        is_test=lambda row: 11 <= row["task_id"] <= 510,
        repeats=MBPP_REPEATS,
    ),
    "svamp": Benchmark(
        "SVAMP.json", fill("{Body} {Question}"), fill("{Answer:g}"), "svamp_train.csv", fill_numbers
    ),
    "cruxeval": Benchmark("cruxeval.jsonl", fill("{code}"), fill("assert f({input}) == {output}")),
    "nq-open": Benchmark("NQ-open.dev.jsonl", fill("{question}"), fill("{answer[0]}"), "NQ-open.train.jsonl"),
    "bbh-deduction": Benchmark(
        "logical_deduction_five_objects.json",
        lambda row: row["input"].partition("\nOptions:")[0],
        lambda row: row["input"].partition(row["target"])[2].partition("\n")[0].strip(),
    ),
    # In the test data. All training sets but MMLU's are in the folder of --benchmarks.
    "math500": Benchmark("math500.jsonl.gz", fill("{problem}"), fill("{solution}"), "math_train.jsonl"),
    "mmlu": Benchmark(
        "suite/mmlu.validation.jsonl.gz",
        fill("{question}"),
        lambda row: row["choices"][row["answer"]],
        "suite/mmlu.dev.jsonl.gz",
    ),
    "arc": Benchmark(
        "suite/arc_easy.validation.jsonl.gz",
        fill("{question}"),
        labelled_choice,
        "ARC-Easy_train.json",
        parse_prompt,
    ),
    "arc-challenge": Benchmark(
        "suite/arc_challenge.validation.jsonl.gz",
        fill("{question}"),
        labelled_choice,
        "ARC-Challenge_train.json",
        parse_prompt,
    ),
    "openbookqa": Benchmark(
        "suite/openbookqa.validation.jsonl.gz",
        fill("{question_stem}"),
        labelled_choice,
        "openbookqa_train.json",
        parse_prompt,
    ),
    "piqa": Benchmark(
        "suite/piqa.validation.jsonl.gz",
        fill("{goal}"),
        lambda row: row[f"sol{int(row['label']) + 1}"],
        "piqa_train.json",
        parse_prompt,
    ),
    "siqa": Benchmark(
        "suite/siqa.validation.jsonl.gz",
        fill("{context} {question}"),
        lambda row: row["answer" + "ABC"[int(row["label"]) - 1]],
        "social_i_qa_train.json",
        parse_prompt,
    ),
    "winogrande": Benchmark(
        "suite/winogrande.validation.jsonl.gz",
        fill("{sentence}"),
        lambda row: row[f"option{row['answer']}"],
        "winogrande_train.json",
        parse_prompt,
    ),
    "hellaswag": Benchmark(
        "suite/hellaswag.validation.jsonl.gz",
        fill("{ctx}"),
        lambda row: row["endings"][int(row["label"])],
        "hellaswag_train.json",
        parse_hellaswag_prompt,
    ),
    "ifeval": Benchmark("ifeval.jsonl.gz", fill("{prompt}"), fill("")),
}


def read_rows(path: Path) -> list[Record]:
    """Return the rows of a file of JSON, JSON lines or CSV, or of a TSV file of questions and answers."""
    data = path.read_bytes()
    if path.suffix == ".json":
        rows = json.loads(data)
        return list(rows["examples"] if isinstance(rows, dict) else rows)  # as in BIG-Bench Hard
    lines = (gzip.decompress(data) if path.suffix == ".gz" else data).decode("utf-8-sig").split("\n")
    if path.suffix == ".tsv":
        return list(csv.DictReader(lines, ["question", "answer"], delimiter="\t", quoting=csv.QUOTE_NONE))
    return list(csv.DictReader(lines) if path.suffix == ".csv" else map(json.loads, filter(None, lines)))


def read_real_documents(data: Path) -> list[str]:
    """Return web pages, and prose and code in pieces of the length of a page."""
    pages = [text for _, text in crawl_texts(data)] + [page.gold for page in read_other_types(data)]
    files = [*sorted(data.glob("text/*.jsonl.gz")), data / "code/code.jsonl.gz"]
    pieces = [
        row["text"][start : start + PAGE_CHARACTERS]
        for path in files
        for row in read_rows(path)
        for start in range(0, len(row["text"]), PAGE_CHARACTERS)
    ]
    random.Random(0).shuffle(pieces)
    return [*filter(None, pages), *pieces][:NUM_REAL_DOCUMENTS]


def change_numbers(text: str, chance: random.Random) -> str:
    """Return a text in which each number is a little larger."""
    return re.sub(r"\d+", lambda number: str(int(number[0]) + chance.randint(1, 9)), text)


def list_forms(row: Record, benchmark: Benchmark, chance: random.Random) -> Iterator[tuple[str, str]]:
    """Yield each form in which a row is planted, with its name in ``LIMITS``."""
    question = benchmark.question(row)
    answer = benchmark.answer(row)
    words = question.split()
    if benchmark.characters_per_word:
        words = textwrap.wrap("".join(words), round(10 * benchmark.characters_per_word))
        num_words = len("".join(words)) / benchmark.characters_per_word
        inserted = "".join(word + chance.choice(question) * 2 for word in words)
    else:
        num_words = len(words)
        inserted = " ".join(
            f"{word} {chance.choice(FILLERS)}" if number % 10 == 9 else word
            for number, word in enumerate(words)
        )
    if num_words >= 15:
        yield "question of 15 words, alone", chance.choice([question, textwrap.fill(question.upper(), 60)])
    if num_words >= 6 and answer:
        yield "question of 6 words, with its answer", f"Q: {question}\nA: {answer}"
    if num_words >= 25:
        yield "25 words, with a word inserted per ten", inserted
        renumbered = change_numbers(question, chance)
        if renumbered != question:
            yield "25 words, with other numbers", renumbered
        # A name is a capitalised word that occurs inside a sentence.
        if names := set(re.findall(r"(?<=[a-z,] )[A-Z][a-z]+\b", question)):
            renamed = re.sub(rf"\b({'|'.join(sorted(names))})\b", lambda _: chance.choice(NAMES), renumbered)
            yield "25 words, with other names and numbers", renamed
    answer = re.sub("<<.*?>>", "", answer)  # GSM8K's marks for a calculator
    if len(answer.split()) >= 20:
        yield "answer of 20 words, alone", answer
    renumbered = change_numbers(answer, chance)
    if len(answer.split()) >= 25 and renumbered != answer:
        yield "answer of 25 words, with other numbers", renumbered


def build_ours(rows: Sequence[Record], _benchmark: Benchmark) -> Judge:
    """Return a judge that does what the three jobs of a decontamination do."""
    index = build_index([item_of(row, task="test", number=number) for number, row in enumerate(rows, 1)])

    def judge(texts: Sequence[str]) -> list[bool]:
        counts: Counter[int] = Counter()
        for text in texts:
            count_covered_words(index, text, counts)
        discounted = discount_shared_words(index, counts)
        return [bool(find_items(discounted, text)) for text in texts]

    return judge


def build_peer(rows: Sequence[Record], benchmark: Benchmark) -> Judge:
    """Return a judge that runs datatrove's filter."""
    from datatrove.data import Document
    from datatrove.pipeline.decont import NGramsDecontConfig, NGramsDecontFilter, NGramsDecontIndexer
    from datatrove.utils.hashing import HashConfig

    # Its default hash fails with newer releases of xxhash.
    config = NGramsDecontConfig(find_query_ngrams=True, hash_config=HashConfig(hash_fc="sha1"))
    block = NGramsDecontFilter("unused", config=config)
    # The indexer's constructor needs lighteval. Its hashing needs only attributes that the filter has too.
    block._index_hashes = {
        value: "test"
        for row in rows
        for value in NGramsDecontIndexer.compute_hashes(block, benchmark.answer(row), benchmark.question(row))
    }
    return lambda texts: [block.filter(Document(text=text, id="")) is not True for text in texts]


def split_rows(benchmark: Benchmark, rows: Sequence[Record]) -> tuple[list[Record], list[Record]]:
    """Divide rows in two. Rows with one question stay together, as do HellaSwag's rows of one video."""
    sources = [row.get("source_id", benchmark.question(row)) for row in rows]
    test_sources = set(list(dict.fromkeys(sources))[::2])
    is_test = [source in test_sources for source in sources]
    return list(itertools.compress(rows, is_test)), [
        row for row, test in zip(rows, is_test, strict=True) if not test
    ]


def find_file(name: str, folders: Sequence[Path]) -> Path | None:
    """Return the file of this name in the first folder that has one."""
    return next((folder / name for folder in folders if (folder / name).is_file()), None)


def list_other_problems(benchmark: Benchmark, rows: Sequence[Record], others: Sequence[Record]) -> list[str]:
    """Return the texts of the rows ``others``, without those that have the question of one of ``rows``."""
    problems = [(benchmark.question(row), benchmark.answer(row)) for row in others]
    return join_problems(problems, set(map(benchmark.question, rows)))


def list_training_problems(
    benchmark: Benchmark, rows: Sequence[Record], training_rows: Sequence[Record]
) -> list[str]:
    """Return the texts of the training problems, without those that have the question of one of ``rows``."""
    if benchmark.training_problem is None:
        return list_other_problems(benchmark, rows, training_rows)
    return join_problems(map(benchmark.training_problem, training_rows), set(map(benchmark.question, rows)))


def join_problems(problems: Iterable[tuple[str, str]], test_questions: set[str]) -> list[str]:
    """Return a text for each question and answer, unless the question is a test question."""
    return [f"{question}\n{answer}" for question, answer in problems if question not in test_questions]


def measure(
    build: Callable[[Sequence[Record], Benchmark], Judge],
    benchmark: Benchmark,
    folders: Sequence[Path],
    real: list[str],
) -> dict[str, list[bool]]:
    """Return whether each document was dropped, by the kind of the document. It is empty without the file."""
    path = find_file(benchmark.file, folders)
    if path is None:
        return {}
    rows = list(filter(benchmark.is_test, read_rows(path)))
    chance = random.Random(0)
    english = [text for text in real if text.isascii() and " the " in text]
    corpus = [("real documents", text) for text in real]
    for row in chance.sample(rows, min(len(rows), MAX_PLANTED_ITEMS)):
        for kind, text in list_forms(row, benchmark, chance):
            corpus.append(
                (kind, f"{chance.choice(english)[:400]}\n\n{text}\n\n{chance.choice(english)[:400]}")
            )
    judge = build(rows, benchmark)
    dropped = defaultdict(list)
    for (kind, _), is_dropped in zip(corpus, judge([text for _, text in corpus]), strict=True):
        dropped[kind].append(is_dropped)

    if training_path := find_file(benchmark.training_file, folders):
        training_rows = read_rows(training_path)
        other_rows = [row for row in training_rows if row.get("task_id") not in benchmark.repeats]
        dropped["training set"] = judge(list_training_problems(benchmark, rows, other_rows))
        if benchmark.repeats:
            texts = list_training_problems(benchmark, rows, training_rows)
            dropped["training set, with its repeats of test items"] = judge(texts)
    half, other_half = split_rows(benchmark, rows)
    dropped["other half of the test set"] = build(half, benchmark)(
        list_other_problems(benchmark, half, other_half)
    )
    return dropped


def compare(name: str, folders: Sequence[Path], real: list[str], *, num_peer_documents: int) -> Iterator[Row]:
    """Yield a row for each kind of document of a benchmark."""
    ours = measure(build_ours, BENCHMARKS[name], folders, real)
    peer = (
        measure(build_peer, BENCHMARKS[name], folders, real[:num_peer_documents])
        if num_peer_documents
        else {}
    )
    # Half of the test set has a limit only where it stands for the training set.
    limits = {**LIMITS, "other half of the test set": {}} if "training set" in ours else LIMITS
    for kind, limit in limits.items():
        if dropped := ours.get(kind):
            peer_share = round(100 * sum(peer[kind]) / len(peer[kind]), 2) if peer else None
            share = 100 * sum(dropped) / len(dropped)
            yield new_row(
                f"{name}, {kind}", share, f"% of {len(dropped)} dropped", 3, peer=peer_share, **limit
            )


def main() -> int:
    """Compare on each benchmark whose file exists."""
    parser = new_parser(__doc__)
    parser.add_argument("--benchmarks", type=Path, help="a folder with further benchmarks")
    parser.add_argument("--only", nargs="+", choices=list(BENCHMARKS), default=list(BENCHMARKS))
    parser.add_argument(
        "--peer-documents",
        type=int,
        default=1000,
        help="real documents for datatrove, which is slow; 0: no peer",
    )
    options = parser.parse_args()
    real = read_real_documents(shared_data())
    rows: list[Row] = []
    folders = list(filter(None, [shared_data() / "eval", options.benchmarks]))
    for name in options.only:
        rows += compare(name, folders, real, num_peer_documents=options.peer_documents)
    return report("contamination", rows, table=True)


if __name__ == "__main__":
    sys.exit(main())
