"""The main process of a pool, which forks the workers and the agent and replaces any that die.

A pool runs the tasks of an array job on one node. The workers process shards, and the agent leases the shards
and writes heartbeats for them. The local process backend and the SLURM pool script both run a ``WorkerPool``.

While workers run, this process avoids the file system, so that a stall cannot stop it from monitoring their
memory.

Signals: SIGUSR1 asks a worker to stop, and SIGUSR2 makes it check whether its shard still needs work.
"""

import gc
import logging
import os
import signal
import sys
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace

from tokenmill import storage
from tokenmill.backends.pool.agent import PoolAgent
from tokenmill.backends.pool.link import Order, PoolState, WorkerLink
from tokenmill.backends.pool.memory import MemoryWatch
from tokenmill.backends.pool.preload import exit_task, fork
from tokenmill.backends.pool.task import PoolMember
from tokenmill.base import system
from tokenmill.base.environment import variable
from tokenmill.base.jit.folders import use_node_caches
from tokenmill.errors import TokenmillError
from tokenmill.executors import task_process, worker
from tokenmill.executors.attempt import TaskPosition, mark_unread_once
from tokenmill.executors.control.postmortem import mark_lost
from tokenmill.executors.leasing import await_plan
from tokenmill.executors.machine_gpus import GpuIds
from tokenmill.executors.stop import Stop
from tokenmill.run_folder.jobs.plan import Plan
from tokenmill.run_folder.leases import Heartbeat
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.run_folder.quota.folding import folds_early
from tokenmill.run_folder.quota.journals import JournalWriter
from tokenmill.run_folder.task.clock import AwakeClock
from tokenmill.storage.beneath import open_unless_link

MAX_REPLACEMENTS = 4
"""Maximum number of times that a worker or the agent is replaced.

More deaths than this suggest that the job needs another node or more memory.
"""
_POLL_SECONDS = 0.1
_MIN_FROZEN_SECONDS = 20.0
"""Minimum time without progress of the agent's counter before the agent is killed as frozen."""
_log = logging.getLogger("tokenmill.worker")


def locate_output(folder: JobFolder, first: TaskPosition) -> str:
    """Return the path of the log file that all workers of a pool print to."""
    return str(storage.local_path(folder.at("submissions", first.launch, f"pool-{first.index}.out")))


@dataclass(frozen=True)
class _PoolWorker:
    """A running worker: its GPUs, its shared state, and the state of the dead worker it replaces."""

    gpus: GpuIds
    link: WorkerLink
    replaced: WorkerLink | None = None


class WorkerPool:
    """Starts and supervises the workers of an array job on one node.

    Args:
        folder: the job's folder, which must be on a file system.
        first: position of the first worker. The other workers get the following task numbers.
        stop: stop request and time limit, which the workers inherit.
        gpus: the GPU IDs of each worker. One worker is started per element.
        memory: the monitor of the allocation's memory, or None outside an allocation.
        leaves_when_idle: whether idle workers should exit soon, so that the node is released.
    """

    def __init__(
        self,
        folder: JobFolder,
        first: TaskPosition,
        stop: Stop,
        gpus: Sequence[GpuIds],
        memory: MemoryWatch | None = None,
        *,
        leaves_when_idle: bool = False,
    ) -> None:
        self._folder = folder
        self._first = first
        self._stop = stop
        self._gpus = gpus
        self._memory = memory
        self._is_exclusive = folder.job.kind.is_exclusive
        # SLURM's stop signal, SIGUSR1, would kill the subprocesses of custom code. If this is set, workers
        # and their children ignore SIGUSR1, and the pool forwards the stop request as SIGWINCH.
        self._shields_children = (
            first.on_slurm and folder.job.kind.is_custom_code and bool(variable("SLURM_STEP_ID"))
        )
        self._leaves_when_idle = leaves_when_idle
        self._state = PoolState(len(gpus) * (1 + MAX_REPLACEMENTS))
        self._output = open_unless_link(locate_output(folder, first), os.O_WRONLY | os.O_CREAT | os.O_APPEND)
        self._plan = Plan({"files": {}}, [])
        self._workers: dict[int, _PoolWorker] = {}
        """The running workers, by PID."""
        self._agent_pid = 0
        """The agent's PID, or 0 if no agent is running."""
        self._num_agents = 0
        self._awake_clock = AwakeClock()
        self._agent_seen_at = 0.0
        self._agent_seen = 0, 0  # the agent's PID and counter, as last seen
        self._exit_codes: set[int] = set()
        self._lost_shards: set[int] = set()
        self._kill_at = float("inf")

    def run(self, started_at: float) -> int:
        """Run the workers until all have ended, and return a task exit code.

        ``started_at`` is the monotonic time since which the workers' cores have been held. The workers'
        uptime counts from then.
        """
        if not self._is_exclusive:
            return self._run(started_at)
        # A shard of an exclusive job must never have two attempts at once. Guard every task number that this
        # pool may use, including those of replacements.
        first = self._first
        # The replacement of task t is task t + num_tasks.
        first_tasks = [first.index + turn * first.num_tasks for turn in range(1 + MAX_REPLACEMENTS)]
        tasks = [first_task + offset for first_task in first_tasks for offset in range(len(self._gpus))]
        from tokenmill.executors.exclusive.guard import guarding

        with guarding(self._folder.url, first.launch, tasks):
            return self._run(started_at)

    def _run(self, started_at: float) -> int:
        system.set_process_name("tokenmill-pool")
        # Block both signals so that the loop below can wait for them. Workers inherit the ignored SIGUSR2,
        # and handle it only while they process shards.
        signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGCHLD, signal.SIGUSR2])
        signal.signal(signal.SIGUSR2, signal.SIG_IGN)
        if not self._folder.has_plan():
            code = self._await_planner()
            if code:
                return code
        self._prepare()
        if self._shields_children:
            signal.signal(signal.SIGWINCH, self._stop.request)
        for number, gpus in enumerate(self._gpus):
            link = self._state.add_link(self._first.index + number)
            link.started_at = started_at
            self._start(_PoolWorker(gpus, link))
        self._start_agent()
        # Supervise the children until all have exited. Each round begins with a signal or a short timeout.
        is_stopping = False
        while self._workers or self._agent_pid:
            received = signal.sigtimedwait([signal.SIGCHLD, signal.SIGUSR2], _POLL_SECONDS)
            if self._stop.requested() and not is_stopping:
                is_stopping = True
                self._send(signal.SIGWINCH if self._shields_children else signal.SIGUSR1)
            self._check_memory()
            self._collect_ended()
            is_nudged = received is not None and received.si_signo == signal.SIGUSR2
            self._interrupt_overtaken(is_nudged=is_nudged)
            self._check_agent()
        return self._choose_exit_code()

    def _check_memory(self) -> None:
        if not self._memory:
            return
        for pid in self._memory.check(self._workers):
            task = self._workers[pid].link.task
            _log.warning("memory is nearly full: killed the largest process of task %d", task)

    def _await_planner(self) -> int:
        """Create the job's shard plan in a child process, and return an exit code.

        Listing an object store starts threads, which would make this process unsafe to fork.
        """
        pid = self._fork(self._make_plan)
        while not self._stop.requested():  # after a stop request, the child dies with this process
            signal.sigtimedwait([signal.SIGCHLD], _POLL_SECONDS)
            has_ended, status = os.waitpid(pid, os.WNOHANG)
            if has_ended and status:
                _log.warning(
                    "planning the shards failed with %s", _describe_end(os.waitstatus_to_exitcode(status))
                )
                return worker.EXIT_FAILED
            if has_ended:
                return 0
        return worker.EXIT_STOPPED

    def _prepare(self) -> None:
        """Load the plan and other job data once, so that the forked workers inherit them."""
        folder = self._folder
        use_node_caches()
        self._plan = folder.ensure_plan()
        _ = folder.referable, folder.intent(self._first.launch)  # read now to fill the folder's caches
        if folder.job.release:
            mark_unread_once(folder.url, self._first.launch)
        if folds_early(folder.url, len(self._plan)):
            folder.attempt_files.journal = JournalWriter(folder.url, self._first.launch, self._first.index)
        gc.freeze()  # a collection in a worker would copy all these pages

    def _make_plan(self) -> int:
        # Use a separate launch name, so that these heartbeats are not mistaken for a worker's.
        place = replace(self._first, launch=f"{self._first.launch}.pools")
        with Heartbeat(self._folder, place.launch, place.index, place.host):
            await_plan(self._folder, place, self._stop)
            self._folder.prepare_plan()
        return worker.EXIT_DONE

    def _fork(self, body: Callable[[], int], link: WorkerLink | None = None) -> int:
        """Run ``body`` in a forked child, and return the child's PID.

        ``link`` is given for a worker, and is None for the agent and the planner.
        """
        if pid := fork():
            return pid
        signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGCHLD, signal.SIGUSR2])
        os.dup2(self._output, 1)
        os.dup2(self._output, 2)
        try:
            code = body()
        except TokenmillError as error:
            code = worker.report_error(error)
        if link is None:
            sys.stdout.flush()
            os._exit(code)
        link.has_returned = link.has_ended = True
        # The stop signal may come from SLURM and again from the pool, after the exiting interpreter has
        # removed its handlers.
        signal.signal(signal.SIGUSR1, signal.SIG_IGN)
        return exit_task(self._folder.job, code)

    def _start(self, member: _PoolWorker, prepare: Callable[[], None] = lambda: None) -> None:
        """Fork a worker, which calls ``prepare`` before it starts to work."""
        link = member.link

        def work() -> int:
            task_process.name_task_in_log(link.task)
            if self._shields_children:  # SLURM sends SIGUSR1 to every process of a step
                signal.signal(signal.SIGUSR1, signal.SIG_IGN)
            prepare()
            task_process.show_gpus(member.gpus)
            place = replace(self._first, index=link.task)
            return worker.work(
                self._folder, place, self._stop, link=PoolMember(self._state, link, self._plan)
            )

        pid = self._fork(work, link)
        link.process_started = system.start_time(pid).encode()
        link.pid = pid
        self._workers[pid] = member

    def _start_agent(self) -> None:
        self._num_agents += 1
        agent = PoolAgent(self._folder, self._first, self._state, leaves_when_idle=self._leaves_when_idle)
        self._agent_pid = self._fork(lambda: agent.run(self._stop))

    def _check_agent(self) -> None:
        """Make the agent exit once all workers have, and replace the agent if it dies earlier."""
        if not self._workers:
            self._state.is_over.value = True
            self._state.wake_agent()
        has_ended, status = os.waitpid(self._agent_pid, os.WNOHANG) if self._agent_pid else (0, 0)
        if not has_ended:
            self._kill_frozen_agent()
            return
        self._agent_pid = 0
        code = os.waitstatus_to_exitcode(status)
        if not self._workers:
            self._exit_codes.add(code)
        elif self._num_agents <= MAX_REPLACEMENTS:
            _log.warning("the pool's agent ended with %s, and is replaced", _describe_end(code))
            self._start_agent()
        else:
            _log.warning("the pool's agent ended with %s again, so the workers stop", _describe_end(code))
            self._exit_codes.add(worker.EXIT_FAILED)
            self._stop.request()

    def _kill_frozen_agent(self) -> None:
        """Kill the agent if its counter has stopped changing.

        The limit is one lease period, but at least ``_MIN_FROZEN_SECONDS``.
        """
        seen = self._agent_pid, self._state.agent_count.value
        now = self._awake_clock()
        if seen != self._agent_seen:
            self._agent_seen = seen
            self._agent_seen_at = now
        limit = max(self._folder.job.resources.lease_seconds, _MIN_FROZEN_SECONDS)
        if self._agent_pid and now - self._agent_seen_at > limit:
            os.kill(self._agent_pid, signal.SIGKILL)

    def _send(self, number: int) -> None:
        """Send a signal to all workers."""
        for pid in self._workers:
            os.kill(pid, number)

    def _collect_ended(self) -> None:
        """Reap the workers that have exited, and handle those that died unexpectedly."""
        for pid in list(self._workers):
            has_ended, status = os.waitpid(pid, os.WNOHANG)
            if not has_ended:
                self._keep_lease(self._workers[pid].link)
                continue
            member = self._workers.pop(pid)
            code = os.waitstatus_to_exitcode(status)
            if member.replaced:  # this worker may have died before it recorded its predecessor's death
                member.replaced.has_ended = True
            if member.link.has_returned:
                self._exit_codes.add(code)
            else:
                self._clean_up_dead_worker(member, pid, code)

    def _clean_up_dead_worker(self, member: _PoolWorker, pid: int, code: int) -> None:
        """Kill what a worker that did not exit in order has left behind, and handle its death."""
        if self._is_exclusive:
            from tokenmill.executors.exclusive.children import kill_children, make_key

            kill_children([make_key(self._folder.url, self._first.launch, member.link.task)])
        member.link.order = Order.NONE
        member.link.heartbeat_at = time.monotonic()
        is_oom = False
        if self._memory:
            self._memory.kill_orphans(pid)
            is_oom = code == -signal.SIGKILL and self._memory.ran_out_of_memory(pid)
        if member.link.has_ended:  # no replacement: it had no shard left, and the agent may be finished
            self._exit_codes.add(worker.EXIT_FAILED)
        elif not self._state.is_complete.value:
            self._handle_death(member, code, is_oom=is_oom)

    def _keep_lease(self, link: WorkerLink) -> None:
        """Advance the heartbeat of a live worker of an exclusive job, even if its GIL is blocked.

        Otherwise its lease could expire, and a second worker would attempt the same shard.
        """
        if self._is_exclusive and not link.has_ended:
            link.heartbeat_at = time.monotonic()
            link.num_heartbeats += 1

    def _interrupt_overtaken(self, *, is_nudged: bool) -> None:
        """Signal workers to check whether their shard still needs work.

        Workers that are still running one lease period after the job is complete are killed.
        """
        now = time.monotonic()
        if self._state.is_complete.value and self._kill_at == float("inf"):
            self._kill_at = now + self._folder.job.resources.lease_seconds
            is_nudged = True
        for pid, member in self._workers.items():
            if is_nudged or member.link.is_overtaken:
                member.link.is_overtaken = False
                os.kill(pid, signal.SIGUSR2)
        if now >= self._kill_at and self._workers:  # the signal cannot interrupt native code or exit handlers
            _log.warning("the job is complete: killing %d workers that are still running", len(self._workers))
            self._send(signal.SIGKILL)
            self._kill_at = float("inf")

    def _handle_death(self, member: _PoolWorker, code: int, *, is_oom: bool) -> None:
        """Report a worker's death, and start a replacement if the limits allow one."""
        dead = member.link
        _log.warning(
            "task %d ended with %s%s", dead.task, _describe_end(code), ", out of memory" if is_oom else ""
        )
        if dead.shard >= 0:
            self._lost_shards.add(dead.shard)
        if self._stop.requested() and not is_oom:  # only SLURM knows why the allocation ends
            self._exit_codes.add(worker.EXIT_STOPPED)
            return

        def record() -> None:  # runs in the replacement if there is one, since the storage may stall
            try:
                self._record_death(dead, "oom" if is_oom else "killed")
            except (TokenmillError, OSError) as error:  # the driver records the death when the launch ends
                _log.warning("the exit of task %d could not be recorded: %s", dead.task, error)
            dead.has_ended = True  # its leases expire at once
            self._state.wake_agent()

        num_tasks = self._first.num_tasks
        num_earlier_replacements = dead.task // num_tasks
        if num_earlier_replacements >= MAX_REPLACEMENTS or not self._stop.has_time_for(0.0):
            _log.warning("task %d is not replaced", dead.task)
            record()
            self._exit_codes.add(worker.EXIT_FAILED)
        else:
            # Use a new task number. Heartbeats under the old number would keep the dead worker's leases
            # alive.
            link = self._state.add_link(dead.task + num_tasks)
            _log.info("task %d replaces task %d", link.task, dead.task)
            # A shard that ran out of memory is left until the end, when other workers have freed their
            # memory.
            if not is_oom:
                link.inherited_shard = dead.shard
                link.generation = dead.generation
            self._start(_PoolWorker(member.gpus, link, dead), record)

    def _record_death(self, dead: WorkerLink, kind: str) -> None:
        """Mark the running attempt of a dead worker as lost, with ``kind`` as the cause."""
        folder = self._folder
        if dead.shard < 0:
            return
        committed_attempt = folder.committed(dead.shard)["attempt"] if folder.is_done(dead.shard) else ""
        for record in folder.read_attempts(f"{dead.shard:05d}."):
            is_of_dead_worker = record.launch == self._first.launch and record.task == dead.task
            if is_of_dead_worker and record.outcome == "running" and record.attempt != committed_attempt:
                mark_lost(folder, record, kind, dead.to_heartbeat())

    def _choose_exit_code(self) -> int:
        """Return the pool's exit code, which is 0 only if this node has left no work undone.

        SLURM starts the dependent jobs after exit code 0.
        """
        is_clean = self._exit_codes == {worker.EXIT_DONE} and not self._lost_shards
        if is_clean or self._folder.finish(self._first.launch):
            return worker.EXIT_DONE
        failure_codes = self._exit_codes - {worker.EXIT_DONE, worker.EXIT_STOPPED}
        if failure_codes or self._lost_shards - self._folder.done():
            return worker.EXIT_FAILED
        return max(self._exit_codes)


def _describe_end(code: int) -> str:
    return f"signal {-code}" if code < 0 else f"exit code {code}"
