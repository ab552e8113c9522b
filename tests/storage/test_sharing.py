"""The modes of a run's files: records, pickles and logs are private unless the run folder is shared."""

import os
import stat
from pathlib import Path

import pytest

import tokenmill
from tokenmill import storage

RECIPE = "name: r\ninputs: {text: a.jsonl}\njobs: {count: {entry: entries.count, inputs: {lines: text}}}"
PRIVATE_PATHS = (
    "run.json",
    "pickles/a.pickle",
    "inputs/a.json",
    "jobs/a-0123456789/job.yaml",
    "jobs/a-0123456789/data/results/00000.bin",
    "jobs/a-0123456789/progress/mapped/00000.bin",
    "jobs/a-0123456789/submissions/1/chunk0.sbatch",
)
RESULT = "jobs/a-0123456789/data/documents/00000.jsonl.zst"


@pytest.fixture(autouse=True)
def _usual_umask(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    before = os.umask(0o022)
    yield
    os.umask(before)


def read_mode(path):
    return stat.S_IMODE(os.stat(path).st_mode)


@pytest.mark.parametrize(
    ("made", "made_mode", "run_mode", "record_mode"),
    [
        ("runs", 0o755, 0o700, 0o600),
        ("runs", 0o775, 0o700, 0o600),  # as with umask 002
        ("runs", 0o2770, 0o2755, 0o640),
        ("runs/a", 0o755, 0o755, 0o600),
        ("runs/a", 0o2750, 0o2750, 0o640),
        ("runs/a", 0o770, 0o2770, 0o640),
    ],
)
def test_records_are_private_unless_the_user_has_set_up_a_folder_for_a_group(
    made, made_mode, run_mode, record_mode
):
    Path(made).mkdir(parents=True)
    Path(made).chmod(made_mode)
    storage.make_run_folder("runs/a")
    for path in (*PRIVATE_PATHS, RESULT, "code/modules.zip", "sources/sources.zip", "../outside.json"):
        storage.write_atomic(f"runs/a/{path}", b"")
    assert read_mode("runs/a") & 0o777 == run_mode & 0o777
    assert {read_mode(f"runs/a/{path}") for path in PRIVATE_PATHS} == {record_mode}
    assert read_mode(f"runs/a/{RESULT}") == read_mode("runs/outside.json") == 0o644
    # SLURM's own files have the modes of the umask, and copies of modules those of the originals.
    for folder in ("jobs/a-0123456789/submissions", "code", "sources"):
        assert not read_mode(f"runs/a/{folder}") & stat.S_IRWXO


def test_run_in_an_open_folder_leaves_only_its_results_readable():
    Path("a.jsonl").write_text('{"text": "a"}\n')
    Path("r.yaml").write_text(RECIPE)
    Path("run").mkdir()
    tokenmill.run("r.yaml", "run", executor="local", quiet=True)
    files = [path for path in Path("run").rglob("*") if path.is_file() and path.stat().st_size]
    assert any(path.suffix == ".log" for path in files)
    readable = {path for path in files if read_mode(path) & 0o077}
    assert readable == {path for path in files if {"data", "latest"} & set(path.parts)} != set()
