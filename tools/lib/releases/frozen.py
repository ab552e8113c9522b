"""A release starts a detached run on the local SLURM, and this checkout meets that run halfway.

The run has an array of two shards, and then a gang of two ranks. The second shard waits until the check lets
it go on, so no timing decides what is checked. Each shard and rank records whose code has run it.
"""

import json
import shutil
import subprocess
import sys
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path

from tools.lib.cluster import Cluster, running_cluster
from tools.lib.program import ROOT
from tools.lib.releases.frozen_jobs import digest_source
from tools.lib.releases.side import MAX_SECONDS, CheckError, build_environment
from tools.lib.releases.stored import list_outputs
from tools.lib.runs import wait_until, write_yaml

FROZEN_CHECKS = ("frozen-status", "frozen-resume", "frozen-update")
_TOKENMILL = (sys.executable, "-m", "tokenmill.cli")
_START = ("run", "recipe.yaml", "--run-dir", "run", "--executor", "slurm", "--site", "site.yaml", "--detach")
_UPDATE = ("resume", "run", "--update-code")
_MAX_WAIT_SECONDS = 240
_SITE = {"poll_seconds": 1, "settle_seconds": 1}


def check_frozen(release: Path, folder: Path, check: str) -> dict[str, list[str]]:
    """Return the faults of one of ``FROZEN_CHECKS``, given the folder of the release's code."""
    hold = folder / "hold"
    hold.touch()
    _write_project(folder, hold)
    faults = {}
    with running_cluster() as cluster:
        call = partial(_call, cluster, folder)
        call(*_START, checkout=release)
        _wait_for("the second shard", (folder / "waiting").exists)
        _wait_for("the first commit record", lambda: any(folder.glob("run/jobs/array-*/done/**/*.json")))
        call("status", "run")
        if check == "frozen-status":
            hold.unlink()
        else:
            if check == "frozen-update":
                faults["the refusal before cancel"] = _expect_refusal(cluster, folder)
            call("cancel", "run")
            _wait_for("the end of the cancelled jobs", partial(_is_idle, cluster))
            hold.unlink()
            call(*(_UPDATE if check == "frozen-update" else ("resume", "run")))
        _run_status_until_idle(cluster, folder)
        call("verify", "run")

    # After --update-code, a first shard that was repeated would name the checkout too.
    later_code = "checkout" if check == "frozen-update" else "release"
    expected = ["release", later_code, later_code, later_code]
    released = digest_source(release / "src/tokenmill")
    digests = [json.loads(path.read_text()) for _, path in sorted(list_outputs(folder / "run").items())]
    found = ["release" if digest == released else "checkout" for digest in digests]
    faults["the workers' code"] = [] if found == expected else [f"expected {expected}, got {found}"]
    return faults


def _write_project(folder: Path, hold: Path) -> None:
    job = {"entry": "frozen_jobs.run", "config": {"hold_path": str(hold)}}
    array = {"sharding": {"mode": "count", "count": 2}, "resources": {"tasks": 1}}
    gang = {"inputs": {"versions": "array.versions"}, "layout": "gang", "resources": {"tasks": 2}}
    shutil.copy(Path(__file__).with_name("frozen_jobs.py"), folder)
    write_yaml(folder / "recipe.yaml", {"name": "frozen", "jobs": {"array": job | array, "gang": job | gang}})
    write_yaml(folder / "site.yaml", _SITE)


def _expect_refusal(cluster: Cluster, folder: Path) -> list[str]:
    """Return a fault unless this checkout refuses to take over from the release's running task."""
    try:
        _call(cluster, folder, *_UPDATE, "--detach")
    except CheckError as error:
        return [] if "tokenmill cancel" in str(error) else [f"expected the fix tokenmill cancel, but {error}"]
    return ["resume --update-code took over while a task of the release was running"]


def _wait_for(what: str, is_there: Callable[[], bool]) -> None:
    if not wait_until(is_there, _MAX_WAIT_SECONDS):
        raise CheckError(f"waited {_MAX_WAIT_SECONDS} s in vain for {what}; see the run's logs with --work")


def _run_status_until_idle(cluster: Cluster, folder: Path) -> None:
    deadline = time.monotonic() + _MAX_WAIT_SECONDS
    while not _is_idle(cluster):
        if time.monotonic() > deadline:
            raise CheckError(f"the run has not ended within {_MAX_WAIT_SECONDS} s")
        _call(cluster, folder, "status", "run")
        time.sleep(1)
    _call(cluster, folder, "status", "run")


def _is_idle(cluster: Cluster) -> bool:
    return not cluster.client("squeue", "--noheader").strip()


def _call(cluster: Cluster, folder: Path, *arguments: str, checkout: Path = ROOT) -> None:
    """Run the tokenmill of a checkout on a cluster."""
    command = (*_TOKENMILL, *arguments)
    variables = build_environment(checkout, folder) | {"SLURM_CONF": cluster.environment["SLURM_CONF"]}
    done = subprocess.run(
        command,
        cwd=folder,
        env=variables,
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        timeout=MAX_SECONDS,
        check=False,
    )
    if done.returncode:
        raise CheckError(f"{' '.join(command)} failed:\n{done.stdout}{done.stderr}")
