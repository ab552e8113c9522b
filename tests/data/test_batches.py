"""Processing documents in batches changes no byte of a job's output, and batches stay small."""

import hashlib
import json
import random
import re
from dataclasses import replace
from unittest import mock

import numpy as np
import pytest

import tokenmill
from tokenmill import storage
from tokenmill.backends.local import LocalExecutor
from tokenmill.data import batches
from tokenmill.data.column_bypass import ColumnBypass
from tokenmill.data.column_lines import build_stored_metadata, dump_columns
from tokenmill.data.dedup import signing
from tokenmill.data.dedup.drop import DropDuplicates
from tokenmill.data.dedup.minhash import MinHasher
from tokenmill.data.dedup.order import hash_contents, hash_name, hash_names
from tokenmill.data.dedup.signing import _sort_stably
from tokenmill.data.document import Document, to_line
from tokenmill.data.document_columns import DocumentColumns
from tokenmill.data.filters.regex import Regex
from tokenmill.data.formats import flat_lines, reading
from tokenmill.data.packed_texts import pack_texts
from tokenmill.data.readers import read_lazily
from tokenmill.data.row_layout import RowLayout
from tokenmill.data.text.plain import encode_plain_forms
from tokenmill.executors.control.driver import run_recipe
from tokenmill.run_folder.jobs.job import Job, Recipe
from tokenmill.run_folder.reading import folders_of

WORDS = ["red", "fox", "Café", "jumps", "over", "the", "dog,", "and", "runs", "far"] * 8
ESCAPED_WORDS = ['",', ",\n,", "\\", "\x00\r", "]", "é\u2028", "😀"]
ODD_WORDS = ["12", "河流", "\r\n", " \n", "\xa0", "🙂", "--"]
JOBS = {
    "tokenmill.data.pipeline.run": {
        "blocks": [{"kind": "regex", "pattern": pattern} for pattern in ("^red", "fox$", "^the")]
    },
    "tokenmill.data.dedup.minhash.run_signatures": {},
    "tokenmill.data.dedup.exact.run_hashes": {},
}


def write_rows(path):
    rng = random.Random(0)
    with path.open("w") as file:
        for number in range(1500):
            row = {"text": " ".join(rng.choices(WORDS + ODD_WORDS, k=rng.randrange(16)))}
            row["id"] = rng.choice([f"a{number}", number, "", None, 0.5])
            row |= rng.choice([{}, {"url": None}, {"url": ""}, {"url": "http://a.test/"}, {"url": 7}])
            row |= rng.choice([{}, {"reason": "mine"}, {"language": "de"}, {"metadata": {"a": number}}])
            file.write(json.dumps(row) + "\n")
    return str(path)


def run_job(entry, rows, run):
    job = Job(name="job", entry=entry, inputs={"documents": "rows"}, config=JOBS[entry])
    [status] = run_recipe(Recipe(name="r", inputs={"rows": (rows,)}, jobs=(job,)), str(run), LocalExecutor())
    folder = folders_of(str(run))["job"]
    files = {
        each["name"]: storage.read_bytes(folder.at(each["path"])) for each in folder.manifest()["outputs"]
    }
    return files, {name: count for name, count in status.counters.items() if "seconds" not in name}


@pytest.mark.not_quick
@pytest.mark.parametrize("entry", JOBS)
def test_batched_processing_gives_the_same_outputs_and_counters_as_unbatched(tmp_path, monkeypatch, entry):
    rows = write_rows(tmp_path / "rows.jsonl")
    files, counters = run_job(entry, rows, tmp_path / "batches")
    assert counters["read/documents"] == 1500
    monkeypatch.setattr(batches, "MAX_BATCH_BYTES", 0)
    monkeypatch.setattr(reading, "_MAX_LAYOUTS", 0)
    monkeypatch.delattr(MinHasher, "hash_batch")
    assert run_job(entry, rows, tmp_path / "single") == (files, counters)


@pytest.mark.not_quick
@pytest.mark.parametrize("entry", [entry for entry in JOBS if ".dedup." in entry])
@pytest.mark.parametrize("more", [{}, {"language": "de", "url": "http://a.test/"}])
def test_rows_kept_as_columns_get_the_same_signatures_as_documents(tmp_path, monkeypatch, entry, more):
    rng = random.Random(0)
    texts = [" ".join(rng.choices(WORDS + ODD_WORDS, k=20)) for _ in range(1200)] + ["", "red fox"] * 9
    rows = tmp_path / "rows.jsonl"
    rows.write_text("".join(json.dumps({"text": text, **more}) + "\n" for text in texts))
    kinds = set()

    def read_documents(*arguments, **options):
        for batch in read_lazily(*arguments, **options):
            kinds.add(type(batch))
            yield list(batch)

    from_columns = run_job(entry, str(rows), tmp_path / "columns")
    monkeypatch.setattr(signing, "read_lazily", read_documents)
    assert run_job(entry, str(rows), tmp_path / "documents") == from_columns
    assert DocumentColumns in kinds


@pytest.mark.not_quick
@pytest.mark.parametrize(
    ("more", "max_file_bytes", "is_bypassed"),
    [((), 0, True), (("url", "z", "a"), 0, True), (("url", "cluster_size"), 0, False), ((), 100_000, False)],
)
def test_rows_that_bypass_the_duplicate_filter_change_no_output_counter_or_figure(
    tmp_path, monkeypatch, more, max_file_bytes, is_bypassed
):
    """A column that the filter overwrites needs documents, and so does a limit on the size of files."""
    rng = random.Random(0)
    rows = []
    for number in range(9000):  # the first batch never bypasses the filter
        text = " ".join(rng.choices(WORDS + ESCAPED_WORDS, k=12)) if number % 50 else ""
        rows.append({"text": rng.choice(rows)["text"] if number % 7 == 6 else text})
        cells = {"url": f"http://{number % 3}.test/", "cluster_size": number, "z": {"b": text, "a": None}}
        rows[-1] |= {key: cells.get(key, [number]) for key in more}
    lines = [json.dumps(row) + "\n" for row in rows]
    lines[3000:3002] = ['{"text": "cut off\n', '{"text": "half a pair: \\ud83d"}\n']
    (tmp_path / "rows.jsonl").write_text("".join(lines))
    overrides = [
        f"inputs.documents={tmp_path}/rows.jsonl",
        f"jobs.dedup.config.writer.max_file_bytes={max_file_bytes}",
    ]

    def run(name):
        with mock.patch.object(DropDuplicates, "show", autospec=True, side_effect=show) as shown:
            tokenmill.run("dedup", tmp_path / name, overrides, executor="local")
        block, report = shown.call_args.args
        outputs = folders_of(str(tmp_path / name))["dedup"].manifest()["outputs"]
        figures = [figure for figure in report.figures if "CPU" not in figure["title"]]
        return {each["name"]: each["sha256"] for each in outputs}, replace(block.tally, seconds=0), figures

    show = DropDuplicates.show
    judge = DropDuplicates.judge_columns
    with mock.patch.object(DropDuplicates, "judge_columns", autospec=True, side_effect=judge) as judged:
        with_bypass = run("columns")
    assert judged.called == is_bypassed
    monkeypatch.setattr(ColumnBypass, "_can_divert", lambda *_: False)
    monkeypatch.setattr(flat_lines, "_parse_columns", lambda *_: None)
    assert run("documents") == with_bypass


@pytest.mark.parametrize("layout", [None, RowLayout(columns=("text", "z"), places=(("text", "text"),))])
@pytest.mark.parametrize("urls", [[""] * 8, ["", *ESCAPED_WORDS]])
def test_columns_are_serialised_like_single_documents(layout, urls):
    texts = ["", *ESCAPED_WORDS]
    records = [{"z": {"b": text, "a": [1.5, None]}, "a": text} if "," in text else {} for text in texts]
    cells = zip(texts, texts, urls, records, strict=True)
    lines = [to_line(Document(*row, row_layout=layout)) for row in cells]
    rows = DocumentColumns(
        ids=texts,
        texts=texts,
        urls=urls,
        metadata={},
        positions=range(8),
        file_index=0,
        row_layout=layout,
    )
    columns = [{key: [value] for key, value in record.items()} for record in records]
    rows.metadata = {"metadata": [build_stored_metadata(rows, row, 1)[0] for row in columns]}
    assert bytes(dump_columns(rows)) == b"".join(lines)
    assert [json.loads(line)["text"] for line in lines] == texts
    assert bytes(dump_columns(rows[:0])) == b""


@pytest.mark.parametrize("odd_id", ["é\ud83d", "a\0b", "a\nb"])
def test_names_of_a_batch_get_the_hashes_of_single_names(odd_id):
    documents = [Document("", ""), Document(odd_id, "", "http://a.test"), Document("b", "")]
    assert hash_names(documents)[:, 0].tolist() == list(map(hash_name, documents))
    rows = DocumentColumns(
        ids=["", odd_id, "b"],
        texts=[""] * 3,
        urls=[""] * 3,
        metadata={},
        positions=range(3),
        file_index=0,
        row_layout=None,
    )
    assert hash_names(rows)[:, 0].tolist() == list(map(hash_name, rows))


def test_hashes_of_packed_texts_equal_those_of_hashlib():
    rng = random.Random(0)
    sizes = [*range(300), 1023, 1024, 1025, 16_384, 16_385, 50_000, 0]
    rng.shuffle(sizes)
    for texts in ([rng.randbytes(size) for size in sizes], [b"abc"], [b""], []):
        expected = [hashlib.blake2b(text, digest_size=16).digest() for text in texts]
        assert hash_contents(pack_texts(texts)).tobytes() == b"".join(expected)


def test_plain_forms_of_a_batch_equal_those_of_regular_expressions():
    """The padding moves each kind of change across the border between two windows of the kernel."""
    rng = random.Random(0)
    pieces = [" ", "\t", "\n", "\r", "\u00a0", "\u202f", "à", "\u302f", "\U0001002f", "\ud83d", "x"]
    texts = ["a" * rng.randrange(245, 260) + "".join(rng.choices(pieces, k=5)) + "b" for _ in range(4000)]
    texts += ["".join(rng.choices(pieces, k=size % 7)) for size in range(500)]
    forms = encode_plain_forms([Document("", text) for text in texts])
    for text, found in zip(texts, forms, strict=True):
        expected = re.sub("\r\n?", "\n", re.sub("[\u00a0\u202f]", " ", text))
        expected = re.sub("[ \t]+$", "", expected, flags=re.MULTILINE)
        assert found == expected


def test_document_metadata_counts_toward_the_batch_size_limit():
    documents = [Document("", "A caption.", metadata={"image": "ab" * 100_000})] * 4
    assert list(map(len, batches.cut_batches(documents))) == [2, 2]


@pytest.mark.parametrize("shift", [0, 8, 52])
@pytest.mark.parametrize("size", [0, 1, 2, 5000])
def test_sorting_hashes_is_stable_for_equal_values(size, shift):
    column = np.random.default_rng(0).integers(size // 2 + 1, size=size).astype(np.uint64) << np.uint64(shift)
    hashes, order = _sort_stably(column)
    assert hashes.tolist() == sorted(column.tolist())
    assert order.tolist() == np.argsort(column, kind="stable").tolist()


def test_block_subclass_does_not_inherit_takes_batches():
    class Silent(Regex):
        __module__ = "tokenmill.mine"

    class Declared(Regex, takes_batches=True):
        pass

    assert [kind.takes_batches for kind in (Regex, Silent, Declared)] == [True, False, True]
