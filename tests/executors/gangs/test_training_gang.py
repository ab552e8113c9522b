"""Training as a gang: after a stop or a kill it resumes and ends with the same bits."""

import os
import signal
import subprocess
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

import pytest
from entries import lab_site
from run_folders import attempts, outputs

from tokenmill import storage
from tokenmill.backends.processes import ProcessesExecutor
from tokenmill.backends.slurm.executor import SlurmExecutor
from tokenmill.executors.control.driver import run_recipe
from tokenmill.executors.launch import Executor
from tokenmill.run_folder.jobs.job import Recipe


def compared(run: Path) -> dict[str, str]:
    """Everything but metrics, which hold times."""
    return {name: digest for name, digest in outputs(run).items() if "/checkpoint/" in name}


@pytest.fixture(scope="module")
def quiet(recipe: Recipe, tmp_path_factory: pytest.TempPathFactory) -> dict[str, str]:
    """The checkpoint of an undisturbed run."""
    run = tmp_path_factory.mktemp("quiet")
    run_recipe(recipe, str(run), ProcessesExecutor(2))
    found = compared(run)
    assert found
    return found


@dataclass(frozen=True)
class Case:
    """A training to disturb."""

    recipe: Recipe
    run: Path
    quiet: dict[str, str]

    def outcomes(self, executor: Executor, disturbance: Callable[[list[int]], None]) -> list[str]:
        """Of rank 0's attempts in a disturbed run, whose checkpoint equals that of the quiet one."""
        thread = disturb(self.run, disturbance)
        try:
            run_recipe(self.recipe, str(self.run), executor)
        finally:
            thread.join()
        assert compared(self.run) == self.quiet
        return [str(record["outcome"]) for record in attempts(self.run, "train") if record["rank"] == 0]


@pytest.fixture
def case(recipe: Recipe, quiet: dict[str, str], tmp_path: Path) -> Case:
    return Case(recipe, tmp_path / "run", quiet)


def disturb(run: Path, disturbance: Callable[[list[int]], None]) -> threading.Thread:
    """In a thread: once two checkpoints stand, call ``disturbance`` with the process ids of the ranks."""

    def wait() -> None:
        deadline = time.monotonic() + 120
        while time.monotonic() < deadline:
            if len(list(run.glob("jobs/train-*/progress/step-*/index.json"))) >= 2:
                break
            time.sleep(0.01)
        running = [record for record in attempts(run, "train") if record["outcome"] == "running"]
        disturbance([int(str(record["pid"])) for record in running])

    thread = threading.Thread(target=wait)
    thread.start()
    return thread


def send(number: signal.Signals, most: int) -> Callable[[list[int]], None]:
    def call(pids: list[int]) -> None:
        for pid in pids[:most]:
            os.kill(pid, number)

    return call


@pytest.mark.slow  # on SLURM below
def test_training_stopped_by_sigusr1_finishes_in_the_next_launch(case: Case) -> None:
    outcomes = case.outcomes(ProcessesExecutor(2), send(signal.SIGUSR1, 2))
    assert outcomes == ["stopped", "done"]


@pytest.mark.slow
def test_training_resumes_bit_for_bit_after_a_rank_is_killed(case: Case) -> None:
    outcomes = case.outcomes(ProcessesExecutor(2), send(signal.SIGKILL, 1))
    assert outcomes[-1] == "done"
    assert len(outcomes) == 2


@pytest.mark.slurm
@pytest.mark.usefixtures("real_slurm")
class TestRealSlurm:
    def test_training_stopped_by_the_slurm_time_limit_signal_finishes_in_the_next_launch(
        self, case: Case
    ) -> None:
        def notice(pids: list[int]) -> None:
            receipt = next(case.run.glob("jobs/train-*/submissions/*/receipt0.json"))
            subprocess.run(
                ["scancel", "--signal=USR1", storage.read_json(str(receipt))["job_id"]], check=True
            )

        assert case.outcomes(SlurmExecutor(lab_site()), notice) == ["stopped", "done"]

    @pytest.mark.slow
    def test_training_resumes_bit_for_bit_after_a_slurm_rank_is_killed(self, case: Case) -> None:
        outcomes = case.outcomes(SlurmExecutor(lab_site()), send(signal.SIGKILL, 1))
        assert outcomes[-1] == "done"
        assert len(outcomes) == 2
