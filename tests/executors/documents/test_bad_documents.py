"""Tests of skipping documents that make a block raise, crash or stall.

Only the planted documents may be missing from the output. Failures with other causes must skip nothing.
"""

import errno
import io
import json
import os
import time
from dataclasses import replace
from unittest.mock import Mock
from urllib.error import HTTPError

import pytest
from entries import lab_site
from tools.faults.documents import blocks as documents_blocks
from tools.lib.program import ROOT

from tokenmill import storage
from tokenmill.api.documents import read_documents
from tokenmill.backends.local import LocalExecutor
from tokenmill.backends.mpi.executor import MpiExecutor
from tokenmill.backends.processes import ProcessesExecutor
from tokenmill.backends.slurm.executor import SlurmExecutor
from tokenmill.base.jit import compiling
from tokenmill.errors import ConfigError, JobError
from tokenmill.executors.control.driver import run_recipe
from tokenmill.operations.explain import explain
from tokenmill.operations.report import collect
from tokenmill.operations.results import print_results
from tokenmill.run_folder.files.events import read_events
from tokenmill.run_folder.jobs.job import Job, Recipe, Resources, Sharding, Tolerance
from tokenmill.run_folder.reading import folders_of
from tokenmill.tokens.tokenizer import Tokenizer

FILTER = {"kind": "lambda", "function": "tools.faults.documents.blocks.judge"}
BATCHES = {"kind": "tools.faults.documents.blocks.Numbering"}
BLOCKS = pytest.mark.parametrize("block", [FILTER, BATCHES], ids=["filter", "batches"])


class Corpus:
    def __init__(self, folder, planted, count=400):
        folder.mkdir(exist_ok=True)
        self.url = str(folder / "run")
        self.path = folder / "in.jsonl"
        self.others = [f"doc-{n}" for n in range(count) if n not in planted]
        urls = {n: f"http://a.test/planted/{fault}" for n, fault in planted.items()}
        rows = [
            {"id": f"doc-{n}", "text": f"This is text {n} of ours.", "url": urls.get(n, "")}
            for n in range(count)
        ]
        self.path.write_text("".join(json.dumps(row) + "\n" for row in rows))

    def run_jobs(self, *jobs, executor=None):
        recipe = Recipe(name="planted", inputs={"docs": (str(self.path),)}, jobs=jobs)
        return run_recipe(recipe, self.url, executor or LocalExecutor(), retry_failed=True)[-1].counters

    def run(self, *blocks, executor=None, share=0.01, shard_bytes=10**6, **resources):
        job = Job(
            name="clean",
            entry="tokenmill.data.pipeline.run",
            inputs={"source": "docs"},
            config={"blocks": list(blocks), "writer": {"format": "jsonl"}},
            sharding=Sharding(target_bytes=shard_bytes),
            resources=Resources(**resources),
            tolerance=Tolerance(broken_share=share),
        )
        return self.run_jobs(job, executor=executor)

    @property
    def folder(self):
        return list(folders_of(self.url).values())[-1]

    def files(self, port):
        outputs = self.folder.manifest()["outputs"]
        return [self.folder.at(each["path"]) for each in outputs if each["name"].startswith(port)]

    def kept(self):
        return [
            json.loads(line)
            for url in self.files("documents")
            for line in storage.read_bytes(url).splitlines()
        ]

    def kept_ids(self):
        return [row["id"] for row in self.kept()]

    def rejected(self):
        return {each.id: each.metadata["reason"] for each in read_documents(self.files("rejected"))}


@BLOCKS
def test_document_that_raises_is_skipped_counted_and_named_in_the_results(tmp_path, capsys, block):
    corpus = Corpus(tmp_path, dict.fromkeys([0, 37, 38, 399], "raise"))
    assert corpus.run(block)["skipped_documents/raised"] == 4
    assert corpus.kept_ids() == corpus.others
    assert corpus.rejected() == dict.fromkeys(["doc-0", "doc-37", "doc-38", "doc-399"], "raised")
    if block is BATCHES:
        assert [row["metadata"]["number"] for row in corpus.kept()] == list(range(396))
    else:
        assert len(corpus.folder.attempts()) == 1
    print_results(collect(corpus.url))
    output = capsys.readouterr().out
    assert "warning: clean skipped 4 documents" in output
    assert "failed on document doc-37 (http://a.test/planted/raise): ValueError: invalid literal" in output


@pytest.mark.slow_except("crash-batches")
@BLOCKS
@pytest.mark.parametrize("fault", ["crash", "kill", "exit", "deadlock", "backtrack"])
def test_document_that_crashes_or_hangs_its_worker_is_skipped(tmp_path, block, fault):
    corpus = Corpus(tmp_path, {137: fault})
    is_stall = fault in ("deadlock", "backtrack")
    limits = {"hang_seconds": 2, "lease_seconds": 5} if is_stall else {}
    corpus.run(block, executor=ProcessesExecutor(1), **limits)
    assert corpus.kept_ids() == corpus.others
    assert corpus.rejected() == {"doc-137": "stalled" if is_stall else "crashed"}
    assert "on document doc-137" in str(explain(corpus.url, "clean/0", LocalExecutor()))


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["processes", "mpi", "slurm", "s3"])
def test_raising_crashing_and_stalling_documents_are_all_skipped_in_a_sharded_job(
    tmp_path, request, monkeypatch, kind
):
    corpus = Corpus(tmp_path, {5: "raise", 137: "crash", 390: "sleep"})
    executor = ProcessesExecutor(2)
    if kind == "mpi":
        request.getfixturevalue("mpi")
        monkeypatch.setenv("PYTHONPATH", str(ROOT), prepend=os.pathsep)
        executor = MpiExecutor(2)
    elif kind == "slurm":
        request.getfixturevalue("fake_slurm")
        executor = SlurmExecutor(replace(lab_site(), variables={"PYTHONPATH": str(ROOT)}))
    elif kind == "s3":
        corpus.url = request.getfixturevalue("s3_base") + "/run"
    counters = corpus.run(FILTER, executor=executor, shard_bytes=7000, hang_seconds=2)
    assert corpus.kept_ids() == corpus.others
    assert [counters[f"skipped_documents/{fault}"] for fault in ("raised", "crashed", "stalled")] == [1, 1, 1]


@BLOCKS
def test_stalled_document_is_interrupted_when_the_job_runs_in_the_driver_process(tmp_path, block):
    corpus = Corpus(tmp_path, {137: "sleep"})
    corpus.run(block, hang_seconds=0.5)
    assert corpus.kept_ids() == corpus.others
    assert corpus.rejected() == {"doc-137": "stalled"}
    assert [event.kind for event in read_events(corpus.url).values()] == ["stall"]


def test_externally_killed_worker_causes_no_document_to_be_skipped(tmp_path):
    corpus = Corpus(tmp_path, {})
    block = {"kind": "failing_blocks.KilledOnceAtEach", "folder": str(tmp_path), "ids": ["doc-7", "doc-9"]}
    corpus.run(block, executor=ProcessesExecutor(1))
    assert corpus.kept_ids() == corpus.others
    assert [record["class"] for record in corpus.folder.attempts()] == ["killed", "document", ""]


def test_kernel_compilation_time_does_not_count_as_a_document_stall(tmp_path, monkeypatch):
    monkeypatch.setattr(compiling.system, "CAN_FORK", True)
    monkeypatch.setattr(compiling, "start_child", lambda work: 0)
    monkeypatch.setattr(compiling, "wait_for_child", lambda child: time.sleep(1.5))
    cache = compiling.ForkingCache(Mock(**{"_cache.load_overload.return_value": None}))
    monkeypatch.setitem(documents_blocks.FAULTS, "compile", lambda: cache.load_overload((), None))
    corpus = Corpus(tmp_path, {137: "compile"})
    corpus.run(FILTER, hang_seconds=0.5)
    assert len(corpus.kept()) == 400


def test_slow_block_startup_causes_no_document_to_be_skipped(tmp_path):
    corpus = Corpus(tmp_path, {})
    corpus.run({"kind": "failing_blocks.SlowToStart", "seconds": 3}, hang_seconds=0.2)
    assert corpus.kept_ids() == corpus.others


@BLOCKS
def test_block_that_raises_on_every_document_fails_the_job_with_its_error(tmp_path, block):
    with pytest.raises(JobError, match=r"raised ValueError\s+where: .*documents/blocks.py line"):
        Corpus(tmp_path, dict.fromkeys(range(40), "raise"), 40).run(block)


@pytest.mark.slow
def test_block_that_crashes_on_every_document_fails_the_job(tmp_path):
    with pytest.raises(JobError, match=r"Segmentation fault.*also crashes on other documents"):
        Corpus(tmp_path, dict.fromkeys(range(400), "crash")).run(FILTER, executor=ProcessesExecutor(1))


def test_block_error_not_caused_by_a_single_document_fails_the_job(tmp_path):
    with pytest.raises(JobError, match="the table is full"):
        Corpus(tmp_path, {}).run({"kind": "failing_blocks.FailsFromItsState"})


@pytest.mark.slow_except("raise")
@pytest.mark.parametrize("fault", ["raise", "crash"])
def test_block_failure_at_end_of_input_fails_the_job_without_blaming_each_document(tmp_path, fault):
    corpus = Corpus(tmp_path, {}, 40)
    executor = ProcessesExecutor(1) if fault == "crash" else None
    with pytest.raises(JobError, match=r"raised ValueError|also crashes on other documents"):
        corpus.run({"kind": "failing_blocks.FailsAtItsEnd", "fault": fault}, executor=executor)
    assert [record["class"] for record in corpus.folder.attempts()].count("document") == 2


def test_error_caused_only_by_the_bad_document_search_skips_no_good_documents(tmp_path):
    corpus = Corpus(tmp_path, {137: "raise"})
    corpus.run({"kind": "failing_blocks.NeedsTwoInABatch"}, share=1)
    assert corpus.kept_ids() == corpus.others


def test_skipping_a_document_loses_no_others_when_a_later_block_reads_in_a_thread(tmp_path):
    corpus = Corpus(tmp_path, {137: "raise"})
    corpus.run(BATCHES, {"kind": "failing_blocks.ReadsInAThread"})
    assert corpus.kept_ids() == corpus.others


def test_bad_document_search_fails_the_job_if_document_ids_are_not_stable(tmp_path):
    with pytest.raises(JobError, match="raised ValueError"):
        Corpus(tmp_path, {9: "raise"}, 40).run({"kind": "failing_blocks.NewIds"}, BATCHES, share=1)


def test_bad_document_search_stops_early_once_the_tolerance_is_exceeded(tmp_path):
    with pytest.raises(JobError, match=r"too many documents failed(.|\n)*of the first 12 documents"):
        Corpus(tmp_path, dict.fromkeys(range(10, 400), "sleep")).run(FILTER, hang_seconds=0.3, max_lost=1)


@BLOCKS
def test_too_many_bad_documents_fail_the_job_and_the_suggested_tolerance_fixes_it(tmp_path, block):
    corpus = Corpus(tmp_path, dict.fromkeys(range(50, 55), "raise"))
    with pytest.raises(JobError, match=r"doc-50(.|\n)*--set jobs.clean.tolerance.broken_share=1"):
        corpus.run(block)
    corpus.run(block, share=1)
    assert corpus.kept_ids() == corpus.others


def test_small_shard_may_skip_one_bad_document_unless_the_tolerance_is_zero(tmp_path):
    corpus = Corpus(tmp_path, {2: "raise"}, 5)
    with pytest.raises(JobError, match="doc-2"):
        corpus.run(FILTER, share=0)
    assert corpus.run(FILTER)["skipped_documents/raised"] == 1


def test_resume_with_fixed_code_keeps_the_document_that_failed_before(tmp_path, monkeypatch):
    corpus = Corpus(tmp_path, {2: "raise"})
    with pytest.raises(JobError):
        corpus.run(BATCHES, share=0)
    monkeypatch.setitem(documents_blocks.FAULTS, "raise", lambda: None)
    corpus.run(BATCHES, share=0)
    assert len(corpus.kept()) == 400


def http_error(status, reason):
    """From Python 3.14 on, one that is left open warns when it is collected."""
    with HTTPError("", status, reason, {}, io.BytesIO()) as error:
        return error


def raising(error, times):
    errors = [error] * times

    def fault():
        if errors:
            raise errors.pop()

    return fault


@BLOCKS
@pytest.mark.parametrize(
    "error",
    [
        OSError(errno.EIO, "I/O"),
        ConnectionError(),
        MemoryError(),
        TimeoutError("timed out"),
        http_error(503, "busy"),
        RuntimeError("CUDA error: CUBLAS_STATUS_ALLOC_FAILED"),
    ],
    ids=repr,
)
def test_infrastructure_errors_are_retried_without_skipping_documents(tmp_path, monkeypatch, block, error):
    monkeypatch.setitem(documents_blocks.FAULTS, "raise", raising(error, 1))
    corpus = Corpus(tmp_path, {2: "raise"})
    corpus.run(block)
    assert len(corpus.kept()) == 400


def test_document_rejected_with_http_413_is_skipped(tmp_path, monkeypatch):
    monkeypatch.setitem(documents_blocks.FAULTS, "raise", raising(http_error(413, "large"), 1))
    assert Corpus(tmp_path, {2: "raise"}).run(FILTER)["skipped_documents/raised"] == 1


def test_document_causing_memory_error_is_skipped_when_memory_is_at_its_maximum(tmp_path, monkeypatch):
    monkeypatch.setitem(documents_blocks.FAULTS, "raise", raising(MemoryError(), 1))
    corpus = Corpus(tmp_path, {2: "raise"})
    corpus.run(FILTER, memory_bytes=10**9, max_memory_bytes=10**9)
    assert corpus.kept_ids() == corpus.others


def test_config_error_in_a_block_fails_the_job_instead_of_skipping_the_document(tmp_path, monkeypatch):
    monkeypatch.setitem(documents_blocks.FAULTS, "raise", raising(ConfigError("no such key"), 1))
    with pytest.raises(JobError, match="no such key"):
        Corpus(tmp_path, {2: "raise"}).run(FILTER)


def test_documents_with_values_that_are_not_json_serialisable_are_skipped(tmp_path):
    corpus = Corpus(tmp_path, {})
    corpus.run({"kind": "lambda", "function": "failing_blocks.leave_bad_values"})
    assert corpus.rejected() == {"doc-0": "raised", "doc-3": "raised"}
    assert len(corpus.kept()) == 398
    (row,) = collect(corpus.url)["funnel"]
    assert (row["documents"], row["dropped"]) == (398, [["writer: raised", 2]])


@pytest.mark.slow_except("raise")
@pytest.mark.parametrize(
    ("fault", "kind"),
    [pytest.param("raise", "raised", id="raise"), ("crash", "crashed"), ("deadlock", "stalled")],
)
def test_minhash_skips_only_the_failing_document_of_a_batch(tmp_path, fault, kind):
    limits = Resources(hang_seconds=20) if kind == "stalled" else Resources()
    job = Job(
        name="sign", entry="failing_blocks.run_signatures", inputs={"documents": "docs"}, resources=limits
    )
    corpus = Corpus(tmp_path, {1137: fault}, count=2500)
    counters = corpus.run_jobs(job, executor=None if kind == "raised" else ProcessesExecutor(1))
    assert (counters["signatures/documents"], counters[f"skipped_documents/{kind}"]) == (2499, 1)
    assert "on document doc-1137" in str(collect(corpus.url))


def test_tokenization_skips_only_the_failing_document_of_a_batch(tmp_path, monkeypatch):
    train = Job(
        name="tokenizer",
        entry="tokenmill.data.tokenize.run_train",
        inputs={"documents": "docs"},
        config={"vocab_size": 270, "report_text_bytes": 0},
    )
    tokens = Job(
        name="tokens",
        entry="tokenmill.data.tokenize.run",
        inputs={"documents": "docs", "tokenizer": "tokenizer.tokenizer"},
        config={"provenance": False},
    )
    without = Corpus(tmp_path / "without", {})
    lines = without.path.read_text().splitlines(keepends=True)
    without.path.write_text("".join(lines[:300] + lines[301:]))
    without.run_jobs(train, tokens)
    encode = Tokenizer.encode_flat

    def panic(self, texts, **options):
        if "This is text 300 of ours." in texts:
            raise type("PanicException", (BaseException,), {})("as in a library written in Rust")
        return encode(self, texts, **options)

    monkeypatch.setattr(Tokenizer, "encode_flat", panic)
    corpus = Corpus(tmp_path / "with", {})
    assert corpus.run_jobs(train, tokens)["skipped_documents/raised"] == 1
    assert storage.read_bytes(corpus.files("train")[0]) == storage.read_bytes(without.files("train")[0])
