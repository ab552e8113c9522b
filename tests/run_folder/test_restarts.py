"""A job of an earlier revision keeps its shards, unless they would not fit the work of today's code."""

from dataclasses import replace
from pathlib import Path

import pytest
from typer.testing import CliRunner

import tokenmill
from tokenmill import cli
from tokenmill.errors import VersionError
from tokenmill.migrations.revisions import REVISION, JobWork, find_restarts
from tokenmill.run_folder import ledger
from tokenmill.run_folder.reading import folders_of

OLD = JobWork(name="", role="pipeline", revision=9, has_work=True)
KEYS = replace(OLD, role="minhash", reads_documents=True)
TABLES = replace(OLD, role="dedup_tables", parents=("keys",), table_writers=("keys",))
FILTER = replace(OLD, role="dedup_filter", parents=("tables",), table_writers=("tables",), is_pending=True)
DEDUP = {"keys": KEYS, "tables": TABLES, "filter": FILTER}
KEYS_OF_OUTPUT = replace(KEYS, parents=("clean",), text_writer="clean")
INDEX = replace(OLD, role="text_index", formats=frozenset(["csv"]))
TRAINING = JobWork(name="", role="pretraining", is_own_data_job=False, is_pending=True, parents=("index",))
CUSTOM = replace(OLD, role="", is_own_data_job=False, is_pending=True)

CASES = {
    "unfinished job": ({"clean": replace(OLD, is_pending=True)}, []),
    "unfinished filter": (DEDUP, ["keys", "tables", "filter"]),
    "new filter": (DEDUP | {"filter": replace(FILTER, has_work=False)}, ["keys", "tables"]),
    "finished filter": (DEDUP | {"filter": replace(FILTER, is_pending=False)}, []),
    "unfinished keys": ({"keys": replace(KEYS, is_pending=True)}, ["keys"]),
    "current revision": ({name: replace(job, revision=REVISION) for name, job in DEDUP.items()}, []),
    "filter of 0.8.0": ({name: replace(job, revision=11) for name, job in DEDUP.items()}, []),
    "keys of 0.8.0 whose texts are recomputed": (
        {
            "clean": replace(OLD, revision=11, is_pending=True, is_recomputed=True),
            "keys": replace(KEYS_OF_OUTPUT, revision=11),
            "tables": replace(TABLES, revision=11),
            "filter": replace(FILTER, revision=11),
        },
        ["clean", *DEDUP],
    ),
    "replaced keys": (DEDUP | {"keys": replace(KEYS, revision=REVISION)}, ["tables", "filter"]),
    "keys of stored texts": ({"clean": OLD, **DEDUP, "keys": KEYS_OF_OUTPUT}, []),
    "keys of recomputed texts": (
        {"clean": replace(OLD, is_pending=True, is_recomputed=True), **DEDUP, "keys": KEYS_OF_OUTPUT},
        ["clean", *DEDUP],
    ),
    "deleted input of a restart": (
        {"clean": OLD, "keys": replace(KEYS, is_pending=True, released_parents=("clean",))},
        ["clean", "keys"],
    ),
    "deleted output of a custom entry": ({"mine": replace(CUSTOM, is_recomputed=True)}, []),
    "index of a table": ({"index": INDEX, "train": TRAINING}, ["index"]),
    "index of JSON lines": ({"index": replace(INDEX, formats=frozenset(["jsonl"])), "train": TRAINING}, []),
    "index of a begun training": ({"index": INDEX, "train": replace(TRAINING, has_work=True)}, []),
}
RUN = ["run", "dedup", "--data", "in.tsv", "--run-dir", "run", "--executor", "local"]
OTHER_FILTER = [*RUN, "--set", "jobs.dedup.config.writer.level=4"]


@pytest.mark.parametrize("case", CASES)
def test_only_jobs_whose_work_would_not_fit_start_again(case):
    jobs, expected = CASES[case]
    assert list(find_restarts(jobs)) == expected


@pytest.mark.parametrize(
    "changes",
    [
        {"keys": replace(KEYS, is_own_data_job=False)},
        {"filter": replace(FILTER, revision=REVISION)},
        {"mine": replace(CUSTOM, parents=("keys",))},
    ],
    ids=["keys of another run", "filter of the current revision", "unfinished custom reader"],
)
def test_run_is_refused_if_a_job_that_never_restarts_would_have_to(changes):
    with pytest.raises(VersionError, match="new --run-dir"):
        find_restarts(DEDUP | changes)


@pytest.fixture
def table(tmp_path, monkeypatch):
    """Write a table whose first three lines were one row for revision 9."""
    monkeypatch.chdir(tmp_path)
    Path("in.tsv").write_text('text\tn\n"open\t1\nmiddle\t2\nend"\t3\nsame\t4\nsame\t5\nlast\t6\n')


def invoke(*words):
    return CliRunner().invoke(cli.app, words)


@pytest.mark.not_quick
def test_filter_with_outdated_keys_is_refused_until_the_user_agrees_to_new_keys(table, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(ledger, "REVISION", 9)
        assert invoke(*RUN).exit_code == 0
    manifests = {name: folder.manifest() for name, folder in folders_of("run").items()}
    assert invoke(*RUN).exit_code == 0

    refused = invoke(*OTHER_FILTER)
    assert "--use-new-inputs" in f"{refused.output}{refused.exception}"
    assert {name: folder.manifest() for name, folder in folders_of("run").items()} == manifests

    assert invoke(*OTHER_FILTER, "--use-new-inputs").exit_code == 0
    folders = folders_of("run")
    assert folders["signatures"].manifest() != manifests["signatures"]
    assert {folder.revision for folder in folders.values()} == {REVISION}
    assert [row.text for row in tokenmill.read_documents("run:dedup.rejected")] == ["same"]
