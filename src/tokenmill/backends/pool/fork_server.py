"""Fork servers, which import a job's code once and then fork its tasks on this machine.

``backends.processes`` uses them so that tasks start without repeating slow imports. The driver cannot fork
the tasks itself, because it has threads.

The fork server of ``multiprocessing`` does not fit: it imports only at its start, and a program has only one.
Libraries read environment variables and secrets at import, so each environment needs its own server. Data
jobs and model jobs also use separate servers (see ``preload.choose_family``).

Tasks exit when their server dies, and a server exits when its driver dies.
"""

import contextlib
import multiprocessing
import multiprocessing.util
import os
import signal
import sys
import time
from collections.abc import Callable, Iterator, Mapping
from multiprocessing.connection import Connection
from multiprocessing.process import BaseProcess
from typing import Any

from tokenmill import storage
from tokenmill.backends.pool.preload import (
    choose_family,
    find_fork_hazard,
    fork,
    preload,
    preload_inputs,
    preload_torch,
)
from tokenmill.base import system
from tokenmill.base.environment import set_defaults, variables
from tokenmill.base.jit.folders import use_node_caches
from tokenmill.errors import TokenmillError
from tokenmill.executors import worker  # noqa: F401 (every fork needs it, so the server imports it at once)
from tokenmill.executors.main_module import names_in_main, start_process
from tokenmill.executors.task_process import load_secrets
from tokenmill.run_folder import secrets
from tokenmill.run_folder.files.paths import has_manifest
from tokenmill.run_folder.jobs.job import Job
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.run_folder.reading import folders_of

_POLL_SECONDS = 0.02
_ANSWER_SECONDS = 600.0
"""Timeout for a server's reply. Importing torch from a busy file server can take minutes."""
_TASK_SIGNALS = (signal.SIGTERM, signal.SIGUSR1, signal.SIGUSR2)
"""Signals that the server blocks.

They may be sent to the whole process group, and the server must stay alive while a training task saves its
checkpoint.
"""


class ForkedProcess:
    """Handle of a task that a fork server started, with the interface of ``multiprocessing.Process``."""

    def __init__(self, server: "ForkServer", pid: int | None) -> None:
        self._server = server
        self.pid = pid
        self._started = system.start_time(pid) if pid else ""
        self._exit_code = None if pid else -signal.SIGKILL.value

    @property
    def exitcode(self) -> int | None:
        """The exit code, or the negated signal number if killed. None while the process runs."""
        if self._exit_code is None and self.pid and not self._is_running():
            self._exit_code = self._server.collect(self.pid)
        return self._exit_code

    def _is_running(self) -> bool:
        """Return whether the process still runs. The start time guards against a reused PID."""
        return bool(self._started) and system.start_time(self.pid or 0) == self._started

    def is_alive(self) -> bool:
        """Return whether the process runs."""
        return self.exitcode is None

    def join(self, timeout: float = float("inf")) -> None:
        """Wait for the end of the process."""
        deadline = time.monotonic() + timeout
        while self.is_alive() and time.monotonic() < deadline:
            time.sleep(_POLL_SECONDS)

    def terminate(self) -> None:
        """Send SIGTERM."""
        self._send(signal.SIGTERM)

    def kill(self) -> None:
        """Send SIGKILL."""
        self._send(signal.SIGKILL)

    def _send(self, number: int) -> None:
        if self.pid and self._is_running():
            with contextlib.suppress(ProcessLookupError):
                os.kill(self.pid, number)


class ForkServer:
    """The driver's handle of one fork server process.

    The server loads the secrets of the job at ``job_url``, and sets the environment variables in ``defaults``
    that are unset. If ``job_url`` is empty, the server imports torch and then waits for ``assign``.

    Attributes:
        is_safe: whether the server can still fork safely. An import that starts a thread makes it False.
        close: ends the server. It is also called when this object is collected or the program exits.
    """

    def __init__(self, job_url: str, defaults: Mapping[str, str]) -> None:
        context = multiprocessing.get_context("spawn")
        self._connection, server_end = context.Pipe()
        arguments = (server_end, os.getpid(), job_url, defaults)
        self._process = context.Process(target=_serve, args=arguments, name="fork-server")
        with server_end:
            start_process(self._process)
        self.pid = self._process.pid or 0
        self.is_safe = True
        self._num_requests = 0
        self.close = multiprocessing.util.Finalize(
            self, _end, (self._connection, self._process), exitpriority=0
        )

    def is_alive(self) -> bool:
        """Return whether the server runs."""
        return self._process.is_alive()

    def assign(self, job_url: str) -> None:
        """Assign the first job to a server that was started without a job."""
        with contextlib.suppress(OSError):  # the next request will notice that the server is dead
            self._connection.send(job_url)

    def preload(self, job_url: str, *, has_gpus: bool) -> None:
        """Import a job's code in the server, and update ``is_safe``."""
        self.is_safe = self.is_safe and bool(self._call(_preload, job_url, has_gpus))

    def start(self, function: Callable[..., None], *arguments: object) -> ForkedProcess:
        """Fork a process from the server, and call ``function`` in that process.

        If the server has died, the returned process is reported as killed.
        """
        return ForkedProcess(self, self._call(_start, function, arguments))

    def preload_later_jobs(self) -> None:
        """Let the server import the code of the run's later jobs until its next request."""
        self._call(_end_launch)

    def collect(self, pid: int) -> int:
        """Return the exit code of a fork that has ended."""
        code: int | None = self._call(_collect, pid)
        return -signal.SIGKILL if code is None else code

    def _call(self, function: Callable[..., Any], *arguments: object) -> Any:
        """Call a function in the server and return its result.

        Returns None, and closes the server, if the server is dead or does not reply in time.
        """
        self._num_requests += 1
        with contextlib.suppress(EOFError, OSError):
            self._connection.send((self._num_requests, function, arguments))
            # Count short waits instead of using a deadline, so that time suspended by Ctrl-Z is excluded.
            for _ in range(int(_ANSWER_SECONDS)):
                if not self._connection.poll(1.0):
                    continue
                number, result = self._connection.recv()
                if number == self._num_requests:  # skip replies to earlier calls that Ctrl-C interrupted
                    return result
        self.close()
        return None


def _end(connection: Connection, process: BaseProcess) -> None:
    connection.close()
    process.kill()
    process.join()


_started_ahead: dict[object, ForkServer] = {}
"""The servers that ``starting_ahead`` has started and no job has claimed yet, by their settings."""


@contextlib.contextmanager
def starting_ahead(defaults: Mapping[str, str]) -> Iterator[None]:
    """Start a fork server early, so that it imports torch while the ``with`` block plans a run.

    The server is closed at the end of the block unless a model job has claimed it.
    """
    key = _describe_server("models", defaults)
    if system.CAN_FORK:
        system.allow_usual_open_files()  # tasks inherit the limit
        _started_ahead[key] = ForkServer("", defaults)
    try:
        yield
    finally:
        if unused := _started_ahead.pop(key, None):
            unused.close()


def _describe_server(family: str, defaults: Mapping[str, str]) -> object:
    """Return a hashable key of the settings in which two servers of the same run can differ."""
    return family, frozenset({**defaults, **variables()}.items()), os.getcwd(), *sys.path


def _start_server(job_url: str, family: str, defaults: Mapping[str, str]) -> ForkServer:
    """Return the server that ``starting_ahead`` started if it suits the job, or else a new server."""
    if server := _started_ahead.pop(_describe_server(family, defaults), None):
        # The early server imported torch without the job's secrets, which a library may read at import.
        if server.is_alive() and not secrets.files_of_job(job_url):
            server.assign(job_url)
            return server
        server.close()
    return ForkServer(job_url, defaults)


class ForkServers:
    """The fork servers of one executor, started on demand and reused for matching jobs."""

    def __init__(self) -> None:
        self._servers: dict[object, ForkServer] = {}

    def prepare(self, folder: JobFolder, defaults: Mapping[str, str], *, has_gpus: bool) -> ForkServer | None:
        """Return a server that has imported a job's code, or None if the tasks must be spawned."""
        job = folder.job
        # If the job refers to code in the main script, each task runs that script itself, so that tasks do
        # not share its open files or random generators.
        if not system.CAN_FORK or any(names_in_main([job.entry, job.config])):
            return None
        family = choose_family(job, has_gpus=has_gpus)
        key = (folder.run_url, _describe_server(family, defaults))
        server = self._servers.get(key)
        if server is None or (server.is_safe and not server.is_alive()):
            server = self._servers[key] = _start_server(folder.url, family, defaults)
        server.preload(folder.url, has_gpus=has_gpus)
        return server if server.is_safe else None

    def close(self) -> None:
        """End all servers."""
        while self._servers:
            self._servers.popitem()[1].close()


class _InFork(BaseException):
    """Raised in a new fork to leave the server's loop. Its ``args`` are the function and arguments."""


def _serve(connection: Connection, driver_pid: int, job_url: str, defaults: Mapping[str, str]) -> None:
    """Run the server's main loop. In a forked child, this goes on to run the task's function."""
    system.set_process_name("tokenmill-forks")
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    signal.pthread_sigmask(signal.SIG_BLOCK, _TASK_SIGNALS)
    set_defaults(defaults)
    if job_url:
        with contextlib.suppress(TokenmillError):  # each task reports the error itself
            load_secrets(job_url)
    use_node_caches()
    job_url = job_url or _wait_for_job(connection, driver_pid)
    if not job_url:
        return
    try:
        _answer(connection, driver_pid, _list_later_jobs(job_url))
        return
    except _InFork as request:
        function, arguments = request.args
    connection.close()
    signal.pthread_sigmask(signal.SIG_UNBLOCK, _TASK_SIGNALS)
    function(*arguments)


def _wait_for_job(connection: Connection, driver_pid: int) -> str:
    """Import torch, and return the URL of the job that the driver assigns.

    Returns an empty string if the driver exits first.
    """
    preload_torch()
    with contextlib.suppress(EOFError, ConnectionError):
        while os.getppid() == driver_pid:
            if connection.poll(0.5):
                return str(connection.recv())
    return ""


def _list_later_jobs(job_url: str) -> Iterator[Job]:
    """Yield the run's other unfinished model jobs, one per entry, so their code can be preloaded.

    Yields nothing unless the job at ``job_url`` is a model job on a file system.
    """
    with contextlib.suppress(TokenmillError, OSError):  # each job is preloaded again when it starts
        first = JobFolder(job_url)
        if not storage.is_local(job_url) or not _serves_models(first.job):
            return
        seen_entries = {first.job.entry}
        for folder in folders_of(first.run_url).values():
            if has_manifest(folder.url) or folder.job.entry in seen_entries:
                continue
            if _serves_models(folder.job):
                seen_entries.add(folder.job.entry)
                yield folder.job


def _serves_models(job: Job) -> bool:
    return choose_family(job, has_gpus=bool(job.resources.gpus)) == "models"


def _answer(connection: Connection, driver_pid: int, later_jobs: Iterator[Job]) -> None:
    """Answer the driver's requests, and preload the code of later jobs between launches."""
    is_idle = False
    with contextlib.suppress(EOFError, ConnectionError):
        while os.getppid() == driver_pid:  # EOF is not enough: a fork of the driver keeps the connection open
            if connection.poll(0.5):
                number, function, arguments = connection.recv()
                connection.send((number, function(*arguments)))
                is_idle = function is _end_launch
            if is_idle:
                _preload_until_request(connection, later_jobs)


def _preload_until_request(connection: Connection, later_jobs: Iterator[Job]) -> None:
    # These imports may make forking unsafe. The next launch checks that again.
    while not connection.poll():
        job = next(later_jobs, None)
        if not job:
            return
        preload(job, has_gpus=False)


def _end_launch() -> None:
    """Do nothing. This request signals to the server that all tasks of a launch have been forked."""


def _preload(job_url: str, has_gpus: bool) -> bool:
    """Load a job's code and inputs in the server, and return whether forking is still safe."""
    with contextlib.suppress(TokenmillError):  # an outage must not end the tasks of other jobs
        folder = JobFolder(job_url)
        preload(folder.job, has_gpus=has_gpus)
        preload_inputs(folder)
    return not find_fork_hazard()


def _start(function: Callable[..., None], arguments: tuple[object, ...]) -> int:
    """In the server, fork a task and return its PID. The child leaves the loop by raising ``_InFork``."""
    if pid := fork():
        return pid
    raise _InFork(function, arguments)


def _collect(pid: int) -> int | None:
    """In the server, reap a task and return its exit code, or None if it was already reaped."""
    with contextlib.suppress(ChildProcessError):  # an earlier, interrupted call has already reaped it
        return os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
    return None
