"""Find the controller of a detached run in SLURM's queue, for ``tokenmill status``.

A *controller* is a driver that runs as a SLURM job, a *gate* is a short controller that waits for the run's
queued jobs, and a *standby* is a queued job that takes over if the controller is killed. A *launcher* is a
user's own batch job, which takes the place of a controller.
"""

from dataclasses import dataclass
from typing import Literal

from tokenmill import storage
from tokenmill.executors.waiting.submissions import QueueAnswer, controllers_of, list_launcher_jobs

_ERROR_NAME = "error.txt"


@dataclass(frozen=True, kw_only=True)
class ControllerStatus:
    """The SLURM job that drives a run, or will drive it next."""

    state: Literal["running", "queued", "none", "unknown"]
    """The controller's state.

    ``none`` means that all controllers have left the queue. ``unknown`` means that SLURM does not answer, or
    does not show them.
    """
    kind: str = ""
    """The kind of the controller's submission, such as ``job`` or ``gate``, or else ``launcher``."""
    job_id: str = ""
    reason: str = ""
    """SLURM's reason why a queued controller is waiting."""
    standby_job_id: str = ""
    """The id of the SLURM job that takes over if this one is killed, or "" if none is queued."""


def find_controller(queue: QueueAnswer) -> ControllerStatus | None:
    """Return a run's controller from the result of ``queue_of``, or None if the run never had one."""
    launchers = list_launcher_jobs(queue)
    for job in launchers:
        if job.is_running:
            return ControllerStatus(state="running", kind="launcher", job_id=job.job_id)
    controller = _find_submitted_controller(queue)
    if not launchers or (controller and controller.state == "running"):
        return controller
    job = launchers[0]
    reason = job.reason if job.state == "PENDING" else job.state
    return ControllerStatus(state="queued", kind="launcher", job_id=job.job_id, reason=reason)


def _find_submitted_controller(queue: QueueAnswer) -> ControllerStatus | None:
    """Return the controller among the SLURM jobs that tokenmill has submitted, if it has submitted any."""
    controllers = [submission for submission in queue.submissions.values() if submission.is_controller]
    if not controllers:
        return None
    if queue.listed is None:
        return ControllerStatus(state="unknown")
    jobs = [
        (submission, job)
        for submission in controllers
        for job in queue.listed.get(submission.token, ())
        if not job.is_ending
    ]
    if not jobs:
        return ControllerStatus(state="none" if all(map(queue.is_visible, controllers)) else "unknown")
    # Sort the controller to the front: running jobs before queued ones, and within each of these the standbys
    # last. A dependency job does not drive the run, so it comes after all others.
    jobs.sort(key=lambda pair: (pair[0].kind == "dependency", not pair[1].is_running, pair[0].is_standby))
    (controller, job), *other_jobs = jobs
    standbys = [
        other.job_id for submission, other in other_jobs if submission.is_standby and not other.is_running
    ]
    reason = job.reason if job.state == "PENDING" else job.state
    return ControllerStatus(
        state="running" if job.is_running else "queued",
        kind=controller.kind,
        job_id=job.job_id,
        reason="" if job.is_running else reason,
        standby_job_id=standbys[0] if standbys else "",
    )


def record_controller_error(run_url: str, job_name: str, text: str) -> None:
    """Save the error that ends the SLURM job ``job_name``, if that job is a controller of the run."""
    for controller in controllers_of(run_url):
        if controller.token in job_name:
            url = storage.join(run_url, "controllers", controller.token, _ERROR_NAME)
            storage.write_atomic(url, text.encode(errors="backslashreplace"))


def read_controller_error(run_url: str) -> str:
    """Return the error that has ended a controller, or "" if there is none or another was submitted since."""
    folders = [storage.join(run_url, "controllers", job.token) for job in controllers_of(run_url)]
    urls = [storage.join(folder, name) for name in (_ERROR_NAME, "intent.json") for folder in folders]
    newest = max(
        filter(storage.exists, urls), key=lambda url: storage.read_modification_time(url) or 0, default=""
    )
    return storage.read_text(newest) if newest.endswith(_ERROR_NAME) else ""


def controller_label(controller: ControllerStatus) -> str:
    """Describe a controller in one line."""
    if controller.state == "none":
        return "no controller job is running or queued"
    if controller.state == "unknown":
        return "unknown, since SLURM is not responding or does not show it to you"
    gate = " (a gate)" if controller.kind == "gate" else ""
    if controller.state == "running":
        state = "is running"
        no_standby = "it has no standby"
    else:
        state = f"is queued ({controller.reason})"
        no_standby = "it queues a standby when it starts"
    if controller.kind == "launcher":
        return f"the batch job {controller.job_id} {state}"
    standby = f"standby {controller.standby_job_id} is waiting" if controller.standby_job_id else no_standby
    return f"SLURM job {controller.job_id}{gate} {state}; {standby}"
