"""The driver: the process that polls the jobs of a run and launches those that can start.

A tick is one poll of the executor and the job folders. At every tick the driver applies one rule to each job:

    a job with a manifest          is complete; the manifest lists the outputs of all its shards
    a job with a live launch       is left alone; live means queued or running
    a job with quarantined shards  has failed, and its children wait; such shards have used up their retries
    any other job                  is launched, if its parents are complete or it can be queued behind them

Resuming applies the same rule to the existing run folder. With an executor that queues, children are
submitted at once and wait for their parents at the scheduler. The queue then continues even if the driver
dies, because workers make the job's plan, which is its list of shards, and its manifest themselves.

A run can pass from one driver to the next. A successor is a driver that continues a run without the user,
usually as a job of the cluster. A gate is a successor that only submits what it can, and exits.

Usually a driver polls all jobs of its run and waits for all their shards. A scope narrows this where several
calls share one run: ``map`` may wait for only some shards, and a datatrove script may poll only some jobs.

A ``Node`` is a job in the recipe's graph, with its folder and its parents. Machines are called hosts here.
The package's docstring defines the other terms.
"""

import time
from collections.abc import Callable, Collection, Mapping, Sequence

from tokenmill import storage
from tokenmill.errors import JobError, SubmissionError
from tokenmill.executors.adapter import ExecutorAdapter
from tokenmill.executors.control.admission import LaunchAdmission
from tokenmill.executors.control.changed_requests import withdraw_changed_requests
from tokenmill.executors.control.code_updates import prepare_code
from tokenmill.executors.control.driver_lock import DriverLock, lock_run, outdated_plan_error
from tokenmill.executors.control.job_progress import JobProgress, relaunch_pause_seconds
from tokenmill.executors.control.launch_watch import LaunchWatch
from tokenmill.executors.control.obstacles import ObstacleWatch
from tokenmill.executors.control.outage import SchedulerOutage
from tokenmill.executors.control.partners import MachineRoom
from tokenmill.executors.control.polling import DriverScope, RunObserver, poll_until_done
from tokenmill.executors.control.postmortem import (
    MAX_IDLE_LAUNCHES,
    acquit_idle_launches,
    failure_of,
    hosts_to_avoid,
    losses,
    next_resources,
    next_step,
)
from tokenmill.executors.control.preparation import prepare_run
from tokenmill.executors.control.sharing import SharedLaunches, is_occupied
from tokenmill.executors.control.takeover import refuse_other_release
from tokenmill.executors.control.trust import confirm_run
from tokenmill.executors.demands import JobSize, OpenJob
from tokenmill.executors.launch import STOPPED_MARK, Executor, Launch, check_recorded, launches_of, new_token
from tokenmill.executors.merging import find_unqueued_merges
from tokenmill.executors.planning.forecast import Forecast
from tokenmill.executors.planning.widths import LaunchSizer
from tokenmill.executors.refusals import check_detach
from tokenmill.executors.run_state import JobStatus, job_status
from tokenmill.run_folder.changes import renew_plan
from tokenmill.run_folder.files.bases import refresh_bases
from tokenmill.run_folder.files.latest import refresh_latest, show_latest
from tokenmill.run_folder.files.logs import discard_logs_of_deleted_run, upload_closed_logs, uploading_logs
from tokenmill.run_folder.files.paths import SHEET_FILE, SHEETS
from tokenmill.run_folder.files.removal import Remover
from tokenmill.run_folder.graph import Node, lay_out, refuse_foreign
from tokenmill.run_folder.jobs.job import Recipe
from tokenmill.run_folder.reading import excused_jobs
from tokenmill.run_folder.removals import (
    list_earlier_runs,
    list_input_urls,
    refuse_missing_removals,
    refuse_unfinished,
)
from tokenmill.run_folder.restarts import restart_mismatched_jobs, warn_of_replaced_versions
from tokenmill.run_folder.subscriptions import FOLLOWING_ROLE

_FOLD_SECONDS = 30.0
"""Interval at which small commit records are folded, that is packed into one file."""
_LEFTOVER_SECONDS = 5.0
"""Time that tasks get to exit by themselves at the end of a run."""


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
        retry_failed: take the shards out of quarantine first, as ``tokenmill resume`` does.
        on_change: called with the state of all jobs after a tick, and possibly from another thread. To give
            the driver a scope, wrap the function and the scope in a ``RunObserver``.
        detach: submit what can be queued and return; only for executors that queue.
        relay: only a successor passes this function, which returns True when it is time to hand over to
            the next successor. A successor keeps the run's cancellations and its snapshot of the code.

    Raises:
        JobError: a job failed.
        SubmissionError: the scheduler will not run a job; the others have continued.
        IdentityError: the folder holds something else, or another account's run that is not trusted.
    """
    run_url = storage.absolute(run_url)
    check_detach(executor, detach=detach)
    # Taking the lock writes to the folder, so first check that the user trusts the folder's records, which
    # name code to run, and that the folder holds nothing but a run of this recipe.
    confirm_run(run_url)
    nodes = lay_out(recipe, run_url)
    refuse_foreign(recipe, run_url)
    if queue_access := ExecutorAdapter(executor).queue_access:
        refuse_other_release(run_url, queue_access, needs_answer=executor.queues)
    scope = _get_scope(on_change)
    kept = scope.kept_jobs  # jobs outside this recipe, which stay in the run but are not polled
    is_successor = relay is not None
    with lock_run(run_url, is_brief=detach, after=scope.epoch) as lock:
        if scope.is_outdated and scope.is_outdated():
            raise outdated_plan_error(run_url)  # step 3 would drop the jobs that another driver has added
        # 1. No job may read or write a corpus from which `tokenmill remove` is still removing documents.
        refuse_unfinished(run_url, list_input_urls(recipe))
        # 2. On a resume, cancel queued launches whose resources have changed, so that they are submitted
        # again. This compares with the recorded resources, which step 3 overwrites.
        if not is_successor:
            withdraw_changed_requests(run_url, nodes, executor, is_resume=retry_failed)
        # 3. Record the run and its jobs for the workers, and clear failures that no longer apply.
        restart_mismatched_jobs(nodes, has_consent=scope.may_restart)
        warn_of_replaced_versions(nodes)
        discard_logs_of_deleted_run(run_url)
        prepare_run(recipe, run_url, nodes, retry_failed=retry_failed, is_successor=is_successor, scope=scope)
        # 4. Choose the code that tasks will import, and note it in the run that step 3 has recorded.
        prepare_code(run_url, nodes, executor, is_successor=is_successor, kept=kept.values())
        # 5. Point the links in latest/ at the complete jobs. Step 3 may have given a job another folder.
        # After a move, the records of where LoRA models have their bases are out of date too.
        linked = refresh_latest(run_url, kept)
        if any(job.kind.is_tuning for job in recipe.jobs):
            refresh_bases(run_url)
        # 6. Tick until the run is over or this driver may leave.
        failed_before = [] if is_successor else _list_quarantined_jobs(nodes)
        driver = Driver(nodes, executor, lock)
        driver.is_gate = detach and is_successor
        driver.is_unusable = scope.is_unusable
        driver.awaits_checkpoint = scope.awaits_checkpoint

        def should_leave() -> bool:
            if detach and driver.may_detach(scope):
                return True
            if driver.is_scope_finished(scope):
                return True
            return relay is not None and relay()

        with uploading_logs(run_url):
            poll_until_done(driver, run_url, on_change, should_leave)
        for name in nodes.keys() - linked:  # update latest/ for the jobs that step 5 left out
            show_latest(nodes[name].folder.url)
        # 7. Delete the copies of input sheets that are left, as after two jobs have read one together.
        if not detach:
            Remover(run_url, SHEET_FILE).remove_tree(SHEETS)
    _raise_failures(driver, run_url, failed_before, detach=detach, is_successor=is_successor)
    # Step 3 lets a half-done merge finish although a removal is missing, since `remove` needs it finished.
    if list_earlier_runs(recipe) and not (detach or is_successor):
        refuse_missing_removals(run_url)
    return driver.statuses()


class Driver:
    """Launches and monitors the jobs of a run.

    At each tick (poll), it launches every unfinished job that has nothing queued or running, has not failed,
    and need not wait for its parents.

    Args:
        nodes: jobs in order of the graph.
        executor: starts tasks.
        reign: the lock that makes this the only driver of the run.
        clock: returns monotonic seconds. A simulation passes a simulated clock.
        size_of: returns the expected size of a job, given its name. A simulation overrides it.

    Attributes:
        launch_seconds: time that the last tick spent on launching, which does not count as polling.
        is_queued: whether work is left, but this driver has submitted all of it that it can for now.
        is_gate: whether this driver is a gate, which submits what it can and exits.
        is_unusable: as in ``DriverScope``. The jobs that depend on such a job are not run.
        awaits_checkpoint: as in ``DriverScope``.
    """

    def __init__(
        self,
        nodes: Mapping[str, Node],
        executor: Executor,
        reign: DriverLock | None = None,
        clock: Callable[[], float] = time.monotonic,
        size_of: Callable[[str], JobSize] | None = None,
    ) -> None:
        self.nodes = nodes
        self.executor = executor
        self.launch_seconds = 0.0
        self.is_queued = False
        self.is_gate = False
        self.is_unusable = DriverScope().is_unusable
        self.awaits_checkpoint = DriverScope().awaits_checkpoint
        self._lock = reign or DriverLock()
        self._clock = clock
        self._size_of = size_of or Forecast(nodes).size
        self._sizer = LaunchSizer(nodes, executor, self._size_of)  # chooses tasks, time and memory
        self._adapter = ExecutorAdapter(executor)  # the executor's optional methods

        # The state between ticks, by job name. A new driver rebuilds it from the run folder.
        self._progress = {
            name: JobProgress(launches=launches_of(node.folder)) for name, node in nodes.items()
        }
        self._complete: dict[str, JobStatus] = {}
        self._unusable: set[str] = set()
        self._busy = list(nodes)  # jobs that need another tick
        self._merges = find_unqueued_merges(nodes) if executor.queues else {}

        # The driver delegates each special concern to one of these helpers.
        self._shared = SharedLaunches(nodes, self._adapter, self._progress)  # jobs that share an allocation
        self._capacity = MachineRoom(nodes, executor, self._progress, self._can_still_run)  # free slots, GPUs
        self._outage = SchedulerOutage(self._lock.run_url, clock)  # a scheduler that does not answer
        self._obstacles = ObstacleWatch(self._adapter, clock)  # refused or stuck launches
        self._watch = LaunchWatch(self._adapter, self._sizer, self._obstacles, clock)  # dead launches
        self._admission = LaunchAdmission(  # whether a launch may start now
            self._adapter, self._progress, self._capacity, self._shared, self._sizer, self._obstacles
        )
        self._folded_at = self._clock()

    def tick(self) -> bool:
        """Poll the executor once, and launch or cancel jobs as needed. Return False when no work is left.

        Raises:
            IdentityError: another driver has taken over.
        """
        if self.executor.queues:  # a driver that was replaced must end, even if it has nothing to launch
            self._lock.check()
        polled_at = self._clock()
        live = self.executor.live(self._launches())
        if live is None:  # the scheduler did not answer, so decide nothing in this tick
            self._outage.note_silence(polled_at)
            return True
        self._outage.end()
        self._watch.retry_cancellations()
        self._shared.begin_tick(live)
        self._watch.update_exclusions(_select_live(self._launches(), live))  # keeps them off faulty hosts

        # Parents come first and new launches join `live`, so a child can be queued in its parent's tick.
        busy = []
        for name, node in self.nodes.items():
            # A job that follows a training is never launched, and only keeps the driver ticking.
            if node.job.kind.role == FOLLOWING_ROLE:
                is_busy = self.awaits_checkpoint() and not any(map(self._has_failed, self.nodes))
            else:
                is_busy = self._advance(name, live)
            if is_busy:
                busy.append(name)
        self._busy = busy

        self._admission.poll(live)
        is_submitted = self._admission.is_queued(busy, live)
        self.is_queued = self._leaves_job_to_next_gate() or is_submitted
        return bool(busy or self._watch.uncancelled)

    def _advance(self, name: str, live: set[str]) -> bool:
        """Take the next action for one job, and return whether the job needs further ticks.

        A job that cannot be launched before its parents needs no ticks itself. Its parents keep the driver
        ticking as long as they can run, and every tick visits all jobs. ``live`` has the tokens of the live
        launches.
        """
        node = self.nodes[name]
        progress = self._progress[name]
        launches = _select_live(progress.launches, live)
        # A shared allocation is never cancelled for one job, since the other jobs need it.
        unshared = [launch for launch in launches if not launch.allocation]

        # 1. The job is complete. Its children may start, and the tasks that are left have nothing to do.
        self._update_completion(name)
        if name in self._complete:
            self._watch.stop_surplus(progress, unshared)
            if not launches:
                node.folder.tidy()
            return False

        # 2. The job cannot run: it waits for its parents, was cancelled, or needs a job that has failed.
        if not progress.launches and not self._parents_allow(node, live):
            return False
        if node.folder.is_cancelled() or any(map(self._has_failed, self._shared.list_needed(name))):
            self._watch.cancel(unshared)
            return False

        # 3. The job has a live launch, or one that ended so recently that its last records may be missing.
        alive = self._supervise(node, progress, launches)
        if alive:
            return True
        has_settled = self._watch.track_ended(progress, live)
        if not has_settled:
            return True

        # 4. Nothing runs. The causes of earlier failures decide on quarantine and on the next resources.
        upload_closed_logs(node.folder.run_url)  # a task's last output may explain why it has ended
        self._watch.record_losses(node, progress, live)
        return self._launch_if_due(node, progress, live)

    def _update_completion(self, name: str) -> None:
        """If all shards of a job are done, publish its manifest and note the job as complete."""
        if name in self._complete:
            return
        folder = self.nodes[name].folder
        if self._clock() > self._folded_at + _FOLD_SECONDS:
            self._folded_at = self._clock()
            folder.fold_commits()
        has_manifest = folder.publish_manifest()
        if has_manifest:
            self._note_complete(job_status(folder))

    def _note_complete(self, status: JobStatus) -> None:
        if self.is_unusable(status):
            self._unusable.add(status.name)
        self._complete[status.name] = status

    def _supervise(self, node: Node, progress: JobProgress, launches: Sequence[Launch]) -> list[Launch]:
        """Cancel the launches that are dead, stuck or too small. Return those that were not dead."""
        alive = []
        for launch in launches:
            is_alive = self._watch.check_heartbeats(progress, launch)
            if is_alive:
                alive.append(launch)
        for launch in self._shared.take_unchecked(alive):
            self._obstacles.check(progress, launch)
            # A launch that was queued behind its parents was sized from a forecast of their outputs.
            if self._are_parents_complete(node):
                self._watch.cancel_if_too_small(node, progress, launch)
        return alive

    def _launch_if_due(self, node: Node, progress: JobProgress, live: set[str]) -> bool:
        """Launch a job that has no live launch, if it is due. Return False if it gets no launch for now.

        Returns True if the job was launched, or waits for a free slot or for the pause between launches.
        """
        if not self._should_launch(node, progress) or not self._parents_allow(node, live):
            return False
        if not progress.launches and self._is_left_to_parents(node.job.name, live):
            return self._are_parents_complete(node)
        if not self._capacity.has_slot(node.job.name, live) or self._clock() < progress.not_before:
            return True
        return self._launch(node, live)

    def _should_launch(self, node: Node, progress: JobProgress) -> bool:
        """Return whether another launch could get more of a job's shards done."""
        folder = node.folder
        if progress.is_given_up:
            return False
        if not folder.quarantined():
            return True
        if not progress.launches or not self._list_remaining_shards(node):
            return False
        # The job has failed, but its other shards are worth finishing if the last launch was interrupted or
        # made progress. If that launch only quarantined shards, the next one would do the same.
        last_launch = progress.launches[-1].token
        if losses(folder, last_launch) > 0:  # attempts that died with their task
            return True
        num_done = len(folder.done())
        num_done_before: int = folder.intent(last_launch)["done"]
        return num_done > num_done_before

    def _launch(self, node: Node, live: set[str]) -> bool:
        """Launch a job, unless its shards turn out to be done. Return False if the job is given up."""
        name = node.job.name
        progress = self._progress[name]
        if self._are_parents_complete(node):
            renew_plan(node.folder)  # drops a plan whose inputs have changed
            node.folder.ensure_plan()
            self._update_completion(name)
            if name in self._complete:
                return True

        # An idle launch is one that ended before any task started a shard, and its hosts were excluded for
        # that. After several in a row the job itself is at fault, so the hosts are allowed again.
        num_idle = node.folder.num_idle_launches()
        if num_idle >= MAX_IDLE_LAUNCHES:
            progress.idle_nodes = acquit_idle_launches(node.folder)
            progress.give_up()
            return False

        self._lock.check()
        requested_launch = self._build_launch(node, live)
        started = time.monotonic()
        launch = self._admission.admit(requested_launch, live, lambda: self._prepare_sharing(live))
        if launch is None:  # the job has to wait, has joined a shared allocation, or was given up
            return not progress.is_given_up
        try:
            self.executor.launch(launch)
        except SubmissionError as error:
            return self._obstacles.handle_refusal(progress, launch, error)
        check_recorded(launch, self.executor)
        self._obstacles.note_submission(launch)
        self.launch_seconds += time.monotonic() - started
        live.add(launch.token)
        progress.launches.append(launch)
        progress.not_before = self._clock() + relaunch_pause_seconds(num_idle, self.executor.poll_seconds)
        return True

    def _build_launch(self, node: Node, live: set[str]) -> Launch:
        """Build a job's next launch. A relaunch may get more memory or time, and avoids faulty hosts."""
        name = node.job.name
        after = []
        for parent in node.parents:
            if parent not in self._complete:  # a complete parent may still have surplus tasks in the queue
                after += _select_live(self._progress[parent].launches, live)
        self._sizer.place(name)  # records the time and memory that the job's size needs
        token = new_token()
        num_tasks = self._sizer.num_tasks(name)
        resources = None
        if self._progress[name].launches:
            remaining = self._list_remaining_shards(node)
            resources = next_resources(node.folder, remaining, self._watch.cap_resources(node))
        return Launch(
            token=token,
            folder=node.folder,
            num_tasks=num_tasks,
            after=tuple(after),
            resources=resources,
            exclude=hosts_to_avoid(node.folder) if self._adapter.node_chooser else (),
            epoch=self._lock.epoch,
        )

    def _prepare_sharing(self, live: set[str]) -> dict[str, OpenJob]:
        """Return the incomplete jobs, with a launch for each one that could join a shared allocation now."""
        for name in self.nodes:
            self._update_completion(name)
        jobs = {name: OpenJob(node) for name, node in self.nodes.items() if name not in self._complete}
        for name in jobs:
            node = self.nodes[name]
            progress = self._progress[name]
            if is_occupied(progress, live) or node.job.kind.role == FOLLOWING_ROLE:
                continue
            self._watch.record_losses(node, progress, live)
            if not self._has_failed(name) and node.folder.num_idle_launches() < MAX_IDLE_LAUNCHES:
                jobs[name] = OpenJob(node, self._build_launch(node, live), self._size_of(name))
        return jobs

    # Questions about the jobs, which change nothing.

    def _parents_allow(self, node: Node, live: set[str]) -> bool:
        """Return whether each parent is complete, or has a launch that the job can be queued behind."""
        for parent in node.parents:
            if parent in self._complete:
                continue
            parent_launches = _select_live(self._progress[parent].launches, live)
            if not (self.executor.queues and parent_launches):
                return False
            newest = parent_launches[-1]
            if not self._adapter.can_queue_behind(node.job, newest):
                return False
            # A launch with this mark exits with code 0 although work is left, so the job would start early.
            if self._adapter.scheduler and storage.exists(storage.join(newest.url, STOPPED_MARK)):
                return False
        return True

    def _is_left_to_parents(self, name: str, live: set[str]) -> bool:
        """Return whether a job is a merge that a task of an earlier job may still run (see ``merging``)."""
        launches = [launch for host in self._merges.get(name, ()) for launch in self._progress[host].launches]
        return any(not launch.allocation for launch in _select_live(launches, live))

    def _are_parents_complete(self, node: Node) -> bool:
        return all(parent in self._complete for parent in node.parents)

    def _has_failed(self, name: str) -> bool:
        """Return whether the job, or one of its incomplete ancestors, is given up, cancelled or failed.

        A job whose result is unusable has failed too, and so have the jobs that depend on it.
        """
        # Each job is visited once, since the number of paths to it can be exponential in the recipe's depth.
        seen = {name}
        pending = [name]
        while pending:
            node = self.nodes[pending.pop()]
            progress = self._progress[node.job.name]
            if progress.is_given_up or node.folder.is_cancelled() or node.folder.quarantined():
                return True
            if not self._unusable.isdisjoint([node.job.name, *node.parents]):
                return True
            unseen = [parent for parent in node.parents if parent not in seen]
            seen.update(unseen)
            pending += [parent for parent in unseen if parent not in self._complete]
        return False

    def _leaves_job_to_next_gate(self) -> bool:
        """Return whether this driver is a gate, and the scheduler keeps refusing one of its jobs.

        A gate is billed while it waits, so it leaves the retries to the next gate.
        """
        return self.is_gate and any(self._obstacles.is_refused(name) for name in self._busy)

    def _can_still_run(self, name: str) -> bool:
        return not (name in self._complete or self._has_failed(name))

    def _list_remaining_shards(self, node: Node) -> list[int]:
        """Return the shards that are neither done nor quarantined, or an empty list before planning."""
        folder = node.folder
        return sorted(set(range(folder.num_shards() or 0)) - folder.done() - folder.quarantined().keys())

    def _launches(self) -> list[Launch]:
        return [launch for progress in self._progress.values() for launch in progress.launches]

    # The methods that ``run_recipe`` and ``poll_until_done`` call between ticks and at the end.

    def may_detach(self, scope: DriverScope) -> bool:
        """Return whether the run can continue without this driver."""
        policy = self._adapter.limit_policy
        if self.is_queued:
            return True
        # Jobs outside the scope may have filled the user's queue. A gate then submits our jobs later.
        return bool(scope.kept_jobs and policy and policy.leaves_rest_to_gate)

    def is_scope_finished(self, scope: DriverScope) -> bool:
        """Return whether the shards that the caller waits for have ended, and all other work is queued."""
        awaited_shards = scope.partial_jobs  # by job name; empty if the caller waits for the whole run
        if not awaited_shards or not self.is_queued:
            return False
        if any(name not in awaited_shards for name in self._busy):
            return False
        for name in self._busy:
            folder = self.nodes[name].folder
            unfinished = awaited_shards[name] - folder.done() - folder.quarantined().keys()
            if unfinished:
                return False
        return True

    def recover(self) -> None:
        """Read the launches again after I/O errors, which may have interrupted a submission.

        The storage failure may also have ended the existing launches, so no job or host is blamed for them.
        """
        for name, node in self.nodes.items():
            if name not in self._complete:
                progress = self._progress[name]
                known = {launch.token for launch in progress.launches}
                recorded = launches_of(node.folder)
                progress.launches += [launch for launch in recorded if launch.token not in known]
                progress.excused |= {launch.token for launch in progress.launches}
                node.folder.reset_idle_launches()

    def has_gang_on_cluster(self) -> bool:
        """Return whether an incomplete gang job has been submitted to a queue.

        If so, the driver waits out a full disk.
        """
        gangs = [name for name, node in self.nodes.items() if node.job.layout == "gang"]
        is_launched = any(self._progress[name].launches for name in gangs if name not in self._complete)
        return self.executor.queues and is_launched

    def statuses(self) -> list[JobStatus]:
        """Return the status of every job."""
        statuses: list[JobStatus] = []
        queue = self._adapter.last_queue
        for name, node in self.nodes.items():
            status = self._complete.get(name) or job_status(node.folder, queue=queue)
            if status.state == "complete" and name not in self._complete:
                self._note_complete(status)
            statuses.append(status)
        return statuses

    def end_leftovers(self) -> None:
        """Ask the tasks that still run at the end of the run to exit, and cancel those that do not."""
        launches = self._launches()
        deadline = self._clock() + _LEFTOVER_SECONDS
        live = self.executor.live(launches)
        while live and self._clock() < deadline:
            self.executor.nudge(_select_live(launches, live))
            time.sleep(self.executor.poll_seconds)
            live = self.executor.live(launches)
        self.executor.cancel(_select_live(launches, live or set()))
        for name in self._complete:
            self.nodes[name].folder.tidy()

    def cancel(self) -> None:
        """Cancel all launches of the run."""
        self.executor.cancel(self._launches())

    def failures(self, excused: Collection[str] = ()) -> list[str]:
        """Return one line for each failed job, except for the jobs named in ``excused``."""
        lines = []
        for name, progress in self._progress.items():
            idle_launches = progress.launches if progress.is_given_up else ()
            reason = failure_of(self.nodes[name].folder, progress.refusal, idle_launches, progress.idle_nodes)
            if reason and name not in excused:
                lines.append(f"{name}: {reason}")
        return lines

    def refusals(self) -> list[SubmissionError]:
        """Return the errors with which the scheduler has refused jobs that were then given up."""
        return [progress.refusal for progress in self._progress.values() if progress.refusal]


def _get_scope(on_change: Callable[[Sequence[JobStatus]], None]) -> DriverScope:
    """Return the scope that a ``RunObserver`` carries. With a plain function, the scope is the whole run."""
    return on_change.scope if isinstance(on_change, RunObserver) else DriverScope()


def _select_live(launches: Sequence[Launch], live: set[str]) -> list[Launch]:
    return [launch for launch in launches if launch.token in live]


def _list_quarantined_jobs(nodes: Mapping[str, Node]) -> list[str]:
    return [name for name, node in nodes.items() if node.folder.quarantined()]


def _raise_failures(
    driver: Driver, run_url: str, failed_before: Sequence[str], *, detach: bool, is_successor: bool
) -> None:
    """Raise an error if jobs have failed. ``failed_before`` had already failed when the driver started."""
    excused = excused_jobs(run_url)  # diverged training runs of a sweep, which do not fail the run
    failures = driver.failures(excused)
    refusals = driver.refusals()
    if not failures:
        return
    if len(refusals) == len(failures):  # the scheduler's own error explains everything
        if is_successor and driver.is_queued:
            return  # this driver must still submit its successor, which retries the job
        raise refusals[0]
    if detach and driver.is_queued:
        return  # the run is not over yet
    folders = {name: node.folder for name, node in driver.nodes.items() if name not in excused}
    raise JobError(
        "the run is not complete",
        where=run_url,
        got="\n".join(failures).replace("\n", "\n       "),  # indents the later lines of ``got:``
        fix=next_step(folders, refusals, failed_before, run_url),
    )
