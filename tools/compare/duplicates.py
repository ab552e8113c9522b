"""The recipe ``dedup`` against the exact similarity of all pairs, in one process and in 16 tasks.

The corpora are templated conversations, short sums, source code and web pages, each with some edited copies.
The brute force splits words with a regular expression, and shares no code with the recipe.

    python -m tools.compare.duplicates                                          # 16 processes at most
    python -m tools.compare.duplicates --executor slurm --site local_cluster    # see slurm/local_cluster
"""

import gzip
import json
import random
import sys
import unicodedata
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np
import regex
from scipy import sparse
from tools.lib.program import Row, new_parser, new_row, report, shared_data, work_folder
from tools.lib.runs import manifest_checksums, print_versions, run_cli

import tokenmill

THRESHOLD = 0.75
NUM_TASKS = 16
TOLERANCE = 0.005
"""The regular expression leaves out rare cases, so similarities may differ a little."""
_LETTER = r"[[\p{L}\p{M}\p{N}_]--[\p{Han}\u3041-\u30ff\p{Thai}]]"
_PUNCTUATION = r"[[\p{Po}\p{Pi}\p{Pf}\p{Quotation_Mark}]--[#%&*/@\\§·]]"
_WORD = regex.compile(
    rf"(?V1){_LETTER}+|[\S--{_PUNCTUATION}]|{_PUNCTUATION}(?=[0-9=(])|(?<=[0-9])!|!(?={_LETTER})"
)
_FOLDED = {code: code - 0xFEE0 for code in range(0xFF01, 0xFF5F)} | dict.fromkeys(
    map(ord, "\xad\u200b\ufeff")
)


def read_texts(path: Path, key: str = "text") -> list[str]:
    """Return the texts of a file of compressed JSON lines."""
    with gzip.open(path) as file:
        return [row[key] for row in map(json.loads, file) if (row.get(key) or "").strip()]


def write_conversations(data: Path, rng: random.Random) -> list[str]:
    """Return real sentences, each behind one of a few long instructions, some with a choice of slots."""
    text = " ".join(read_texts(data / "text/wikitext2_valid.jsonl.gz"))
    sentences = [sentence for sentence in text.split(" . ") if 40 < len(sentence) < 300]
    instructions = [". ".join(rng.sample(sentences, count)) for count in (1, 2, 4, 6)]
    texts = [f"{rng.choice(instructions)}\n{sentence}" for sentence in rng.sample(sentences, 3000)]
    parts = rng.sample(sentences, 8)
    return texts + [" ".join(f"{part} option{rng.randrange(12)}" for part in parts) for _ in range(1500)]


def write_sums(data: Path, rng: random.Random) -> list[str]:
    """Return sums that differ in a number or an operator, and real problems of arithmetic."""
    forms = ("What is {} {} {}?", "Compute {} {} {} and explain each step of your work briefly.", "{}{}{}")
    texts = [
        rng.choice(forms).format(rng.randrange(30), rng.choice("+-*/<>"), rng.randrange(30))
        for _ in range(4000)
    ]
    return texts + read_texts(data / "eval/gsm8k_train_first2000.jsonl.gz", "question")


def make_corpora(data: Path) -> Iterator[tuple[str, list[str]]]:
    """Yield the name and the texts of each corpus."""
    rng = random.Random(0)
    corpora = {
        "conversations": write_conversations(data, rng),
        "sums": write_sums(data, rng),
        "code": read_texts(data / "dedup/code_django_docs.jsonl.gz")
        + read_texts(data / "code/code.jsonl.gz"),
        "pages": read_texts(data / "dedup/rustdocs_docs.jsonl.gz")
        + read_texts(data / "extraction_gold.jsonl.gz", "gold_text"),
    }
    for name, texts in corpora.items():
        for _ in range(len(texts) // 3):  # a copy may be edited again, which makes chains
            words = rng.choice(texts).split(" ")
            for _ in range(int(len(words) * rng.choice((0, 0.005, 0.02)))):
                words[rng.randrange(len(words))] = rng.choice(words)
            texts.append(" ".join([*words, *rng.choices(("thanks", "2027", "edited"), k=rng.randrange(3))]))
        rng.shuffle(texts)
        yield name, texts


def compute_similarities(texts: list[str]) -> Any:
    """Return the Jaccard similarity of the word 5-grams of all pairs of texts, as a dense matrix."""
    columns: dict[tuple[str, ...], int] = {}
    indices: list[int] = []
    ends = [0]
    for text in texts:
        words = _WORD.findall(unicodedata.normalize("NFC", text).translate(_FOLDED).lower()) or [text]
        ngrams = {tuple(words[start : start + 5]) for start in range(max(1, len(words) - 4))}
        indices += (columns.setdefault(ngram, len(columns)) for ngram in ngrams)
        ends.append(len(indices))
    matrix = sparse.csr_matrix((np.ones(len(indices), np.float32), indices, ends))
    shared = (matrix @ matrix.T).toarray()
    sizes = shared.diagonal()
    return shared / (sizes[:, None] + sizes - shared)


def check_corpus(name: str, texts: list[str], dropped: dict[str, dict[str, Any]]) -> Iterator[Row]:
    """Yield the rows of one corpus. ``dropped`` has the metadata of the dropped documents by their ids."""
    similarities = compute_similarities(texts)
    is_kept = np.array([f"{name}-{index}" not in dropped for index in range(len(texts))])
    num_wrong = 0
    for index in np.flatnonzero(~is_kept):
        metadata = dropped[f"{name}-{index}"]
        corpus, _, number = metadata["duplicate_of"].partition("-")
        if corpus != name:
            continue  # two corpora may share a text, such as a licence
        similarity = similarities[index, int(number)]
        is_recorded = abs(similarity - metadata["duplicate_similarity"]) <= TOLERANCE
        num_wrong += not (is_kept[int(number)] and similarity >= THRESHOLD - TOLERANCE and is_recorded)
    yield new_row(f"{name}: dropped of {len(texts):,}", int((~is_kept).sum()), "documents", at_least=1)
    yield new_row(
        f"{name}: dropped without the recorded, similar survivor", num_wrong, "documents", at_most=0
    )
    for lowest, limit in ((0.9, 99), (THRESHOLD, 70)):
        pairs = np.argwhere(np.triu(similarities > lowest, 1))
        share = 100 * (1 - is_kept[pairs].all(axis=1).mean())
        title = f"{name}: of {len(pairs):,} pairs above {lowest}, lose a member"
        yield new_row(title, round(float(share), 2), "%", at_least=limit)


def run_dedup(work: Path, name: str, *flags: str) -> Path:
    """Run the recipe with many shards in each job, and return its folder."""
    shard_bytes = (work / "corpus.jsonl").stat().st_size // NUM_TASKS
    settings = [
        f"{job}.sharding.target_bytes={shard_bytes}" for job in ("signatures", "dedup_ngrams", "dedup")
    ]
    settings += [f"{job}.sharding.count={NUM_TASKS}" for job in ("buckets", "dedup_matches")]
    sharding = [] if name == "whole" else [f"--set=jobs.{setting}" for setting in settings]
    run_cli("run", "dedup", "--data", work / "corpus.jsonl", "--run-dir", work / name, *sharding, *flags)
    return work / name


def read_dropped(run: Path) -> dict[str, dict[str, Any]]:
    """Return the metadata of a run's dropped documents by their ids."""
    return {document.id: document.metadata for document in tokenmill.read_documents(f"{run}:dedup.rejected")}


def main() -> int:
    """Deduplicate all corpora together in three ways, and compare the results."""
    parser = new_parser(__doc__)
    parser.add_argument("--data", type=Path, default=shared_data(), help="has text, eval, code and dedup")
    parser.add_argument("--work", type=Path, help="folder to keep the runs in")
    parser.add_argument(
        "--executor", default="processes", help="of the run in 16 tasks (default: %(default)s)"
    )
    parser.add_argument("--site", help="site of the slurm executor")
    options = parser.parse_args()
    print_versions()
    corpora = dict(make_corpora(options.data))
    with work_folder(options.work) as work:
        with (work / "corpus.jsonl").open("w") as file:
            for name, texts in corpora.items():
                rows = ({"id": f"{name}-{index}", "text": text} for index, text in enumerate(texts))
                file.writelines(json.dumps(row) + "\n" for row in rows)
        dropped = read_dropped(run_dedup(work, "whole", "--executor=local"))
        alone = run_dedup(work, "alone", "--executor=local")
        site = [f"--site={options.site}"] if options.site else []
        jobs = ("signatures", "buckets", "dedup_ngrams", "dedup_matches", "dedup")
        tasks = [f"--set=jobs.{job}.resources.tasks={NUM_TASKS}" for job in jobs]
        parallel = run_dedup(work, "parallel", f"--executor={options.executor}", *site, *tasks)
        files = [
            {item for job in jobs for item in manifest_checksums(run, job).items()}
            for run in (alone, parallel)
        ]
        in_shards = read_dropped(parallel)
    num_changed = sum(dropped.get(key) != in_shards.get(key) for key in dropped | in_shards)
    results = [row for name, texts in corpora.items() for row in check_corpus(name, texts, dropped)]
    results += [
        new_row(
            f"of {len(files[0])} files, differ in {NUM_TASKS} tasks", len(files[0] ^ files[1]), "", at_most=0
        ),
        new_row("dropped otherwise with other shards", num_changed, "documents", at_most=0),
    ]
    return report("duplicates", results, table=True)


if __name__ == "__main__":
    sys.exit(main())
