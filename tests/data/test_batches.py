"""Processing documents in batches changes no byte of a job's output, and batches stay small."""

import json
import random
from dataclasses import replace
from unittest import mock

import numpy as np
import pytest

import tokenmill
from tokenmill import storage
from tokenmill.backends.local import LocalExecutor
from tokenmill.data import batches
from tokenmill.data.column_bypass import ColumnBypass
from tokenmill.data.dedup import signing
from tokenmill.data.dedup.drop import DropDuplicates
from tokenmill.data.dedup.minhash import MinHasher
from tokenmill.data.dedup.signing import _order_stably
from tokenmill.data.document import Document
from tokenmill.data.document_columns import DocumentColumns
from tokenmill.data.filters.regex import Regex
from tokenmill.data.formats import reading
from tokenmill.data.readers import read_lazily
from tokenmill.executors.control.driver import run_recipe
from tokenmill.run_folder.jobs.job import Job, Recipe
from tokenmill.run_folder.reading import folders_of

WORDS = ["red", "fox", "Café", "jumps", "over", "the", "dog,", "and", "runs", "far"] * 8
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

    def read_documents(*arguments):
        for batch in read_lazily(*arguments):
            kinds.add(type(batch))
            yield list(batch)

    from_columns = run_job(entry, str(rows), tmp_path / "columns")
    monkeypatch.setattr(signing, "read_lazily", read_documents)
    assert run_job(entry, str(rows), tmp_path / "documents") == from_columns
    assert DocumentColumns in kinds


@pytest.mark.not_quick
@pytest.mark.parametrize("max_file_bytes", [0, 100_000])
@pytest.mark.parametrize("has_more_columns", [False, True])
def test_rows_that_bypass_the_duplicate_filter_change_no_output_counter_or_figure(
    tmp_path, monkeypatch, has_more_columns, max_file_bytes
):
    """With ``max_file_bytes`` the writer refuses whole batches, so the rows become documents after all."""
    rng = random.Random(0)
    rows = []
    for number in range(4000):
        text = " ".join(rng.choices(WORDS, k=12)) if number % 50 else ""
        rows.append({"text": rng.choice(rows)["text"] if number % 7 == 6 else text})
        if has_more_columns:
            rows[-1] |= {"url": f"http://{number % 3}.test/", "cluster_size": number, "a": [number]}
    (tmp_path / "rows.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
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
    mark = DropDuplicates.mark_judged_rows
    with mock.patch.object(DropDuplicates, "mark_judged_rows", autospec=True, side_effect=mark) as marked:
        with_bypass = run("columns")
    assert marked.called
    monkeypatch.setattr(ColumnBypass, "_can_split", lambda *_: False)
    assert run("documents") == with_bypass


def test_document_metadata_counts_toward_the_batch_size_limit():
    documents = [Document("", "A caption.", metadata={"image": "ab" * 100_000})] * 4
    assert list(map(len, batches.cut_batches(documents))) == [2, 2]


@pytest.mark.parametrize("shift", [0, 8, 52])
@pytest.mark.parametrize("size", [0, 1, 2, 5000])
def test_sorting_hashes_is_stable_for_equal_values(size, shift):
    column = np.random.default_rng(0).integers(size // 2 + 1, size=size).astype(np.uint64) << np.uint64(shift)
    assert _order_stably(column).tolist() == np.argsort(column, kind="stable").tolist()


def test_block_subclass_does_not_inherit_takes_batches():
    class Silent(Regex):
        __module__ = "tokenmill.mine"

    class Declared(Regex, takes_batches=True):
        pass

    assert [kind.takes_batches for kind in (Regex, Silent, Declared)] == [True, False, True]
