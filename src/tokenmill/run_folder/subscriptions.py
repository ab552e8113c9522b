"""Subscriptions, through which an evaluation run follows a training job of another run.

``tokenmill evaluate --follow`` writes one file into the training's run folder for each job that it follows::

    subscriptions/train-TOKEN.json    the evaluation, the checkpoints that it is done with, and their scores
    subscriptions/train-TOKEN.gate    the SLURM job that waits for the next checkpoint, if there is one

While the evaluation follows, the subscription holds every checkpoint that it does not list as seen (see
``holds``). So a checkpoint is protected from the moment it is saved, even if no process of the evaluation
runs. The files are outside the job's folder, since a training gets a new folder when its options change.
"""

import contextlib
import hashlib
import os
import shlex
import time
from collections.abc import Iterable, Mapping
from dataclasses import asdict, dataclass, replace

from tokenmill import storage
from tokenmill.config.values import build
from tokenmill.errors import TokenmillError
from tokenmill.run_folder.files.checkpoint_index import INDEX_NAME
from tokenmill.run_folder.files.paths import has_manifest, is_job, is_run, split_job_url
from tokenmill.run_folder.files.run_file import read_run_file
from tokenmill.run_folder.jobs.kinds import read_kinds
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.run_folder.reading import folders_of

FOLLOWING_ROLE = "following"
"""The role of the job that stays incomplete for as long as an evaluation follows a training."""
_FOLDER = "subscriptions"
_FORMAT = 1


@dataclass(frozen=True, kw_only=True)
class CheckpointScores:
    """The primary scores of one checkpoint."""

    folder_name: str
    """The folder of the training job that saved the checkpoint."""
    step: int
    values: Mapping[str, float]
    """Each score by ``BENCHMARK/METRIC``."""


@dataclass(frozen=True, kw_only=True)
class Subscription:
    """The record of one evaluation run that follows one training job."""

    format: int = _FORMAT
    training: str
    """The training job as ``RUN:JOB``."""
    evaluation: str
    """The run folder of the evaluation."""
    until: float = 0.0
    """A time until which the subscription holds checkpoints although the evaluation's run does not exist."""
    is_following: bool = False
    """Whether the evaluation follows, for a training that cannot see the evaluation's run."""
    is_paused: bool = False
    """Whether the evaluation has ended because the training had stopped before its last step.

    If the training continues, its new checkpoints are held until the evaluation is resumed or cancelled.
    """
    can_wake: bool = False
    """Whether the training's tasks can start a SLURM job of the evaluation."""
    seen: tuple[str, ...] = ()
    """The checkpoints that are no longer needed, as ``identify_checkpoint`` names them."""
    scores: tuple[CheckpointScores, ...] = ()

    def is_in_force(self) -> bool:
        """Return whether the evaluation still follows the training.

        A missing run does not end the subscription, since a container or another cluster may not see it.
        """
        if time.time() < self.until:
            return True
        if not is_run(self.evaluation):
            return self.is_following
        following = (find_following if self.is_paused else find_open_following)(self.evaluation)
        return following is not None and self.training in list_followed(following)


def identify_checkpoint(url: str) -> str:
    """Return a name for a checkpoint in a job folder, which changes if a rollback saves its step again."""
    saved_at = storage.read_modification_time(storage.join(url, INDEX_NAME))
    return f"{url.rpartition('/jobs/')[2]} {saved_at}"


def find_following(run_url: str) -> JobFolder | None:
    """Return the job through which a run follows or has followed a training, if there is one."""
    if not is_run(run_url):
        return None
    for name, kind in read_kinds(read_run_file(run_url)).items():
        if kind.role == FOLLOWING_ROLE:
            return folders_of(run_url, name)[name]
    return None


def find_open_following(run_url: str) -> JobFolder | None:
    """Return the job through which a run follows a training, or None if it has ended or was cancelled."""
    folder = find_following(run_url)
    if folder is None or has_manifest(folder.url) or folder.is_cancelled():
        return None
    return folder


def list_followed(following: JobFolder) -> list[str]:
    """Return the training jobs that a run follows through the job ``following``, each as ``RUN:JOB``."""
    return list(following.job.config["state"]["trainings"].values())


def locate_subscription(training_run: str, job: str, evaluation_run: str) -> str:
    """Return the file through which an evaluation run follows a job of ``training_run``."""
    real_url = os.path.realpath(evaluation_run) if storage.is_local(evaluation_run) else evaluation_run
    token = hashlib.sha256(real_url.encode()).hexdigest()[:8]
    return storage.join(training_run, _FOLDER, f"{job}-{token}.json")


def locate_gate(subscription_url: str) -> str:
    """Return the file that names the SLURM job which waits for a subscription's next checkpoint."""
    return f"{subscription_url.removesuffix('.json')}.gate"


def read_subscription(url: str) -> Subscription:
    """Read a subscription. Raises TokenmillError if the file is missing or damaged."""
    return build(Subscription, storage.read_json(url), url)


def write_subscription(url: str, subscription: Subscription) -> None:
    """Write or replace a subscription."""
    storage.write_atomic(url, storage.dump_json(asdict(subscription)))


def end_subscriptions(folders: Iterable[JobFolder]) -> list[str]:
    """Record in the followed trainings' runs that these jobs were cancelled.

    Returns the names of the jobs whose subscriptions had not ended yet.
    """
    names = []
    for folder in folders:
        # A failure only keeps checkpoints for longer, so it must not prevent the cancellation.
        with contextlib.suppress(TokenmillError, OSError):
            if folder.job.kind.role != FOLLOWING_ROLE:
                continue
            if _end_subscriptions_of(folder):
                names.append(folder.job.name)
    return names


def _end_subscriptions_of(following: JobFolder) -> bool:
    """End the subscriptions of one job, and return whether any had not ended yet."""
    was_open = False
    for place in list_followed(following):
        training_run, _, job = place.rpartition(":")
        was_open |= _end_subscription(locate_subscription(training_run, job, following.run_url))
    return was_open


def end_deleted_subscriptions(job_url: str) -> None:
    """End the subscriptions to a training job whose evaluation runs are missing, for ``tokenmill gc``."""
    for url in list_subscriptions(job_url):
        with contextlib.suppress(TokenmillError):  # a damaged file still holds the checkpoints
            if not is_run(read_subscription(url).evaluation):
                _end_subscription(url)


def _end_subscription(url: str) -> bool:
    """End a subscription, and return whether it had not ended yet."""
    if not storage.exists(url):  # a finished, read-only run has no subscription
        return False
    subscription = read_subscription(url)
    write_subscription(url, replace(subscription, is_following=False, is_paused=False))
    return subscription.is_following


def describe_paused_evaluations(folders: Iterable[JobFolder]) -> list[str]:
    """Say what to type for each evaluation that has ended when one of these jobs had stopped."""
    evaluations = []
    trainings = [folder for folder in folders if is_job(folder.url) and folder.job.kind.is_training]
    urls = [url for folder in trainings for url in list_subscriptions(folder.url)]
    for url in urls:
        with contextlib.suppress(TokenmillError):  # the evaluation rewrites a damaged file
            subscription = read_subscription(url)
            if subscription.is_paused and subscription.is_in_force():
                evaluations.append(shlex.quote(subscription.evaluation))
    return [
        f"the evaluation {run} ended when this training stopped, so later checkpoints are not scored, and "
        f"stay on disk in spite of --save-total-limit. Score them with `tokenmill resume {run}`, or release "
        f"them with `tokenmill cancel {run}`"
        for run in dict.fromkeys(evaluations)
    ]


def list_subscriptions(job_url: str) -> list[str]:
    """Return the files of all subscriptions to a training job, including those that have ended."""
    path = split_job_url(job_url)
    if not path.run_url:
        return []
    folder = storage.join(path.run_url, _FOLDER)
    names = [name for name in storage.list_names(folder) if name.endswith(".json")]
    return [storage.join(folder, name) for name in sorted(names) if name.rpartition("-")[0] == path.job]


def read_scores(job_url: str) -> list[tuple[str, CheckpointScores]]:
    """Return the scores of a training job's checkpoints, each with the name of its evaluation run."""
    found = []
    for url in list_subscriptions(job_url):
        with contextlib.suppress(TokenmillError):  # the evaluation rewrites a damaged file
            subscription = read_subscription(url)
            name = subscription.evaluation.rpartition("/")[2]
            found += [(name, scores) for scores in subscription.scores]
    return found
