"""Holds, which protect a checkpoint from deletion by its training job and by ``tokenmill gc``.

A training job keeps only its newest checkpoints. So a command or job that reads a checkpoint of a running
training job first places a hold on it. Each hold is one file, named after the step and the holder::

    progress/holds/000020-TOKEN.json

A holder may be killed, so holds expire by themselves: a command's hold after a day, and a job's hold when the
job is complete. Two kinds last longer. The last checkpoint before the learning rate decay is held
permanently, and the base model of a fine-tuning is held for as long as the fine-tuning's job folder exists.

An evaluation that follows the training holds all checkpoints that it has not scored (see ``subscriptions``).
"""

import atexit
import contextlib
import hashlib
import logging
import os
import re
import secrets
import time
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import replace
from typing import Any

from tokenmill import storage
from tokenmill.errors import TokenmillError
from tokenmill.run_folder.files.checkpoint_index import list_steps, step_folder
from tokenmill.run_folder.files.paths import (
    has_manifest,
    is_job,
    is_run,
    locate_branch_point,
    parse_job_path,
    split_job_url,
)
from tokenmill.run_folder.jobs.ports import RESUME_INPUT
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.run_folder.reading import folders_of
from tokenmill.run_folder.subscriptions import identify_checkpoint, list_subscriptions, read_subscription

BEFORE_DECAY = "before the decay"
IN_USE = "in use"
_FOLDER = "holds"
_COMMAND_SECONDS = 86_400.0
"""The time after which a command's hold expires, in case the command is killed before releasing it."""
_SAVED_STEP = re.compile(r"progress/(?:step|merged)-(\d+)(?:/.*)?")
_command_holds: list[str] = []
_log = logging.getLogger("tokenmill.driver")


def hold_before_decay(progress_url: str, step: int) -> None:
    """Permanently hold the last checkpoint before the learning rate decay.

    It is the best starting point for extending the training run.
    """
    url = _locate(progress_url, step, "decay")
    if not storage.exists(url):
        storage.write_atomic(url, storage.dump_json({"reason": BEFORE_DECAY}))


def hold_for_command(progress_url: str, step: int) -> None:
    """Hold a checkpoint until this process ends, but for at most a day."""
    url = _locate(progress_url, step, secrets.token_hex(4))
    if _write(url, {"reason": IN_USE, "until": time.time() + _COMMAND_SECONDS}):
        _command_holds.append(url)


@atexit.register
def release_command_holds(num_kept: int = 0) -> None:
    """Release the holds that this process placed with ``hold_for_command``, except the first ``num_kept``."""
    while len(_command_holds) > num_kept:
        with contextlib.suppress(TokenmillError, OSError):  # the hold expires in any case
            storage.remove(_command_holds.pop())


@contextlib.contextmanager
def releasing_command_holds() -> Iterator[None]:
    """Release the holds that ``hold_for_command`` places within the block when the block ends."""
    num_earlier = len(_command_holds)
    try:
        yield
    finally:
        release_command_holds(num_earlier)


def hold_for_jobs(folders: Iterable[JobFolder]) -> None:
    """Hold the checkpoints that the given jobs branch from or name by path in their inputs."""
    for folder in folders:
        paths = [(key, url) for key, source in folder.sources.items() for url in source.urls]
        if folder.job.branched_from:
            paths.append((RESUME_INPUT, locate_branch_point(folder.run_url, folder.job.branched_from)))
        for key, url in paths:
            # An adapter is of no use without the model that it was trained on.
            _hold_for_job(folder, url, is_lasting=folder.job.kind.is_tuning and key == "checkpoint")


def _hold_for_job(reader: JobFolder, url: str, *, is_lasting: bool) -> None:
    """Hold the checkpoint at ``url`` for the job ``reader``, if it is a checkpoint in a job folder.

    A lasting hold stays in force after the reader is complete.
    """
    path = parse_job_path(url)
    step_match = _SAVED_STEP.fullmatch(path.inner) if path else None
    if not path or not step_match or not is_job(path.job_url):
        return
    token = hashlib.sha256(reader.url.encode()).hexdigest()[:8]
    progress_url = storage.join(path.job_url, "progress")
    hold = {"reason": IN_USE, "job": reader.url, "is_lasting": is_lasting}
    if storage.is_local(reader.url) and storage.is_local(progress_url):  # both may move together
        hold["relative_job"] = os.path.relpath(reader.url, progress_url)
    _write(_locate(progress_url, int(step_match[1]), token), hold)


def read_holds(progress_url: str, *, is_for_gc: bool = False) -> dict[int, str]:
    """Return the steps whose checkpoints are protected from deletion, each with the reason.

    Only with ``is_for_gc`` does an evaluation whose run is missing count as deleted, and hold nothing.
    """
    reasons = dict.fromkeys(_list_unscored_steps(progress_url, is_for_gc=is_for_gc), IN_USE)
    for name in storage.list_names(storage.join(progress_url, _FOLDER)):
        step = name.partition("-")[0]
        if not step.isdecimal() or reasons.get(int(step)) == BEFORE_DECAY:
            continue
        url = storage.join(progress_url, _FOLDER, name)
        try:
            hold = storage.read_json(url)
            if _is_valid(hold, progress_url):
                reasons[int(step)] = hold["reason"]
        except (TokenmillError, OSError, LookupError, TypeError):
            if storage.exists(url):  # an unreadable hold still protects its checkpoint
                reasons[int(step)] = IN_USE
    return reasons


def _list_unscored_steps(progress_url: str, *, is_for_gc: bool) -> set[int]:
    """Return the steps whose checkpoints an evaluation that follows the training has yet to score."""
    steps = set()
    for url in list_subscriptions(progress_url.rpartition("/")[0]):
        try:
            subscription = read_subscription(url)
            if is_for_gc:
                subscription = replace(subscription, is_following=False)
            if not subscription.is_in_force():
                continue
            seen = subscription.seen
        except (TokenmillError, OSError):  # an unreadable record still protects the checkpoints
            seen = ()
        for step in list_steps(progress_url):
            if identify_checkpoint(step_folder(progress_url, step)) not in seen:
                steps.add(step)
    return steps


def _is_valid(hold: Mapping[str, Any], progress_url: str) -> bool:
    """Return whether a hold is still in force."""
    if "until" in hold:  # the hold of a command
        return bool(time.time() < hold["until"])
    if "job" not in hold:  # the permanent hold before the learning rate decay
        return True
    # The hold of a job. The job is searched at its recorded path, and relative to the checkpoint.
    holder_urls = [hold["job"]]
    if "relative_job" in hold:
        holder_urls.append(os.path.normpath(os.path.join(progress_url, hold["relative_job"])))
    if not hold["is_lasting"]:
        return any(map(_is_pending, holder_urls))
    # A lasting hold also stays if the holder's run is not found: it may have been moved, with its adapter.
    return any(map(is_job, holder_urls)) or not any(is_run(split_job_url(url).run_url) for url in holder_urls)


def _is_pending(job_url: str) -> bool:
    """Return whether a job is incomplete and is still one of its run's current jobs."""
    if not is_job(job_url) or has_manifest(job_url):
        return False
    return any(folder.url == job_url for folder in folders_of(split_job_url(job_url).run_url).values())


def _locate(progress_url: str, step: int, token: str) -> str:
    return storage.join(progress_url, _FOLDER, f"{step:06d}-{token}.json")


def _write(url: str, hold: Mapping[str, Any]) -> bool:
    """Write a hold file, and return whether that succeeded."""
    try:
        storage.write_atomic(url, storage.dump_json(hold), durable=False)
    except (TokenmillError, OSError) as error:  # a colleague's run may be read-only
        _log.info("cannot protect the checkpoint, so its training job or `gc` may remove it: %s", error)
        return False
    return True
