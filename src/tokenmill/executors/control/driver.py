"""The driver: one rule, applied to every job at every tick until nothing is left to do.

    a job with a manifest          is complete
    a job with a live launch       is left alone
    a job with quarantined shards  has failed, and its children wait
    any other job                  is launched, if its parents are complete or can be waited for

Resuming applies the same rule to the existing run folder. With an executor that queues, children are
submitted at once and wait at the scheduler for all arrays of their parents; if the driver dies, the queue
continues without it, since workers make plans and manifests themselves. Such a child is as wide as its
parents' workloads suggest; if its plan turns out to need more, it is submitted again.

A tick is one poll of the executor and the job folders. A ``Node`` is a job in the recipe's graph, with its
folder. A controller is a driver that runs as a job of the cluster, and a gate is a controller that only
submits and exits (``backends.controllers``). A successor is a driver that takes over from another driver.
"""

import functools
import itertools
import logging
import time
from collections.abc import Callable, Collection, Mapping, Sequence

from tokenmill import storage
from tokenmill.errors import ConfigError, JobError, SubmissionError
from tokenmill.executors.adapter import ExecutorAdapter
from tokenmill.executors.control.admission import LaunchAdmission
from tokenmill.executors.control.changed_requests import withdraw_changed_requests
from tokenmill.executors.control.code_updates import prepare_code
from tokenmill.executors.control.driver_lock import DriverLock, lock_run
from tokenmill.executors.control.job_progress import JobProgress, relaunch_pause_seconds
from tokenmill.executors.control.obstacles import ObstacleWatch
from tokenmill.executors.control.outage import SchedulerOutage
from tokenmill.executors.control.partners import MachineRoom
from tokenmill.executors.control.polling import DriverScope, RunObserver, poll_until_done
from tokenmill.executors.control.postmortem import (
    MAX_IDLE_LAUNCHES,
    acquit_idle_launches,
    blame_idle_launch,
    classify_losses,
    failure_of,
    hosts_to_avoid,
    is_classified,
    losses,
    next_resources,
    next_step,
)
from tokenmill.executors.control.preparation import prepare_run
from tokenmill.executors.control.sharing import SharedLaunches, is_occupied
from tokenmill.executors.control.trust import confirm_run
from tokenmill.executors.demands import OpenJob
from tokenmill.executors.launch import (
    STOPPED_MARK,
    Executor,
    Launch,
    check_recorded,
    launches_of,
    new_token,
)
from tokenmill.executors.planning.forecast import Forecast, JobSize
from tokenmill.executors.planning.widths import LaunchSizer
from tokenmill.executors.run_state import JobStatus, job_status
from tokenmill.executors.waiting.losses import report_loss
from tokenmill.run_folder.changes import renew_plan
from tokenmill.run_folder.files.latest import refresh_latest, show_latest
from tokenmill.run_folder.graph import Node, lay_out, refuse_foreign
from tokenmill.run_folder.jobs.job import Recipe, Resources
from tokenmill.run_folder.leases import LaunchMonitor
from tokenmill.run_folder.reading import excused_jobs
from tokenmill.run_folder.removals import list_input_urls, refuse_unfinished
from tokenmill.run_folder.task.clock import AwakeClock

__all__ = ["Driver", "run_recipe"]

_log = logging.getLogger("tokenmill.driver")
_EXCLUSION_POLLS = 10
_FOLD_SECONDS = 30.0
_LEFTOVER_SECONDS = 5.0


def run_recipe(
    recipe: Recipe,
    run_url: str,
    executor: Executor,
    *,
    retry_failed: bool = False,
    on_change: Callable[[Sequence[JobStatus]], None] = lambda statuses: None,
    detach: bool = False,
    relay: Callable[[], bool] | None = None,
) -> list[JobStatus]:
    """Run or resume a recipe.

    Args:
        recipe: the graph of jobs.
        run_url: folder of the run.
        executor: starts tasks.
        retry_failed: release shards from quarantine first.
        on_change: called with the state of all jobs after every tick, less often for a large job, and from
            another thread while the executor ``local`` works on a job.
        detach: submit what can be queued and return; only for executors that queue.
        relay: given if this driver is a successor, which keeps the run's cancellations and frozen code. Once
            ``relay()`` is true, the driver returns and leaves queued jobs in place.

    Raises:
        JobError: a job failed.
        SubmissionError: the scheduler will not run a job; the others have continued.
        IdentityError: the folder holds something else, or another account's run that is not trusted.
    """
    run_url = storage.absolute(run_url)
    _check_detach(executor, detach=detach)
    # Taking the lock writes to the folder, so first check that the user trusts the folder's records, which
    # name code to run, and that the folder holds nothing but a run of this recipe.
    confirm_run(run_url)
    nodes = lay_out(recipe, run_url)
    refuse_foreign(recipe, run_url)
    scope = on_change.scope if isinstance(on_change, RunObserver) else DriverScope()
    kept = scope.kept_jobs
    is_successor = relay is not None
    with lock_run(run_url, is_brief=detach, after=scope.epoch) as lock:
        # 1. No job may read or write a corpus from which `tokenmill remove` is still removing documents.
        refuse_unfinished(run_url, list_input_urls(recipe))
        # 2. On a resume, cancel queued launches whose resources have changed, so that they are submitted
        # again. This compares with the recorded resources, which step 3 overwrites.
        if not is_successor:
            withdraw_changed_requests(run_url, nodes, executor, is_resume=retry_failed)
        # 3. Record the run and its jobs for the workers, and clear failures that no longer apply.
        prepare_run(recipe, run_url, nodes, retry_failed=retry_failed, is_successor=is_successor, kept=kept)
        # 4. Choose the code that tasks will import, and note it in the run that step 3 has recorded.
        prepare_code(run_url, nodes, executor, is_successor=is_successor, kept=kept.values())
        # 5. Point the links in latest/ at the complete jobs. Step 3 may have given a job another folder.
        complete = refresh_latest(run_url, kept)
        failed_before = [] if relay else [name for name, node in nodes.items() if node.folder.quarantined()]
        driver = Driver(nodes, executor, lock)
        driver.is_gate = detach and is_successor

        def should_leave() -> bool:
            is_served = (detach and driver.may_detach(scope)) or driver.has_served(scope)
            return is_served or (relay is not None and relay())

        poll_until_done(driver, run_url, on_change, should_leave)
        for name in nodes.keys() - complete:  # attempts that have just ended may have left files
            show_latest(nodes[name].folder.url)
    excused = excused_jobs(run_url)
    failures = driver.failures(excused)
    # Raise the scheduler's own error if refusals are the only failures. A controller that leaves work in the
    # queue does not raise it, because it must still submit its successor, which retries the job.
    if (refusals := driver.refusals()) and len(refusals) == len(failures):
        if relay is None or not driver.is_queued:
            raise refusals[0]
    elif not (detach and driver.is_queued) and failures:
        folders = {name: node.folder for name, node in nodes.items() if name not in excused}
        raise JobError(
            "the run is not complete",
            where=run_url,
            got="\n".join(failures).replace("\n", "\n       "),
            fix=next_step(folders, refusals, failed_before, run_url),
        )
    return driver.statuses()


def _check_detach(executor: Executor, *, detach: bool) -> None:
    if detach and not executor.queues:
        raise ConfigError(
            "only the slurm executor, or another that queues, can be left alone",
            got=f"--detach with {executor.name}",
        )


class Driver:
    """Launches and watches the jobs of a run, by the rule in the module's docstring.

    Args:
        nodes: jobs in order of the graph.
        executor: starts tasks.
        reign: this driver's lock on the run.
        clock: monotonic seconds; a simulation passes its own.
        size_of: job name -> its expected size; a simulation passes its own.

    Attributes:
        launch_seconds: time in launches since the last pause; includes the work of a blocking executor.
        is_queued: whether, after a tick, there is work left and all that fits is running or queued.
        is_gate: whether this driver is a gate, which leaves a temporarily refused job to the next gate.
    """

    def __init__(
        self,
        nodes: Mapping[str, Node],
        executor: Executor,
        reign: DriverLock | None = None,
        clock: Callable[[], float] = time.monotonic,
        size_of: Callable[[str], JobSize] | None = None,
    ) -> None:
        self._size_of = size_of or Forecast(nodes).size
        self._sizer = LaunchSizer(nodes, executor, self._size_of)
        self.nodes = nodes
        self.executor = executor
        self._adapter = ExecutorAdapter(executor)
        self._scheduler = self._adapter.scheduler
        self._chooser = self._adapter.node_chooser
        self._polls = itertools.count(1)
        self._excluded: tuple[str, ...] = ()
        """The excluded nodes that the queued jobs know of."""
        self._lock = reign or DriverLock()
        self._progress = {
            name: JobProgress(launches=launches_of(node.folder)) for name, node in nodes.items()
        }
        self._shared = SharedLaunches(nodes, self._adapter, self._progress)
        self._room = MachineRoom(nodes, executor, self._progress, self._is_open)
        self._uncancelled: dict[str, Launch] = {}
        self._complete: dict[str, JobStatus] = {}
        self._scheduler_outage = SchedulerOutage(self._lock.run_url, clock)
        self._obstacles = ObstacleWatch(self._adapter, clock)
        self._admission = LaunchAdmission(
            self._adapter, self._progress, self._room, self._shared, self._sizer, self._obstacles
        )
        self.is_queued = False
        self._busy = list(nodes)
        self.is_gate = False
        self.launch_seconds = 0.0
        self._clock = clock
        # A driver inside an allocation is suspended together with its tasks.
        self._monitor = LaunchMonitor(AwakeClock(clock) if self._adapter.is_inside_allocation else clock)
        self._folded = self._clock()

    def tick(self) -> bool:
        """Apply the rule once to every job; False when nothing is left to do.

        Raises:
            IdentityError: another driver has taken over.
        """
        if self.executor.queues:  # a controller that was replaced must end, though it has nothing to launch
            self._lock.check()
        asked_at = self._clock()
        live = self.executor.live(self._launches())
        if live is None:  # nothing is known, so nothing is decided
            self._scheduler_outage.note_silence(asked_at)
            return True
        self._scheduler_outage.end()
        if again := list(self._uncancelled.values()):
            self._uncancelled.clear()
            self._cancel(again)
        self._shared.begin_tick(live)
        self._update_exclusions(live)
        # Parents come first and new launches join `live`, so a child can be queued in its parent's tick.
        busy = [name for name in self.nodes if self._advance(name, live)]
        self._busy = busy
        self._admission.poll(live)
        self.is_queued = self._admission.is_queued(busy, live)
        self.is_queued |= self.is_gate and any(map(self._obstacles.is_refused, busy))
        return bool(busy or self._uncancelled)

    def may_detach(self, scope: DriverScope) -> bool:
        """Return whether all that fits is queued, or the run has other jobs and a gate submits the rest."""
        policy = self._adapter.limit_policy
        return self.is_queued or bool(scope.kept_jobs and policy and policy.leaves_rest_to_gate)

    def has_served(self, scope: DriverScope) -> bool:
        """Return whether this caller's shards have ended, and only other callers' queued work is left."""
        if not (scope.partial_jobs and self.is_queued and scope.partial_jobs.keys() >= set(self._busy)):
            return False
        for name in self._busy:
            folder = self.nodes[name].folder
            if scope.partial_jobs[name] - folder.done() - folder.quarantined().keys():
                return False
        return True

    def _cancel(self, launches: Sequence[Launch]) -> None:
        """Cancel launches; if the scheduler has just gone away, the next tick that it answers does so."""
        try:
            self.executor.cancel(launches)
        except SubmissionError as error:
            if error.tag != "no_answer":
                raise
            self._uncancelled |= {launch.token: launch for launch in launches}

    def recover(self) -> None:
        """Read the launches again after I/O errors, which may have interrupted a submission.

        Launches that ended meanwhile failed from the storage, so they count against neither job nor node.
        """
        for name, node in self.nodes.items():
            if name not in self._complete:
                progress = self._progress[name]
                known = {launch.token for launch in progress.launches}
                progress.launches += [each for each in launches_of(node.folder) if each.token not in known]
                progress.excused |= {launch.token for launch in progress.launches}
                node.folder.reset_idle_launches()

    def has_gang_on_cluster(self) -> bool:
        """Whether a gang is queued or running, whose allocation is worth waiting for space on the disk."""
        gangs = [name for name, node in self.nodes.items() if node.job.layout == "gang"]
        is_launched = any(self._progress[name].launches for name in gangs if name not in self._complete)
        return self.executor.queues and is_launched

    def _update_exclusions(self, live: set[str]) -> None:
        """Let the queued jobs know of nodes that were excluded or cleared since the last tick."""
        launches = [launch for launch in self._launches() if launch.token in live]
        if not (self._chooser and launches):
            return
        excluded = hosts_to_avoid(launches[0].folder)
        # How many of them a job can do without changes as other nodes go down and return.
        is_due = next(self._polls) % _EXCLUSION_POLLS == 0 and bool(excluded)
        if is_due or excluded != self._excluded:
            cleared = [node for node in self._excluded if node not in excluded]
            if self._chooser.avoid(launches, excluded, cleared):
                self._excluded = excluded

    def _launches(self) -> list[Launch]:
        return [launch for progress in self._progress.values() for launch in progress.launches]

    def _advance(self, name: str, live: set[str]) -> bool:
        """Apply the rule to one job; True if there is more to do for it."""
        node, progress = self.nodes[name], self._progress[name]
        running = [launch for launch in progress.launches if launch.token in live]
        own = [launch for launch in running if not launch.allocation]  # other jobs need shared allocations
        if self._is_complete(name):
            self._stop_surplus(progress, own)
            if not running:
                node.folder.tidy()
            return False
        if not progress.launches and not self._parents_allow(node, live):
            return False  # nothing to start or cancel, so the files of its ancestors need not be read
        if node.folder.is_cancelled() or any(map(self._has_failed, self._shared.list_needed(name))):
            self._cancel(own)
            return False
        running = [launch for launch in running if self._is_alive(progress, launch)]
        for launch in filter(self._shared.is_unchecked, running):
            self._obstacles.check(progress, launch)
            self._widen(node, launch)
        if running or not self._are_settled(progress, live):
            return True
        # Find out why attempts died first: that decides on quarantine and on the next launch's resources.
        self._classify_losses(node, progress, live)
        if not self._should_launch(node, progress) or not self._parents_allow(node, live):
            return False
        # without a free slot, or during a pause, there is more to do
        is_pause = not self._room.has_slot(name, live) or self._clock() < progress.not_before
        return is_pause or self._launch(node, live)

    def _is_complete(self, name: str) -> bool:
        """Return whether a job has a manifest, and publish the manifest if all shards are done."""
        if name not in self._complete:
            folder = self.nodes[name].folder
            if self._clock() > self._folded + _FOLD_SECONDS:
                self._folded = self._clock()
                folder.fold_commits()
            if folder.publish_manifest():
                self._complete[name] = job_status(folder)
        return name in self._complete

    def _stop_surplus(self, progress: JobProgress, running: Sequence[Launch]) -> None:
        """Stop the tasks of a complete job, which can only be duplicating work."""
        if not running:
            return
        progress.complete_since = progress.complete_since or self._clock()
        self.executor.nudge(running)
        lease_seconds = running[0].asked.lease_seconds
        if self._clock() > progress.complete_since + lease_seconds:  # they are unresponsive
            self._cancel(running)

    def _has_failed(self, name: str) -> bool:
        """True if the job or one of its ancestors cannot continue."""
        # Each job is visited once, since the number of paths to it can be exponential in the recipe's depth.
        seen = {name}
        pending = [name]
        while pending:
            node = self.nodes[pending.pop()]
            if self._progress[node.job.name].lost or node.folder.is_cancelled() or node.folder.quarantined():
                return True
            parents = [each for each in node.parents if each not in seen and each not in self._complete]
            seen.update(parents)
            pending += parents
        return False

    def _is_alive(self, progress: JobProgress, launch: Launch) -> bool:
        """False if all heartbeats of a launch have expired and no task is still pending."""
        if launch.token in progress.presumed_dead:
            return False
        if self._obstacles.is_suspended(launch):
            self._monitor.reset(launch.token)
            return True
        folder, lease_seconds = launch.folder, launch.asked.lease_seconds
        left = functools.partial(self.executor.tasks_left, launch)
        if self._monitor.is_alive(folder, launch.token, launch.num_tasks, lease_seconds, left):
            return True
        _log.warning("no task of launch %s sends heartbeats: its shards are given to another", launch.token)
        progress.presumed_dead.add(launch.token)
        if self._scheduler:
            report_loss(folder, launch.token, "lost")
        self._cancel([launch])
        return False

    def _widen(self, node: Node, launch: Launch) -> None:
        """Cancel a launch that was queued on a guess which the parents' outputs have proved too small."""
        name, outgrown = node.job.name, self._progress[node.job.name].outgrown
        if launch.token in outgrown or launch.allocation or not self._has_inputs(node):
            return
        if need := self._sizer.falls_short(name, launch):
            _log.warning("job %s is submitted again: its plan needs %s", name, need)
            outgrown.add(launch.token)
            self._cancel([launch])

    def _are_settled(self, progress: JobProgress, live: set[str]) -> bool:
        """Whether all ended launches have been out of the queue for ``settle_seconds``."""
        now = self._clock()
        known = live - progress.presumed_dead
        for launch in progress.launches:
            if launch.token in known or launch.token in progress.classified:
                progress.gone_since.pop(launch.token, None)
            else:
                progress.gone_since.setdefault(launch.token, now)
        settle = self.executor.settle_seconds
        return all(now - since >= settle for since in progress.gone_since.values())

    def _classify_losses(self, node: Node, progress: JobProgress, live: set[str]) -> None:
        """Classify the attempts of ended launches that recorded no outcome."""
        for launch in progress.launches:
            if launch.token in progress.classified or launch.token in live - progress.presumed_dead:
                continue
            if not is_classified(node.folder, launch.token):
                if self._chooser and launch.token not in progress.excused:
                    failed_hosts = functools.partial(self._chooser.failed_hosts, launch)
                    blame_idle_launch(node.folder, launch.token, failed_hosts)
                lost = classify_losses(
                    node.folder, launch.token, self.executor.ends(launch), self._bounded(node)
                )
                if lost:
                    counts = ", ".join(f"{count} {kind}" for kind, count in sorted(lost.items()))
                    _log.warning("job %s, launch %s: attempts lost: %s", node.job.name, launch.token, counts)
            progress.classified.add(launch.token)

    def _should_launch(self, node: Node, progress: JobProgress) -> bool:
        """Whether to launch; with quarantined shards, only while launches make progress on the others.

        If a launch only quarantined shards, the next would do the same.
        """
        if progress.lost or not node.folder.quarantined():
            return not progress.lost
        if not progress.launches or not self._remaining(node):
            return False
        newest = progress.launches[-1].token
        return losses(node.folder, newest) > 0 or len(node.folder.done()) > node.folder.intent(newest)["done"]

    def _parents_allow(self, node: Node, live: set[str]) -> bool:
        """Return whether each parent is complete, or has a launch that the job can be queued behind."""
        for parent in node.parents:
            if parent in self._complete:
                continue
            launched = [launch for launch in self._progress[parent].launches if launch.token in live]
            if not (self.executor.queues and launched):
                return False
            if not self._adapter.can_queue_behind(node.job, launched[-1]):
                return False
            if self._scheduler and storage.exists(storage.join(launched[-1].url, STOPPED_MARK)):
                return False
        return True

    def _launch(self, node: Node, live: set[str]) -> bool:
        """Launch a job, unless its shards turn out to be done; False if the job is given up."""
        progress = self._progress[node.job.name]
        if self._has_inputs(node):
            renew_plan(node.folder)
            node.folder.ensure_plan()
            if self._is_complete(node.job.name):
                return True
        # An idle launch began no attempt. After several in a row, the job is at fault and not the nodes.
        idle = node.folder.num_idle_launches()
        if idle >= MAX_IDLE_LAUNCHES:
            progress.idle_nodes = acquit_idle_launches(node.folder)
            progress.lost = True
            return False
        self._lock.check()
        wanted = self._next_launch(node, live)
        began = time.monotonic()
        launch = self._admission.admit(wanted, live, lambda: self._list_open_jobs(live))
        if launch is None:
            return not progress.lost
        try:
            self.executor.launch(launch)
        except SubmissionError as error:
            return self._obstacles.tolerates(progress, launch, error)
        check_recorded(launch, self.executor)
        self._obstacles.note_submission(launch)
        self.launch_seconds += time.monotonic() - began
        live.add(launch.token)
        progress.launches.append(launch)
        progress.not_before = self._clock() + relaunch_pause_seconds(idle, self.executor.poll_seconds)
        return True

    def _list_open_jobs(self, live: set[str]) -> dict[str, OpenJob]:
        """Return the incomplete jobs, with a launch for those that could join a shared allocation now."""
        jobs = {name: OpenJob(node) for name, node in self.nodes.items() if not self._is_complete(name)}
        for name, (node, _, _) in jobs.items():
            progress = self._progress[name]
            if not is_occupied(progress, live):
                self._classify_losses(node, progress, live)
                if not self._has_failed(name) and node.folder.num_idle_launches() < MAX_IDLE_LAUNCHES:
                    jobs[name] = OpenJob(node, self._next_launch(node, live), self._size_of(name))
        return jobs

    def _next_launch(self, node: Node, live: set[str]) -> Launch:
        """Build a job's next launch. A relaunch may get more memory or time, and avoids faulty nodes."""
        # a complete parent may still have surplus tasks or segments in the queue
        awaited = [name for name in node.parents if name not in self._complete]
        parents = [launch for name in awaited for launch in self._progress[name].launches]
        again = bool(self._progress[node.job.name].launches)
        self._sizer.place(node.job.name)
        return Launch(
            token=new_token(),
            folder=node.folder,
            num_tasks=self._sizer.num_tasks(node.job.name),
            after=tuple(parent for parent in parents if parent.token in live),
            resources=next_resources(node.folder, self._remaining(node), self._bounded(node))
            if again
            else None,
            exclude=hosts_to_avoid(node.folder) if self._chooser else (),
            epoch=self._lock.epoch,
        )

    def _has_inputs(self, node: Node) -> bool:
        return all(parent in self._complete for parent in node.parents)

    def _is_open(self, name: str) -> bool:
        return not (name in self._complete or self._has_failed(name))

    def _remaining(self, node: Node) -> list[int]:
        """Remaining shards; none before there is a plan."""
        folder = node.folder
        return sorted(set(range(folder.num_shards() or 0)) - folder.done() - folder.quarantined().keys())

    def _bounded(self, node: Node) -> Resources | None:
        """Return a job's resources with their growth capped by the cluster; None without a scheduler."""
        return self._adapter.bound_resources(self._sizer.place(node.job.name)) if self._scheduler else None

    def statuses(self) -> list[JobStatus]:
        """State of every job."""
        statuses: list[JobStatus] = []
        queue = self._adapter.last_queue
        for name, node in self.nodes.items():
            status = self._complete.get(name) or job_status(node.folder, queue=queue)
            if status.state == "complete":
                self._complete[name] = status
            statuses.append(status)
        return statuses

    def end_leftovers(self) -> None:
        """Stop surplus tasks: overtaken ones, and unresponsive processes."""
        launches = self._launches()
        deadline = self._clock() + _LEFTOVER_SECONDS
        while (live := self.executor.live(launches)) and self._clock() < deadline:
            self.executor.nudge([launch for launch in launches if launch.token in live])
            time.sleep(self.executor.poll_seconds)
        self.executor.cancel([launch for launch in launches if launch.token in (live or set())])
        for name in self._complete:
            self.nodes[name].folder.tidy()

    def cancel(self) -> None:
        """Cancel all launches of the run."""
        self.executor.cancel(self._launches())

    def failures(self, excused: Collection[str] = ()) -> list[str]:
        """One line per job that cannot continue by itself, unless the run is complete without it."""
        reasons = {
            name: failure_of(
                self.nodes[name].folder, one.refusal, one.launches if one.lost else (), one.idle_nodes
            )
            for name, one in self._progress.items()
        }
        return [f"{name}: {reason}" for name, reason in reasons.items() if reason and name not in excused]

    def refusals(self) -> list[SubmissionError]:
        """Reasons for which the scheduler will not run some jobs."""
        return [progress.refusal for progress in self._progress.values() if progress.refusal]
