"""``tokenmill checkpoint``: ask a running training job to save a checkpoint.

The command writes a request file into the job's folder, and the training job removes the request once it has
saved. With ``--skip-from``, the command instead allows the next start to skip checkpoints that it cannot
load.
"""

import shlex
import time
from collections.abc import Mapping
from typing import Annotated, Any

import typer

from tokenmill import storage
from tokenmill.api.options import Output
from tokenmill.backends.queues import recipe_status
from tokenmill.cli.command import RunArgument, command
from tokenmill.errors import ConfigError, JobError
from tokenmill.operations.job_labels import state_label
from tokenmill.run_folder.files.checkpoint_index import known_steps, step_folder
from tokenmill.run_folder.files.checkpoint_requests import (
    allow_skips,
    pending_saves,
    remove_requests,
    request_save,
)
from tokenmill.run_folder.files.training_status import TrainingStatus, read_training_statuses
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.run_folder.reading import folders_of
from tokenmill.run_folder.reporting import units
from tokenmill.storage.names import MANIFEST_JSON

_POLL_SECONDS = 0.5


@command
def checkpoint(
    run_dir: RunArgument,
    job: Annotated[
        str, typer.Argument(metavar="[JOB]", help="Save a checkpoint of only this training job.")
    ] = "",
    *,
    wait: Annotated[bool, typer.Option("--wait", help="Return when the checkpoint is complete.")] = False,
    timeout: Annotated[
        float, typer.Option("--timeout", metavar="SECONDS", min=0, help="Wait at most this long with --wait.")
    ] = 1800.0,
    skip_from: Annotated[
        int | None,
        typer.Option(
            "--skip-from",
            metavar="STEP",
            min=0,
            help="Do not save. Instead, let JOB's next start skip unreadable checkpoints from STEP on, and"
            " train from the beginning if none is left. No checkpoint is deleted.",
        ),
    ] = None,
    output: Output,
) -> None:
    """Make a running training job save a checkpoint, without stopping it."""
    folders = folders_of(run_dir, job)
    if skip_from is not None:
        if not job or wait:
            raise ConfigError(
                "--skip-from needs a JOB argument, and cannot be combined with --wait",
                where=run_dir,
                fix=f"tokenmill checkpoint {shlex.quote(run_dir)} {job or 'JOB'} --skip-from {skip_from}",
            )
        _skip(run_dir, job, folders[job], skip_from, output)
        return
    training_jobs = _find_training_jobs(run_dir, folders)
    requests = {name: request_save(folder.url) for name, folder in training_jobs.items()}
    if wait:
        deadline = time.monotonic() + timeout
        for name, folder in training_jobs.items():
            if not (output.quiet or output.json):
                typer.echo(f"{name}: waiting up to {timeout:g} s; {_describe_last_step(folder)}", err=True)
            if not _wait_for_save(folder, requests[name], deadline):
                raise JobError(
                    "the requested checkpoint is not saved yet; the request remains active",
                    where=f"job {name}",
                    expected=f"a checkpoint within {timeout:g} s",
                    got=_describe_last_step(folder),
                    fix=f"check whether the job is running: tokenmill status {shlex.quote(run_dir)}",
                )
    _show(training_jobs, output, is_saved=wait)


def _find_training_jobs(run_dir: str, folders: Mapping[str, JobFolder]) -> dict[str, JobFolder]:
    """Return the unfinished training jobs that have reported a step, by name.

    Raises:
        JobError: there is no such job.
    """
    found = {
        name: folder for name, folder in folders.items() if not _is_complete(folder) and _statuses(folder)
    }
    if found:
        return found
    starting = _describe_starting_gangs(run_dir, folders)
    if starting:
        raise JobError(
            "no training job has finished its first step yet, so there is nothing to save",
            where=run_dir,
            got="; ".join(starting),
            fix=f"try again when `tokenmill status {shlex.quote(run_dir)}` shows a step",
        )
    raise JobError(
        "no training job is in progress",
        where=run_dir,
        expected="a training job that has started and is not complete",
        got=f"none among the jobs {', '.join(folders)}",
        fix=f"tokenmill status {shlex.quote(run_dir)}",
    )


def _describe_starting_gangs(run_dir: str, folders: Mapping[str, JobFolder]) -> list[str]:
    """Describe the queued or running gang jobs, which may be training jobs before their first step."""
    launched = [name for name, folder in folders.items() if folder.launch_order()]
    gangs = [name for name in launched if folders[name].job.layout == "gang"]
    if not gangs:
        return []
    return [
        f"job {status.name} is {state_label(status)}"
        for status in recipe_status(run_dir)
        if status.name in gangs and status.state in ("waiting", "planned", "running")
    ]


def _statuses(folder: JobFolder) -> list[TrainingStatus]:
    """Return a training job's status records, skipping any that a crash has left empty.

    ``tokenmill status`` reports those.
    """
    return read_training_statuses(folder.url, on_error=lambda name: None)


def _is_complete(folder: JobFolder) -> bool:
    return MANIFEST_JSON in storage.list_names(folder.url)


def _wait_for_save(folder: JobFolder, request: str, deadline: float) -> bool:
    """Wait until a save request is handled, and return False if the deadline passes first.

    Raises:
        JobError: the job was cancelled or has failed.
    """
    while request in pending_saves(folder.url):
        if _is_complete(folder):  # training finished before it saw the request
            remove_requests(folder.url, [request])
        elif folder.is_cancelled() or folder.quarantined():
            remove_requests(folder.url, [request])
            run_url = folder.run_url
            raise JobError(
                "the training job was cancelled or has failed, so it cannot save a checkpoint",
                where=folder.url,
                got=_describe_last_step(folder),
                fix=f"for its last checkpoint: tokenmill status {shlex.quote(run_url)}",
            )
        elif time.monotonic() >= deadline:
            return False
        else:
            time.sleep(_POLL_SECONDS)
    return True


def _describe_last_step(folder: JobFolder) -> str:
    """Describe a training job's last reported step, and any newer attempt that has no step yet."""
    statuses = _statuses(folder)
    last = statuses[-1]
    text = f"it last reported step {last.step}, {units.duration(max(0, time.time() - last.updated))} ago"
    records = folder.read_first_ranks()
    newest = max(records, key=lambda record: record.started, default=None)
    attempts_with_steps = {status.attempt for status in statuses}
    if newest and newest.outcome == "running" and newest.attempt not in attempts_with_steps:
        return f"{text}; attempt {newest.attempt} has started since, and has not reported a step yet"
    return text


def _show(training_jobs: Mapping[str, JobFolder], output: Output, *, is_saved: bool) -> None:
    """Print each job's checkpoint: where it was saved, or with ``is_saved=False`` that it is requested."""
    rows: list[dict[str, Any]] = []
    lines = []
    for name, folder in training_jobs.items():
        if not is_saved:
            rows.append({"job": name, "state": "requested"})
            lines.append(f"{name}: a checkpoint is requested; {_describe_last_step(folder)}")
        elif _is_complete(folder):
            rows.append({"job": name, "state": "complete"})
            lines.append(f"{name}: training is complete")
        else:
            step = _statuses(folder)[-1].checkpoint_step
            url = step_folder(folder.at("progress"), step)
            rows.append({"job": name, "state": "saved", "step": step, "folder": url})
            lines.append(f"{name}: step {step} is saved in {url}")
    quiet = "\n".join(row["folder"] for row in rows if "folder" in row)
    output.show(rows, lambda: print("\n".join(lines)), quiet)


def _skip(run_dir: str, job: str, folder: JobFolder, first_step: int, output: Output) -> None:
    """Allow a job's next start to skip unreadable checkpoints from ``first_step`` on."""
    checkpoint_steps = known_steps(folder.at("progress"))
    steps = [step for step in checkpoint_steps if step >= first_step]
    if not steps:
        raise ConfigError(
            "the job has no checkpoint at or after this step",
            where=f"job {job}, --skip-from",
            expected=f"at most {checkpoint_steps[-1]}" if checkpoint_steps else "a job with checkpoints",
            got=str(first_step),
            fix=f"tokenmill explain {shlex.quote(run_dir)} {job}",
        )
    allow_skips(folder.url, steps)
    text = (
        f"{job}: the next start skips any checkpoint of steps {', '.join(map(str, steps))} that it cannot "
        f"load, and keeps the files; continue with tokenmill resume {shlex.quote(run_dir)}"
    )
    output.show({"job": job, "steps": steps}, lambda: print(text))
