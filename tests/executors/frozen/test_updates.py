"""Tests of editing the code of a run, on real SLURM, on a fake SLURM, and locally."""

import os
import re
import shutil
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from tokenmill import recipes
from tokenmill.backends.queues import recipe_status
from tokenmill.backends.slurm.executor import SlurmExecutor
from tokenmill.executors.control.code_updates import prepare_code, with_source_checks
from tokenmill.executors.control.preview import preview_recipe
from tokenmill.executors.frozen.archives import PACKAGE
from tokenmill.executors.frozen.snapshot import code_lines, read_frozen, snapshot_path
from tokenmill.executors.sites.container import Container
from tokenmill.executors.sites.site import Site
from tokenmill.run_folder.files.events import read_events
from tokenmill.run_folder.graph import lay_out
from tokenmill.run_folder.reading import read_run

ENTRY = """
import subprocess, sys
from dataclasses import dataclass

@dataclass(frozen=True, kw_only=True)
class Config:
    pass

def run(config: Config, task) -> None:
    from edited import word
    code = "import edited.word; print(edited.word.get())"
    child = subprocess.check_output([sys.executable, "-c", code], text=True)
    with task.output(f"seen/{task.rank}.txt") as file:
        file.write(f"{word.get()} {child.strip()}".encode())
"""
RECIPE = """
name: edited
inputs: {text: text.txt}
jobs:
  first: {entry: edited.entry.run, inputs: {text: text}}
  second: {entry: edited.entry.run, inputs: {text: first.seen}, layout: gang, resources: {tasks: 2}}
"""
SITE = "poll_seconds: 0.1\nsettle_seconds: 0.2\ncontroller_seconds: 600\n"
ON_SLURM = ("--executor", "slurm", "--site", "checkout/lab.yaml")
RUN = ("run", "recipe.yaml", "--run-dir", "run")


@pytest.fixture(autouse=True)
def here(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """A working directory with a recipe, and a checkout that no site passes on to tasks."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path / "checkout"))
    monkeypatch.setenv("PYTHONDONTWRITEBYTECODE", "1")  # Python overlooks some edits within a second
    monkeypatch.delenv("SLURM_JOB_ID", raising=False)
    (tmp_path / "checkout/edited").mkdir(parents=True)
    Path("checkout/edited/entry.py").write_text(ENTRY)
    Path("checkout/lab.yaml").write_text(SITE)
    Path("recipe.yaml").write_text(RECIPE)
    Path("text.txt").write_text("text")
    write_word("'old'")
    yield tmp_path
    for name in [name for name in sys.modules if name.partition(".")[0] == "edited"]:
        del sys.modules[name]


def write_word(expression: str) -> None:
    Path("checkout/edited/word.py").write_text(f"def get():\n    return {expression}\n")


def tokenmill(*words: str, code: int = 0) -> str:
    command = [sys.executable, "-m", "tokenmill.cli", *words]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == code, done.stderr
    return done.stderr


def seen() -> set[str]:
    files = list(Path("run/latest").glob("*/seen/*"))
    assert len(files) == 3
    return {word for file in files for word in file.read_text().split()}


def events() -> list[str]:
    return [event.text for event in read_events("run").values() if event.kind == "code_changed"]


@pytest.mark.slurm
@pytest.mark.parametrize("change", ["edited", "deleted"])
@pytest.mark.slow_except("edited")
def test_queued_jobs_use_the_frozen_code_after_the_checkout_is_edited_or_deleted(
    change: str, real_slurm: str
) -> None:
    shutil.copytree(PACKAGE, "checkout/tokenmill", ignore=shutil.ignore_patterns("*.nb?"))
    # every job waits in its setup, so that the change precedes it however soon SLURM starts it
    wait = f"for _ in $(seq 3000); do test -e {Path.cwd()}/go && break; sleep 0.1; done"
    passed = "environment: [PYTHONPATH]\n" if change == "edited" else ""
    Path("checkout/lab.yaml").write_text(f"{SITE}{passed}setup: ['{wait}']\n")
    tokenmill(*RUN, *ON_SLURM, "--controller", "gate")
    if change == "edited":
        # Edit or delete the checkout, then let the jobs start.
        write_word("'new'")
        Path("checkout/edited/entry.py").write_text("raise SystemExit('pulled')")
        Path("checkout/tokenmill/__init__.py").write_text("raise SystemExit('pulled')")
    else:
        shutil.rmtree("checkout")
    Path("go").touch()

    # Wait until the gate has left the queue. The run completed with the old code.
    [intent] = (
        path for path in Path("run/controllers").glob("*/intent.json") if '"gate"' in path.read_text()
    )
    gate = re.search(r"\d+", intent.with_name("receipt.json").read_text())[0]
    while subprocess.run(["squeue", "-h", "-j", gate], capture_output=True, check=False).stdout:
        time.sleep(0.2)
    assert {status.state for status in recipe_status("run")} == {"complete"}
    assert seen() == {"old"}
    [event] = events()
    assert "the run continues with the frozen code" in event


def test_resume_uses_the_frozen_code_unless_update_code_is_passed(fake_slurm: object) -> None:
    write_word("1 / 0")
    assert "--update-code" not in tokenmill(*RUN, *ON_SLURM, code=1)
    write_word("'fixed'")
    message = tokenmill("resume", "run", code=1)
    assert "the run continues with the frozen code" in message
    assert re.search(r"fix: .*tokenmill resume \S+ --update-code", message)
    message = tokenmill("resume", "run", "--update-code")
    assert re.search(
        r"now uses your current code \(\S+word.py\). Tasks that are queued or running keep", message
    )
    assert seen() == {"fixed"}
    assert len(events()) == 2


@pytest.mark.slow
def test_resume_with_set_keeps_the_frozen_code_and_the_paths_of_shipped_inputs(fake_slurm: object) -> None:
    tokenmill(*RUN, *ON_SLURM, "--set", "text=configs/data/rubrics/educational.txt")
    before = read_run("run")["recipe"]["inputs"]
    write_word("'new'")
    tokenmill("resume", "run", "--set", "first.sharding.mode=whole")
    assert read_run("run")["recipe"]["inputs"] == before
    assert seen() == {"old"}


def test_finished_job_reruns_after_a_module_edit_and_the_message_names_the_module() -> None:
    Path("recipe.yaml").write_text(RECIPE.replace("tasks: 2", "tasks: 1"))
    tokenmill(*RUN, "--executor", "local")
    Path("checkout/edited/unused.py").touch()
    write_word("'new'")
    message = tokenmill(*RUN, "--executor", "local")
    assert "the code of the job first has changed (edited/word.py)" in message
    assert [file.read_text() for file in Path("run/latest").glob("*/seen/*")] == ["new new"] * 2


def test_driver_reports_each_source_edit_once_and_only_a_new_run_command_refreezes(
    here: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.syspath_prepend(here / "checkout")
    recipe = recipes.load_recipe("recipe.yaml", [])
    run = str(here / "run")
    executor = SlurmExecutor(Site(name="s", max_array_size=10), only_look=True)

    # A dry run writes nothing, but its scripts name the snapshot that is frozen afterwards.
    scripts = [job.scripts[0] for job in preview_recipe(recipe, run, executor)]
    assert not Path(run).exists()
    nodes = lay_out(recipe, run)
    prepare_code(run, nodes, executor, is_successor=True)  # as for a run of an earlier release
    first = read_frozen(run)
    assert all("\n".join(code_lines(snapshot_path(run, first))) in script for script in scripts)

    # The driver reports each edit once, however often it polls.
    tick = with_source_checks(lambda: True, run)
    for number, word in enumerate(["'second'", "'the third'"], start=1):
        write_word(word)
        assert all(tick() for _ in range(12))
        assert len(events()) == number

    # A successor keeps the snapshot. A driver that the user starts freezes the edited code.
    prepare_code(run, nodes, executor, is_successor=True)
    assert read_frozen(run) == first
    prepare_code(run, nodes, executor, is_successor=False)
    assert read_frozen(run) != first
    assert "the run now uses your current code" in events()[-1]


def test_run_folder_with_a_colon_in_its_path_warns_that_code_is_not_frozen(
    here: Path, caplog: pytest.LogCaptureFixture
) -> None:
    prepare_code(f"{here}/12:00", {}, SlurmExecutor(Site(name="s")), is_successor=False)
    assert "the code is not frozen" in caplog.text


def test_container_uses_its_installed_tokenmill_with_the_frozen_user_modules(
    here: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.syspath_prepend(here / "checkout")
    site = Site(name="s", max_array_size=10, container=Container(runtime="pyxis", image="x", python="python"))
    executor = SlurmExecutor(site, only_look=True)
    recipe = recipes.load_recipe("recipe.yaml", [])
    run = str(here / "run")
    option = re.search(r"-X (\S+)", preview_recipe(recipe, run, executor)[0].scripts[0])[1]
    prepare_code(run, lay_out(recipe, run), executor, is_successor=False)
    write_word("'new'")
    code = (
        "import subprocess, sys, tokenmill.executors.task_process as p; "
        "p.enter_container(p.code_digest()); "
        "show = 'import edited.word, tokenmill; print(edited.word.get(), *tokenmill.__path__, flush=True)'; "
        "exec(show); subprocess.run([sys.executable, '-c', show])"
    )
    # runtimes pass the variable on, unless the image sets it
    for path in (snapshot_path(run, read_frozen(run)), str(here / "checkout")):
        command = [sys.executable, "-X", option, "-c", code]
        lines = subprocess.check_output(command, env=os.environ | {"PYTHONPATH": path}, text=True)
        assert lines.splitlines() == [f"old {PACKAGE}"] * 2
