"""Controllers as SLURM jobs: scripts, submission and standbys; ``backends.controllers`` has the kinds."""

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
from tokenmill.backends.slurm.commands.awaited_runs import list_dependency_ids, poll_run
from tokenmill.backends.slurm.commands.client import cancel_jobs, run_client, submit
from tokenmill.backends.slurm.commands.clusters import current_cluster
from tokenmill.backends.slurm.commands.headers import read_headers, read_token
from tokenmill.backends.slurm.commands.retry import submit_with_retries
from tokenmill.backends.slurm.policy.run_policy import RunPolicy
from tokenmill.backends.slurm.scripts.request import Need, request_flags
from tokenmill.backends.slurm.scripts.script import (
    NAME_PREFIX,
    Flags,
    escaped,
    exported,
    header_line,
    setup_lines,
)
from tokenmill.base.child_python import python_command
from tokenmill.base.environment import variable
from tokenmill.errors import ConfigError, SubmissionError, TokenmillError
from tokenmill.executors.capabilities import Promise
from tokenmill.executors.control.outage import SchedulerOutage
from tokenmill.executors.frozen.snapshot import code_lines, read_frozen, snapshot_path
from tokenmill.executors.launch import Launch, launches_of
from tokenmill.executors.nodes.exclusions import excluded_nodes
from tokenmill.executors.planning.groups import find_partners
from tokenmill.executors.sites.billing import Quote
from tokenmill.executors.sites.site import Site
from tokenmill.executors.waiting.dependency import read_open_dependency
from tokenmill.executors.waiting.episodes import WaitEpisode
from tokenmill.run_folder.evidence.failures import error_class
from tokenmill.run_folder.files.events import Event, record_event, warn_once
from tokenmill.run_folder.files.paths import is_run
from tokenmill.run_folder.jobs.job import GangPart, Job, Resources
from tokenmill.run_folder.jobs.kinds import read_kinds
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.run_folder.reading import excused_jobs, folders_of, read_run
from tokenmill.storage.sharing import user_name

__all__ = ["cancel_controllers", "hand_over", "leave_gate", "with_standby"]

SIZE = GangPart(ranks=1, memory_bytes=1000 * 2**20)
MAX_STANDBYS = 10
"""Standbys in an hour after which the controller is taken to die of its own fault."""
_STANDBY_POLLS = 6
"""Polls between tries to queue a standby that SLURM has not taken, as while it is down."""
REMOTE_POLLS = 60
"""Polls between two gates while all work is on other clusters, for whose jobs a gate cannot wait."""
NOTICE_SECONDS = 120
"""Notice before the time limit: enough to submit the successor while the scheduler is slow."""
GATE_SECONDS = 600
"""Time limit of a gate, which mostly needs seconds; a short job fits into any gap of the schedule."""
_MIN_SECONDS = 300
"""The least time that a controller accepts before a maintenance: its notice, and minutes to work."""
_STANDBY_GROWTH = 4
"""A gate may die of its time limit, as while it lists a crawl. So its standby gets this many times more."""
DEPENDENCY_KIND = "dependency"
"""The kind of the job that waits for a run's ``--dependency``, and then only creates ``FULFILLED_MARK``."""
FULFILLED_MARK = "fulfilled"


class Submitter(Protocol):
    """The part of ``executor.SlurmExecutor`` that controllers use."""

    poll_seconds: float
    limit_policy: RunPolicy

    @property
    def fitted_site(self) -> Site: ...
    @property
    def controller_seconds(self) -> int: ...
    @property
    def cluster_name(self) -> str: ...
    def live(self, launches: Sequence[Launch]) -> set[str] | None: ...
    def quote(self, script: str, resources: Resources | None) -> list[Quote]: ...
    def job_ids(self, launch: Launch) -> list[str]: ...
    def affordable_exclusions(
        self, resources: Resources | None, excluded: Sequence[str], *, num_needed: int
    ) -> tuple[str, ...]: ...


@dataclass(frozen=True, kw_only=True)
class Controller:
    """A driver that runs as a job."""

    run_url: str
    kind: str
    """job, gate or dependency."""
    token: str
    """Unique name: eight hexadecimal digits."""
    is_standby: bool = False
    """Whether it starts only if the jobs that it waits for fail."""
    exclude: tuple[str, ...] = ()
    """Nodes to avoid."""
    gate_seconds: int = GATE_SECONDS
    """Time limit if it is a gate, unless controllers get less."""
    delay_seconds: int = 0
    """Time from its submission to its earliest start, if it is a gate."""
    dependency: str = ""
    """The user's dependency, if it is a dependency job."""

    @property
    def name(self) -> str:
        """Name at the scheduler."""
        return f"{NAME_PREFIX}-{self.kind}-{self.token}-c0"

    @property
    def url(self) -> str:
        """Folder of its records."""
        return storage.join(self.run_url, "controllers", self.token)


def _header(controller: Controller, executor: Submitter, after: Sequence[str]) -> list[str]:
    site = executor.fitted_site.for_controller()
    flags: Flags = {
        "job-name": controller.name,
        "comment": f"{NAME_PREFIX}:{controller.token}",
        "output": f"{escaped(controller.url)}/%j.out",
        "open-mode": "append",
        "export": "ALL" if _has_script(controller.run_url) else exported(site),
        "signal": f"B:USR1@{NOTICE_SECONDS}",
        "dependency": f"{'afternotok' if controller.is_standby else 'afterany'}:{':'.join(after)}"
        if after
        else "",
        "kill-on-invalid-dep": "yes" if controller.is_standby else "",
        "exclude": ",".join(controller.exclude),
        "requeue": True,  # restart the driver if its node fails
    }
    if controller.dependency:
        flags |= {"dependency": controller.dependency, "kill-on-invalid-dep": "yes", "signal": ""}
    seconds = 60 * (executor.controller_seconds // 60)  # rounding up could exceed a limit
    flags = request_flags(Need(kind="controller", part=SIZE, seconds=seconds), site, flags)
    if controller.kind != "job":  # also if the site's flags give every job a time
        flags["time"] = str(max(1, min(controller.gate_seconds, executor.controller_seconds) // 60))
        flags.pop("time-min", None)
        if controller.delay_seconds:
            flags["begin"] = f"now+{controller.delay_seconds}"
        elif controller.kind == "gate" and not after and _awaits_unlisted_work(controller, executor):
            flags["begin"] = f"now+{math.ceil(REMOTE_POLLS * executor.poll_seconds)}"
    return [header_line(*flag) for flag in flags.items()]


def _awaits_unlisted_work(gate: Controller, executor: Submitter) -> bool:
    """Return whether a gate may wait for something that is no job of its cluster, and so has to poll."""
    if len(executor.fitted_site.clusters) > 1:
        return True
    dependency = read_open_dependency(gate.run_url)
    return dependency is not None and any(poll_run(run).state == "active" for _, run in dependency.runs)


def _has_script(run_url: str) -> bool:
    """A script that a controller submits again must get the environment of its first start."""
    kinds = read_kinds(read_run(run_url)) if is_run(run_url) else {}
    return any(kind.role == "script" for kind in kinds.values())


def sample_header(executor: Submitter) -> str:
    """Return the flags that a controller job of any run would have, as lines of a script."""
    return "\n".join(_header(Controller(run_url="/", kind="job", token="0" * 8), executor, ()))


def controller_script(controller: Controller, executor: Submitter, after: Sequence[str]) -> str:
    """Batch script of a controller that starts once the job ids ``after`` have ended, in any state."""
    site = executor.fitted_site.for_controller()
    header = _header(controller, executor, after)
    if controller.dependency:
        mark = storage.local_path(storage.join(controller.url, FULFILLED_MARK))
        return "\n".join(["#!/bin/bash", *header, f": >{shlex.quote(str(mark))}", ""])
    words = python_command("-u", "-m", "tokenmill.cli", "drive", controller.run_url, python=site.python)
    lines = ["#!/bin/bash", *header, *setup_lines(site)]
    lines += code_lines(snapshot_path(controller.run_url, read_frozen(controller.run_url)))
    return "\n".join([*lines, "exec " + shlex.join([*words, "--controller", controller.kind]), ""])


def start_controller(
    run_url: str, kind: str, executor: Submitter, after: Sequence[str] = (), delay_seconds: int = 0
) -> str:
    """Submit a controller for an existing run, to start after the job ids ``after``; returns its job id.

    Raises:
        ConfigError: the folder is out of reach of compute nodes.
        SubmissionError: SLURM refused.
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


def _new_controller(run_url: str, kind: str, executor: Submitter) -> Controller:
    if not storage.is_local(run_url):
        raise ConfigError("a controller needs a run folder on a shared file system", got=run_url)
    run_url = storage.absolute(run_url)
    exclude = executor.affordable_exclusions(None, excluded_nodes(run_url), num_needed=1)
    return Controller(run_url=run_url, kind=kind, token=os.urandom(4).hex(), exclude=exclude)


def _submit(controller: Controller, executor: Submitter, after: Sequence[str]) -> str:
    path = storage.join(controller.url, "controller.sbatch")
    intent: dict[str, Any] = {"kind": controller.kind, "name": controller.name, "after": list(after)}
    intent |= {"owner": user_name(os.getuid()), "cluster": executor.cluster_name}
    intent |= {"is_standby": controller.is_standby, "route": current_cluster()}
    storage.write_atomic(storage.join(controller.url, "intent.json"), storage.dump_json(intent))
    script = controller_script(controller, executor, after)
    script = executor.limit_policy.shortener.with_minimum(script, _MIN_SECONDS)
    storage.write_atomic(path, script.encode())
    record_quotes(controller.url, executor.quote(script, None))
    on_silence = SchedulerOutage(controller.run_url).note_silence
    job_id = submit(
        controller.name, str(storage.local_path(path)), f"{controller.kind} controller", on_silence
    )
    receipt = {"job_id": job_id, "name": controller.name}
    storage.write_atomic(storage.join(controller.url, "receipt.json"), storage.dump_json(receipt))
    return job_id


@contextlib.contextmanager
def with_standby(run_url: str, kind: str, executor: Submitter, job_id: str) -> Iterator[None]:
    """Keep a standby queued while the controller with this job id runs the block.

    The standby stays only if the block is interrupted or loses the storage. Any other error would recur.
    """
    record_controller_start(run_url)
    _report_replacement(run_url, job_id)
    # A requeued controller finds its standby under the same name.
    token = hashlib.sha256(f"{storage.absolute(run_url)} {job_id}".encode()).hexdigest()[:8]
    standby = replace(_new_controller(run_url, kind, executor), token=token, is_standby=True)
    standby = replace(standby, gate_seconds=_STANDBY_GROWTH * _read_own_seconds(run_url))

    def queue_standby() -> bool:
        try:
            if _count_recent_standbys(run_url) >= MAX_STANDBYS:
                warn_once(f"{MAX_STANDBYS} controllers have died within an hour, so this one has no standby")
            elif not _are_pending([standby.name]):
                if not executor.limit_policy.has_room_for_standby():
                    warn_once("the controller has no standby for now, since the work needs the queue's slots")
                    return False
                _submit(standby, executor, [job_id])
        except SubmissionError as error:
            warn_once(f"the controller has no standby for now: {error.what}: {error.got}")
            return False
        return True

    is_needed = False
    try:
        with _retrying(queue_standby, _STANDBY_POLLS * executor.poll_seconds):
            yield
    except BaseException as error:
        is_needed = isinstance(error, KeyboardInterrupt) or error_class(error) == "storage"
        raise
    finally:
        if not is_needed:
            with contextlib.suppress(SubmissionError):  # it then finds nothing to do
                cancel_jobs([standby.name])


def _read_own_seconds(run_url: str) -> int:
    """Return the time limit that this controller job has asked for."""
    token = read_token(variable("SLURM_JOB_NAME"))
    path = storage.local_path(storage.join(run_url, "controllers")) / token / "controller.sbatch"
    try:
        seconds = seconds_of(read_headers(path.read_text(encoding="utf-8"))[0].get("time", ""))
    except OSError:  # the job is not one of ours, or the storage is away
        return GATE_SECONDS
    return int(seconds) if seconds < math.inf else GATE_SECONDS


@contextlib.contextmanager
def _retrying(attempt: Callable[[], bool], pause_seconds: float) -> Iterator[None]:
    """Call ``attempt`` now and, until it returns True, again in the background while the block runs."""
    is_over = threading.Event()

    def succeeds() -> bool:
        with contextlib.suppress(OSError, TokenmillError):  # the driver reports an outage of the storage
            return attempt()
        return False

    def retry() -> None:
        while not is_over.wait(pause_seconds) and not succeeds():
            pass

    context = contextvars.copy_context()  # it holds the cluster
    thread = threading.Thread(target=lambda: context.run(retry), name="standby", daemon=True)
    if not succeeds():
        thread.start()
    try:
        yield
    finally:
        is_over.set()
        if thread.is_alive():  # else a standby could be submitted just after its cancellation
            thread.join(pause_seconds)


def _report_replacement(run_url: str, job_id: str) -> None:
    """Raise an alert if this controller is a standby or was requeued, since its predecessor has then died."""
    name = variable("SLURM_JOB_NAME")
    restart = variable("SLURM_RESTART_COUNT") or "0"
    if restart != "0" and WaitEpisode(run_url).read_refusal():  # it has requeued itself
        return
    if restart != "0" or any(each["name"] == name and each.get("is_standby") for each in _intents(run_url)):
        text = f"the run's controller was killed or lost its node; SLURM job {job_id} has taken over"
        record_event(run_url, Event(kind="restart", text=text, key=f"controller {job_id} {restart}"))


def _count_recent_standbys(run_url: str) -> int:
    """Number of standbys that had to start within the last hour, by their logs."""
    root = storage.local_path(storage.join(run_url, "controllers"))
    tokens = [read_token(each["name"]) for each in _intents(run_url) if each.get("is_standby")]
    ages = [
        storage.age_seconds(str(log), run_url) for token in tokens for log in (root / token).glob("*.out")
    ]
    return sum(age is not None and age < 3600 for age in ages)


def leave_gate(run_url: str, executor: Submitter) -> str:
    """Queue a gate behind a detached run, unless it has one; return what the user can expect."""
    if not _has_open_job(run_url):
        return ""
    try:
        if not _has_pending_gate(run_url):
            after = _awaited_ids(run_url, executor)
            gate = _new_controller(run_url, "gate", executor)
            # Room may come only when the run's own jobs end, and the user waits for this command.
            submit_with_retries(
                lambda: _submit(gate, executor, after), run_url, executor.poll_seconds, waits_for_room=False
            )
    except SubmissionError as error:
        return (
            "warning: this run will NOT continue after a failure or its last time limit, since SLURM "
            f"refused the small job that submits what is left ({error.got or error.what}). Then type: "
            f"tokenmill resume {shlex.quote(run_url)} --detach"
        )
    return Promise(
        "the run continues to its end: a small job behind the queued ones submits whatever is left"
    )


def _has_pending_gate(run_url: str) -> bool:
    """Whether a gate is yet to start. It sees whatever is submitted until then, so one is enough."""
    gates = [each for each in _intents(run_url) if each["kind"] == "gate" and not each.get("is_standby")]
    return _are_pending([each["name"] for each in gates])


def _are_pending(names: Sequence[str]) -> bool:
    """Whether SLURM has a pending job with one of these names."""
    query = ["squeue", "--all", "--noheader", "--states=PENDING", "--format=%j"]
    return bool(names) and bool(run_client([*query, f"--name={','.join(names)}"]).strip())


def hand_over(run_url: str, kind: str, executor: Submitter) -> str:
    """Submit the next controller of a run; returns its job id, or nothing if the run needs none.

    Raises:
        SubmissionError: SLURM refused, or does not answer.
    """
    if not _has_open_job(run_url):
        return ""
    after = _awaited_ids(run_url, executor)
    jobs = [folder.job for folder in folders_of(run_url).values() if folder.manifest() is None]
    kind = executor.limit_policy.choose_controller(kind, jobs)
    with contextlib.suppress(SubmissionError):  # the submission waits for a controller that is down
        if kind == "gate" and _has_pending_gate(run_url):
            return ""
    if kind != "gate":
        return start_controller(run_url, kind, executor)
    # A refusal may end long before the queued jobs do, so a gate that retries waits for a time instead.
    delay = _retry_delay_seconds(run_url, jobs, executor.poll_seconds, has_queued=bool(after))
    return start_controller(run_url, kind, executor, [] if delay else after, delay)


def _retry_delay_seconds(run_url: str, jobs: Sequence[Job], poll_seconds: float, *, has_queued: bool) -> int:
    """Return the time until a gate tries the refused jobs again; 0 if it only waits for the queued ones."""
    partners = find_partners(jobs, [job.name for job in jobs])
    delays = []
    for job in jobs:
        episode = WaitEpisode(run_url, job.name)
        # The run's own jobs make room as they end, unless they need this one.
        if not (has_queued and episode.waits_for_room()) or job.name in partners:
            delays.append(episode.gate_delay_seconds(poll_seconds))
    return min(filter(None, delays), default=0)


def _is_on_current_cluster(launch: Launch) -> bool:
    intent = launch.folder.intent(launch.token)
    if intent.get("route", "") == current_cluster():
        return True
    # The launch may be from before the site named its cluster.
    return bool(current_cluster()) and intent.get("cluster") == current_cluster()


def _list_incomplete(run_url: str) -> Iterator[JobFolder]:
    excused = excused_jobs(run_url)
    needed = [folder for name, folder in folders_of(run_url).items() if name not in excused]
    return (folder for folder in needed if folder.manifest() is None)


def _has_open_job(run_url: str) -> bool:
    """Return whether the run is neither complete nor cancelled."""
    return not all(folder.is_cancelled() for folder in _list_incomplete(run_url))


def _awaited_ids(run_url: str, executor: Submitter) -> list[str]:
    """Ids of the run's queued and running jobs, and of those for which its dependency waits."""
    launches = [launch for folder in _list_incomplete(run_url) for launch in launches_of(folder)]
    live = executor.live(launches)
    waited = [launch for launch in launches if live is None or launch.token in live]
    # A job can depend only on those of its own cluster.
    waited = [each for each in waited if _is_on_current_cluster(each)]
    own_ids = [job_id for launch in waited for job_id in executor.job_ids(launch)]
    return [*own_ids, *list_dependency_ids(run_url)]


def controller_names(run_url: str) -> list[str]:
    """Names of all controllers that were ever submitted for a run."""
    return [str(intent["name"]) for intent in _intents(run_url)]


def _intents(run_url: str) -> list[dict[str, Any]]:
    folder = storage.join(run_url, "controllers")
    urls = [storage.join(folder, token, "intent.json") for token in storage.list_names(folder)]
    return [storage.read_json(url) for url in urls if storage.exists(url)]


def cancel_controllers(run_url: str) -> None:
    """Cancel the controllers of a run, if it has any.

    Deprecated: use ``tokenmill.operations.cancel.cancel``, which cancels the run with its controllers.

    Raises:
        SubmissionError: the scheduler does not answer.
    """
    if names := controller_names(run_url):
        cancel_jobs(names)
