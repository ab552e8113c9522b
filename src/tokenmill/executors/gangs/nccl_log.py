"""Find out from NCCL's log which transport it uses, since no function of NCCL or torch returns that.

    NCCL at level INFO ──▶ a file on the node ──▶ ``NcclTransport``
                                              └─▶ the user's own NCCL log, at the level that they configured

``gangs.fabric`` wraps the creation of the first communicator in ``capture_nccl_log``. NCCL has a single log,
and reads its settings once per process (see its debug.cc). So the log is diverted before the first
communicator exists, and stays diverted for later jobs in the same process.
"""

import atexit
import contextlib
import logging
import os
import re
import socket
import tempfile
import threading
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace
from pathlib import Path

from tokenmill.base.deferred import lazy_pattern
from tokenmill.base.environment import use_variable, variable, variables
from tokenmill.base.jit.folders import node_folder

_NETWORK = lazy_pattern(r"NCCL INFO Using network (.+)")
_PROVIDER = lazy_pattern(r"NET/OFI Selected [Pp]rovider is ([^\s,]+)")
_LINK = lazy_pattern(r" -> .* via (P2P/MNNVL|P2P|SHM|NET)\b(?:.*(/GDRDMA))?")
"""Matches a line on a connection between two ranks, and captures its kind and any use of GPUDirect RDMA."""
_CLUE = lazy_pattern(r"NCCL (?:WARN |INFO (?=NET/))(.+)")
"""Matches a warning, or a message about the network, and captures its text."""
_SOCKET_PROVIDERS = ("tcp", "sockets", "udp", "net")
_STDOUT = 1
_POLL_SECONDS = 0.1
_MAX_CLUES = 30
_log = logging.getLogger("tokenmill.task")


@dataclass(frozen=True, kw_only=True)
class NcclTransport:
    """The network and the links that one rank uses, under NCCL's names for them."""

    network: str = ""
    """Network between nodes, such as IB, Libfabric or Socket; empty if the log names none."""
    provider: str = ""
    """Provider of libfabric, such as cxi, efa or tcp."""
    links: tuple[str, ...] = ()
    """Kinds of the rank's connections to its neighbours, such as P2P, SHM and NET/GDRDMA."""

    def with_line(self, line: str) -> "NcclTransport":
        """Return the transport updated with the information in one line of NCCL's log."""
        if match := _PROVIDER.search(line):
            return replace(self, provider=match[1])
        if match := _NETWORK.search(line):
            network = match[1].strip()
            # The plugin may have chosen a provider and then failed, so that NCCL fell back to a built-in
            # network.
            return replace(
                self, network=network, provider="" if network in ("IB", "Socket") else self.provider
            )
        if match := _LINK.search(line):
            return replace(self, links=tuple(sorted({*self.links, match[1] + (match[2] or "")})))
        return self

    @property
    def uses_sockets(self) -> bool:
        """Whether data for other nodes goes through the kernel's sockets."""
        if "P2P/MNNVL" in self.links and "NET" not in self.links:  # NVLink connects the nodes
            return False
        return self.network == "Socket" or self.provider.partition(";")[0] in _SOCKET_PROVIDERS

    @property
    def network_label(self) -> str:
        """The network with its provider."""
        return f"{self.network} ({self.provider})" if self.network and self.provider else self.network

    def describe(self, *, spans_nodes: bool) -> str:
        """Return a one-line description of the transport for a rank's log."""
        if not self.network:
            return (
                "NCCL transport: unknown, since its log names no network; NCCL_DEBUG_SUBSYS must allow INIT"
            )
        scope = f"{self.network_label} between nodes" if spans_nodes else "one node"
        links = f"; links of this rank: {', '.join(self.links)}" if self.links else ""
        return f"NCCL transport: {scope}{links}"


def read_nccl_settings() -> dict[str, str]:
    """Return NCCL's settings, from the environment, the user's config file and the system's file.

    An earlier source takes precedence over a later one.
    """
    settings = variables()
    for path in (variable("NCCL_CONF_FILE") or os.path.expanduser("~/.nccl.conf"), "/etc/nccl.conf"):
        with contextlib.suppress(OSError):
            text = Path(path).read_text(encoding="utf-8", errors="replace")
            for name, value in re.findall(r"^(\w+)=(.*)", text, re.MULTILINE):
                settings.setdefault(name, value)
    return settings


def _open_user_file(pattern: str) -> int:
    """Open ``NCCL_DEBUG_FILE`` and return its descriptor. As in NCCL, the default is standard output."""
    fields = {"%h": socket.gethostname().partition(".")[0], "%p": str(os.getpid()), "%%": "%"}
    path = re.sub("%[hp%]", lambda match: fields[match[0]], pattern)
    try:
        return os.open(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o666) if path else _STDOUT
    except OSError as error:
        _log.warning("NCCL_DEBUG_FILE cannot be written, so NCCL logs to the standard output: %s", error)
        return _STDOUT


class NcclLog:
    """Reads NCCL's diverted log, and forwards the lines that the user's NCCL ``settings`` ask for.

    Attributes:
        transport: the transport as of the last ``read``.
        clues: the most recent warnings and network messages, which explain why a network was not used.
    """

    def __init__(self, settings: Mapping[str, str]) -> None:
        self.transport = NcclTransport()
        self.clues: list[str] = []
        self._level = settings.get("NCCL_DEBUG", "").upper()
        self._is_verbose = self._level in ("INFO", "ABORT", "TRACE")
        self._forwards_warnings = self._is_verbose or self._level in ("WARN", "ATTN")
        # NCCL writes to a temporary file, and this object forwards lines to the user's own log target.
        self._target = _open_user_file(settings.get("NCCL_DEBUG_FILE", "") if self._forwards_warnings else "")
        self._descriptor, self._path = tempfile.mkstemp(prefix="nccl-", dir=node_folder())
        self._unfinished = b""  # the start of a line that NCCL has not finished
        self._lock = threading.Lock()
        self._closed = threading.Event()
        if self._level:  # forward lines in the background, so that they appear even if the startup hangs
            threading.Thread(target=self._follow, name="nccl-log", daemon=True).start()
        atexit.register(self.close)

    @contextlib.contextmanager
    def diverting(self) -> Iterator[None]:
        """Point NCCL's log at the temporary file within the block only, so that children are unaffected."""
        values = {"NCCL_DEBUG_FILE": self._path.replace("%", "%%")}
        if not self._is_verbose:
            values |= {"NCCL_DEBUG": "INFO", "NCCL_DEBUG_SUBSYS": "INIT"}
        with contextlib.ExitStack() as stack:
            stack.callback(self._end_diversion)
            for name, value in values.items():
                stack.enter_context(use_variable(name, value))
            yield

    def _end_diversion(self) -> None:
        """Remove the temporary file's name, and decide where NCCL's further lines go."""
        self.read()
        writers = self._find_writers()
        Path(self._path).unlink(missing_ok=True)
        if not writers:  # NCCL never opened the file, so the next start must divert its log again
            self.close()
        elif self._is_verbose:
            # A verbose log may have a line for every collective, which would fill the node's disk. So let
            # NCCL write directly to the user's target from now on.
            for descriptor in writers:
                os.dup2(self._target, descriptor)

    def _find_writers(self) -> list[int]:
        """Return the descriptors with which NCCL has opened the file."""
        writers = []
        for descriptor in map(int, os.listdir("/dev/fd")):
            with contextlib.suppress(OSError):  # closed since the listing, like the listing's own descriptor
                if descriptor != self._descriptor and os.path.sameopenfile(descriptor, self._descriptor):
                    writers.append(descriptor)
        return writers

    def _follow(self) -> None:
        while not self._closed.wait(_POLL_SECONDS):
            self.read()

    def read(self) -> NcclTransport:
        """Process the new lines of the log, and return the transport."""
        with self._lock:
            while self.is_open:
                data = os.read(self._descriptor, 1 << 16)
                if not data:
                    break
                *lines, self._unfinished = (self._unfinished + data).split(b"\n")
                for line in filter(None, lines):
                    self._process_line(line.decode(errors="replace"))
            return self.transport

    def _process_line(self, line: str) -> None:
        """Extract the transport and clues from a line, and forward it if the user's log level includes it."""
        self.transport = self.transport.with_line(line)
        clue = _CLUE.search(line)
        if clue and clue[1] not in self.clues:
            self.clues = [*self.clues, clue[1]][-_MAX_CLUES:]
        is_warning = " NCCL WARN " in line or f" NCCL {self._level} " in line
        is_version = "CCL version " in line and (self._forwards_warnings or self._level == "VERSION")
        if self._is_verbose or is_version or (is_warning and self._forwards_warnings):
            with contextlib.suppress(OSError):  # as in NCCL, a full disk costs the line and not the job
                os.write(self._target, f"{line}\n".encode())

    @property
    def is_open(self) -> bool:
        """Whether the log is still followed."""
        return not self._closed.is_set()

    def close(self) -> None:
        """Forward the remaining lines, and stop following the log."""
        self.read()
        with self._lock:
            if self.is_open:
                self._closed.set()
                for descriptor in {self._descriptor, self._target} - {_STDOUT}:
                    os.close(descriptor)


_logs: list[NcclLog] = []
"""The log of this process, once there is one."""


@contextlib.contextmanager
def capture_nccl_log() -> Iterator[NcclLog]:
    """Capture NCCL's log from this block on. The block must create a communicator."""
    if _logs and _logs[0].is_open:
        log = _logs[0]
        log.transport = replace(log.read(), links=())  # the plugin names its provider only once
        yield log
        return
    _logs[:] = [NcclLog(read_nccl_settings())]
    with _logs[0].diverting():
        yield _logs[0]
