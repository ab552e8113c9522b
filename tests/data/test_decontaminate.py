"""Decontamination by n-grams, as in published recipes, agrees with a naive search."""

import functools
import gzip
import hashlib
import itertools
import json
import random
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import numpy as np
import pyarrow
import pyarrow.parquet
import pytest

from tokenmill.data.contamination.index import IndexedItem
from tokenmill.data.contamination.ngrams import NgramIndex, write_ngram_index
from tokenmill.data.decontaminate import Decontaminate, DecontaminateConfig
from tokenmill.data.decontaminate_jobs import (
    DecontaminateJobConfig,
    NgramIndexConfig,
    TaskConfig,
    run_filter,
    run_index,
)
from tokenmill.data.document import Document
from tokenmill.data.readers import ReaderConfig, read_documents
from tokenmill.data.words import normalise
from tokenmill.errors import ConfigError, FormatError, InputError, VersionError
from tokenmill.run_folder.jobs.job import Piece, Task

Whole = Callable[..., tuple[Piece, ...]]
PortFiles = Callable[[Task, str], list[Path]]
MakeTask = Callable[..., Task]
MakeIndex = Callable[..., Path]

by_ngrams = functools.partial(NgramIndexConfig, ngram_words=12)

QUESTION = "Which of these two rivers, the Rhine or the Elbe, is longer than 1,000 kilometres in all?"
ITEMS = [
    {
        "id": "q1",
        "question": QUESTION,
        "choices": {"text": ["the Rhine", "the Elbe, which ends near Cuxhaven"]},
    },
    {"id": "q2", "question": "Too short to be found?", "choices": {"text": ["Yes", "No"]}},
]


@pytest.fixture
def make_index(make_task: MakeTask, port_files: PortFiles, whole: Whole, tmp_path: Path) -> MakeIndex:
    """The path of an index of items."""
    numbers = itertools.count()

    def make(items: object = ITEMS, config: NgramIndexConfig | None = None, **inputs: Path) -> Path:
        path = tmp_path / "rivers.test.jsonl.gz"
        assert isinstance(items, list)
        path.write_bytes(gzip.compress("".join(json.dumps(item) + "\n" for item in items).encode()))
        more = {name: whole(file) for name, file in inputs.items()}
        task = make_task(f"index{next(numbers)}", items=whole(path), **more)
        run_index(config or by_ngrams(), task)
        return port_files(task, "index")[0]

    return make


def judge(index: Path, text: str, **settings: object) -> tuple[str | None, Document]:
    block = Decontaminate(DecontaminateConfig(index_path=str(index), **settings))  # type: ignore[arg-type] # by name
    document = Document(id="d", text=text)
    return block.judge(document), document


@pytest.mark.not_quick
def test_decontamination_matches_12_word_ngrams_ignoring_case_and_number_values(
    make_index: MakeIndex,
) -> None:
    index = make_index()
    shouted = "Intro. " + QUESTION.upper().replace("1,000", "27") + " End."
    reason, document = judge(index, shouted)
    assert reason == "contaminated"
    assert document.metadata["contaminated_by"] == "rivers/q1"
    assert document.metadata["contaminated_ngrams"] == len(normalise(QUESTION).split()) - 11
    assert document.metadata["contaminated_ngram"].startswith("WHICH OF THESE")
    words = QUESTION.split()
    assert judge(index, " ".join(words[:11]))[0] is None
    assert judge(index, " ".join(words[2:14]))[0] == "contaminated"
    assert judge(index, " ".join([*words[:8], "very", *words[8:]]))[0] is None
    assert judge(index, "Too short to be found? Yes")[0] is None
    assert judge(index, "")[0] is None
    assert judge(index, QUESTION, min_ngrams=7)[0] is None


def test_decontamination_mask_replaces_only_the_text_shared_with_an_eval_item(make_index: MakeIndex) -> None:
    reason, document = judge(
        make_index(), f"Before it. {QUESTION} After it.", action="mask", replacement="[…]"
    )
    assert reason is None
    assert document.text == "Before it. […] After it."
    assert document.metadata["contaminated_by"] == "rivers/q1"
    assert judge(make_index(), QUESTION, action="mask")[0] == "contaminated"


def test_decontamination_without_evaluation_sets_builds_an_empty_index(
    make_task: MakeTask, port_files: PortFiles
) -> None:
    task = make_task("none")
    with pytest.raises(InputError, match="no such input"):
        run_index(by_ngrams(), task)
    task.job = replace(task.job, inputs={"items": "evaluation_sets"})
    run_index(by_ngrams(), task)
    [index] = port_files(task, "index")
    assert len(NgramIndex(str(index)).ngrams) == 0
    reason, document = judge(index, QUESTION)
    assert (reason, document.metadata) == (None, {})


def test_ngrams_span_question_and_answer_only_if_a_template_joins_the_fields(make_index: MakeIndex) -> None:
    """Words of a question and of an answer in a row are found only where a text joins them."""
    overlap = "is longer than 1,000 kilometres in all? the Elbe, which ends near Cuxhaven"
    assert judge(make_index(), overlap)[0] is None
    joined = TaskConfig(files="rivers*", name="waters", texts=("{question} {choices.text}",))
    reason, document = judge(make_index(config=by_ngrams(tasks=(joined,))), overlap)
    assert (reason, document.metadata["contaminated_by"]) == ("contaminated", "waters/q1")
    answers = TaskConfig(texts=("{choices.text}",))
    with pytest.raises(InputError, match="long and distinct enough"):
        make_index(config=by_ngrams(tasks=(answers,)))


@pytest.mark.not_quick
def test_chinese_eval_item_is_masked_when_its_task_language_is_chinese(make_index: MakeIndex) -> None:
    pytest.importorskip("rjieba", reason="pip install 'tokenmill[languages]' for words of Chinese")
    question = "河流经过老城，春天淹没低处的田野，人们从第一座磨坊时起就筑墙。"
    index = make_index([{"q": question}], by_ngrams(tasks=(TaskConfig(language="zh"),)))
    block = Decontaminate(DecontaminateConfig(index_path=str(index), action="mask", replacement="…"))
    document = Document(id="d", text=f"前面的话。{question}后面的话。", metadata={"language": "zh"})
    assert block.judge(document) is None
    assert document.text.startswith("前面的话。…")
    assert document.text.endswith("。后面的话。")
    assert document.metadata["contaminated_by"] == "rivers/row 1"


def test_ngram_index_omits_allowlisted_ngrams_and_those_shared_by_many_items(
    make_index: MakeIndex, tmp_path: Path
) -> None:
    form = "Which of the following sentences says best what the text above is about, as a whole:"
    items = [{"question": f"{form} number {letter}"} for letter in ("one", "two", "three", "four")]
    index = NgramIndex(str(make_index(items, by_ngrams(max_items=3))))
    assert judge(make_index(items, by_ngrams(max_items=3)), form)[0] is None
    assert judge(make_index(items, by_ngrams(max_items=4)), form)[0] == "contaminated"
    assert len(index.ngrams) == 4
    assert [item.id for item in index.items] == ["row 1", "row 2", "row 3", "row 4"]
    allowed = tmp_path / "allowed.txt"
    allowed.write_text(f"{form}\n")
    assert judge(make_index(items, by_ngrams(allowed="allowed"), allowed=allowed), form)[0] is None


def test_decontamination_job_drops_the_same_documents_as_a_naive_ngram_search(
    make_index: MakeIndex, make_task: MakeTask, whole: Whole, port_files: PortFiles, tmp_path: Path
) -> None:
    chance = random.Random(0)

    def words(count: int) -> str:
        return " ".join(chance.choice(["a-b", "Cé", "x.", "7", *"defghijklm"]) for _ in range(count))

    # Make random evaluation items, and documents that quote longer and longer prefixes of them.
    items = [{"q": words(chance.randrange(5, 14))} for _ in range(60)]
    texts = [words(chance.randrange(40)) + " " + items[i]["q"][: i // 2] + " " + words(9) for i in range(60)]
    config = by_ngrams(ngram_words=5, max_items=0)

    # Find the clean documents by a naive search for the items' 5-grams.
    known = {
        tuple(found[start : start + 5])
        for item in items
        for found in [normalise(item["q"]).split()]
        for start in range(len(found) - 4)
    }
    wanted = []
    for text in texts:
        found = normalise(text).split()
        if not any(tuple(found[start : start + 5]) in known for start in range(len(found))):
            wanted.append(text)

    # The job keeps exactly these documents.
    path = tmp_path / "documents.jsonl"
    path.write_text("".join(json.dumps({"text": text}) + "\n" for text in texts))
    task = make_task("filter", documents=whole(path), index=whole(make_index(items, config)))
    run_filter(DecontaminateJobConfig(), task)
    kept = [document.text for document in read_documents(whole(*port_files(task, "documents")))]
    assert kept == wanted
    assert 5 < len(kept) < 55

    # The report and the counters account for the dropped documents.
    figures = {figure["title"]: figure for figure in task.report.figures}
    assert figures["Documents that contain evaluation items"]["rows"] == [["rivers", 60 - len(kept)]]
    _, _, begins, shown = figures["Items and documents side by side"]["rows"][0]
    assert begins
    assert shown
    assert task.counters.values["decontaminate/dropped/contaminated"] == 60 - len(kept)


def test_ngram_index_file_matches_golden_bytes_and_damage_is_detected(tmp_path: Path) -> None:
    """Version 1, byte by byte."""
    path = tmp_path / "a.ngrams"
    ngrams = np.array([5, 1 << 63], np.uint64)
    with path.open("wb") as file:
        write_ngram_index(
            file,
            ngrams,
            np.array([1, 0], np.uint32),
            [IndexedItem(task="t", id="1", text="é")] * 2,
            ngram_words=12,
        )
    data = path.read_bytes()
    body = b"".join((ngrams.tobytes(), b"\1\0\0\0\0\0\0\0", b"\1\0\0\0\1\0\0\0"))
    names = '[["t","1","é"],["t","1","é"]]'.encode()
    counts = b"".join(n.to_bytes(8, "little") for n in (2, 2, 64, len(names)))
    head = b"TMNGRAMS\1\0\0\0\x0c\0\0\0" + counts + hashlib.sha256(body + names).digest()
    assert data == head.ljust(128, b"\0") + body + names
    index = NgramIndex(str(path))
    assert [index.owners.tolist(), [item.text for item in index.items]] == [[1, 0], ["é", "é"]]
    for broken, error, message in (
        (data[:-1], FormatError, "truncated"),
        (data[:130] + b"x" + data[131:], FormatError, "damaged"),
        (data[:8] + b"\2" + data[9:], VersionError, "another version"),
        (b"", FormatError, "n-gram index"),
    ):
        path.write_bytes(broken)
        with pytest.raises(error, match=message):
            NgramIndex(str(path))


def test_decontamination_rejects_invalid_config_unreadable_items_and_a_missing_index(
    make_index: MakeIndex, make_task: MakeTask, whole: Whole, tmp_path: Path
) -> None:
    with pytest.raises(ConfigError, match="ngram_words"):
        make_index(config=by_ngrams(ngram_words=-1))
    with pytest.raises(ConfigError, match="not match the file pattern of any evaluation set"):
        make_index(config=by_ngrams(tasks=(TaskConfig(files="lakes*"),)))
    with pytest.raises(ConfigError, match=r"lacks a field[\s\S]*answer"):
        make_index(config=by_ngrams(tasks=(TaskConfig(texts=("{answer}",)),)))
    broken = tmp_path / "broken.jsonl"
    broken.write_text("{\n")
    with pytest.raises(InputError, match=r"rows cannot be read[\s\S]*broken.jsonl at 0"):
        run_index(by_ngrams(), make_task("index", items=whole(broken)))
    with pytest.raises(InputError, match="exactly one index"):
        run_filter(
            DecontaminateJobConfig(), make_task("filter", documents=whole(broken), index=whole(broken))
        )
    with pytest.raises(ConfigError, match="needs an index"):
        Decontaminate(DecontaminateConfig())
    with pytest.raises(InputError, match="is missing"):
        Decontaminate(DecontaminateConfig(index_path=str(tmp_path / "none.ngrams")))


def test_index_of_piqa_and_openbookqa_flags_a_quoted_item_but_not_unrelated_text(
    make_task: MakeTask, port_files: PortFiles, whole: Whole, shared_data: Path
) -> None:
    files = [
        shared_data / "eval" / "suite" / f"{name}.validation.jsonl.gz" for name in ("piqa", "openbookqa")
    ]
    tasks = (
        TaskConfig(files="piqa*", texts=("{goal} {sol1}", "{goal} {sol2}")),
        TaskConfig(files="openbookqa*", texts=("{question_stem} {choices.text}",)),
    )
    task = make_task("index", items=whole(*files))
    run_index(by_ngrams(tasks=tasks), task)
    [path] = port_files(task, "index")
    item = json.loads(gzip.decompress(files[0].read_bytes()).splitlines()[0])
    reason, document = judge(path, f"A page. {item['goal']} {item['sol2']} More of it.")
    assert (reason, document.metadata["contaminated_by"]) == ("contaminated", "piqa/row 1")
    book = " ".join(
        ["In the beginning God created the heaven and the earth, and the earth was waste and void"] * 3
    )
    assert judge(path, book)[0] is None


def test_parquet_and_jsonl_evaluation_sets_give_identical_ngram_indexes(
    make_index: MakeIndex, make_task: MakeTask, port_files: PortFiles, whole: Whole, tmp_path: Path
) -> None:
    path = tmp_path / "rivers.test.parquet"
    pyarrow.parquet.write_table(pyarrow.Table.from_pylist(ITEMS), path)
    task = make_task("table", items=whole(path))
    run_index(by_ngrams(), task)
    [index] = port_files(task, "index")
    assert index.read_bytes() == make_index().read_bytes()


@pytest.mark.not_quick
@pytest.mark.parametrize("columns", [("question",), ("question", "answer")])
def test_item_in_a_script_without_spaces_is_found_in_rows_with_one_or_several_text_columns(
    columns: tuple[str, ...], make_index: MakeIndex, whole: Whole, tmp_path: Path
) -> None:
    pytest.importorskip("rjieba")
    question = "长江和黄河是中国最长的两条河流，请问其中哪一条流经的省份更多，并且最后注入东海？"
    other = "食堂每周五供应热汤，而且比平时提前一个小时关门，请各位同事合理安排用餐时间。"
    rows = [{"question": text, "answer": "长江", "language": "zh"} for text in (question, other)]
    (tmp_path / "rows.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    reader = ReaderConfig(text_key=columns[0], more_text_keys=columns[1:])

    index = make_index([*ITEMS, {"question": question}], by_ngrams())
    block = Decontaminate(DecontaminateConfig(index_path=str(index)))
    kept = block.run(read_documents(whole(tmp_path / "rows.jsonl"), reader))
    assert [document.text.split()[0] for document in kept] == [other]
