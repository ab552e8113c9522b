"""The progress that a command has made in its allocation, which decides whether a requeue is worthwhile."""

from dataclasses import dataclass

from tokenmill import storage
from tokenmill.checkpoint.index import list_steps
from tokenmill.executors.attempt import list_saved_progress
from tokenmill.html.units import counted
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.run_folder.reading import list_sibling_folders, read_run
from tokenmill.run_folder.starts import read_starts

__all__: list[str] = []


@dataclass(frozen=True)
class _Baseline:
    """The saved work of a job before its first launch in this allocation."""

    folder: JobFolder
    num_done: int
    saved: set[str]
    is_earlier_job: bool
    """Whether an earlier command has launched the job, or has left it to do."""


class AllocationProgress:
    """Compares the saved work of the launched jobs with the work that they began with.

    Args:
        job_id: the SLURM job of the allocation.
        command_time: when the command began, in seconds since the epoch.
    """

    def __init__(self, job_id: str, command_time: float) -> None:
        self._job_id = job_id
        self._command_time = command_time
        self._baselines: dict[str, _Baseline] = {}

    def note_launch(self, folder_url: str) -> None:
        """Remember the saved work of a job, unless the job has been launched before."""
        if folder_url not in self._baselines:
            folder = JobFolder(folder_url)  # not the driver's own object, since another thread reads this one
            self._baselines[folder_url] = _Baseline(
                folder, len(folder.done()), _list_saved(folder), self._is_earlier_job(folder)
            )

    def _is_earlier_job(self, folder: JobFolder) -> bool:
        if folder.launch_order():
            return True
        # A job with other folders replaces one of them, as after `submit --again` or a changed option.
        is_earlier_run = read_run(folder.run_url)["created"] < self._command_time
        return is_earlier_run and not list_sibling_folders(folder.url)

    def describe(self, *, counts_new_work: bool) -> str:
        """Return a clause such as "job train has saved a checkpoint"; empty if there is no progress.

        Without ``counts_new_work``, only the jobs that continue the work of an earlier command count.
        """
        for baseline in list(self._baselines.values()):
            if not counts_new_work and not _continues_earlier_work(baseline):
                continue
            if clause := self._describe_job(baseline):
                return f"job {baseline.folder.job.name} {clause}"
        return ""

    def _describe_job(self, baseline: _Baseline) -> str:
        folder = baseline.folder
        if folder.manifest():
            return "is complete"
        num_new = len(folder.done()) - baseline.num_done
        if num_new > 0:
            return f"has finished {counted(num_new, 'shard')}"
        if folder.job.kind.role == "script":
            # Nothing shows whether a script saves, so only its limit of restarts ends the requeues.
            has_restart = self._count_starts(folder) < folder.job.resources.max_lost
            return "was still running its script" if has_restart and not folder.quarantined() else ""
        if _list_saved(folder) - baseline.saved:
            return "has saved a checkpoint"
        return ""

    def _count_starts(self, folder: JobFolder) -> int:
        """Return the launches of a job in all starts of this SLURM job."""
        urls = [folder.at("submissions", token, "receipt0.json") for token in folder.launch_order()]
        receipts = [storage.read_json(url) for url in urls if storage.exists(url)]
        return sum(receipt.get("job_id") == self._job_id for receipt in receipts)

    def find_exhausted_script(self) -> JobFolder | None:
        """Return an unfinished script that has used up its restarts, if there is one."""
        for folder in self._list_unfinished():
            is_script = folder.job.kind.role == "script"
            if is_script and self._count_starts(folder) >= folder.job.resources.max_lost:
                return folder
        return None

    def is_cancelled(self) -> bool:
        """Return whether ``tokenmill cancel`` has stopped all of the launched jobs that have work left."""
        unfinished = self._list_unfinished()
        return bool(unfinished) and all(folder.is_cancelled() for folder in unfinished)

    def _list_unfinished(self) -> list[JobFolder]:
        folders = [baseline.folder for baseline in list(self._baselines.values())]
        return [folder for folder in folders if not folder.manifest()]


def _continues_earlier_work(baseline: _Baseline) -> bool:
    """Return whether a job is from an earlier command, or has taken over a checkpoint of such a job."""
    if baseline.is_earlier_job:
        return True
    url = baseline.folder.url
    # A training has a new folder for each number of ranks.
    return bool(list_sibling_folders(url)) and any(start.step for start in read_starts(url))


def _list_saved(folder: JobFolder) -> set[str]:
    """Return names for the newest states from which a gang can continue."""
    if folder.job.kind.is_training:  # its metrics are in the same folder, and are written without a save
        return {str(step) for step in list_steps(folder.at("progress"))}
    return set(list_saved_progress(folder)) if folder.job.layout == "gang" else set()
