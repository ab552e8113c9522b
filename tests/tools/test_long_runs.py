"""The long runs of tools/faults and tools/compare, for tools/test --all; .ci/run has one of each kind."""

import subprocess
import sys
from pathlib import Path

import pytest
from lib.program import TOOLS

pytestmark = pytest.mark.slow


def run(program: str, *arguments: object) -> None:
    command = [sys.executable, str(TOOLS / program), *map(str, arguments)]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr


# only rows that measure no time: beside other tests the others would be meaningless
@pytest.mark.slurm
@pytest.mark.usefixtures("real_slurm")
def test_faults_on_slurm(tmp_path: Path) -> None:
    run("faults/executors", "--executor", "slurm", "--rows", "2,3,6,8,9,11,12,18", "--work", tmp_path / "a")


def test_faults_on_processes(tmp_path: Path) -> None:
    run("faults/executors", "--executor", "processes", "--rows", "3,9,20", "--work", tmp_path / "a")


def test_faults_of_data_preparation(tmp_path: Path) -> None:
    run("faults/data", "--work", tmp_path)


def test_fineweb_is_the_same_on_processes_and_mpi(tmp_path: Path, shared_data: Path) -> None:
    run(
        "compare/executors",
        *("--recipe", "fineweb", "--executors", "processes", "mpi", "--work", tmp_path),
        *("--set", f"inputs.crawl={shared_data}/crawl-data/*/segments/*/warc/*.warc.gz"),
        *("--set", f"inputs.language_model={shared_data}/lid/lid.176.ftz"),
    )
