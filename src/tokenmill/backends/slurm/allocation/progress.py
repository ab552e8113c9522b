"""Detect whether a command has saved any work in its SLURM allocation.

With ``--requeue``, a batch job whose time runs out is requeued only if it has made progress, so that it
cannot use up the user's hours for nothing. ``requeue`` uses this module to compare each job's finished shards
and checkpoints with those that it had at its first launch here.
"""

from dataclasses import dataclass

from tokenmill import storage
from tokenmill.executors.attempt import list_saved_progress
from tokenmill.run_folder.files.checkpoint_index import list_steps
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.run_folder.reading import list_sibling_folders, read_run
from tokenmill.run_folder.reporting.units import counted
from tokenmill.run_folder.starts import read_starts


@dataclass(frozen=True)
class _Baseline:
    """The saved work of a job before its first launch in this allocation."""

    folder: JobFolder
    num_done: int
    """The number of finished shards."""
    saved: set[str]
    """The names of the saved states, such as checkpoints."""
    is_earlier_job: bool
    """Whether the job was already launched, or left pending, by an earlier command."""


class AllocationProgress:
    """Compares each launched job's saved work with its state before the first launch.

    Args:
        job_id: the SLURM job id of the allocation.
        command_time: the start time of the command, in seconds since the epoch.
    """

    def __init__(self, job_id: str, command_time: float) -> None:
        self._job_id = job_id
        self._command_time = command_time
        self._baselines: dict[str, _Baseline] = {}

    def note_launch(self, folder_url: str) -> None:
        """Record a job's saved work as its baseline, if this is its first launch by this command."""
        if folder_url not in self._baselines:
            folder = JobFolder(folder_url)  # a separate object, since the requeue timer's thread reads it
            self._baselines[folder_url] = _Baseline(
                folder, len(folder.done()), _list_saved(folder), self._is_earlier_job(folder)
            )

    def _is_earlier_job(self, folder: JobFolder) -> bool:
        """Return whether an earlier command has launched this job, or has created it and left it pending."""
        if folder.launch_order():
            return True
        # A job with sibling folders replaces an earlier version of itself, as after `submit --again` or a
        # changed option. That counts as new work.
        is_earlier_run = read_run(folder.run_url)["created"] < self._command_time
        return is_earlier_run and not list_sibling_folders(folder.url)

    def describe(self, *, counts_new_work: bool) -> str:
        """Describe the progress in a clause such as "job train has saved a checkpoint".

        Returns an empty string if there is no progress. If ``counts_new_work`` is False, only jobs that
        continue the work of an earlier command count.
        """
        for baseline in list(self._baselines.values()):
            if not counts_new_work and not _continues_earlier_work(baseline):
                continue
            if clause := self._describe_job(baseline):
                return f"job {baseline.folder.job.name} {clause}"
        return ""

    def _describe_job(self, baseline: _Baseline) -> str:
        """Return a clause such as "is complete" for a job's progress, or an empty string if it has none."""
        folder = baseline.folder
        if folder.manifest():
            return "is complete"
        num_new = len(folder.done()) - baseline.num_done
        if num_new > 0:
            return f"has finished {counted(num_new, 'shard')}"
        if folder.job.kind.role == "script":
            # There is no way to see whether a user's script saves, so only its restart limit ends the
            # requeues.
            has_restart_left = self._count_starts(folder) < folder.job.resources.max_lost
            return "was still running its script" if has_restart_left and not folder.quarantined() else ""
        if _list_saved(folder) - baseline.saved:
            return "has saved a checkpoint"
        return ""

    def _count_starts(self, folder: JobFolder) -> int:
        """Count a job's launches in this SLURM job, including those before earlier requeues."""
        urls = [folder.at("submissions", token, "receipt0.json") for token in folder.launch_order()]
        receipts = [storage.read_json(url) for url in urls if storage.exists(url)]
        return sum(receipt.get("job_id") == self._job_id for receipt in receipts)

    def find_exhausted_script(self) -> JobFolder | None:
        """Return the folder of an unfinished script job that has used up its restarts, or None."""
        for folder in self._list_unfinished():
            is_script = folder.job.kind.role == "script"
            if is_script and self._count_starts(folder) >= folder.job.resources.max_lost:
                return folder
        return None

    def is_cancelled(self) -> bool:
        """Return whether ``tokenmill cancel`` has stopped all of the launched jobs that have work left.

        Returns False if no launched job has work left.
        """
        unfinished = self._list_unfinished()
        return bool(unfinished) and all(folder.is_cancelled() for folder in unfinished)

    def _list_unfinished(self) -> list[JobFolder]:
        folders = [baseline.folder for baseline in list(self._baselines.values())]
        return [folder for folder in folders if not folder.manifest()]


def _continues_earlier_work(baseline: _Baseline) -> bool:
    """Return whether a job is from an earlier command, or resumed from such a job's checkpoint."""
    if baseline.is_earlier_job:
        return True
    url = baseline.folder.url
    # A training job gets a new folder whenever its number of ranks changes.
    return bool(list_sibling_folders(url)) and any(start.step for start in read_starts(url))


def _list_saved(folder: JobFolder) -> set[str]:
    """Return the names of the saved states, such as checkpoints, that a gang job can resume from."""
    if folder.job.kind.is_training:  # list checkpoints only: metrics go to the same folder between saves
        return {str(step) for step in list_steps(folder.at("progress"))}
    return set(list_saved_progress(folder)) if folder.job.layout == "gang" else set()
