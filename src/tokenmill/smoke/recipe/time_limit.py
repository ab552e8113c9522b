"""Send each job of a smoke test the time-limit signal once, and check that the job continued afterwards.

Tiny jobs end too quickly for another process to signal them at the right time. So a task sends the signal to
itself, when it first checks for a stop request after it has made progress. The driver then starts the job
again with new processes, as it does after a time limit on the cluster.
"""

import signal

from tokenmill import storage
from tokenmill.base import system
from tokenmill.executors.attempt import TaskPosition
from tokenmill.executors.stop import Stop
from tokenmill.executors.worker import work
from tokenmill.run_folder.files.training_status import read_training_statuses
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.smoke.report import SmokeReport

_SIGNAL_MARK = "time_limit_signal.json"
"""The file in a job's folder that records that the job has had its signal."""


class _SelfSignallingStop(Stop):
    """A ``Stop`` that raises the time-limit signal as soon as its job is partly done."""

    def __init__(self, folder: JobFolder) -> None:
        super().__init__()
        self._folder = folder

    def requested(self) -> bool:
        if not super().requested() and _is_partly_done(self._folder):
            storage.publish_once(self._folder.at(_SIGNAL_MARK), storage.dump_json({}))
            signal.raise_signal(signal.SIGUSR1)
        return super().requested()


def work_until_time_limit(folder: JobFolder, place: TaskPosition, stop: Stop) -> int:
    """Do the work of a task, with the time-limit signal unless its job has had that signal already."""
    # A gang may have many more ranks than this machine has cores, and each rank has a polling thread of gloo
    # for each of its process groups. Together these threads would take the cores from the ranks.
    if place.world_size > 2:
        system.use_batch_scheduling()
    if not storage.exists(folder.at(_SIGNAL_MARK)):
        stop = _SelfSignallingStop(folder)
        stop.install_handlers()
    return work(folder, place, stop)


def _is_partly_done(folder: JobFolder) -> bool:
    """Return whether a job has done some of its work, and has more to do."""
    job = folder.job
    if job.layout == "array":
        num_done = len(folder.done())
        return num_done > 0 and num_done < len(folder.plan())
    if job.kind.is_custom_code and not job.kind.is_training:
        # Custom code has started once it has saved something, or has reported its progress.
        return bool(storage.list_names(folder.at("progress"))) or storage.exists(folder.at("now.json"))
    statuses = read_training_statuses(folder.url)
    return any(0 < status.step < status.num_steps for status in statuses)


def report_restarts(folders: list[JobFolder], report: SmokeReport) -> None:
    """Add to the report whether each of these complete jobs continued after the time-limit signal."""
    continued_arrays = []
    for folder in folders:
        job = folder.job
        was_signalled = storage.exists(folder.at(_SIGNAL_MARK))
        was_restarted = was_signalled and len(folder.launch_order()) > 1
        if job.layout == "array":
            if was_restarted:
                continued_arrays.append(job.name)
        elif was_restarted:
            _report_gang_restart(folder, report)
        elif was_signalled:
            report.warnings.append(
                f"{job.name} got the time-limit signal, but ran to its end without stopping"
            )
        elif job.kind.is_custom_code:
            report.warnings.append(
                f"{job.name} never called task.stop_requested() after reporting or saving progress, "
                "so a time limit would end it without a last checkpoint"
            )
    if continued_arrays:
        report.shown.append(
            f"{', '.join(continued_arrays)} stopped at the time-limit signal, and continued with the "
            "remaining shards after the restart"
        )


def _report_gang_restart(folder: JobFolder, report: SmokeReport) -> None:
    """Report the step from which a gang continued, or else whether it had saved anything."""
    name = folder.job.name
    statuses = read_training_statuses(folder.url)
    if len(statuses) < 2:
        if storage.list_names(folder.at("progress")):
            report.shown.append(f"{name} saved its progress, and finished after a time limit and a restart")
        else:
            report.warnings.append(
                f"{name} stopped at the time-limit signal, but saved nothing in task.progress_url, "
                "so the restart probably began from the start"
            )
        return
    before, after = statuses[:2]
    if after.first_step == before.step:
        report.shown.append(
            f"{name} saved step {before.step} at the time-limit signal, and continued from it to step "
            f"{after.step} after the restart"
        )
    else:
        report.problems.append(
            f"{name} stopped at step {before.step} for the signal, but restarted at step {after.first_step}"
        )
