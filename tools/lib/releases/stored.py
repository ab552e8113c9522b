"""A release writes a run, and this checkout opens it, resumes it in every job, and takes its trainings back.

    run/             where every run takes place, since records hold its path
    complete/        the release's undisturbed run, whose jobs every resumed run must finish too
    stopped/JOB/     the run as a SIGKILL in that job would have left it

A stopped run is a copy that is taken just before a job's last commit record appears, or a training's last
checkpoint. So no timing decides what is checked, and a release runs each recipe once.
"""

import contextlib
import io
import json
import os
import re
import shutil
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

from tools.lib.releases.results import compare_results
from tools.lib.releases.routes import list_routes
from tools.lib.releases.side import CheckError, compile_in_process, run_command

RUN = Path("run")
COMPLETE = Path("complete")
STOPPED = Path("stopped")
_START = ("run", "recipe.yaml", "--run-dir", "run", "--executor", "local", "--quiet")
_RESUME = ("resume", "run", "--executor", "local", "--quiet")
_TRAININGS = ("train", "sft", "dpo")
_RECORD = re.compile(r"run/jobs/([^/]+)/(done/(?:\d+/)?\d+\.json|progress/step-\d+/index\.json)$")


def write() -> list[str]:
    """On a release's side: write the complete run and the stopped ones; return the routes of its server."""
    compile_in_process()
    _before_records(_copy_stopped)
    run_command(*_START)
    routes = list_routes(RUN) if any(RUN.glob("jobs/dpo-*")) else []
    RUN.rename(COMPLETE)
    return routes


def check(*, is_last_release: bool = False) -> dict[str, list[str]]:
    """On this checkout's side: return the faults of each thing that is checked.

    A run of the last release must end with the results of the complete run. In a run of an earlier one,
    resume may ask to start jobs again, as it does for an old deduplication.
    """
    faults = {"the complete run": _open_complete()}
    written: list[str] = []
    _before_records(lambda job, record: written.append(f"jobs/{job}/{record}"))
    for job in _list_jobs(COMPLETE):
        written.clear()
        _restore(STOPPED / job)
        restarted = _resume(may_restart=not is_last_release)
        run_command("verify", "run")
        kept = [record for record in written if record.split("/")[1].rpartition("-")[0] not in restarted]
        repeated = [f"{record} was made again" for record in kept if (STOPPED / job / record).exists()]
        faults[f"resumed in {job}"] = repeated + _list_unfinished()
        if is_last_release:
            faults[f"resumed in {job}"] += compare_results(list_outputs(RUN), list_outputs(COMPLETE))
    for job in _list_jobs(COMPLETE):
        if job.rpartition("-")[0] in _TRAININGS:
            faults[f"taken back in {job}"] = _go_back(job, written)
    return faults


def check_last_release() -> dict[str, list[str]]:
    """Like ``check``, but the release's command and the routes of its server must also still work."""
    _restore(COMPLETE)
    faults = {"the same command": _repeat_command(_START)}
    if routes := json.loads(Path("write.json").read_text()):
        offered = list_routes(RUN)
        faults |= {route: [] if route in offered else ["is gone"] for route in routes}
    return faults | check(is_last_release=True)


def list_outputs(run: Path) -> dict[str, Path]:
    """Return the file of every output, by job folder and logical name."""
    return {
        f"{manifest.parent.name}/{output['name']}": manifest.parent / output["path"]
        for manifest in run.glob("jobs/*/manifest.json")
        for output in json.loads(manifest.read_text())["outputs"]
    }


def _resume(*, may_restart: bool) -> list[str]:
    """Resume the run, and return the jobs that resume has asked to start again."""
    errors = io.StringIO()
    try:
        with contextlib.redirect_stderr(errors):
            run_command(*_RESUME)
    except CheckError:
        print(errors.getvalue(), flush=True)
        if not may_restart or "some jobs must start again" not in errors.getvalue():
            raise
        run_command(*_RESUME, "--use-new-inputs")
        return re.findall(r"job\s+([\w-]+):", errors.getvalue())
    return []


def _list_unfinished() -> list[str]:
    """Return a fault for each job of the complete run that has no manifest in the resumed run."""
    unfinished = [job for job in _list_jobs(COMPLETE) if not (RUN / "jobs" / job / "manifest.json").exists()]
    return [f"{job} has not finished" for job in unfinished]


def _go_back(job: str, written: list[str]) -> list[str]:
    """Take a training of the complete run back to its oldest checkpoint, and train on from there."""
    _restore(COMPLETE)
    name = job.rpartition("-")[0]
    step = min(int(path.name.removeprefix("step-")) for path in RUN.glob(f"jobs/{job}/progress/step-*"))
    written.clear()
    run_command(*_RESUME, "--from-step", str(step), "--job", name)
    [branch] = [each for each in _list_jobs(RUN) if each.rpartition("-")[0] == name and each != job]
    saved = [match for path in written if (match := re.match(rf"jobs/{branch}/progress/step-(\d+)", path))]
    faults = [f"step {match[1]} was made again" for match in saved if int(match[1]) <= step]
    return faults if saved else ["no later step was saved"]


def _open_complete() -> list[str]:
    _restore(COMPLETE)
    for command in ("status", "verify", "report"):
        run_command(command, "run")
    outputs = list_outputs(RUN)
    if any(name.endswith(".jsonl.zst") for name in outputs):
        run_command("inspect", "run")
    for name, path in outputs.items():
        if name.endswith(".tokens"):
            tokenizer = next(RUN.glob("jobs/tokenizer-*/data/tokenizer/tokenizer.*json"))
            run_command("tokens", str(path), "--tokenizer", str(tokenizer), "--verify")
    return _repeat_command(_RESUME)


def _repeat_command(command: tuple[str, ...]) -> list[str]:
    """Run a command on the complete run, and return a fault for any work that it does."""
    outputs = list_outputs(RUN)
    run_command(*command)
    faults = [
        f"{command[0]} made the new job {job}" for job in _list_jobs(RUN) if job not in _list_jobs(COMPLETE)
    ]
    if list_outputs(RUN) != outputs:
        faults.append(f"{command[0]} made outputs again")
    return faults


def _before_records(action: Callable[[str, str], None]) -> None:
    """Call an action with job folder and path before each commit record or checkpoint index is published."""

    def hook(event: str, arguments: tuple[Any, ...]) -> None:
        if event in ("os.link", "os.rename"):
            match = _RECORD.search(os.fsdecode(arguments[1]))
            if match:
                action(match[1], match[2])

    sys.addaudithook(hook)


def _copy_stopped(job: str, record: str) -> None:
    copy = STOPPED / job
    if record.startswith("done/") and any(copy.glob(f"jobs/{job}/progress/step-*/index.json")):
        return  # the earlier copy has steps left to do
    if copy.exists():
        shutil.rmtree(copy)
    shutil.copytree(RUN, copy, symlinks=True, copy_function=_copy_if_present)


def _copy_if_present(source: str, target: str) -> None:
    with contextlib.suppress(FileNotFoundError):  # another thread has renamed its temporary file
        shutil.copy2(source, target)


def _restore(copy: Path) -> None:
    print(f"--- {copy}", flush=True)
    if RUN.exists():
        shutil.rmtree(RUN)
    shutil.copytree(copy, RUN, symlinks=True)


def _list_jobs(run: Path) -> list[str]:
    return sorted(path.name for path in run.glob("jobs/*"))
