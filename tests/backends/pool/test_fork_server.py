"""Local tasks are forked from a server process that has preloaded their modules."""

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
def test_each_run_uses_one_fork_server_that_exits_with_the_run(tmp_path, monkeypatch):
    executor = ProcessesExecutor(1)
    before = set(multiprocessing.active_children())
    for value in ("first", "second"):
        monkeypatch.setenv("OF_THIS_RUN", value)
        a, b = run_two_jobs(tmp_path / value, executor)
        assert a["parent"] == b["parent"] != os.getpid()
        assert a["variable"] == b["variable"] == value
        assert set(multiprocessing.active_children()) <= before


@pytest.mark.not_quick
def test_tasks_are_spawned_instead_of_forked_if_the_fork_server_has_a_thread(tmp_path, monkeypatch):
    start = "import threading, time; threading.Thread(target=time.sleep, args=[600], daemon=True).start()"
    (tmp_path / "sitecustomize.py").write_text(start)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    assert {each["parent"] for each in run_two_jobs(tmp_path, ProcessesExecutor(1))} == {os.getpid()}


@pytest.mark.slow_except("")
@pytest.mark.not_quick
@pytest.mark.parametrize("obstacle", ["", "variable", "secret"])
def test_prestarted_fork_server_is_used_only_if_variables_and_secrets_match(tmp_path, monkeypatch, obstacle):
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


def test_evaluation_task_may_exit_immediately_unless_it_imported_custom_code(monkeypatch):
    job = Job(name="evaluate", entry="tokenmill.evaluation.runner.run")
    assert job.kind.is_built_in_for("evaluation")
    monkeypatch.setattr(preload, "_inherited_modules", set(sys.modules))
    assert preload._is_plain_evaluation(job)
    monkeypatch.setitem(sys.modules, "my_grader", SimpleNamespace())
    assert not preload._is_plain_evaluation(job)


def test_fork_server_preloads_later_jobs_only_after_forking_all_tasks_of_a_launch(monkeypatch):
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


def test_gpu_tasks_do_not_use_the_fork_server_that_preloads_torch():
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
def test_preloading_built_in_entries_leaves_the_process_safe_to_fork(entry, module):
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
def test_fork_server_preloads_cached_numba_kernels_but_never_compiles_them(jobs, is_stored, count, tmp_path):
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


def test_modules_preloaded_for_text_extraction_can_be_imported():
    names = list(preloading.list_modules({"blocks": [{"kind": "extract", "extractor": "fast"}]}))
    assert "w3lib.encoding" in names
    assert all(map(importlib.import_module, names))
