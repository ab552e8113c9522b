"""Submit and track a run's controllers, which are drivers that run as SLURM jobs.

A controller keeps a run going after the user has logged out. The SLURM executor calls this module to submit
four kinds of controller:

- ``job``: a long-running driver, which submits its successor shortly before its time limit.
- ``gate``: a short job that starts after the run's queued jobs have ended, submits the remaining work
  and the next gate, and exits.
- ``dependency``: a job that only waits for the run's ``--dependency`` (see ``dependency_watch``).
- ``outcome``: a job that only reports whether the run is complete (see ``commands.outcome``).

A running ``job`` or ``gate`` controller also queues a *standby*, a copy that SLURM starts only if the
controller fails. Each controller's script, logs and records are in ``controllers/TOKEN`` in the run folder.
"""

import contextlib
import contextvars
import hashlib
import math
import os
import shlex
import threading
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Any, Protocol

from tokenmill import storage
from tokenmill.backends.slurm.cluster.quotes import record_controller_start, record_quotes
from tokenmill.backends.slurm.cluster.user_limits import seconds_of
from tokenmill.backends.slurm.commands import outcome
from tokenmill.backends.slurm.commands.awaited_runs import list_dependency_ids, poll_run
from tokenmill.backends.slurm.commands.client import cancel_jobs, run_client, submit
from tokenmill.backends.slurm.commands.clusters import current_cluster
from tokenmill.backends.slurm.commands.headers import read_headers, read_token
from tokenmill.backends.slurm.commands.retry import submit_with_retries
from tokenmill.backends.slurm.commands.sleeping_gates import announce_gate, plan_sleep
from tokenmill.backends.slurm.policy.run_policy import RunPolicy
from tokenmill.backends.slurm.scripts.request import Need, request_flags
from tokenmill.backends.slurm.scripts.script import NAME_PREFIX, escaped, exported, header_line, setup_lines
from tokenmill.base.child_python import python_command
from tokenmill.base.environment import variable
from tokenmill.errors import ConfigError, SubmissionError, TokenmillError
from tokenmill.executors.capabilities import Promise
from tokenmill.executors.control.outage import SchedulerOutage
from tokenmill.executors.control.trust import CONFIRMED_VARIABLE
from tokenmill.executors.frozen.snapshot import code_lines, read_frozen, snapshot_path
from tokenmill.executors.launch import Launch, launches_of
from tokenmill.executors.nodes.exclusions import excluded_nodes
from tokenmill.executors.planning.groups import find_partners
from tokenmill.executors.sites.billing import Quote
from tokenmill.executors.sites.flags import Flags
from tokenmill.executors.sites.site import Site
from tokenmill.executors.waiting.dependency import read_open_dependency
from tokenmill.executors.waiting.episodes import WaitEpisode
from tokenmill.executors.waiting.job_names import build_name, build_prefix
from tokenmill.executors.waiting.submissions import OUTCOME_KIND
from tokenmill.run_folder.evidence.failures import error_class
from tokenmill.run_folder.files.events import Event, record_event, warn_once
from tokenmill.run_folder.files.paths import is_run
from tokenmill.run_folder.jobs.job import GangPart, Job, Resources
from tokenmill.run_folder.jobs.kinds import read_kinds
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.run_folder.reading import excused_jobs, folders_of, read_run
from tokenmill.storage.sharing import user_name

SIZE = GangPart(ranks=1, memory_bytes=1000 * 2**20)
"""The resources that a controller job requests."""
MAX_STANDBYS = 10
"""Limit on standbys that take over within an hour. At this limit, the controller itself is assumed faulty."""
_STANDBY_POLLS = 6
"""Number of poll intervals between attempts to queue a standby, for example while SLURM is down."""
REMOTE_POLLS = 60
"""Number of poll intervals by which a gate or an ``--after`` job is delayed when it has to poll.

Polling is needed when the awaited work is not a SLURM job on the same cluster, such as a run on a login node.
"""
NOTICE_SECONDS = 120
"""Time between the warning signal and the time limit, enough to submit a successor if SLURM is slow."""
GATE_SECONDS = 600
"""Time limit of a gate. A gate usually needs seconds, and a short job is easy to backfill."""
_MIN_SECONDS = 300
"""Shortest time limit that a controller accepts in order to start before a maintenance.

It covers ``NOTICE_SECONDS`` and leaves a few minutes for work.
"""
_STANDBY_GROWTH = 4
"""Factor by which a standby's time limit exceeds that of the gate it replaces.

The gate may have died by reaching its time limit, for example while listing a crawl.
"""
DEPENDENCY_KIND = "dependency"
"""Kind of the controller that waits for a run's ``--dependency`` and then creates ``FULFILLED_MARK``."""
FULFILLED_MARK = "fulfilled"
"""Name of the empty file that a dependency job creates in its folder when SLURM starts it."""


class Submitter(Protocol):
    """The part of ``executor.SlurmExecutor`` that controllers use."""

    poll_seconds: float
    limit_policy: RunPolicy

    @property
    def fitted_site(self) -> Site:
        """The site's settings, adjusted to its cluster."""

    @property
    def controller_seconds(self) -> int:
        """Time limit of a controller job."""

    @property
    def cluster_name(self) -> str:
        """The cluster's name in SLURM."""

    def live(self, launches: Sequence[Launch]) -> set[str] | None:
        """Return the tokens of the launches that are still in the queue."""

    def quote(self, script: str, resources: Resources | None) -> list[Quote]:
        """Return the resources that SLURM would allocate for a batch script."""

    def job_ids(self, launch: Launch) -> list[str]:
        """Return the SLURM job ids of a launch."""

    def affordable_exclusions(
        self, resources: Resources | None, excluded: Sequence[str], *, num_needed: int
    ) -> tuple[str, ...]:
        """Return the excluded nodes that a job can do without."""


@dataclass(frozen=True, kw_only=True)
class Controller:
    """The settings of one controller, a SLURM job that drives a run."""

    run_url: str
    kind: str
    """The controller's kind: ``job``, ``gate``, ``dependency`` or ``outcome``."""
    token: str
    """The controller's unique ID of eight hexadecimal digits."""
    is_standby: bool = False
    """Whether this is a standby, which starts only if the job that it waits for fails."""
    exclude: tuple[str, ...] = ()
    """Nodes to avoid."""
    gate_seconds: int = GATE_SECONDS
    """Time limit of a gate or dependency job. It is capped at the site's time limit for controllers."""
    delay_seconds: int = 0
    """Time between a gate's submission and its earliest start."""
    dependency: str = ""
    """For a dependency job, the user's dependency in sbatch's syntax."""

    @property
    def name(self) -> str:
        """The SLURM job name. Once the controller is submitted, it outlasts a renaming of the run."""
        intent_url = storage.join(self.url, "intent.json")
        if storage.exists(intent_url):
            return str(storage.read_json(intent_url)["name"])
        return build_name(build_prefix(self.run_url), self.kind, self.token)

    @property
    def url(self) -> str:
        """The folder that holds the controller's script, logs and records."""
        return storage.join(self.run_url, "controllers", self.token)


def _header(controller: Controller, executor: Submitter, after: Sequence[str]) -> list[str]:
    """Return the ``#SBATCH`` lines of a controller that waits for the job ids ``after``."""
    site = executor.fitted_site.for_controller()
    condition = "afternotok" if controller.is_standby else "afterany"
    # Flags of every controller. A flag with an empty value is not set.
    flags: Flags = {
        "job-name": controller.name,
        "comment": f"{NAME_PREFIX}:{controller.token}",
        "output": f"{escaped(controller.url)}/%j.out",
        "open-mode": "append",
        "export": "ALL" if _has_script(controller.run_url) else exported(site),
        "signal": f"B:USR1@{NOTICE_SECONDS}",
        "dependency": f"{condition}:{':'.join(after)}" if after else "",
        "kill-on-invalid-dep": "yes" if controller.is_standby else "",
        "exclude": ",".join(controller.exclude),
        "requeue": True,  # restart the driver if its node fails
    }
    if controller.dependency:  # a dependency job runs no driver, so it needs no warning signal
        flags |= {"dependency": controller.dependency, "kill-on-invalid-dep": "yes", "signal": ""}
    if controller.kind == OUTCOME_KIND:
        flags["signal"] = ""

    # Add the resources and the site's flags.
    limit_seconds = 60 * (executor.controller_seconds // 60)  # whole minutes; rounding up may exceed a limit
    flags = request_flags(Need(kind="controller", part=SIZE, seconds=limit_seconds), site, flags)

    # A gate or dependency job gets a short time limit, even if the site's flags set one for every job.
    if controller.kind != "job":
        limit_minutes = min(controller.gate_seconds, executor.controller_seconds) // 60
        flags["time"] = str(max(1, limit_minutes))
        flags.pop("time-min", None)
        if controller.delay_seconds:
            flags["begin"] = f"now+{controller.delay_seconds}"
        elif controller.kind == "gate" and not after and _may_await_remote_work(controller, executor):
            # With no job id to wait for, each gate would start at once and queue the next one.
            flags["begin"] = f"now+{math.ceil(REMOTE_POLLS * executor.poll_seconds)}"
    return [header_line(name, value) for name, value in flags.items()]


def _may_await_remote_work(gate: Controller, executor: Submitter) -> bool:
    """Return whether a gate may be waiting for work that is not a SLURM job on its cluster.

    That is possible if the site has several clusters, or if the run depends on another run that is active,
    or follows a training that cannot wake it.
    """
    if len(executor.fitted_site.clusters) > 1 or plan_sleep(gate.run_url).must_poll:
        return True
    dependency = read_open_dependency(gate.run_url)
    if dependency is None:
        return False
    return any(poll_run(awaited_url).state == "active" for _, awaited_url in dependency.runs)


def _has_script(run_url: str) -> bool:
    """Return whether the run has a job that runs a user's script.

    The controller of such a run exports its whole environment, so that a resubmitted script gets the same
    variables as at its first start.
    """
    kinds = read_kinds(read_run(run_url)) if is_run(run_url) else {}
    return any(kind.role == "script" for kind in kinds.values())


def sample_header(executor: Submitter) -> str:
    """Return the ``#SBATCH`` lines of a typical controller job, independent of any run."""
    return "\n".join(_header(Controller(run_url="/", kind="job", token="0" * 8), executor, ()))


def controller_script(controller: Controller, executor: Submitter, after: Sequence[str]) -> str:
    """Return the batch script of a controller that waits for the SLURM job ids ``after``."""
    site = executor.fitted_site.for_controller()
    header = _header(controller, executor, after)
    if controller.dependency:  # a dependency job only creates an empty marker file
        marker_path = storage.local_path(storage.join(controller.url, FULFILLED_MARK))
        return "\n".join(["#!/bin/bash", *header, f": >{shlex.quote(str(marker_path))}", ""])
    lines = ["#!/bin/bash", *header, *setup_lines(site)]
    lines += code_lines(snapshot_path(controller.run_url, read_frozen(controller.run_url)))
    if controller.kind == OUTCOME_KIND:
        command = python_command("-u", "-m", outcome.__name__, controller.run_url, python=site.python)
        return "\n".join([*lines, f"exec {shlex.join(command)}", ""])
    command = python_command("-u", "-m", "tokenmill.cli", "drive", controller.run_url, python=site.python)
    # A job cannot ask, and the user has agreed to the run when the first controller was submitted. This is a
    # variable and not an option, since the run's frozen code may lack the option.
    lines.append(f"export {CONFIRMED_VARIABLE}={shlex.quote(os.path.realpath(controller.run_url))}")
    lines.append("exec " + shlex.join([*command, "--controller", controller.kind]))
    return "\n".join([*lines, ""])


def start_controller(
    run_url: str, kind: str, executor: Submitter, after: Sequence[str] = (), delay_seconds: int = 0
) -> str:
    """Submit a controller that starts after the job ids ``after``, and return its job id.

    Raises:
        ConfigError: the run folder is not on a file system.
        SubmissionError: SLURM refused the job.
    """
    controller = replace(_new_controller(run_url, kind, executor), delay_seconds=delay_seconds)
    return submit_with_retries(
        lambda: _submit(controller, executor, after),
        run_url,
        executor.poll_seconds,
        after=after,
        delay_seconds=delay_seconds,
    )


def start_dependency_job(run_url: str, dependency: str, executor: Submitter) -> str:
    """Submit the job that waits for a dependency in sbatch's syntax, and return its token.

    Raises:
        SubmissionError: SLURM refused.
    """
    job = replace(_new_controller(run_url, DEPENDENCY_KIND, executor), dependency=dependency)
    _submit(job, executor, ())
    return job.token


def queue_outcome_job(run_url: str, executor: Submitter) -> str:
    """Queue the job that succeeds when a detached run is complete, unless it is queued, and return its id.

    Returns an empty string if the user's queue has no room for it, or SLURM refuses it.
    """
    try:
        if job_id := outcome.find_outcome_job(run_url):
            return job_id
        if not executor.limit_policy.has_room_for_standby():
            return ""
        return _submit(_new_controller(run_url, OUTCOME_KIND, executor), executor, poll_run(run_url).job_ids)
    except SubmissionError as error:
        warn_once(f"no SLURM job stands for the whole run: {error.what}: {error.got}")
        return ""


def _new_controller(run_url: str, kind: str, executor: Submitter) -> Controller:
    """Return a controller with a new token, which avoids the run's excluded nodes where it can."""
    if not storage.is_local(run_url):
        raise ConfigError("a controller needs a run folder on a shared file system", got=run_url)
    run_url = storage.absolute(run_url)
    exclude = executor.affordable_exclusions(None, excluded_nodes(run_url), num_needed=1)
    return Controller(run_url=run_url, kind=kind, token=os.urandom(4).hex(), exclude=exclude)


def _submit(controller: Controller, executor: Submitter, after: Sequence[str]) -> str:
    """Write a controller's script and records, submit the script, and return the job id."""
    script_url = storage.join(controller.url, "controller.sbatch")
    # Record the job's name before calling sbatch, so that the job can be found even if no answer arrives.
    intent: dict[str, Any] = {
        "kind": controller.kind,
        "name": controller.name,
        "after": list(after),
        "owner": user_name(os.getuid()),
        "cluster": executor.cluster_name,
        "is_standby": controller.is_standby,
        "route": current_cluster(),
    }
    storage.write_atomic(storage.join(controller.url, "intent.json"), storage.dump_json(intent))

    script = controller_script(controller, executor, after)
    script = executor.limit_policy.shortener.with_minimum(script, _MIN_SECONDS)
    storage.write_atomic(script_url, script.encode())
    record_quotes(controller.url, executor.quote(script, None))

    on_silence = SchedulerOutage(controller.run_url).note_silence
    script_path = str(storage.local_path(script_url))
    job_id = submit(controller.name, script_path, f"{controller.kind} controller", on_silence)
    receipt = {"job_id": job_id, "name": controller.name}
    storage.write_atomic(storage.join(controller.url, "receipt.json"), storage.dump_json(receipt))
    if controller.kind != OUTCOME_KIND:
        outcome.postpone_outcome_job(controller.run_url)
    if controller.kind == "gate" and not controller.is_standby:
        announce_gate(controller.run_url, job_id, controller.name)
    return job_id


@contextlib.contextmanager
def with_standby(run_url: str, kind: str, executor: Submitter, job_id: str) -> Iterator[None]:
    """Keep a standby controller queued while the controller ``job_id`` runs the ``with`` block.

    On exit the standby is cancelled, unless the block was interrupted or failed with a storage error. Any
    other error would only recur in the standby.
    """
    record_controller_start(run_url)
    _report_replacement(run_url, job_id)
    # Derive the token from the job id, so that a requeued controller finds its existing standby.
    token = hashlib.sha256(f"{storage.absolute(run_url)} {job_id}".encode()).hexdigest()[:8]
    standby = replace(_new_controller(run_url, kind, executor), token=token, is_standby=True)
    standby = replace(standby, gate_seconds=_STANDBY_GROWTH * _read_time_limit_seconds(run_url))

    def queue_standby() -> bool:
        """Queue the standby if needed. Return False if this should be retried later."""
        try:
            if _count_recent_standbys(run_url) >= MAX_STANDBYS:
                warn_once(f"{MAX_STANDBYS} controllers have died within an hour, so this one has no standby")
            elif not _are_pending([standby.name]):
                if not executor.limit_policy.has_room_for_standby():
                    warn_once("the controller has no standby for now: the run's jobs need the queue slots")
                    return False
                _submit(standby, executor, [job_id])
        except SubmissionError as error:
            warn_once(f"the controller has no standby for now: {error.what}: {error.got}")
            return False
        return True

    keeps_standby = False
    try:
        with _retry_in_background(queue_standby, _STANDBY_POLLS * executor.poll_seconds):
            yield
    except BaseException as error:
        keeps_standby = isinstance(error, KeyboardInterrupt) or error_class(error) == "storage"
        raise
    finally:
        if not keeps_standby:
            with contextlib.suppress(SubmissionError):  # if the standby starts anyway, it finds nothing to do
                cancel_jobs([standby.name])


def _read_time_limit_seconds(run_url: str) -> int:
    """Return the time limit that the current controller job requested, or ``GATE_SECONDS`` if unknown."""
    token = read_token(variable("SLURM_JOB_NAME"))
    path = storage.local_path(storage.join(run_url, "controllers")) / token / "controller.sbatch"
    try:
        flags = read_headers(path.read_text(encoding="utf-8"))[0]
        seconds = seconds_of(flags.get("time", ""))
    except OSError:  # tokenmill did not submit this job, or the storage is unavailable
        return GATE_SECONDS
    return int(seconds) if seconds < math.inf else GATE_SECONDS


@contextlib.contextmanager
def _retry_in_background(attempt: Callable[[], bool], pause_seconds: float) -> Iterator[None]:
    """Call ``attempt`` now and, until it returns True, again in the background while the block runs."""
    block_ended = threading.Event()

    def succeeds() -> bool:
        with contextlib.suppress(OSError, TokenmillError):  # the driver reports an outage of the storage
            return attempt()
        return False

    def retry() -> None:
        while not block_ended.wait(pause_seconds) and not succeeds():
            pass

    context = contextvars.copy_context()  # the thread needs the current cluster, a context variable
    thread = threading.Thread(target=lambda: context.run(retry), name="standby", daemon=True)
    if not succeeds():
        thread.start()
    try:
        yield
    finally:
        block_ended.set()
        if thread.is_alive():  # wait, or a standby could be submitted just after its cancellation
            thread.join(pause_seconds)


def _report_replacement(run_url: str, job_id: str) -> None:
    """Record a restart event if this controller is a standby or was requeued.

    Either case means that the previous controller has died.
    """
    name = variable("SLURM_JOB_NAME")
    restart_count = variable("SLURM_RESTART_COUNT") or "0"
    was_requeued = restart_count != "0"
    if was_requeued and WaitEpisode(run_url).read_refusal():  # the controller requeued itself on purpose
        return
    if was_requeued or _is_standby(run_url, name):
        text = f"the run's controller was killed or lost its node; SLURM job {job_id} has taken over"
        record_event(run_url, Event(kind="restart", text=text, key=f"controller {job_id} {restart_count}"))


def _is_standby(run_url: str, job_name: str) -> bool:
    """Return whether the controller with this SLURM job name was submitted as a standby."""
    return any(intent["name"] == job_name and intent.get("is_standby") for intent in _read_intents(run_url))


def _count_recent_standbys(run_url: str) -> int:
    """Count the standbys that have run within the last hour, judging by the age of their logs."""
    root = storage.local_path(storage.join(run_url, "controllers"))
    tokens = [read_token(intent["name"]) for intent in _read_intents(run_url) if intent.get("is_standby")]
    ages = [
        storage.age_seconds(str(log), run_url) for token in tokens for log in (root / token).glob("*.out")
    ]
    return sum(age is not None and age < 3600 for age in ages)


def leave_gate(run_url: str, executor: Submitter) -> str:
    """Queue a gate job that continues a detached run, unless one is already pending.

    Returns a sentence that tells the user whether the run will continue by itself, or an empty string if the
    run is complete or cancelled.
    """
    if not _has_open_job(run_url):
        return ""
    try:
        if not _has_pending_gate(run_url):
            after = _awaited_ids(run_url, executor)
            gate = _new_controller(run_url, "gate", executor)
            # Do not wait for room in the queue: it may appear only when the run's own jobs end, and the user
            # is waiting for this command.
            submit_with_retries(
                lambda: _submit(gate, executor, after), run_url, executor.poll_seconds, waits_for_room=False
            )
    except SubmissionError as error:
        return (
            "warning: this run will NOT continue after a failure or its last time limit, since SLURM "
            f"refused the small job that would submit the remaining work ({error.got or error.what}). "
            f"If the run stops, type: tokenmill resume {shlex.quote(run_url)} --detach"
        )
    return Promise(
        "the run continues to its end: a small job, queued after the others, submits any remaining work"
    )


def _has_pending_gate(run_url: str) -> bool:
    """Return whether the run has a gate job that has not started yet.

    One pending gate is enough, since it will see everything that is submitted before it starts.
    """
    gates = [
        intent
        for intent in _read_intents(run_url)
        if intent["kind"] == "gate" and not intent.get("is_standby")
    ]
    return _are_pending([gate["name"] for gate in gates])


def _are_pending(names: Sequence[str]) -> bool:
    """Return whether SLURM has a pending job with one of these names."""
    query = ["squeue", "--all", "--noheader", "--states=PENDING", "--format=%j"]
    return bool(names) and bool(run_client([*query, f"--name={','.join(names)}"]).strip())


def hand_over(run_url: str, kind: str, executor: Submitter) -> str:
    """Submit a run's next controller and return its job id.

    Returns an empty string if the run needs no further controller.

    Raises:
        SubmissionError: SLURM refused the job, or does not answer.
    """
    if not _has_open_job(run_url):
        return ""
    awaited_ids = _awaited_ids(run_url, executor)
    incomplete_jobs = [folder.job for folder in folders_of(run_url).values() if folder.manifest() is None]
    kind = executor.limit_policy.choose_controller(kind, incomplete_jobs)
    if kind != "gate":  # a long-running controller starts at once
        return start_controller(run_url, kind, executor)

    with contextlib.suppress(SubmissionError):  # if SLURM is down, the submission below waits for it
        if _has_pending_gate(run_url):
            return ""
    # SLURM may accept refused jobs long before the queued jobs end. So a gate that retries them waits for a
    # fixed delay instead of for the queued jobs.
    delay_seconds = _retry_delay_seconds(
        run_url, incomplete_jobs, executor.poll_seconds, has_queued_jobs=bool(awaited_ids)
    )
    if delay_seconds:
        return start_controller(run_url, kind, executor, [], delay_seconds)
    return start_controller(run_url, kind, executor, awaited_ids)


def _retry_delay_seconds(
    run_url: str, jobs: Sequence[Job], poll_seconds: float, *, has_queued_jobs: bool
) -> int:
    """Return the delay after which a gate should resubmit the jobs that SLURM refused.

    Returns 0 if the gate should only wait for the queued jobs.
    """
    partners = find_partners(jobs, [job.name for job in jobs])
    delays = []
    for job in jobs:
        episode = WaitEpisode(run_url, job.name)
        # A job that waits for room in the queue needs no delay, since the run's queued jobs make room as they
        # end. The exception is an RL trainer or sampler, which must run together with its partner.
        gets_room_later = has_queued_jobs and episode.waits_for_room()
        if not gets_room_later or job.name in partners:
            delays.append(episode.gate_delay_seconds(poll_seconds))  # 0 if the job was not refused
    return min((delay for delay in delays if delay), default=0)


def _is_on_current_cluster(launch: Launch) -> bool:
    """Return whether a launch was submitted to the cluster that SLURM commands currently address."""
    intent = launch.folder.intent(launch.token)
    if intent.get("route", "") == current_cluster():
        return True
    # The launch may predate the site's cluster setting, so also compare SLURM's cluster name.
    return bool(current_cluster()) and intent.get("cluster") == current_cluster()


def _list_incomplete(run_url: str) -> Iterator[JobFolder]:
    """Return the folders of the jobs that the run needs and that are not complete.

    A sweep may count as complete without its diverged jobs, which are then left out.
    """
    excused = excused_jobs(run_url)
    needed = [folder for name, folder in folders_of(run_url).items() if name not in excused]
    return (folder for folder in needed if folder.manifest() is None)


def _has_open_job(run_url: str) -> bool:
    """Return whether the run is neither complete nor cancelled."""
    return not all(folder.is_cancelled() for folder in _list_incomplete(run_url))


def _awaited_ids(run_url: str, executor: Submitter) -> list[str]:
    """Return the job ids that a gate waits for: the run's live jobs and those of its dependency.

    A run that follows a training, and has scored all checkpoints so far, waits for the training's jobs.
    """
    launches = [launch for folder in _list_incomplete(run_url) for launch in launches_of(folder)]
    live_tokens = executor.live(launches)  # None if squeue does not answer; then any launch may be live
    live_launches = [launch for launch in launches if live_tokens is None or launch.token in live_tokens]
    # A SLURM job can depend only on jobs of its own cluster.
    local_launches = [launch for launch in live_launches if _is_on_current_cluster(launch)]
    launch_ids = [job_id for launch in local_launches for job_id in executor.job_ids(launch)]
    return [*launch_ids, *list_dependency_ids(run_url), *plan_sleep(run_url).job_ids]


def controller_names(run_url: str) -> list[str]:
    """Return the SLURM job names of all controllers that are recorded in a run folder."""
    return [str(intent["name"]) for intent in _read_intents(run_url)]


def _read_intents(run_url: str) -> list[dict[str, Any]]:
    """Return the ``intent.json`` record of every controller of the run."""
    folder = storage.join(run_url, "controllers")
    urls = [storage.join(folder, token, "intent.json") for token in storage.list_names(folder)]
    return [storage.read_json(url) for url in urls if storage.exists(url)]
