"""Start, watch and stop an OpenAI-compatible server that a task runs on its own node.

The batch job uses this module for its ``server`` option, and ``inference.vllm_server`` for vLLM. The server
runs under a small shell wrapper, so that it does not outlive the task.
"""

import contextlib
import logging
import os
import re
import shlex
import shutil
import socket
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import BinaryIO

from tokenmill.base import system
from tokenmill.base.environment import variables
from tokenmill.config.values import added
from tokenmill.errors import EndpointError
from tokenmill.run_folder.secrets import Redactor
from tokenmill.storage.network.transport import probe_status

_GUARD = """
key_file=$1; shift
if [ -s "$key_file" ]; then export VLLM_API_KEY="$(cat "$key_file")"; fi
exec 3<&0
trap : TERM
"$@" 3<&- </dev/null &
server=$!
(trap '' TERM; cat <&3 >/dev/null; rm -f "$key_file"; kill -TERM 0; sleep "$GRACE"; kill -KILL 0) &
wait $server; code=$?
while kill -0 $server 2>/dev/null; do wait $server; code=$?; done
exit $code
"""
"""Shell wrapper that stops the server when the task closes the wrapper's standard input.

The pipe also closes if the task is killed. The wrapper then deletes the key file and sends SIGTERM to its
process group, followed by SIGKILL after the grace period.
"""
_GRACE_SECONDS = 20
_POLL_SECONDS = 0.2
_PROBE_SECONDS = 10.0
_TAIL_BYTES = 2000
_MAX_READ_BYTES = 8_000_000
_MAX_LOGGED_LINES = 400
_WARNING = re.compile(r"\b(WARNING|ERROR|CRITICAL)\b")
_log = logging.getLogger("tokenmill.server")


@dataclass(frozen=True, kw_only=True)
class ServerConfig:
    """The command that starts a model server."""

    command: str
    """The command line, split as a shell would. ``{port}`` is replaced by a free port.

    For example: ``/opt/vllm/bin/vllm serve MODEL --host 127.0.0.1 --port {port}``. The server gets an API key
    in the variable ``VLLM_API_KEY``, and in a private file whose path replaces ``{key_file}``.
    """
    start_seconds: float = 1800.0
    """Timeout for the server to become ready."""
    allow_no_key: bool = added(False)
    """Accept a server that asks for no API key. Other users of the node can then query it."""

    @property
    def may_lack_key(self) -> bool:
        """Whether to check that the server asks for a key.

        A command with ``{key_file}`` is trusted, since llama.cpp lists its models to everyone even then.
        """
        return not self.allow_no_key and "{key_file}" not in self.command


class Server:
    """A server process, started with a free ``port``.

    The API ``key`` is passed in a file and a variable, because ``ps`` shows the command line to all users.
    ``program`` is the server's executable, for a command that starts with a wrapper such as ``env``.
    """

    def __init__(self, config: ServerConfig, *, key: str = "", program: str = "") -> None:
        self._config = config
        self.port = _free_port()
        self._log: BinaryIO = tempfile.TemporaryFile()  # noqa: SIM115 - closed with the server
        words = [word.replace("{port}", str(self.port)) for word in shlex.split(config.command)]
        self._key = key
        self._logged_bytes = 0
        self._key_file = tempfile.NamedTemporaryFile(prefix="tokenmill-key-", buffering=0)  # noqa: SIM115
        self._key_file.write(key.encode())
        words = [word.replace("{key_file}", self._key_file.name) for word in words]
        guard = _GUARD.replace("$GRACE", str(_GRACE_SECONDS))
        self._process = subprocess.Popen(
            ["/bin/sh", "-c", guard, "server", self._key_file.name, *words],
            stdin=subprocess.PIPE,
            stdout=self._log,
            stderr=subprocess.STDOUT,
            env=_build_environment(program or next(iter(words), "")),
            start_new_session=True,
        )

    def wait(self, url: str, *, is_ready: Callable[[str], bool] | None = None) -> None:
        """Wait until the server responds at ``url``.

        ``is_ready`` replaces the default probe, for a server that listens on a Unix socket instead of a port.

        Raises:
            EndpointError: the server exits, or is not ready within ``start_seconds``.
        """
        is_ready = is_ready or _is_ready
        deadline = time.monotonic() + self._config.start_seconds
        while not is_ready(url):
            if (code := self._process.poll()) is not None:
                raise EndpointError(
                    "the server exited before it was ready",
                    where=f"server.command: {self._config.command}",
                    got=f"exit code {code}\n{self.tail()}",
                    fix="run the command by hand on a node of the same kind, to see why it exits",
                )
            if time.monotonic() > deadline:
                raise EndpointError(
                    "the server did not become ready in time",
                    where=f"server.command: {self._config.command}",
                    expected=f"a response at {url} within {self._config.start_seconds:g} s",
                    got=self.tail(),
                    fix="check that the command passes {port} to the server, or raise server.start_seconds",
                )
            time.sleep(_POLL_SECONDS)
        self.log_output()

    def log_output(self) -> None:
        """Copy the server's new output to the task's log.

        If there are very many lines, only the warnings and the last lines are copied.
        """
        size = os.fstat(self._log.fileno()).st_size
        start = max(self._logged_bytes, size - _MAX_READ_BYTES)
        data = os.pread(self._log.fileno(), size - start, start)  # a seek would move the server's position
        if self._process.poll() is None:  # leave an unfinished last line for the next call
            data = data[: data.rfind(b"\n") + 1]
        self._logged_bytes = start + len(data)
        lines = Redactor([self._key]).text(data.decode(errors="replace")).splitlines()
        # Drop lines that differ only in their timestamp: a crash prints the same traceback for every open
        # request.
        distinct = list({re.sub(r"\d\d:\d\d:\d\d", "", line): line for line in lines}.values())
        # Log the last lines, and before them the first warnings among the earlier lines.
        logged_lines = list(filter(_WARNING.search, distinct[:-_MAX_LOGGED_LINES]))[:_MAX_LOGGED_LINES]
        logged_lines += distinct[-_MAX_LOGGED_LINES:]
        if logged_lines:
            level = logging.WARNING if any(map(_WARNING.search, logged_lines)) else logging.INFO
            _log.log(
                level,
                "output of the server, %d of %d lines:\n%s",
                len(logged_lines),
                len(lines),
                "\n".join(logged_lines),
            )

    def check(self) -> None:
        """Raise EndpointError if the server has exited."""
        if (code := self._process.poll()) is not None:
            raise EndpointError(
                "the server exited while the job was still using it",
                where=f"server.command: {self._config.command}",
                got=f"exit code {code}\n{self.tail()}",
                fix="look for the cause in the server's last lines above; finished answers are saved",
            )

    def close(self) -> None:
        """Stop the server and its child processes."""
        assert self._process.stdin
        self._process.stdin.close()
        with contextlib.suppress(subprocess.TimeoutExpired):
            self._process.wait(_GRACE_SECONDS)
        system.kill_group(self._process.pid)
        self._process.wait()
        self.log_output()
        self._log.close()
        with contextlib.suppress(FileNotFoundError):  # the wrapper may have deleted the file already
            self._key_file.close()

    def tail(self, num_bytes: int = _TAIL_BYTES) -> str:
        """Return the end of the server's output, with the API key redacted."""
        size = self._log.seek(0, os.SEEK_END)
        self._log.seek(max(size - num_bytes, 0))
        text = self._log.read().decode(errors="replace").strip()
        return Redactor([self._key]).text(text) or "it has printed nothing"


@contextlib.contextmanager
def serving(
    config: ServerConfig | None, base_url: str, *, key: str = ""
) -> Iterator[tuple[str, Server | None]]:
    """Yield a served model's URL, and the server if one is started for the ``with`` block.

    Args:
        config: the server to start, or None if the server is already running.
        base_url: the server's URL, with ``{port}`` in it if the server is started here.
        key: API key of a server that is started here.

    Raises:
        EndpointError: the server exits or times out.
    """
    if config is None:
        yield base_url, None
        return
    server = Server(config, key=key)
    try:
        url = base_url.replace("{port}", str(server.port))
        server.wait(f"{url}/models")
        yield url, server
    finally:
        server.close()


def _build_environment(program: str) -> dict[str, str]:
    """Return the environment with the program's folder on ``PATH``, as an activated venv has it.

    vLLM looks there for ``ninja``, without which it cannot build FlashInfer's kernels.
    """
    environment = variables()
    path = environment.get("PATH", os.defpath).split(os.pathsep)
    found = shutil.which(program)
    # pipx and uv install a symlink to the program. The helper programs are in the folder of its target.
    files = (os.path.abspath(found), os.path.realpath(found)) if found else ()
    folders = [folder for folder in dict.fromkeys(map(os.path.dirname, files)) if folder not in path]
    return environment | {"PATH": os.pathsep.join([*folders, *path])}


def _free_port() -> int:
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        return int(probe.getsockname()[1])


def is_open(base_url: str) -> bool:
    """Return whether a server lists its models to a client without a key."""
    return probe_status(f"{base_url}/models", _PROBE_SECONDS) == 200


def _is_ready(url: str) -> bool:
    """Return whether a server responds, even if only to demand a key."""
    status = probe_status(url, _PROBE_SECONDS)
    return status is not None and status < 500
