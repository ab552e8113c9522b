"""Fork servers: processes of this machine that import the code of jobs once, and fork their tasks.

The driver cannot fork them itself, since it has threads. The server of multiprocessing imports only at its
start, and there is one for a whole program, whereas libraries read variables and secrets when they are
imported. So each environment has its own server here. Tasks end with their server, and a server with its
driver.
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
from tokenmill.errors import TokenmillError
from tokenmill.executors import worker  # noqa: F401 (every fork needs it, so the server imports it at once)
from tokenmill.executors.main_module import names_in_main, start_process
from tokenmill.executors.task_process import load_secrets
from tokenmill.native.folders import use_node_caches
from tokenmill.run_folder import secrets
from tokenmill.run_folder.files.paths import has_manifest
from tokenmill.run_folder.jobs.job import Job
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.run_folder.reading import folders_of

__all__: list[str] = []

_POLL_SECONDS = 0.02
_ANSWER_SECONDS = 600.0
"""Importing torch from a busy file server takes minutes."""
_TASK_SIGNALS = (signal.SIGTERM, signal.SIGUSR1, signal.SIGUSR2)
"""They may be sent to the whole group, and the server must outlive a training that then saves."""


class ForkedProcess:
    """A task that a server has forked, with the methods of multiprocessing's processes."""

    def __init__(self, server: "ForkServer", pid: int | None) -> None:
        self._server = server
        self.pid = pid
        self._started = system.start_time(pid) if pid else ""
        self._exit_code = None if pid else -signal.SIGKILL.value

    @property
    def exitcode(self) -> int | None:
        """The exit code, or the negative number of a signal; None while the process runs."""
        if self._exit_code is None and self.pid and not self._is_there():
            self._exit_code = self._server.collect(self.pid)
        return self._exit_code

    def _is_there(self) -> bool:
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
        if self.pid and self._is_there():
            with contextlib.suppress(ProcessLookupError):
                os.kill(self.pid, number)


class ForkServer:
    """The driver's side of one server, which has the secrets of a job's run and some default variables.

    Without a job it imports torch, and then waits for ``assign``.

    Attributes:
        is_safe: whether it may fork; an import may have ended that.
        close: ends the server; it is also called when this object or the program ends.
    """

    def __init__(self, job_url: str, defaults: Mapping[str, str]) -> None:
        context = multiprocessing.get_context("spawn")
        self._connection, other_end = context.Pipe()
        arguments = (other_end, os.getpid(), job_url, defaults)
        self._process = context.Process(target=_serve, args=arguments, name="fork-server")
        with other_end:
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
        """Give its first job to a server that was started without one."""
        with contextlib.suppress(OSError):  # the next request finds it dead
            self._connection.send(job_url)

    def preload(self, job_url: str, *, has_gpus: bool) -> None:
        """Import the code of a job."""
        self.is_safe = self.is_safe and bool(self._call(_preload, job_url, has_gpus))

    def start(self, function: Callable[..., None], *arguments: object) -> ForkedProcess:
        """Call a function in a fork; if the server has died, the process counts as killed."""
        return ForkedProcess(self, self._call(_start, function, arguments))

    def preload_later_jobs(self) -> None:
        """Let the server import the code of the run's later jobs until its next request."""
        self._call(_end_launch)

    def collect(self, pid: int) -> int:
        """Return the exit code of a fork that has ended."""
        code: int | None = self._call(_collect, pid)
        return -signal.SIGKILL if code is None else code

    def _call(self, function: Callable[..., Any], *arguments: object) -> Any:
        """Return the result of a function in the server; None if the server is dead, or is given up."""
        self._num_requests += 1
        with contextlib.suppress(EOFError, OSError):
            self._connection.send((self._num_requests, function, arguments))
            # Short waits are counted, so that the time for which Ctrl-Z has stopped both is not.
            for _ in range(int(_ANSWER_SECONDS)):
                if not self._connection.poll(1.0):
                    continue
                number, result = self._connection.recv()
                if number == self._num_requests:  # else Ctrl-C has interrupted that call
                    return result
        self.close()
        return None


def _end(connection: Connection, process: BaseProcess) -> None:
    connection.close()
    process.kill()
    process.join()


_started_ahead: dict[object, ForkServer] = {}


@contextlib.contextmanager
def starting_ahead(defaults: Mapping[str, str]) -> Iterator[None]:
    """Let a server for models import torch while the block plans a run. It ends unless a job takes it."""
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
    """Return the settings in which two servers of the same run can differ."""
    return family, frozenset({**defaults, **variables()}.items()), os.getcwd(), *sys.path


def _start_server(job_url: str, family: str, defaults: Mapping[str, str]) -> ForkServer:
    if server := _started_ahead.pop(_describe_server(family, defaults), None):
        # A library may read a secret while it is imported.
        if server.is_alive() and not secrets.files_of_job(job_url):
            server.assign(job_url)
            return server
        server.close()
    return ForkServer(job_url, defaults)


class ForkServers:
    """The servers of one executor."""

    def __init__(self) -> None:
        self._servers: dict[object, ForkServer] = {}

    def prepare(self, folder: JobFolder, defaults: Mapping[str, str], *, has_gpus: bool) -> ForkServer | None:
        """Return a server that has imported the code of a job; None if its tasks must be spawned."""
        job = folder.job
        # Each task runs a script that its job names, so that they share none of its files or generators.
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
    """Takes a new fork out of the server's loop, with the function that it is to call and its arguments."""


def _serve(connection: Connection, driver: int, job_url: str, defaults: Mapping[str, str]) -> None:
    system.set_process_name("tokenmill-forks")
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    signal.pthread_sigmask(signal.SIG_BLOCK, _TASK_SIGNALS)
    set_defaults(defaults)
    if job_url:
        with contextlib.suppress(TokenmillError):  # each task reports it
            load_secrets(job_url)
    use_node_caches()
    job_url = job_url or _wait_for_job(connection, driver)
    if not job_url:
        return
    try:
        _answer(connection, driver, _list_later_jobs(job_url))
        return
    except _InFork as request:
        function, arguments = request.args
    connection.close()
    signal.pthread_sigmask(signal.SIG_UNBLOCK, _TASK_SIGNALS)
    function(*arguments)


def _wait_for_job(connection: Connection, driver: int) -> str:
    """Import torch, and return the job that the driver assigns; empty if the driver ends first."""
    preload_torch()
    with contextlib.suppress(EOFError, ConnectionError):
        while os.getppid() == driver:
            if connection.poll(0.5):
                return str(connection.recv())
    return ""


def _list_later_jobs(job_url: str) -> Iterator[Job]:
    """Yield a job for each entry that the server of a job will be asked for, if it serves models."""
    with contextlib.suppress(TokenmillError, OSError):  # each job is preloaded again when it starts
        first = JobFolder(job_url)
        if not storage.is_local(job_url) or not _serves_models(first.job):
            return
        entries = {first.job.entry}
        for folder in folders_of(first.run_url).values():
            if (
                not has_manifest(folder.url)
                and folder.job.entry not in entries
                and _serves_models(folder.job)
            ):
                entries.add(folder.job.entry)
                yield folder.job


def _serves_models(job: Job) -> bool:
    return choose_family(job, has_gpus=bool(job.resources.gpus)) == "models"


def _answer(connection: Connection, driver: int, later_jobs: Iterator[Job]) -> None:
    is_idle = False
    with contextlib.suppress(EOFError, ConnectionError):
        while os.getppid() == driver:  # a fork of the driver would keep the connection open
            if connection.poll(0.5):
                number, function, arguments = connection.recv()
                connection.send((number, function(*arguments)))
                is_idle = function is _end_launch
            # The next launch asks again whether a fork is safe.
            while is_idle and not connection.poll() and (job := next(later_jobs, None)):
                preload(job, has_gpus=False)


def _end_launch() -> None:
    """Mark in the requests that all tasks of a launch are forked."""


def _preload(job_url: str, has_gpus: bool) -> bool:
    with contextlib.suppress(TokenmillError):  # an outage must not end the tasks of other jobs
        folder = JobFolder(job_url)
        preload(folder.job, has_gpus=has_gpus)
        preload_inputs(folder)
    return not find_fork_hazard()


def _start(function: Callable[..., None], arguments: tuple[object, ...]) -> int:
    if pid := fork():
        return pid
    raise _InFork(function, arguments)


def _collect(pid: int) -> int | None:
    with contextlib.suppress(ChildProcessError):  # Ctrl-C has interrupted an earlier call
        return os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
    return None
