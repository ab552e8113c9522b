"""Jobs on every kind of bad input: which records are counted, and when the job stops.

Also covers model files that are missing or unreadable.
"""

import dataclasses
import gzip
import json
import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pyarrow as pa
import pyarrow.parquet as pq
import pytest
import zstandard
from kenlm_package import need_kenlm
from typer.testing import CliRunner, Result

from tokenmill import cli
from tokenmill.data.builtin_blocks import BLOCKS, BlockConfig
from tokenmill.data.decontaminate import DecontaminateConfig
from tokenmill.data.filters.c4_bad_words import C4BadWordsConfig
from tokenmill.data.filters.classifier import ClassifierConfig
from tokenmill.data.filters.encoder import EncoderConfig
from tokenmill.data.filters.language import LanguageConfig
from tokenmill.data.filters.page_language import PageLanguageConfig
from tokenmill.data.filters.perplexity import PerplexityConfig
from tokenmill.data.filters.toxic_words import ToxicWordsConfig
from tokenmill.data.filters.unigram import UnigramConfig
from tokenmill.data.filters.url import UrlConfig
from tokenmill.data.formats.reading import ReaderConfig
from tokenmill.data.pipeline import PipelineConfig, run
from tokenmill.errors import ConfigError, FormatError, InputError, TokenmillError
from tokenmill.operations.report import collect
from tokenmill.run_folder.jobs.job import Piece, Task, Tolerance

Whole = Callable[..., tuple[Piece, ...]]
MakeTask = Callable[..., Task]
ALL = Tolerance(broken_share=1, lost_files=True)
GOOD = b"".join(json.dumps({"id": f"good-{i}", "text": f"Text {i}."}).encode() + b"\n" for i in range(100))


def parquet(rows: list[dict[str, Any]]) -> bytes:
    sink = pa.BufferOutputStream()
    pq.write_table(pa.Table.from_pylist(rows), sink)
    return bytes(sink.getvalue())


def torn_gzip() -> bytes:
    members = [gzip.compress(GOOD[start : start + 1000]) for start in range(0, len(GOOD), 1000)]
    members[1] = members[1][:50] + b"\xff" * 20 + members[1][70:]
    return b"".join(members)


@dataclass(frozen=True)
class Bad:
    """A file and its expected report."""

    name: str
    data: bytes
    documents: int | None
    """Documents that are read; None: depends on the compression library."""
    broken: Mapping[str, int] = field(default_factory=dict)
    noted: Mapping[str, int] = field(default_factory=dict)
    skipped: Mapping[str, int] = field(default_factory=dict)
    stops: str = ""
    """Word of the error when the job is to stop; empty: there is nothing to stop for."""


TABLE = (
    Bad("broken_member.jsonl.gz", torn_gzip(), None, {"damaged": 1, "json": 1}, stops="damaged"),
    Bad("truncated.jsonl.zst", zstandard.compress(GOOD)[:-20], 0, {"cut_off": 1}, stops="cut_off"),
    Bad("utf8.jsonl", GOOD + b'{"text": "caf\xe9"}\n', 101, noted={"replaced_bytes": 1}),
    Bad("surrogate.jsonl", GOOD + b'{"text": "\\ud800"}\n', 101, noted={"half_surrogate": 1}),
    Bad("nul.jsonl", GOOD + b"\0" * 5000 + b"\n" + b'{"text": "a\\u0000b"}\n', 101, {"nul": 1}, stops="nul"),
    Bad("long.jsonl", GOOD + b'{"text": "' + b"x" * 9000 + b'"}\n', 100, {"too_long": 1}, stops="too_long"),
    Bad(
        "long.parquet",
        parquet([{"text": "é" * 4001}, {"text": "é" * 4000}]),
        1,
        {"too_long": 1},
        stops="too_long",
    ),
    Bad("empty.jsonl", b"", 0),
    Bad("empty.warc.gz", b"", 0),
    Bad("no_documents.jsonl", b"\n\n", 0),
    Bad("no_documents.parquet", parquet([{"text": "x"}])[:0], 0),
    Bad("missing_column.parquet", parquet([{"body": "x"}] * 7), 0, {"no_text": 7}, stops="no_text"),
    Bad("missing_column.jsonl", b'{"body": "x"}\n' * 7, 0, {"no_text": 7}, stops="no_text"),
    Bad("wrong_type.parquet", parquet([{"text": 5}] * 3), 0, {"text_type": 3}, stops="text_type"),
    Bad("nested.parquet", parquet([{"text": {"size": 5}}] * 3), 0, {"text_type": 3}, stops="text_type"),
    Bad("cut_off.parquet", parquet([{"text": "x"}] * 50)[:-40], 0, {"damaged": 1}, stops="damaged"),
    Bad("double.jsonl", GOOD + GOOD[:200], None, {"json": 1}, {"duplicate_id_in_shard": 5}, stops="json"),
    Bad("not_json.jsonl", b"<html>\n" * 4, 0, {"json": 4}, stops="json"),
    Bad("not_warc.warc.gz", gzip.compress(b"no archive"), 0, {"not_warc": 1}, stops="not_warc"),
    Bad("columns.csv", b"id,text\n1,a\n2\n3,b\n", 2, {"columns": 1}, stops="columns"),
    Bad("README.md", b"# About\n", 0, skipped={"description": 1}),
)


def tolerant(task: Task) -> Task:
    """The task of a job that stops for nothing."""
    task.job = dataclasses.replace(task.job, tolerance=ALL)
    return task


def counts(task: Task, group: str) -> dict[str, float]:
    prefix = f"read/{group}/"
    return {key.removeprefix(prefix): n for key, n in task.counters.values.items() if key.startswith(prefix)}


@pytest.mark.parametrize("bad", TABLE, ids=lambda bad: bad.name)
def test_bad_input_is_counted_by_default_and_stops_the_job_with_on_broken_stop(
    tmp_path: Path, whole: Whole, make_task: MakeTask, bad: Bad
) -> None:
    path = tmp_path / bad.name
    path.write_bytes(bad.data)
    config = ReaderConfig(max_line_bytes=8000, missing_column="count")
    task = tolerant(make_task("count", source=whole(path)))
    run(PipelineConfig(reader=config), task)
    assert counts(task, "broken") == bad.broken
    assert counts(task, "noted") == bad.noted
    assert counts(task, "skipped") == bad.skipped
    if bad.documents is not None:
        assert task.counters.values["read/documents"] == bad.documents
    titles = [figure["title"] for figure in task.report.figures]
    assert ("Records that are not documents" in titles) == bool(bad.broken or bad.skipped)
    strict = ReaderConfig(max_line_bytes=8000, missing_column="count", on_broken="stop")
    task = tolerant(make_task("stop", source=whole(path)))
    if not bad.stops:
        run(PipelineConfig(reader=strict), task)
        return
    with pytest.raises(TokenmillError, match=rf"{bad.stops}[\s\S]*{bad.name}"):
        run(PipelineConfig(reader=strict), task)
    assert task.outputs == []


def test_shard_fails_when_broken_records_exceed_max_broken_share(
    tmp_path: Path, whole: Whole, make_task: MakeTask
) -> None:
    path = tmp_path / "a.jsonl"
    path.write_bytes(GOOD + b"broken\n" * 50)
    task = make_task("share", source=whole(path))
    with pytest.raises(TokenmillError, match=r"too much[\s\S]*at most 0.3 of 150[\s\S]*50 json"):
        run(PipelineConfig(reader=ReaderConfig(max_broken_share=0.3)), task)
    assert task.outputs == []


MODELS: Mapping[str, Callable[[str], BlockConfig]] = {
    "classifier.model_path": lambda path: ClassifierConfig(model_path=path),
    "c4_bad_words.lists": lambda path: C4BadWordsConfig(lists={"en": path}),
    "decontaminate.index_path": lambda path: DecontaminateConfig(index_path=path),
    "encoder.model_path": lambda path: EncoderConfig(model_path=path),
    "language.model_path": lambda path: LanguageConfig(model_path=path),
    "page_language.model_path": lambda path: PageLanguageConfig(model_path=path),
    "perplexity.model_path": lambda path: PerplexityConfig(model_path=path),
    "perplexity.sentencepiece_path": lambda path: PerplexityConfig(
        model_path=str(Path(path).parent / "model.arpa"), sentencepiece_path=path
    ),
    "toxic_words.list_path": lambda path: ToxicWordsConfig(list_path=path),
    "unigram.table_path": lambda path: UnigramConfig(table_path=path),
    "url.domains_path": lambda path: UrlConfig(domains_path=path),
    "url.list_path": lambda path: UrlConfig(list_path=path),
}
"""Settings of blocks that name a file."""
ARPA = (
    "\\data\\\nngram 1=3\nngram 2=1\n\n\\1-grams:\n-1\t<unk>\t0\n-1\t<s>\t0\n-1\t</s>\t0\n\n"
    "\\2-grams:\n-1\t<s> </s>\n\n\\end\\\n"
)


def test_model_file_test_table_covers_every_block_option_that_names_a_file() -> None:
    named = {
        f"{vars(config)['kind']}.{item.name}"
        for config in BLOCKS
        for item in dataclasses.fields(config)
        if item.name.endswith("_path") or (item.name == "lists" and item.type is not bool)
    }
    assert named == set(MODELS)


@pytest.mark.not_quick
@pytest.mark.parametrize("harm", ["missing", "folder", "empty", "damaged"])
@pytest.mark.parametrize("setting", MODELS)
def test_unreadable_model_file_stops_the_job_before_any_output_is_written(
    tmp_path: Path, whole: Whole, make_task: MakeTask, setting: str, harm: str
) -> None:
    if setting.startswith("perplexity."):
        need_kenlm()
    (tmp_path / "a.jsonl").write_bytes(GOOD)
    (tmp_path / "model.arpa").write_text(ARPA)
    model = tmp_path / f"{harm}-model"
    if harm == "folder":
        model.mkdir()
    elif harm != "missing":
        model.write_bytes(b"" if harm == "empty" else b"\xff\xfd\0damaged")
    task = make_task("model", source=whole(tmp_path / "a.jsonl"))
    config = PipelineConfig(blocks=(MODELS[setting](str(model)),))
    if setting == "url.domains_path" and harm == "empty":
        run(config, task)
        assert task.counters.values["url/unjudged/no_entries"]
        return
    with pytest.raises((InputError, FormatError, ConfigError), match=model.name):
        run(config, task)
    assert not list(tmp_path.glob("model/**/*.zst"))


@pytest.mark.parametrize(
    "setting",  # language downloads its model
    [name for name in MODELS if not any(word in name for word in ("url", "piece", "language."))],
)
def test_empty_model_path_raises_an_error_naming_the_block_or_option(
    tmp_path: Path, whole: Whole, make_task: MakeTask, setting: str
) -> None:
    kind, _, name = setting.partition(".")
    (tmp_path / "a.jsonl").write_bytes(GOOD)
    task = make_task("model", source=whole(tmp_path / "a.jsonl"))
    with pytest.raises((InputError, ConfigError), match=rf"{kind}|{name}"):
        run(PipelineConfig(blocks=(MODELS[setting](""),)), task)


def command(tmp_path: Path, inputs: dict[str, str | list[str]], jobs: dict[str, Any], *words: str) -> Result:
    """``tokenmill run`` of a recipe of jobs."""
    recipe = tmp_path / "recipe.yaml"
    recipe.write_text(json.dumps({"name": "bad-input", "inputs": inputs, "jobs": jobs}))
    place = ("--run-dir", str(tmp_path / "run"), "--executor", "local")
    return CliRunner().invoke(cli.app, ["run", str(recipe), *place, *words])


def read_counts(tmp_path: Path) -> dict[str, float]:
    """Counts of read, skipped and broken records of a run."""
    found: dict[str, float] = {}
    for job in collect(str(tmp_path / "run"))["jobs"]:
        for name, count in job["counters"].items():
            group = name.split("/")[1] if name.startswith("read/") else ""
            found[group] = found.get(group, 0) + count
    return found


def reads(input_name: str, **reader: Any) -> dict[str, Any]:
    """A job that reads an input."""
    config = {"reader": reader}
    sharding = {"target_bytes": 300_000}
    inputs = {"source": input_name}
    return {
        "entry": "tokenmill.data.pipeline.run",
        "inputs": inputs,
        "config": config,
        "sharding": sharding,
        "tolerance": dataclasses.asdict(ALL),
    }


def test_run_counts_every_record_of_external_warc_files_as_read_skipped_or_broken(
    tmp_path: Path, shared_data: Path
) -> None:
    """Twenty-four files, some broken on purpose; formats/test_archives.py has them one by one."""
    folder = shared_data / "warc_asis"
    inputs: dict[str, str | list[str]] = {
        "named": [f"{folder}/*.gz", f"{folder}/*.warc"],
        "odd": f"{folder}/*.bad",
    }
    assert len([*folder.glob("*.gz"), *folder.glob("*.warc"), *folder.glob("*.bad")]) == 24
    done = command(tmp_path, inputs, {"one": reads("named"), "two": reads("odd", format="warc")})
    assert done.exit_code == 0, done.output
    found = read_counts(tmp_path)
    assert (found["documents"], found["broken"]) == (241, 1)
    assert found["documents"] + found["skipped"] + found["broken"] == 1646


@pytest.mark.not_quick
@pytest.mark.parametrize("on_broken", ["count", "stop"])
def test_run_counts_bad_input_files_or_stops_according_to_on_broken(tmp_path: Path, on_broken: str) -> None:
    (tmp_path / "in").mkdir()
    for bad in TABLE:
        (tmp_path / "in" / bad.name).write_bytes(bad.data)
    config = {"max_line_bytes": 8000, "missing_column": "count", "on_broken": on_broken}
    again = reads("first.documents", max_line_bytes=100_000)
    jobs = {"first": reads("files", **config), "second": again}
    done = command(tmp_path, {"files": f"{tmp_path}/in/*"}, jobs)
    if on_broken == "stop":
        assert done.exit_code == 1
        assert "part of the input cannot be read" in done.output
        assert f"{tmp_path}/in/" in done.output
        return
    assert done.exit_code == 0, done.output
    counters = {job["name"]: job["counters"] for job in collect(str(tmp_path / "run"))["jobs"]}
    wanted: dict[str, float] = {}
    for bad in TABLE:
        for group, reasons in (("broken", bad.broken), ("skipped", bad.skipped)):
            for reason, number in reasons.items():
                wanted[f"{group}/{reason}"] = wanted.get(f"{group}/{reason}", 0) + number
    for reason, count in wanted.items():
        assert counters["first"][f"read/{reason}"] == count, reason
    kept = counters["first"]["read/documents"]
    assert counters["second"]["read/documents"] == kept > sum(bad.documents or 0 for bad in TABLE)
    assert not [name for name in counters["second"] if name.startswith("read/broken")]


@pytest.mark.not_quick
def test_input_without_documents_passes_dedup_but_fails_tokenizer_training(tmp_path: Path) -> None:
    """Deduplication of nothing is nothing; training a tokenizer on it is a clear stop."""

    # A file of zero bytes fails the run.
    path = tmp_path / "a.jsonl"
    path.write_bytes(b"")
    done = command(tmp_path, {"files": str(path)}, {"first": reads("files")})
    assert done.exit_code == 1
    assert "is empty" in done.output

    # A file with one blank line is accepted, and gives no documents.
    path.write_bytes(b"\n")
    dedup = "tokenmill.data.dedup"
    jobs = {
        "first": reads("files"),
        "signatures": {
            "entry": f"{dedup}.minhash.run_signatures",
            "inputs": {"documents": "first.documents"},
        },
        "buckets": {
            "entry": f"{dedup}.buckets.run_buckets",
            "inputs": {"signatures": "signatures.signatures"},
            "sharding": {"mode": "count", "count": 2},
        },
        "clusters": {
            "entry": f"{dedup}.clusters.run_clusters",
            "inputs": {"signatures": "signatures.signatures", "pairs": "buckets.pairs"},
            "sharding": {"mode": "whole"},
        },
        "dedup": {
            "entry": f"{dedup}.drop.run_filter",
            "inputs": {"documents": "first.documents", "clusters": "clusters.clusters"},
            "sharding": {"over": "documents"},
        },
        "tokenizer": {
            "entry": "tokenmill.data.tokenize.run_train",
            "inputs": {"documents": "dedup.documents"},
            "sharding": {"mode": "whole"},
        },
    }

    # Reading and all deduplication jobs complete. Only the tokenizer job fails.
    done = command(tmp_path, {"files": str(path)}, jobs)
    assert done.exit_code == 1
    assert "no texts to train a tokenizer on" in done.output
    states = {job["name"]: job["state"] for job in collect(str(tmp_path / "run"))["jobs"]}
    assert states.pop("tokenizer") == "failed"
    assert set(states.values()) == {"complete"}


@pytest.mark.not_quick
def test_job_stopped_by_too_many_broken_records_resumes_with_a_higher_tolerance(tmp_path: Path) -> None:
    """Shards that were done stay: the tolerance is no part of the identity."""
    (tmp_path / "in").mkdir()
    for name in ("a.jsonl", "b.jsonl"):
        (tmp_path / "in" / name).write_bytes(GOOD)
    (tmp_path / "in" / "c.jsonl").write_bytes(GOOD + b"broken\n" * 9)

    # With the default tolerance, the nine broken lines stop the job, but the good shards are written.
    jobs = {"first": reads("files") | {"sharding": {"target_bytes": len(GOOD)}}}
    del jobs["first"]["tolerance"]
    done = command(tmp_path, {"files": f"{tmp_path}/in"}, jobs)
    assert done.exit_code == 1
    assert "too much of the input cannot be read" in done.output
    assert "--set jobs.first.tolerance.broken_share=1" in done.output
    [folder] = (tmp_path / "run/jobs").iterdir()
    before = {path.name for path in folder.glob("data/documents/*")}
    assert before

    # With a higher tolerance, the job continues in the same folder and adds the missing output.
    done = command(
        tmp_path, {"files": f"{tmp_path}/in"}, jobs, "--set", "jobs.first.tolerance.broken_share=0.2"
    )
    assert done.exit_code == 0, done.output
    assert [*(tmp_path / "run/jobs").iterdir()] == [folder]
    assert before < {path.name for path in folder.glob("data/documents/*")}
    assert re.search(r" 9 +unreadable: json", done.output)


@pytest.mark.parametrize(
    ("name", "data", "message"),
    [
        ("a.jsonl.gz", gzip.compress(GOOD)[:-40], "ends too early"),
        ("a.jsonl", b'{"text": null}\n' * 5, "5 empty"),
        ("a.txt", "Паромщик".encode("cp1251") * 50, "not valid UTF-8"),
    ],
)
def test_truncated_textless_or_non_utf8_file_stops_the_job_by_default(
    tmp_path: Path, whole: Whole, make_task: MakeTask, name: str, data: bytes, message: str
) -> None:
    (tmp_path / name).write_bytes(data)
    (tmp_path / "sound.jsonl").write_bytes(GOOD)
    task = make_task("strict", source=whole(tmp_path / name, tmp_path / "sound.jsonl"))
    with pytest.raises(FormatError, match=message):
        run(PipelineConfig(), task)
    assert task.outputs == []
