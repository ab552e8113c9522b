"""Controllers, which run a run's driver as a SLURM job: their scripts, gates and handovers.

A gate is a controller that submits the next jobs and exits. A standby is queued to replace a running
controller.
"""

import os
import time
from pathlib import Path
from typing import Any

import pytest
from entries import SUPPORT, make_recipe
from run_folders import attempts, outputs
from typer.testing import CliRunner

from tokenmill import storage
from tokenmill.backends.controllers import check_kind
from tokenmill.backends.local import LocalExecutor
from tokenmill.backends.queues import recipe_status
from tokenmill.backends.slurm.controller import (
    Controller,
    controller_names,
    controller_script,
)
from tokenmill.backends.slurm.executor import SlurmExecutor
from tokenmill.cli import app
from tokenmill.errors import ConfigError
from tokenmill.executors.control.driver import run_recipe
from tokenmill.executors.sites.site import Site
from tokenmill.run_folder.files.events import read_events
from tokenmill.run_folder.graph import lay_out, write_run

SITE = "poll_seconds: 0.2\nsettle_seconds: 0.5\ncontroller_seconds: 3600\nvariables: {PYTHONPATH: %s}\n"


def invoke(*words: str) -> str:
    done = CliRunner().invoke(app, list(words))
    assert done.exit_code == 0, done.output
    return done.output


def prepare(folder: Path, run: Path, **recipe: Any) -> Path:
    """A run that is written down, and a site."""
    lines = make_recipe(folder, **recipe)
    write_run(lines, str(run), lay_out(lines, str(run)))
    site = run.parent / "lab.yaml"
    site.write_text(SITE % SUPPORT)
    return site


def list_controller_logs(run: Path) -> list[Path]:
    """Return the logs of a run's controllers, without that of the job which only reports the outcome."""
    logs = run.glob("controllers/*/*.out")
    return [log for log in logs if storage.read_json(str(log.with_name("intent.json")))["kind"] != "outcome"]


def wait_for(run: Path, state: str, seconds: float = 60) -> None:
    deadline = time.monotonic() + seconds
    while {status.state for status in recipe_status(str(run))} != {state}:
        assert time.monotonic() < deadline, [vars(status) for status in recipe_status(str(run))]
        time.sleep(0.2)


def test_controller_script_is_deterministic_and_has_the_expected_sbatch_flags(tmp_path: Path) -> None:
    site = Site(name="s", partition="cpu", account="lab", environment=("X",), python="/p/python")
    controller = Controller(run_url="/runs/a b", kind="gate", token="0123abcd")
    script = controller_script(controller, SlurmExecutor(site), ["7", "8"])
    assert script == controller_script(controller, SlurmExecutor(site), ["7", "8"])
    lines = script.splitlines()
    assert "#SBATCH --dependency=afterany:7:8" in lines
    assert "#SBATCH --job-name=a_b.gate-0123abcd-c0" in lines
    assert "#SBATCH --signal=B:USR1@120" in lines
    assert "#SBATCH --requeue" in lines
    assert not [line for line in lines if line.startswith("#SBATCH --export") and "ALL" in line.split(",")]
    assert lines[-1] == "exec /p/python -P -u -m tokenmill.cli drive '/runs/a b' --controller gate"


def test_unknown_controller_kind_or_controller_job_with_local_executor_is_rejected() -> None:
    with pytest.raises(ConfigError, match="did you mean 'gate'"):
        check_kind("gat", SlurmExecutor(Site(name="s")))
    with pytest.raises(ConfigError, match="cannot run a driver as a job"):
        check_kind("job", LocalExecutor())
    check_kind("process", LocalExecutor())


class Gates:
    """Inherited by the tests on the fake cluster and on the real one."""

    def test_gate_controller_jobs_complete_a_run_after_its_only_task_dies(
        self, text_folder: Path, tmp_path: Path
    ) -> None:
        recipe: dict[str, Any] = {"shards": 12, "tasks": 1, "kill_flag": str(tmp_path / "flag")}
        run_recipe(make_recipe(text_folder, shards=12, tasks=4), str(tmp_path / "reference"), LocalExecutor())
        run = tmp_path / "run"
        site = prepare(text_folder, run, **recipe)
        # The only task dies, so the jobs behind it never start. A second task would do its shard instead.
        Path(recipe["kill_flag"]).touch()
        invoke("resume", str(run), "--executor", "slurm", "--site", str(site), "--controller", "gate")
        wait_for(run, "complete")
        assert outputs(run) == outputs(tmp_path / "reference")
        assert len(controller_names(str(run))) >= 2
        assert sum(record["outcome"] != "done" for record in attempts(run, "upper")) >= 1

    def test_detached_run_is_resubmitted_and_completes_after_its_only_task_dies(
        self, text_folder: Path, tmp_path: Path
    ) -> None:
        run = tmp_path / "run"
        site = prepare(text_folder, run, shards=2, tasks=1, kill_flag=str(tmp_path / "flag"))
        (tmp_path / "flag").touch()  # the only task dies, so the first submission cannot be enough
        invoke("resume", str(run), "--executor", "slurm", "--site", str(site), "--detach")
        wait_for(run, "complete")
        assert len(list(run.glob("jobs/upper-*/submissions/*"))) == 2

    def test_failed_run_submits_no_further_gate_controller_jobs(
        self, text_folder: Path, tmp_path: Path
    ) -> None:
        run = tmp_path / "run"
        site = prepare(text_folder, run, shards=6, tasks=2, fail_on="line 0 000")
        invoke("resume", str(run), "--executor", "slurm", "--site", str(site), "--controller", "gate")
        deadline = time.monotonic() + 60
        while not list_controller_logs(run) or not (run / "report.html").exists():
            assert time.monotonic() < deadline
            time.sleep(0.2)
        wanted = "upper: 1 of 6 shards failed"
        while not any(wanted in path.read_text() for path in list_controller_logs(run)):
            assert time.monotonic() < deadline, [p.read_text() for p in list_controller_logs(run)]
            time.sleep(0.2)
        assert len(list_controller_logs(run)) <= 2


class TestFakeSlurm(Gates):
    @pytest.fixture(autouse=True)
    def _cluster(self, fake_slurm: Any) -> None:
        fake_slurm.configure(max_array_size=11)


@pytest.mark.slurm
@pytest.mark.usefixtures("real_slurm")
class TestRealSlurm(Gates):
    def test_the_standby_replaces_a_killed_controller(self, text_folder: Path, tmp_path: Path) -> None:
        run = tmp_path / "run"
        site = prepare(text_folder, run, shards=4, tasks=1, seconds=1.0)
        invoke("resume", str(run), "--executor", "slurm", "--site", str(site), "--controller", "job")
        deadline = time.monotonic() + 60
        while not (run / "driver.json").exists():
            assert time.monotonic() < deadline, "the controller job did not start"
            time.sleep(0.02)
        os.kill(storage.read_json(str(run / "driver.json"))["pid"], 9)
        while not (run / "report.json").exists() or len(list_controller_logs(run)) < 2:
            assert time.monotonic() < deadline, "no standby took over"
            time.sleep(0.1)
        wait_for(run, "complete")
        assert any("controller was killed" in event.text for event in read_events(str(run)).values())

    def test_controller_job_hands_over_to_its_standby_before_the_time_limit(
        self, text_folder: Path, tmp_path: Path
    ) -> None:
        run_recipe(make_recipe(text_folder, shards=20, tasks=2), str(tmp_path / "reference"), LocalExecutor())
        run = tmp_path / "run"
        site = prepare(text_folder, run, shards=20, tasks=2, seconds=1.0)
        invoke("resume", str(run), "--executor", "slurm", "--site", str(site), "--controller", "job")
        deadline = time.monotonic() + 60
        while not (run / "driver.json").exists():
            assert time.monotonic() < deadline, "the controller job did not start"
            time.sleep(0.1)
        first = storage.read_json(str(run / "driver.json"))
        assert first["pid"] != os.getpid()
        os.kill(first["pid"], 10)  # USR1: as SLURM does before the time limit
        wait_for(run, "complete")
        assert outputs(run) == outputs(tmp_path / "reference")
        assert len(list_controller_logs(run)) == 2, "no standby has started"
