"""The worker's side of the child process that calls a map's function (see ``calls``).

The child sends each result immediately. So after a crash, the worker knows which item caused it, and has lost
no other result. One child serves all shards of its worker, so a model that the function caches is loaded only
once. The child is a new interpreter and not a fork, because the worker may be a notebook's kernel, with
threads and outdated modules.

There are four pipes: requests to the child, its answers, its printed output, and a request to stop. One
request has many answers, so this module polls the pipes instead of calling ``ChildProcess.ask``.
"""

import contextlib
import os
import pickle
import selectors
import sys
import time
from pathlib import Path

from tokenmill.base.child_process import ChildProcess
from tokenmill.base.child_python import python_command
from tokenmill.executors.frozen.loader import PACKAGE_OPTION
from tokenmill.mapping.calls import ChildSetup
from tokenmill.mapping.records import ItemRecord, RecordKind, take_records
from tokenmill.run_folder.jobs.job import Task

_POLL_SECONDS = 0.2
_GATHER_SECONDS = 0.001  # lets tiny results accumulate, since waking for each would cost more than the item
_EXIT_SECONDS = 2.0  # time that an idle child gets to exit by itself
_SMALL_BYTES = 1 << 12  # answers below this size count as tiny; also the length of ``last_output``
_READ_BYTES = 1 << 16


class FunctionProcess:
    """A child process that loads one function, and calls it for the batches that it is sent."""

    def __init__(self, setup: ChildSetup) -> None:
        self._output, child_output = os.pipe()
        child_stop, self._stop = os.pipe()
        program = (
            f"import sys; sys.path[:] = {[os.path.abspath(entry) for entry in sys.path]!a}; "
            f"from {ChildSetup.__module__} import serve; "
            f"serve({os.getpid()}, {child_stop}, {setup.notice})"
        )
        # Pass the -X options on. One of them tells frozen code that tokenmill comes from a container image.
        flags = [f"-X{key}" if value is True else f"-X{key}={value}" for key, value in sys._xoptions.items()]
        flags.append(f"-X{PACKAGE_OPTION}={Path(__file__).parents[2]}")
        self._child = ChildProcess(
            python_command(*flags, "-u", "-c", program),
            exit_seconds=_EXIT_SECONDS,
            output=child_output,
            pass_fds=[child_stop],
        )
        running = self._child.start()
        os.close(child_output)
        os.close(child_stop)
        self._process = running.process
        self._requests = running.requests.fileno()
        self._answers = running.answers.fileno()
        os.set_blocking(self._requests, False)  # avoids a deadlock if the child prints instead of reading
        self._unsent = bytearray(pickle.dumps(setup))
        self._received = {self._answers: bytearray(), self._output: bytearray()}
        self._selector = selectors.PollSelector()
        for descriptor in self._received:
            self._selector.register(descriptor, selectors.EVENT_READ)
        self._counted_seconds = 0.0  # the child's CPU time that has already been added to the task
        self._is_asked_to_stop = False
        self.last_output = ""
        """The last output of the current item. After a crash, it contains the stack trace."""
        self.exit_code: int | None = None
        """The child's exit code, set once it has died and all its records have been read."""

    def submit(self, batch: bytes, positions: list[int], name: str) -> None:
        """Queue a pickled batch for the child, with the positions of the items to run.

        ``name`` identifies the batch, and is the same in every attempt.
        """
        self._is_asked_to_stop = False
        self._unsent += pickle.dumps((batch, positions, name))
        self._selector.register(self._requests, selectors.EVENT_WRITE)

    def receive(self, task: Task) -> list[ItemRecord]:
        """Wait briefly for the child's records and return them, and copy its output to the attempt's log."""
        # Poll the process, because the function's own children may keep the pipes open after it has died.
        exit_code = self._process.poll()
        may_answer = exit_code is None and self._answers in self._selector.get_map()
        num_answer_bytes = self._transfer(_POLL_SECONDS if may_answer else _GATHER_SECONDS)
        records = take_records(self._received[self._answers])
        has_batch_ended = bool(records) and records[-1].kind == RecordKind.ENDED
        if has_batch_ended:
            cpu_seconds, peak_bytes = map(float, records[-1].data.split())
            task.helper_rss_bytes = max(task.helper_rss_bytes, int(peak_bytes))
            task.helper_cpu_seconds += cpu_seconds - self._counted_seconds
            self._counted_seconds = cpu_seconds
            self._transfer(0)  # pick up the last printed output
        elif exit_code is not None and not num_answer_bytes:  # the child is dead, and its pipe is drained
            self.exit_code = exit_code
        elif 0 < num_answer_bytes < _SMALL_BYTES:
            time.sleep(_GATHER_SECONDS)
        if records:
            self.last_output = ""
        self._log_output(task, is_last=has_batch_ended or self.exit_code is not None)
        return records

    def _transfer(self, timeout_seconds: float) -> int:
        """Write to and read from the pipes that are ready, and return how many answer bytes arrived."""
        num_before = len(self._received[self._answers])
        for key, _ in self._selector.select(timeout_seconds):
            if key.fd == self._requests:
                try:
                    del self._unsent[: os.write(key.fd, self._unsent)]
                except BrokenPipeError:
                    self._unsent.clear()
                if not self._unsent:
                    self._selector.unregister(key.fd)
            elif data := os.read(key.fd, _READ_BYTES):
                self._received[key.fd] += data
            else:  # the pipe has been closed
                self._selector.unregister(key.fd)
        return len(self._received[self._answers]) - num_before

    def _log_output(self, task: Task, *, is_last: bool) -> None:
        """Log the child's output in whole lines, so that no secret is split and escapes redaction."""
        output = self._received[self._output]
        end = len(output) if is_last else max(output.rfind(b"\n"), output.rfind(b"\r")) + 1
        if end:
            text = task.redact(output[:end].decode(errors="backslashreplace"))
            del output[:end]
            task.log.info("%s", text.removesuffix("\n"))
            self.last_output = (self.last_output + text)[-_SMALL_BYTES:]

    def request_stop(self) -> None:
        """Ask the child to end the batch after the current item.

        This uses a pipe, because a signal would reach the function's own handlers.
        """
        if self._is_asked_to_stop:
            return
        self._is_asked_to_stop = True
        with contextlib.suppress(BrokenPipeError):
            os.write(self._stop, b"\0")

    def send_signal(self, number: int) -> None:
        """Send a signal to the child, so that the current item can save its progress."""
        self._process.send_signal(number)

    def close(self, task: Task | None, *, is_idle: bool) -> None:
        """End the child process. An idle child first gets time to exit by itself and close its files."""
        if is_idle:
            self._child.close()
        else:
            self._child.kill()
        if task is not None:
            # The system will now report all of the ended child's CPU time, so avoid counting it twice.
            task.helper_cpu_seconds -= self._counted_seconds
        os.close(self._output)
        os.close(self._stop)
