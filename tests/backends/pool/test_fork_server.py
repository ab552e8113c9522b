"""Tasks of this machine as forks of a server."""

import importlib
import json
import multiprocessing
import os
import subprocess
import sys
from types import SimpleNamespace

import pytest

from tokenmill.backends.pool import fork_server, preload
from tokenmill.backends.pool.preload import choose_family
from tokenmill.backends.processes import ProcessesExecutor
from tokenmill.base import system
from tokenmill.base.child_python import python_command
from tokenmill.data import preloading
from tokenmill.data.words.characters import character_tables
from tokenmill.executors.control.driver import run_recipe
from tokenmill.run_folder.graph import lay_out, write_run
from tokenmill.run_folder.jobs.job import Job, Recipe

pytestmark = pytest.mark.skipif(not system.CAN_FORK, reason="macOS spawns its tasks")
TRAINER = "tokenmill.training.trainer.run"


def run_two_jobs(folder, executor):
    jobs = []
    for name in "ab":
        (folder / name).mkdir(parents=True)
        jobs.append(Job(name=name, entry="forked_jobs.run", config={"marks": str(folder / name)}))
    run_recipe(Recipe(name="two", inputs={}, jobs=tuple(jobs)), str(folder / "run"), executor)
    return [json.loads((folder / name / "0").read_text()) for name in "ab"]


@pytest.mark.not_quick
def test_one_server_serves_a_run_and_ends_with_it(tmp_path, monkeypatch):
    executor = ProcessesExecutor(1)
    before = set(multiprocessing.active_children())
    for value in ("first", "second"):
        monkeypatch.setenv("OF_THIS_RUN", value)
        a, b = run_two_jobs(tmp_path / value, executor)
        assert a["parent"] == b["parent"] != os.getpid()
        assert a["variable"] == b["variable"] == value
        assert set(multiprocessing.active_children()) <= before


@pytest.mark.not_quick
def test_tasks_are_spawned_if_the_server_has_a_thread(tmp_path, monkeypatch):
    start = "import threading, time; threading.Thread(target=time.sleep, args=[600], daemon=True).start()"
    (tmp_path / "sitecustomize.py").write_text(start)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    assert {each["parent"] for each in run_two_jobs(tmp_path, ProcessesExecutor(1))} == {os.getpid()}


@pytest.mark.slow_except("")
@pytest.mark.not_quick
@pytest.mark.parametrize("obstacle", ["", "variable", "secret"])
def test_a_server_that_was_started_ahead_serves_only_a_run_that_it_fits(tmp_path, monkeypatch, obstacle):
    monkeypatch.setattr(fork_server, "choose_family", lambda job, has_gpus: "models")
    with fork_server.starting_ahead({}):
        [ahead] = fork_server._started_ahead.values()
        if obstacle == "variable":
            monkeypatch.setenv("OF_THIS_RUN", "set later")
        if obstacle == "secret":
            monkeypatch.setattr(
                fork_server, "secrets", SimpleNamespace(files_of_job=lambda _: {"KEY": "file"})
            )
        a, b = run_two_jobs(tmp_path, ProcessesExecutor(1))
    assert a["parent"] == b["parent"]
    assert (a["parent"] == ahead.pid) == (not obstacle)
    assert not ahead.is_alive()


def test_an_evaluation_ends_at_once_unless_it_has_imported_custom_code(monkeypatch):
    job = Job(name="evaluate", entry="tokenmill.evaluation.runner.run")
    assert job.kind.is_built_in_for("evaluation")
    monkeypatch.setattr(preload, "_inherited_modules", set(sys.modules))
    assert preload._is_plain_evaluation(job)
    monkeypatch.setitem(sys.modules, "my_grader", SimpleNamespace())
    assert not preload._is_plain_evaluation(job)


def test_later_jobs_are_preloaded_only_after_all_forks_of_a_launch(monkeypatch):
    events = []
    requests = [(1, events.append, ["fork"]), (2, events.append, ["fork"]), (3, fork_server._end_launch, [])]

    def receive():
        if not requests:
            raise EOFError
        return requests.pop(0)

    monkeypatch.setattr(fork_server, "preload", lambda job, has_gpus: events.append(job))
    # Each request arrives only after a wait, so the server is idle between any two.
    connection = SimpleNamespace(poll=lambda seconds=0: seconds > 0, recv=receive, send=lambda _: None)
    fork_server._answer(connection, os.getppid(), iter(["later"]))
    assert events == ["fork", "fork", "later"]


def test_a_task_gets_its_gpus_before_torch_is_imported():
    job = Job(name="train", entry=TRAINER, layout="gang")
    assert [choose_family(job, has_gpus=each) for each in (False, True)] == ["models", ""]


@pytest.mark.slow_except(
    "tokenmill.training.trainer.run-torch", "tokenmill.data.dedup.minhash.run_signatures-numba"
)
@pytest.mark.not_quick
@pytest.mark.parametrize(
    ("entry", "module"),
    [
        (TRAINER, "torch"),
        ("tokenmill.data.pipeline.run", "numpy"),
        ("tokenmill.data.dedup.minhash.run_signatures", "numba"),
        ("tokenmill.data.stats.collect.run", "tokenizers"),
        ("tokenmill.alignment.sft.run", "torch"),
        ("tokenmill.evaluation.runner.run", "numba"),
        ("tokenmill.evaluation.analysis.tables.run", "pyarrow.parquet"),
    ],
)
def test_the_built_in_entries_can_be_forked(entry, module):
    code = f"""
import sys
from tokenmill.backends.pool.preload import Job, find_fork_hazard, preload
preload(Job(name="j", entry={entry!r}), has_gpus=False)
print({module!r} in sys.modules, find_fork_hazard())
"""
    variables = os.environ | {"OMP_NUM_THREADS": "2"}
    assert subprocess.check_output(python_command("-c", code), env=variables, text=True) == "True \n"


@pytest.mark.not_quick
@pytest.mark.parametrize(("jobs", "is_stored", "count"), [("ab", True, 1), ("ab", False, 0), ("a", True, 0)])
def test_a_pool_loads_shared_kernels_and_tables_but_compiles_nothing(jobs, is_stored, count, tmp_path):
    (tmp_path / "a.jsonl").write_text('{"text": "A text."}\n')
    config = {"blocks": [{"kind": "fineweb_quality"}]}
    options = {"entry": "tokenmill.data.pipeline.run", "config": config, "inputs": {"documents": "texts"}}
    inputs = {"texts": (str(tmp_path / "a.jsonl"),)}
    recipe = Recipe(name="r", inputs=inputs, jobs=tuple(Job(name=name, **options) for name in jobs))
    nodes = lay_out(recipe, str(tmp_path / "run"))
    write_run(recipe, str(tmp_path / "run"), nodes)
    nodes["a"].folder.ensure_plan()
    code = f"""
from tokenmill.backends.pool.fork_server import _preload
assert _preload({nodes["a"].folder.url!r}, False)
from tokenmill.data.words import characters
print(len(characters.form_slot.signatures), characters.character_tables.cache_info().misses)
"""
    character_tables()  # stores its kernels
    variables = os.environ | ({} if is_stored else {"NUMBA_CACHE_DIR": str(tmp_path / "empty")})
    printed = subprocess.check_output(python_command("-c", code), env=variables, text=True)
    assert printed == f"{count} {count}\n"


def test_the_modules_of_an_extraction_exist():
    names = list(preloading.list_modules({"blocks": [{"kind": "extract", "extractor": "fast"}]}))
    assert "tokenmill.data.text.utf8" in names
    assert all(map(importlib.import_module, names))
