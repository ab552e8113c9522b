"""The supervisor's main loop: start the ranks with srun, classify a failure, and restart them.

A gang job's batch script runs ``main`` with the srun command of its ranks. Each start of the ranks is one
SLURM step and one *attempt*. After a failed attempt, the supervisor records a *verdict* on the cause,
excludes nodes that are to blame, and starts the next attempt in the same allocation.

A long job may have several *segments*: SLURM jobs that are queued in advance and run one after another. The
supervisor also updates or cancels the segments that follow its own.
"""

import argparse
import contextlib
import itertools
import logging
import os
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from dataclasses import replace
from pathlib import Path
from types import FrameType
from typing import TypeVar

from tokenmill import storage
from tokenmill.backends.slurm.cluster.dependents import withdraw_dependents
from tokenmill.backends.slurm.cluster.surplus import end_own_launch
from tokenmill.backends.slurm.commands.client import run_client
from tokenmill.backends.slurm.commands.queued import update_exclusions
from tokenmill.backends.slurm.commands.states import reports_out_of_memory
from tokenmill.backends.slurm.policy.maintenance import shorten_segment
from tokenmill.backends.slurm.supervisor.allocation import (
    OVERLAP,
    Allocation,
    find_first_exits,
    is_terminating,
    read_log,
    size_of_log,
)
from tokenmill.backends.slurm.supervisor.host_watch import HostWatch
from tokenmill.backends.slurm.supervisor.node_choice import NodeChooser
from tokenmill.backends.slurm.supervisor.step_watch import StepWatch
from tokenmill.base.environment import variable
from tokenmill.errors import SubmissionError, TokenmillError
from tokenmill.executors import task_process, worker
from tokenmill.executors.attempt import TaskPosition, attempt_name
from tokenmill.executors.launch import STOPPED_MARK
from tokenmill.executors.nodes.blame import judge_attempt, read_verdicts, report_stop
from tokenmill.executors.nodes.exclusions import excluded_nodes
from tokenmill.executors.nodes.judge import Verdict
from tokenmill.executors.nodes.suspects import StepEnd
from tokenmill.executors.stop import find_seconds_left
from tokenmill.run_folder.evidence.failures import is_outage
from tokenmill.run_folder.evidence.records import AttemptRecord, since_progress
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.storage.retries import Backoff

MAX_PAUSE_SECONDS = 300.0
MAX_STARTS_WITHOUT_RANKS = 2
"""Number of consecutive steps in which no rank starts, after which the supervisor gives up."""
_RETRY_SECONDS = 2.0
_TERMINATION_SECONDS = 5.0
"""Time that a failed step has to end before its nodes are checked."""
_log = logging.getLogger("tokenmill.worker")
Result = TypeVar("Result")


class _EndingError(Exception):
    """Raised if the SLURM job ends while the supervisor is waiting."""


def main(arguments: Sequence[str] | None = None) -> int:
    """Supervise a gang job's ranks, and return a task exit code."""
    parser = argparse.ArgumentParser(prog="tokenmill.backends.slurm.supervisor")
    parser.add_argument("--job-folder", required=True)
    parser.add_argument("--launch", required=True)
    parser.add_argument("--segment", type=int, default=0)
    parser.add_argument("--signal-seconds", type=float, default=0.0)
    parser.add_argument("--notice", default="USR1", help="signal that makes the ranks save and stop")
    parser.add_argument("--poll-seconds", type=float, default=10.0)
    parser.add_argument("--spare-nodes", type=int, default=0)
    parser.add_argument("--node-counts", type=int, nargs=3, metavar=("MIN", "MAX", "STEP"))
    parser.add_argument("--tasks-per-node", type=int, default=0, help="with --node-counts")
    parser.add_argument("srun", nargs="+", help="the command that starts the ranks, after --")
    options = parser.parse_args(arguments)
    task_process.log_to_stdout()
    is_in_slurm_job = bool(variable("SLURM_JOB_ID"))
    if not is_in_slurm_job or shutil.which("squeue") is None:
        if is_in_slurm_job:
            _log.warning("squeue is not on PATH here, so the ranks are not restarted in the allocation")
        os.execvp(options.srun[0], options.srun)  # noqa: S606 - the batch script's own command
    try:
        return _Supervisor(options).run()
    except _EndingError:
        return worker.EXIT_STOPPED
    except TokenmillError as error:
        print(f"{type(error).__name__}: {error}", file=sys.stderr, flush=True)
        return worker.EXIT_FAILED


class _Supervisor:
    """The state of the restart loop for one SLURM job of a gang."""

    def __init__(self, options: argparse.Namespace) -> None:
        self._options = options
        self._folder = JobFolder(options.job_folder)
        self._url = self._folder.at("submissions", options.launch)
        self._began = time.monotonic()
        self._deadline = float("inf")  # when the ranks must save and stop, on the monotonic clock
        self._is_signalled = False
        self._has_saved = False  # whether the ranks have saved and stopped with work left
        self._process: subprocess.Popen[bytes] | None = None
        self._allocation = Allocation(variable("SLURM_JOB_ID"), lambda: self._is_signalled)
        self._output = Path(
            storage.local_path(self._url), f"chunk{options.segment}.{self._allocation.job_id}.out"
        )
        self._watch = StepWatch(self._folder, options.launch, options.poll_seconds)
        node_counts = range(0)
        if options.node_counts:
            min_nodes, max_nodes, step = options.node_counts
            node_counts = range(min_nodes, max_nodes + 1, step)
        self._chooser = NodeChooser(
            self._folder, options.launch, options.spare_nodes, self._pause, node_counts
        )
        self._outlives_nodes = bool(options.spare_nodes or node_counts)  # the job has --no-kill
        self._host_watch = HostWatch(variable("SLURMD_NODENAME"), options.poll_seconds)
        self._segment_exclusions: set[str] = set()
        """Excluded nodes that the queued segments have been asked to avoid."""
        self._next_check = float("inf")
        self._attempt = ""
        self._nodes: list[str] = []

    def run(self) -> int:
        """Start and restart the ranks until the job is done, stopped or given up, and return an exit code."""
        for signal_number in (signal.SIGTERM, signal.SIGUSR1):
            signal.signal(signal_number, self._on_signal)
        try:
            if self._outlives_nodes:
                self._host_watch.move_to(self._allocation.nodes())
            self._retry_during_outage(self._take_over)
            step = 0
            while (code := self._start_step(step)) is None:  # None means that the ranks are to restart
                step += 1
        finally:
            self._watch.finish()
            self._host_watch.close()
        if code == worker.EXIT_DONE:
            self._end_later_segments()
        if self._has_saved and self._prepare_clean_exit():
            return worker.EXIT_DONE
        return code

    def _end_later_segments(self) -> None:
        """If the job is complete, cancel its remaining segments so that dependent jobs can start."""
        with contextlib.suppress(OSError, TokenmillError):  # a segment that is not cancelled finds no work
            if self._later_segments() and self._folder.publish_manifest():
                end_own_launch(self._folder, self._options.launch)

    def _prepare_clean_exit(self) -> bool:
        """Withdraw dependent jobs after an orderly stop, and return whether exit code 0 is then safe.

        With any other exit code, SLURM reports the job as FAILED.
        """
        if self._is_signalled or self._options.launch not in variable("SLURM_JOB_NAME"):
            return False  # SLURM is ending the job, or the allocation is not this launch's own
        mark_url = "" if self._later_segments() else storage.join(self._url, STOPPED_MARK)
        return withdraw_dependents(self._allocation.job_id, mark_url)

    def _on_signal(self, number: int, frame: FrameType | None) -> None:
        self._is_signalled = True
        if self._process is not None and number == signal.SIGUSR1:  # SLURM sends SIGTERM to srun itself
            self._process.send_signal(number)

    def _is_ending(self) -> bool:
        return self._is_signalled or self._watch.is_superseded or time.monotonic() > self._deadline

    def _pause(self, seconds: float) -> None:
        """Sleep, and raise ``_EndingError`` if the job ends meanwhile."""
        end = time.monotonic() + seconds
        while not self._is_ending():
            if (left := end - time.monotonic()) <= 0:
                return
            time.sleep(min(left, _RETRY_SECONDS))
        raise _EndingError

    def _retry_during_outage(self, action: Callable[[], Result]) -> Result:
        """Call ``action``, retrying while the run folder is unavailable or full.

        Waiting is better than losing the allocation.
        """
        while True:
            try:
                return action()
            except (OSError, TokenmillError) as error:
                if not is_outage(error):
                    raise
                self._watch.note_outage(error)
            self._chooser.check_own_node(self._allocation.nodes())
            self._pause(min(_RETRY_SECONDS, self._options.poll_seconds))

    def _take_over(self) -> None:
        """Compute the deadline, claim the launch, and classify an attempt that died with its supervisor."""
        folder = self._folder
        options = self._options
        # The job may have been granted less time than it requested, for example before a maintenance.
        intent = folder.intent(options.launch)
        requested_seconds = float(intent.get("time_seconds", folder.job.resources.time_seconds))
        granted_seconds = 60 * -(-requested_seconds // 60)  # SLURM rounds up to whole minutes
        elapsed_seconds = time.monotonic() - self._began
        granted_seconds = min(granted_seconds, elapsed_seconds + find_seconds_left(self._url))
        if granted_seconds > options.signal_seconds:
            self._deadline = self._began + granted_seconds - options.signal_seconds
        self._segment_exclusions = set(folder.intent(options.launch).get("exclude", ()))
        self._watch.claim()
        # An earlier supervisor of this launch may have died before it could classify its last attempt.
        attempt = self._watch.last_attempt()
        records = folder.rank_records(attempt) if attempt and not folder.done() else []
        if _has_failed(records):
            self._judge(attempt, StepEnd(is_interrupted=True), records)
        elif records:
            report_stop(folder, attempt)

    def _start_step(self, step: int) -> int | None:
        """Start the ranks once and wait for them. Return an exit code, or None to restart them."""
        if (code := self._retry_during_outage(self._find_final_exit_code)) is not None:
            return code
        # Choose the nodes.
        options = self._options
        restart = int(variable("SLURM_RESTART_COUNT") or 0)
        position = TaskPosition(launch=options.launch, segment=options.segment, restart=restart, step=step)
        attempt = attempt_name(position, "gang")
        nodes = self._retry_during_outage(
            lambda: self._chooser.choose(self._allocation.nodes, attempt, lambda: self._watch.saw_outage)
        )
        self._retry_during_outage(self._update_segments)
        if nodes is None:
            return self._give_up("too few good nodes are left in the allocation")
        # Run the ranks.
        self._attempt = attempt
        self._nodes = nodes
        self._retry_during_outage(
            lambda: self._watch.begin(attempt, nodes, self._chooser.spares, self._chooser.num_needed)
        )
        _log.info("attempt %s starts on %s", attempt, ",".join(nodes))
        log_start = size_of_log(self._output)
        if self._outlives_nodes:
            # If all ranks run on the batch host, any other node can watch it, even an excluded one.
            is_alone = nodes == [variable("SLURMD_NODENAME")]
            self._host_watch.move_to(self._allocation.nodes() if is_alone else nodes)
        code, dead_nodes = self._run_ranks(step, log_start)
        if code == 0:
            return worker.EXIT_DONE
        # The step has not succeeded. Collect the evidence about its end.
        remaining_nodes = self._allocation.nodes()
        if not remaining_nodes or self._watch.is_superseded:
            # The job is over, which does not count as a failure of the attempt.
            return worker.EXIT_STOPPED
        log = read_log(self._output, log_start)
        first_nodes, first_exit = find_first_exits(log)
        end = StepEnd(
            nodes=tuple(nodes),
            failed_nodes=tuple(node for node in nodes if node not in remaining_nodes or node in dead_nodes),
            has_spare=bool(self._chooser.spares),
            first_nodes=first_nodes,
            first_exit=first_exit,
            is_out_of_memory=reports_out_of_memory(log.encode()),
        )
        return self._retry_during_outage(lambda: self._after_step(code, end))

    def _run_ranks(self, step: int, log_start: int) -> tuple[int, list[str]]:
        """Run srun until it exits, and return its exit code and the nodes that were found dead.

        Meanwhile, ask the ranks to stop if the job is cancelled, a node must be replaced or time is running
        out.
        """
        command = _step_command(self._options.srun, step, self._nodes if self._outlives_nodes else ())
        if self._options.tasks_per_node:
            command = _with_num_tasks(command, len(self._nodes), self._options.tasks_per_node)
        is_stop_requested = False
        self._next_check = float("inf")
        with subprocess.Popen(command) as self._process:
            while True:
                with contextlib.suppress(subprocess.TimeoutExpired):
                    return self._process.wait(self._options.poll_seconds), []
                # Check the deadline after a restart, since SLURM's warning signal is lost if it came between
                # two steps.
                should_stop = self._watch.poll() or (step > 0 and time.monotonic() > self._deadline)
                if self._watch.is_superseded:
                    self._process.kill()
                elif should_stop and not is_stop_requested:
                    is_stop_requested = self._allocation.signal_steps(self._options.notice)
                if dead := self._find_dead(log_start):
                    self._process.kill()
                    return worker.EXIT_FAILED, dead

    def _find_dead(self, log_start: int) -> list[str]:
        """Return the dead nodes that a terminating srun is waiting for.

        Without this check, srun would wait until SlurmdTimeout, which is five minutes by default.
        """
        # The checks begin only some seconds after the log shows that srun is terminating the step.
        if self._next_check == float("inf") and is_terminating(read_log(self._output, log_start)):
            self._next_check = time.monotonic() + _TERMINATION_SECONDS
        if time.monotonic() < self._next_check or self._is_signalled or self._watch.is_superseded:
            return []
        dead = []
        with contextlib.suppress(OSError, TokenmillError):  # the next poll checks again
            dead = self._chooser.find_dead(self._nodes, self._attempt)
        self._next_check = time.monotonic() + _TERMINATION_SECONDS
        return dead

    def _after_step(self, code: int, end: StepEnd) -> int | None:
        """Handle an attempt that did not succeed. Return an exit code, or None to restart the ranks."""
        self._watch.check_storage()
        if (final_code := self._find_final_exit_code()) is not None:
            return final_code
        records = self._folder.rank_records(self._attempt)
        outcomes = {AttemptRecord(record).outcome for record in records}
        has_stopped = code == worker.EXIT_STOPPED or "stopped" in outcomes
        if has_stopped and not _has_failed(records) and not end.failed_nodes:
            return self._after_stop()
        verdict = self._judge(self._attempt, replace(end, is_outage=self._watch.saw_outage), records)
        if (final_code := self._find_final_exit_code()) is not None:
            return final_code
        if verdict.kind == "oom":
            self._cancel_segments()  # they request the same amount of memory
            return self._give_up("the ranks need more memory")
        verdicts_since_progress = since_progress(read_verdicts(self._folder))
        if _ranks_never_start(verdicts_since_progress, self._folder.job.resources.max_lost):
            return self._give_up("the ranks repeatedly fail to start")
        self._watch.report("restarting", f"the last attempt ended {verdict.text}")
        self._watch.send_alerts()
        self._pause(_backoff(verdicts_since_progress, self._options.poll_seconds))
        return None

    def _after_stop(self) -> int | None:
        """Handle ranks that saved and stopped. Return None to restart them, or else an exit code.

        The ranks restart in this allocation only if they were stopped to replace a node.
        """
        if self._watch.replaced_nodes and not self._is_ending():
            names = self._watch.replaced_nodes
            why = f"to replace {names} with a spare node" if self._chooser.spares else f"to give up {names}"
            report_stop(self._folder, self._attempt, why)
            return None
        report_stop(self._folder, self._attempt)
        self._has_saved = True
        for name in self._later_segments()[:1]:
            shorten_segment(self._url, name)
        return worker.EXIT_STOPPED

    def _judge(self, attempt: str, end: StepEnd, records: Sequence[dict[str, object]]) -> Verdict:
        """Classify a failed attempt, and quarantine the job if it has no attempts left."""
        folder = self._folder
        verdict = judge_attempt(folder, attempt, end, records=records)
        _log.warning("attempt %s ended %s", attempt, verdict.text)
        folder.quarantine_if_due(0)
        return verdict

    def _find_final_exit_code(self) -> int | None:
        """Return the exit code if the job is done, cancelled or quarantined, and otherwise None."""
        folder = self._folder
        if folder.done():
            folder.publish_manifest()
            return worker.EXIT_DONE
        is_cancelled = folder.is_cancelled()
        if not (is_cancelled or folder.quarantined()):
            return None
        self._cancel_segments()
        return worker.EXIT_STOPPED if is_cancelled else worker.EXIT_FAILED

    def _later_segments(self) -> list[str]:
        """Return the names of the queued segments that follow this one."""
        numbers = range(self._options.segment + 1, self._folder.job.resources.segments)
        urls = [storage.join(self._url, f"receipt{number}.json") for number in numbers]
        return [storage.read_json(url)["name"] for url in urls if storage.exists(url)]

    def _update_segments(self) -> None:
        """Apply the run's current node exclusions to the queued segments."""
        excluded = excluded_nodes(self._folder.run_url)
        if excluded or self._segment_exclusions:
            num_nodes = int(variable("SLURM_JOB_NUM_NODES") or 1)
            if self._options.node_counts:  # a later segment needs only the lower end of the range
                num_nodes = self._chooser.num_needed + self._options.spare_nodes
            segments = dict.fromkeys(self._later_segments(), num_nodes)
            update_exclusions(segments, excluded, sorted(self._segment_exclusions - set(excluded)))
            self._segment_exclusions.update(excluded)

    def _cancel_segments(self) -> None:
        for name in reversed(self._later_segments()):  # last first, or each cancellation would start the next
            with contextlib.suppress(SubmissionError):  # a segment that is not cancelled ends in the same way
                run_client(["scancel", "--me", f"--name={name}"])

    def _give_up(self, reason: str) -> int:
        _log.warning("giving up on this submission: %s", reason)
        return worker.EXIT_FAILED


def _ranks_never_start(streak: Sequence[Verdict], max_lost: int) -> bool:
    """Return whether steps keep failing before any rank starts, which no retry limit would count."""
    without_ranks = list(itertools.takewhile(lambda verdict: verdict.progress is None, reversed(streak)))
    unexplained = [verdict for verdict in without_ranks if not verdict.excluded and verdict.kind != "storage"]
    return len(unexplained) >= MAX_STARTS_WITHOUT_RANKS or len(without_ranks) >= max_lost


def _has_failed(records: Sequence[dict[str, object]]) -> bool:
    return any(record.has_failed or record.is_silent for record in map(AttemptRecord, records))


def _step_command(srun: Sequence[str], step: int, nodes: Sequence[str]) -> list[str]:
    """Return the srun command for attempt number ``step``, restricted to ``nodes`` if any are given."""
    has_memory_flag = any(word.startswith("--mem") and not word.startswith("--mem-bind") for word in srun)
    overlap_flags = OVERLAP[:1] if has_memory_flag else OVERLAP  # srun refuses two flags for memory
    needs_overlap = step > 0 or bool(nodes)  # with an earlier step, or with the step of ``HostWatch``
    command: list[str] = []
    for word in srun:
        # Add the overlap flags after "srun", and after each ":" that begins a heterogeneous component.
        if word == ":" or (word == "srun" and not command):
            command += [word, *(overlap_flags if needs_overlap else ())]
        elif word == "--segment":  # every component of a heterogeneous job has a worker's command
            command += ["--step", str(step), word]
        else:
            command.append(word)
    if nodes:
        command[1:1] = [f"--nodes={len(nodes)}", f"--nodelist={','.join(nodes)}"]
    return command


def _with_num_tasks(srun: Sequence[str], num_nodes: int, tasks_per_node: int) -> list[str]:
    """Return the srun command with the number of ranks that fills ``num_nodes``."""
    size_flags = [f"--ntasks={num_nodes * tasks_per_node}", f"--ntasks-per-node={tasks_per_node}"]
    position = next(index for index, word in enumerate(srun) if word.startswith("--ntasks="))
    return [*srun[:position], *size_flags, *srun[position + 1 :]]


def _backoff(streak: Sequence[Verdict], poll_seconds: float) -> float:
    """Return the pause before a restart, which grows with repeated storage or network failures."""
    infrastructure_kinds = ("storage", "disk", "network")
    # The first such failure is retried at once.
    num_waits = sum(verdict.kind in infrastructure_kinds for verdict in streak) - 1
    if num_waits < 1 or streak[-1].kind not in infrastructure_kinds:
        return 0.0
    backoff = Backoff(first_seconds=2 * poll_seconds, max_seconds=MAX_PAUSE_SECONDS, jitter=(1.0, 1.0))
    return backoff.pause_seconds(num_waits)
