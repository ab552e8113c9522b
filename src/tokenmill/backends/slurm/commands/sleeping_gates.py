"""Let a detached evaluation sleep in SLURM's queue until the training that it follows saves a checkpoint.

    evaluation   sbatch --dependency=afterany:TRAINING   the gate is pending, and uses nothing
    training     scontrol update Dependency=             after each save, which starts the gate at once

The dependency starts the gate when the training ends, however it ends. A training that cannot reach SLURM,
for example from a container, wakes nothing. Its gates have no dependency, and start after a delay instead.
"""

import logging
from dataclasses import dataclass

from tokenmill import storage
from tokenmill.backends.slurm.commands.awaited_runs import poll_run
from tokenmill.backends.slurm.commands.client import run_client
from tokenmill.backends.slurm.commands.clusters import current_cluster, on_cluster
from tokenmill.errors import SubmissionError
from tokenmill.run_folder.files.paths import has_manifest
from tokenmill.run_folder.history import TrainingHistory
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.run_folder.reading import folders_of
from tokenmill.run_folder.subscriptions import (
    find_open_following,
    identify_checkpoint,
    list_followed,
    locate_gate,
    locate_subscription,
    read_subscription,
)

_WAKE_SECONDS = 20.0
"""Timeout of the command that wakes a gate. The training's next save waits for that command."""
_log = logging.getLogger("tokenmill")


@dataclass(frozen=True, kw_only=True)
class GateSleep:
    """The conditions for which the gate of a following evaluation waits."""

    job_ids: tuple[str, ...] = ()
    """The SLURM jobs of the trainings."""
    must_poll: bool = False
    """Whether a training is active that may not wake the gate, or whose end SLURM does not see."""


def _list_awaited(run_url: str) -> dict[str, JobFolder]:
    """Return the followed training jobs by their subscriptions. Empty if the run has other work left."""
    following = find_open_following(run_url)
    if following is None:
        return {}
    if any(not has_manifest(job.url) for job in folders_of(run_url).values() if job.url != following.url):
        return {}
    awaited = {}
    for place in list_followed(following):
        training_run, _, job = place.rpartition(":")
        folder = folders_of(training_run).get(job)
        url = locate_subscription(training_run, job, run_url)
        if folder is not None and storage.exists(url):  # a finished, read-only run has no subscription
            awaited[url] = folder
    return awaited


def plan_sleep(run_url: str) -> GateSleep:
    """Return what a run's next gate waits for. That is nothing unless the run only waits for checkpoints."""
    job_ids: list[str] = []
    for url, folder in _list_awaited(run_url).items():
        if has_manifest(folder.url):
            continue
        training = poll_run(folder.run_url)
        if training.state != "active":
            continue
        if not (training.job_ids and read_subscription(url).can_wake):
            return GateSleep(must_poll=True)
        job_ids += training.job_ids
    return GateSleep(job_ids=tuple(dict.fromkeys(job_ids)))


def announce_gate(run_url: str, job_id: str, name: str) -> None:
    """Record in each followed training's run the gate that its next save wakes."""
    gate = {"job_id": job_id, "name": name, "route": current_cluster()}
    for url, folder in _list_awaited(run_url).items():
        storage.write_atomic(locate_gate(url), storage.dump_json(gate))
        # A checkpoint that was saved while the gate was submitted has woken nothing.
        saved_now = {identify_checkpoint(saved.url) for saved in TrainingHistory(folder).own_checkpoints}
        if not saved_now.issubset(read_subscription(url).seen):
            wake_gate(locate_gate(url))


def wake_gate(gate_url: str) -> None:
    """Start the gate that a subscription names, if it is still pending."""
    gate = storage.read_json(gate_url)
    query = ["squeue", "--all", "--noheader", "--states=PENDING", f"--name={gate['name']}", "--format=%i"]
    try:
        with on_cluster(gate["route"]):
            # The name has a random token, whereas SLURM reuses its ids.
            if gate["job_id"] in run_client(query, timeout_seconds=_WAKE_SECONDS).split():
                update = ["scontrol", "update", f"JobId={gate['job_id']}", "Dependency=", "StartTime=now"]
                run_client(update, timeout_seconds=_WAKE_SECONDS)
    except SubmissionError as error:
        _log.info("the evaluation will start later, since %s: %s", error.what, error.got)
