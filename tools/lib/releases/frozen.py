"""A release freezes its code and queues a run on the fake SLURM; then a new driver takes over."""

import json
import shutil
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

from tools.lib.program import ROOT
from tools.lib.releases.frozen_jobs import digest_source
from tools.lib.releases.outputs import list_outputs
from tools.lib.releases.side import MAX_SECONDS, CheckError, build_environment
from tools.lib.runs import wait_until, write_yaml

_FAKE_PROGRAMS = ROOT / "tests/fake_slurm/bin"
_COMMAND = ("-m", "tokenmill.cli")
TAKEOVERS = {
    # The command starts itself again under the frozen code.
    "frozen-resume": (*_COMMAND, "resume", "run"),
    # The new driver rewrites the records that the queued tasks of the release then read.
    "frozen-update": (*_COMMAND, "resume", "run", "--update-code"),
    # Within a program nothing is started again, so the new driver writes scripts for the release's workers.
    "frozen-driver": ("-c", "from tokenmill.cli import app; app(['resume', 'run'])"),
}
_JOBS = {
    "array": {
        "entry": "frozen_jobs.run",
        "sharding": {"mode": "count", "count": 2},
        "resources": {"tasks": 1},
    },
    "gang": {
        "entry": "frozen_jobs.run",
        "inputs": {"versions": "array.versions"},
        "layout": "gang",
        "resources": {"tasks": 2},
    },
}
_NUM_OUTPUTS = 4


def check_frozen(release: Path, folder: Path, takeover: str) -> dict[str, list[str]]:
    """Return the faults of a takeover, after which the release's workers must have done all the work."""
    shutil.copy(Path(__file__).with_name("frozen_jobs.py"), folder)
    write_yaml(folder / "recipe.yaml", {"name": "frozen", "jobs": _JOBS})
    write_yaml(
        folder / "site.yaml",
        {
            "poll_seconds": 1,
            "settle_seconds": 1,
            "environment": ["PATH", "HOME", "FAKE_SLURM_STATE", "FAKE_SLURM_PYTHON"],
        },
    )
    run = folder / "run"
    with _busy_cluster(folder) as blocking_id:
        start = (
            *_COMMAND,
            "run",
            "recipe.yaml",
            "--run-dir",
            "run",
            "--executor",
            "slurm",
            "--site",
            "site.yaml",
        )
        with _driver(release, folder, start, lambda: _is_queued(run)):
            pass
        if takeover == "frozen-driver":
            _call(folder, sys.executable, *_COMMAND, "cancel", "run")
        record = next(run.glob("jobs/gang-*/job.yaml"))
        written_ns = record.stat().st_mtime_ns
        with _driver(
            ROOT, folder, TAKEOVERS[takeover], lambda: record.stat().st_mtime_ns != written_ns
        ) as driver:
            _call(folder, "scancel", blocking_id)
            if driver.wait(MAX_SECONDS):
                raise _driver_error(folder)
        _call(folder, sys.executable, *_COMMAND, "verify", "run")
    expected = [digest_source(release / "src/tokenmill")] * _NUM_OUTPUTS
    versions = [json.loads(path.read_text()) for path in list_outputs(run).values()]
    return {"the workers' versions": [] if versions == expected else [f"expected {expected}, got {versions}"]}


def _is_queued(run: Path) -> bool:
    return (run / "placement.json").exists() and any(run.glob("jobs/gang-*/submissions/*/receipt0.json"))


def _build_variables(checkout: Path, folder: Path) -> dict[str, str]:
    variables = build_environment(checkout, folder)
    variables["PATH"] = f"{_FAKE_PROGRAMS}:{variables['PATH']}"
    return variables | {"FAKE_SLURM_STATE": str(folder / "cluster"), "FAKE_SLURM_PYTHON": sys.executable}


def _call(folder: Path, *command: str) -> str:
    done = subprocess.run(
        command, cwd=folder, env=_build_variables(ROOT, folder), capture_output=True, text=True, check=False
    )
    if done.returncode:
        raise CheckError(f"{' '.join(command)} failed:\n{done.stdout}{done.stderr}")
    return done.stdout.strip()


@contextmanager
def _busy_cluster(folder: Path) -> Iterator[str]:
    """Fill the one slot of a fake cluster, so that tasks stay queued; yield the id of the job that does."""
    if not (_FAKE_PROGRAMS / "scancel").exists():  # else the commands below would reach a real cluster
        raise CheckError(f"{_FAKE_PROGRAMS} is missing: git checkout tests/fake_slurm")
    (folder / "cluster").mkdir()
    (folder / "cluster/config.json").write_text(json.dumps({"max_running": 1}))
    (folder / "block.sh").write_text(f"#!/bin/sh\nexec sleep {MAX_SECONDS}\n")
    try:
        yield _call(folder, "sbatch", "--parsable", "block.sh")
    finally:
        _call(folder, "scancel", "--me")
        wait_until(lambda: not json.loads((folder / "cluster/queue.json").read_text())["scheduler"])


@contextmanager
def _driver(
    checkout: Path, folder: Path, words: tuple[str, ...], is_ready: Callable[[], bool]
) -> Iterator[subprocess.Popen[bytes]]:
    """Start a driver and wait for a condition; kill it on exit."""
    with (folder / "drivers.log").open("a") as log:
        variables = _build_variables(checkout, folder)
        driver = subprocess.Popen(
            [sys.executable, *words],
            cwd=folder,
            env=variables,
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=log,
        )
    try:
        wait_until(lambda: is_ready() or driver.poll() is not None, MAX_SECONDS)
        if not is_ready():
            raise _driver_error(folder)
        yield driver
    finally:
        driver.kill()
        driver.wait()


def _driver_error(folder: Path) -> CheckError:
    return CheckError(f"a driver failed:\n{(folder / 'drivers.log').read_text()[-1500:]}")
