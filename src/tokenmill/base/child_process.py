"""A child process that answers requests, for work that may crash, hang or use up the memory.

    parent: ChildProcess.ask ──request──▶ child: for request in Parent(): ...
                             ◀──answer───        parent.answer(...)

Text extraction, the comparison of mathematical answers, reasoning-gym, the trial of a grammar and a map's
function all run in such a child. Each child sets its own resource limits once its imports are done, and each
caller decides what an exit code means.

Requests and answers have their own pipes, so that nothing a library prints or reads can mix with them. The
descriptors of the two pipes are the child's last two arguments. A message is its size in eight big-endian
bytes, and then its content.
"""

import contextlib
import fcntl
import os
import subprocess
import sys
import weakref
from collections.abc import Iterator, Sequence
from typing import BinaryIO, NamedTuple

_SIZE_BYTES = 8
_STDERR = 2


class ChildEndedError(Exception):
    """The child process ended instead of answering."""

    def __init__(self, exit_code: int) -> None:
        super().__init__(exit_code)
        self.exit_code = exit_code
        """The child's exit code, or the negated number of the signal that ended it."""


class Running(NamedTuple):
    """A started child, and the parent's ends of its pipes."""

    process: subprocess.Popen[bytes]
    requests: BinaryIO
    answers: BinaryIO


class ChildProcess:
    """The parent's side of a child process. Only one thread may use it at a time.

    The child starts with the first request, and again after it has ended. It is ended by ``close``, when this
    object is garbage collected, and when Python exits.

    Args:
        command: the child's command line.
        exit_seconds: the time that the child gets to exit by itself once its requests have ended, before it
            is killed. With None, it is never killed.
        new_session: start the child in its own session, so that Ctrl-C does not reach it.
        output: the descriptor that receives all that the child prints. By default this process's stderr.
        pass_fds: further descriptors that the child inherits.
    """

    def __init__(
        self,
        command: Sequence[str],
        *,
        exit_seconds: float | None = 0,
        new_session: bool = False,
        output: int = _STDERR,
        pass_fds: Sequence[int] = (),
    ) -> None:
        self._command = command
        self._exit_seconds = exit_seconds
        self._new_session = new_session
        self._output = output
        self._pass_fds = pass_fds
        self._finalizer: weakref.finalize[..., ChildProcess] | None = None
        self.running: Running | None = None
        """The child from its start until ``close``, even if it has died in between."""

    def start(self) -> Running:
        """Start a new child, after ending the previous one."""
        self.close()
        child_requests, requests = _open_pipe()
        answers, child_answers = _open_pipe()
        with contextlib.ExitStack() as on_failure:
            pipes = (
                on_failure.enter_context(open(requests, "wb")),
                on_failure.enter_context(open(answers, "rb")),
            )
            try:
                process = subprocess.Popen(
                    [*self._command, str(child_requests), str(child_answers)],
                    stdin=subprocess.DEVNULL,
                    stdout=self._output,
                    stderr=subprocess.STDOUT,
                    pass_fds=(child_requests, child_answers, *self._pass_fds),
                    start_new_session=self._new_session,
                )
            finally:
                os.close(child_requests)
                os.close(child_answers)
            on_failure.pop_all()
        self.running = Running(process, *pipes)
        self._finalizer = weakref.finalize(self, _end, self.running, self._exit_seconds)
        return self.running

    def ask(self, request: bytes) -> bytes:
        """Send a request, and return the child's answer.

        Raises:
            ChildEndedError: the child ended instead of answering.
        """
        running = self.running or self.start()
        with self._awaiting(running):
            _write_message(running.requests, request)
            return _read_message(running.answers)

    def start_and_wait(self) -> bytes:
        """Start a child that sends a message once it is ready, and return that message.

        Raises:
            ChildEndedError: the child ended before it was ready.
        """
        running = self.start()
        with self._awaiting(running):
            return _read_message(running.answers)

    @contextlib.contextmanager
    def _awaiting(self, running: Running) -> Iterator[None]:
        """End the child if the ``with`` block does not get its message."""
        try:
            yield
        except (EOFError, BrokenPipeError):
            exit_code = running.process.wait()
            self.close()
            raise ChildEndedError(exit_code) from None
        except BaseException:  # interrupted: a late answer must not be taken for that of the next request
            self.kill()
            raise

    def close(self) -> None:
        """End the child, if there is one, and wait until it has exited."""
        self.running = None
        if self._finalizer is not None:
            self._finalizer()

    def kill(self) -> None:
        """End the child like ``close``, but give it no time to exit by itself."""
        if self.running is not None:
            self.running.process.kill()
        self.close()


class Parent:
    """The child's side of the pipes. Iterating over it yields the requests, until the parent closes them."""

    def __init__(self) -> None:
        requests, answers = map(int, sys.argv[-2:])
        del sys.argv[-2:]  # custom code may parse the arguments
        # A program that the child starts must not hold the pipes open after the child has died.
        os.set_inheritable(requests, False)
        os.set_inheritable(answers, False)
        self.requests = os.fdopen(requests, "rb")
        self.answers = os.fdopen(answers, "wb")

    def __iter__(self) -> Iterator[bytes]:
        with contextlib.suppress(EOFError):
            while True:
                yield _read_message(self.requests)

    def answer(self, message: bytes) -> None:
        """Send a message to the parent."""
        _write_message(self.answers, message)


def _open_pipe() -> list[int]:
    """Return the reading and the writing end of a new pipe.

    Neither has the number of a standard stream, even if this process has closed one. In the child, those
    numbers are taken.
    """
    descriptors = []
    for descriptor in os.pipe():
        descriptors.append(fcntl.fcntl(descriptor, fcntl.F_DUPFD_CLOEXEC, _STDERR + 1))
        os.close(descriptor)
    return descriptors


def _end(running: Running, exit_seconds: float | None) -> None:
    """Close a child's pipes, and kill it unless it exits within ``exit_seconds``."""
    process = running.process
    if exit_seconds == 0:  # kill it first, since closing a pipe waits for a thread that is reading from it
        process.kill()
    with contextlib.suppress(BrokenPipeError):
        running.requests.close()
    running.answers.close()
    with contextlib.suppress(subprocess.TimeoutExpired):
        process.wait(exit_seconds)
    process.kill()
    process.wait()


def _write_message(pipe: BinaryIO, message: bytes) -> None:
    pipe.write(len(message).to_bytes(_SIZE_BYTES) + message)
    pipe.flush()


def _read_message(pipe: BinaryIO) -> bytes:
    """Return the next message of a pipe, or raise EOFError if the pipe ends before the message does."""
    head = pipe.read(_SIZE_BYTES)
    if len(head) < _SIZE_BYTES:
        raise EOFError
    num_bytes = int.from_bytes(head)
    message = pipe.read(num_bytes)
    if len(message) < num_bytes:
        raise EOFError
    return message
