"""The job entry of a map, in which each shard is one batch of items.

``run`` sends the batch to a child process (see ``mapping.process``) and collects a result or a failure for
each item. It saves these outcomes periodically, so a later attempt skips the items that are done. If the
child crashes, the current item fails and a new child takes the remaining ones. An item that was killed from
outside or disturbed by a signal gets a second try.

An item's *position* is its index within the batch, and its *index* is that in the user's list.
"""

import atexit
import itertools
import json
import signal
import threading
import time
from collections import deque

from tokenmill.errors import ConfigError, InputError, JobError
from tokenmill.executors.launch import is_queued
from tokenmill.mapping.batches import MapConfig, read_function, read_indices, read_part
from tokenmill.mapping.outcomes import list_saved, load_outcomes, pack_outcomes, save_outcomes, select_recent
from tokenmill.mapping.process import FunctionProcess
from tokenmill.mapping.records import ItemRecord, RecordKind, describe_cause, failure_record, shorten_line
from tokenmill.mapping.signals import describe_exit
from tokenmill.mapping.stopping import MAX_RESTARTS, StopRelay
from tokenmill.run_folder.jobs.job import Task, TaskStopped
from tokenmill.run_folder.jobs.ports import Ports, ports
from tokenmill.run_folder.ledger import open_job_folder

SAVE_SECONDS = 30.0  # interval at which the outcomes so far are saved
KILL_WAIT_SECONDS = 60.0
"""Time to wait for the scheduler's SIGKILL: twice SLURM's default delay after SIGTERM."""
_MAX_NAMED = 5
_KILLED_FROM_OUTSIDE = (-signal.SIGKILL, -signal.SIGTERM)
"""Exit codes of a child that something else has killed."""
_idle: dict[int, tuple[str, FunctionProcess]] = {}
"""By thread id: the job URL of the thread's last shard, and the idle child that is kept for the next."""


@ports(lambda config: Ports(gives=("results",), writes_outside=True))
def run(config: MapConfig, task: Task) -> None:
    """Call the function for the items of a batch that have no result yet.

    Raises:
        InputError: some items failed. With this error class, the shard is not retried and no node is blamed.
    """
    if task.num_shards != config.num_batches:
        raise ConfigError(
            "the number of shards of a map cannot be set, because each batch of items is one shard",
            where="sharding",
            fix="set a batch size instead",
        )
    batch = _Batch(config, task)
    try:
        batch.work()
        with task.output(f"results/{task.shard_name}.bin") as file:
            file.write(pack_outcomes(sorted(batch.results)))
    except BaseException:
        batch.save()
        # Let the child exit cleanly. The executor kills any child that a failed attempt leaves behind.
        close_idle_process(task)
        raise
    task.counters.add("items", len(batch.results))


@atexit.register
def close_idle_process(task: Task | None = None) -> None:
    """End the idle child process that this thread has kept for later shards."""
    if idle := _idle.pop(threading.get_ident(), None):
        _, process = idle
        process.close(task, is_idle=True)


class _Batch:
    """One attempt at running the items of a batch."""

    def __init__(self, config: MapConfig, task: Task) -> None:
        self._config = config
        self._task = task
        self._indices = read_indices(task.run_url, config, task.shard.index)

        # Load the outcomes that earlier attempts have saved.
        saved_files = list_saved(task.job_url, task.shard.index)
        self._num_files = len(saved_files)
        self.results = [
            record for record in load_outcomes(saved_files).values() if record.kind == RecordKind.RESULT
        ]
        done = {record.position for record in self.results}
        # Keep recent failures too. If those items ran again after every time limit, a batch with slow
        # failures would never finish.
        recent_files = (
            select_recent(open_job_folder(task), task.shard.index, saved_files) if saved_files else []
        )
        self._failures = [
            record for record in load_outcomes(recent_files).values() if record.position not in done
        ]
        done |= {record.position for record in self._failures}

        self._pending = deque(position for position in range(len(self._indices)) if position not in done)
        """The positions of the items that have no outcome yet, in the order in which they run."""
        self._unsaved: list[ItemRecord] = []
        self._saved_at = time.monotonic()
        self._retried: set[int] = set()  # positions of the items that have been given their second try
        self._signals: dict[int, set[int]] = {}
        """The signals that the child received during an item, by the item's position."""
        # SIGUSR1 is no reason to retry an item, unless it is the job's signal before the time limit.
        self._harmless_signals = {signal.SIGUSR1.value} - {task.job.resources.notice.number}
        self._relay = StopRelay(task)
        self._is_interrupted = False  # whether a request to stop has cut an item short

    def work(self) -> None:
        """Run the remaining items, and start a new child process whenever one dies.

        Raises:
            TaskStopped: the task was asked to stop before all items were done.
            InputError: some items failed.
        """
        num_done_before = len(self.results) + len(self._failures)
        while self._pending and not self._task.stop_requested():
            process = self._take_process()
            is_reusable = False
            try:
                is_reusable = self._run_in_child(process)
            finally:
                if is_reusable:
                    _idle[threading.get_ident()] = (self._task.job_url, process)
                else:
                    process.close(self._task, is_idle=False)

        has_progress = len(self.results) + len(self._failures) > num_done_before
        if self._is_interrupted and not has_progress and not self._has_saved_on_notice():
            self._wait_to_be_killed()
        if self._pending or self._is_interrupted:
            raise TaskStopped
        if self._failures:
            raise InputError(self._summarize_failures())

    def _wait_to_be_killed(self) -> None:
        """Save the outcomes, and give the scheduler time to kill a task that has finished no item.

        The item may need longer than a whole time limit. After an orderly stop, it would be restarted
        forever, whereas a killed task gets more time.
        """
        self.save()
        folder = open_job_folder(self._task)
        last_launch = folder.launch_order()[-1:]  # a list with one launch, or none
        if any(is_queued(folder, launch) for launch in last_launch):
            time.sleep(KILL_WAIT_SECONDS)

    def _summarize_failures(self) -> str:
        """Return the shard's error message, which lists the first few failed items with their causes."""
        lines = []
        for failure in self._failures[:_MAX_NAMED]:
            lines += [self._describe_failure(failure), describe_cause(failure)]
        summary = "\n  ".join(filter(None, lines))
        if len(self._failures) > _MAX_NAMED:
            summary += "\n  see the logs for the other failures"
        if len(self._indices) <= 1:
            return summary
        return f"{len(self._failures):,} of the shard's {len(self._indices):,} items failed:\n  " + summary

    def _has_saved_on_notice(self) -> bool:
        """Return whether the interrupted item can be assumed to have saved a checkpoint.

        That is assumed if the job asked for a signal before its time limit.

        Raises:
            InputError: the shard has been stopped and restarted too often.
        """
        resources = self._task.job.resources
        if not resources.signal:
            return False
        # Count the orderly stops since the last failure that a resume has marked as "forgiven".
        history = reversed(open_job_folder(self._task).shard_history(self._task.shard.index))
        recent = itertools.takewhile(lambda record: record.outcome != "forgiven", history)
        num_stops = sum(record.outcome == "stopped" for record in recent)
        if num_stops >= MAX_RESTARTS * len(self._indices):
            fix = "check that it resumes from its checkpoint, and repeat the map with a longer --time"
            raise InputError(f"an item has not finished after {MAX_RESTARTS} restarts", fix=fix)
        return True

    def _describe_failure(self, failure: ItemRecord) -> str:
        message = shorten_line(json.loads(failure.data)[0])
        return f"item {self._indices[failure.position]}: {message}"

    def save(self) -> None:
        """Write the outcomes that are not yet saved to a new file, for later attempts."""
        task = self._task
        if self._unsaved:
            save_outcomes(task.job_url, task.shard.index, self._num_files, task.attempt, self._unsaved)
            self._num_files += 1
            self._unsaved = []
            self._saved_at = time.monotonic()

    def _take_process(self) -> FunctionProcess:
        """Return this thread's idle child if it belongs to the same job, or else start a new one."""
        if idle := _idle.pop(threading.get_ident(), None):
            job_url, process = idle
            if job_url == self._task.job_url:
                return process
            process.close(self._task, is_idle=True)
        setup = read_function(self._task.run_url, self._config)
        return FunctionProcess(setup._replace(notice=self._task.job.resources.notice.number))

    def _run_in_child(self, process: FunctionProcess) -> bool:
        """Send the remaining items to a child, and collect their outcomes.

        Returns True if the child ended the batch normally and can take another. Returns False if it died or
        hung.
        """
        task = self._task
        batch_name = f"{self._config.digest}-{self._indices[0]}"
        process.submit(
            read_part(task.run_url, self._config, task.shard.index), list(self._pending), batch_name
        )
        is_loaded = False  # whether the child has unpickled the function and the items
        is_stopping = False
        last_message_at = time.monotonic()
        hang_seconds = task.job.resources.hang_seconds
        while process.exit_code is None:
            # Handle the child's messages.
            records = process.receive(task)
            if records:
                last_message_at = time.monotonic()
            for record in self._accept_leading_results(records):
                if record.kind == RecordKind.ENDED:
                    return True
                if record.kind == RecordKind.LOADED:
                    is_loaded = True
                elif record.kind == RecordKind.SIGNALLED:
                    self._signals[record.position] = set(record.data)
                elif is_loaded:
                    self._handle_outcome(record)
                else:  # a failure before LOADED belongs to no item
                    raise self._load_error(*self._read_failure(record))

            # Pass on a request to stop, save the outcomes if that is due, and fail an item that hangs.
            if is_loaded and task.stop_requested():
                is_stopping = True
                self._pass_stop_on(process)
            is_save_due = is_stopping or time.monotonic() - self._saved_at >= SAVE_SECONDS
            if self._pending and is_save_due:
                self.save()
            is_overdue = 0 < hang_seconds < time.monotonic() - last_message_at
            if is_loaded and self._pending and is_overdue:
                message = f"the item took over {hang_seconds:g} s (hang_seconds)"
                self._handle_outcome(failure_record(self._pending[0], message))
                return False

        if self._pending:
            self._handle_death(process.exit_code, process.last_output, is_loaded=is_loaded)
        return False

    def _accept_leading_results(self, records: list[ItemRecord]) -> list[ItemRecord]:
        """Accept the results at the start of ``records`` in bulk, and return the remaining records.

        This is a shortcut for the common case. It accepts nothing while a signal or a stop has to be handled.
        """
        if self._signals or self._task.stop_requested():
            return records
        result_kind = RecordKind.RESULT
        results = list(itertools.takewhile(lambda record: record.kind == result_kind, records))
        for record in results:
            self._pending.remove(record.position)
        self.results += results
        self._unsaved += results
        return records[len(results) :]

    def _pass_stop_on(self, process: FunctionProcess) -> None:
        """Ask the child to end its batch, and send it the stop signals that are now due."""
        process.request_stop()
        for number in self._relay.take_due():
            process.send_signal(number)

    def _handle_outcome(self, record: ItemRecord) -> None:
        """Accept an item's outcome, unless a signal reached the item, whose work may then be incomplete."""
        index = self._indices[record.position]
        signals = self._signals.pop(record.position, set())
        # The child sees only the signals that Python handles, and not those of native code or asyncio.
        was_stopped = self._relay.has_reached or (signals and self._task.stop_requested())
        if was_stopped:
            self._is_interrupted = True
            self._task.log.info("item %d was interrupted, and will be restarted", index)
        elif signals - self._harmless_signals and record.position not in self._retried:
            self._retried.add(record.position)  # if it happens again, assume the function signals itself
            self._task.log.warning("retrying item %d: it received a signal while it was running", index)
        else:
            self._accept_outcome(record)

    def _accept_outcome(self, record: ItemRecord) -> None:
        """Record an item's result or failure as final. A failure during a stop is not recorded."""
        self._pending.remove(record.position)
        if record.kind == RecordKind.RESULT:
            self.results.append(record)
            self._unsaved.append(record)
            return
        message, traceback = self._read_failure(record)
        failure = failure_record(record.position, message, traceback)
        self._task.log.error("%s", f"{self._describe_failure(failure)}\n{traceback}".rstrip())
        if self._task.stop_requested():  # the scheduler's signal may have caused the failure
            self._is_interrupted = True
        else:
            # Report the first failure now, because the shard itself fails only after its last item.
            if self._pending and not self._failures:
                self._task.report_phase(f"continuing after the failure of {self._describe_failure(failure)}")
            self._failures.append(failure)
            self._unsaved.append(failure)

    def _read_failure(self, record: ItemRecord) -> tuple[str, str]:
        """Return a failure's message and its traceback, without secrets."""
        message, traceback = map(self._task.redact, json.loads(record.data))
        return message, traceback

    def _handle_death(self, exit_code: int, output: str, *, is_loaded: bool) -> None:
        """Handle the death of the child: give the current item a second try, or record its failure."""
        position = self._pending[0]
        is_stopping = self._task.stop_requested()
        message = f"the process ended with {describe_exit(exit_code)}"
        if exit_code in _KILLED_FROM_OUTSIDE and position not in self._retried and not is_stopping:
            self._retried.add(position)
            self._task.log.warning("retrying item %d: %s", self._indices[position], message)
            self.save()  # this process may be killed next
            return
        if exit_code == -signal.SIGKILL:
            message += ", probably out of memory; raise --mem"
        if is_loaded:
            self._handle_outcome(failure_record(position, message, output))
        elif not is_stopping:
            raise self._load_error(message, "")

    def _load_error(self, message: str, traceback: str) -> JobError:
        self._task.log.error("%s", traceback or message)
        return JobError(
            f"the task cannot load the function or its items: {shorten_line(message)}",
            where=self._config.pickled,
            fix="the modules that the function and its items use must be installed on the nodes, "
            "or be on the caller's sys.path",
        )
