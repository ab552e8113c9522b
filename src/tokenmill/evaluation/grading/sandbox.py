"""Sandbox for model-generated programs; disabled unless the caller allows it.

    programs ──run_many──▶ for each a process, an empty folder and limits ──▶ results, in order

What a program can still do depends on the isolation that its result names::

                                              namespaces   limits
    exceed its limits                         no           no
    gain privileges, dump core                no           no
    leave processes behind                    no           unlikely: orphans are killed
    access outside files and processes        no           those that its user may
    use the network                           no           yes

If root runs the sandbox, that user is an unused one; otherwise it is yours, and the program can kill or
change whatever you can. Namespaces are only as safe as the kernel: use a virtual machine for programs that
may attack it. Memory and CPU time are limited per process, and the number of processes is limited too.

A program shares its interpreter with the tests that judge it: ending early does not pass them, but a program
written to deceive them can. Programs are those of HumanEval and their like (Chen et al., arXiv 2107.03374).
"""

import contextlib
import dataclasses
import json
import os
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from pathlib import Path
from typing import Literal

from tokenmill.errors import ConfigError
from tokenmill.values import check_range

__all__ = ["Isolation", "Outcome", "ProgramResult", "Sandbox", "SandboxConfig"]

Outcome = Literal["passed", "failed", "timeout", "memory", "refused"]
Isolation = Literal["namespaces", "limits"]

_SUPERVISOR = Path(__file__).resolve().with_name("sandbox_supervisor.py")
_GRACE_SECONDS = 60
"""Allowance for starting and stopping the supervisor on a busy machine."""


@dataclass(frozen=True, kw_only=True)
class SandboxConfig:
    """Permission and limits for running generated code.

    Raises:
        ConfigError: a limit is not positive.
    """

    allow: bool = False
    """Permission to run model-generated programs on this machine."""
    isolation: Literal["best", "namespaces", "limits"] = "best"
    """``namespaces``: refuse to run without kernel namespaces; ``best``: fall back to ``limits``."""
    cpu_seconds: int = 5
    """CPU time of a program; does not depend on the load of the machine."""
    wall_seconds: float = 30.0
    """Wall-clock timeout, for programs that sleep or block."""
    memory_bytes: int = 1 << 30
    """Address space of a process."""
    file_bytes: int = 16 << 20
    """Size of a file, and of all that is printed."""
    folder_bytes: int = 64 << 20
    """Size of all files together; with namespaces only."""
    num_processes: int = 16
    """Processes and threads of a program."""
    num_open_files: int = 64
    """Open files of a process."""
    output_bytes: int = 10_000
    """Bytes kept from the start of a program's output."""
    num_workers: int = 2
    """Programs that run at once."""
    packages: tuple[str, ...] = ()
    """Folders with packages that programs may import beside the standard library."""
    environment: Mapping[str, str] = field(default_factory=dict)
    """Environment of programs; nothing is taken from this process's own."""

    def __post_init__(self) -> None:
        check_range(self, "cpu_seconds", "wall_seconds", above=0)
        check_range(self, "memory_bytes", "file_bytes", "folder_bytes", "output_bytes", above=0)
        check_range(self, "num_processes", "num_open_files", "num_workers", above=0)


@dataclass(frozen=True, kw_only=True)
class ProgramResult:
    """Result of running a program."""

    outcome: Outcome
    """``passed``: ran to completion; ``timeout``, ``memory``: exceeded a limit; ``refused``: not run."""
    error: str = ""
    """Its last error in a line, or why it was refused."""
    output: str = ""
    """Beginning of what it printed."""
    isolation: Isolation
    """Isolation that was used."""


class Sandbox:
    """Runs Python source code, each program in isolation."""

    def __init__(self, config: SandboxConfig) -> None:
        self._config = config
        self._isolation: Isolation = "limits" if config.isolation == "limits" else "namespaces"

    def check_allowed(self) -> None:
        """Make sure that programs may run.

        Raises:
            ConfigError: they may not, or this is not Linux.
        """
        if not sys.platform.startswith("linux"):
            raise ConfigError("programs of a model are run on Linux only", where="sandbox", got=sys.platform)
        if not self._config.allow:
            raise ConfigError(
                "running model-generated programs on this machine is not allowed",
                where="sandbox",
                expected="allow: true",
                got="allow: false",
                fix="set allow where the machine holds nothing that a program must not reach, "
                "or leave out the tasks that run programs",
            )

    def run(self, program: str) -> ProgramResult:
        """Run one program; see ``run_many``."""
        return self.run_many([program])[0]

    def run_many(self, programs: Sequence[str]) -> list[ProgramResult]:
        """Run Python programs, several at once; results in order.

        Raises:
            ConfigError: programs may not run.
        """
        self.check_allowed()
        with ThreadPoolExecutor(self._config.num_workers) as pool:
            return list(pool.map(self._run, programs))

    def _run(self, program: str) -> ProgramResult:
        result = self._run_in(self._isolation, program)
        if result.outcome == "refused" and self._config.isolation == "best":
            self._isolation = "limits"
            result = self._run_in("limits", program)
        return result

    def _run_in(self, isolation: Isolation, program: str) -> ProgramResult:
        request = {**dataclasses.asdict(self._config), "program": program, "isolation": isolation}
        request["packages"] = [os.path.abspath(folder) for folder in self._config.packages]
        with (
            _empty_folder() as folder,
            subprocess.Popen(
                [sys.executable, "-I", "-S", _SUPERVISOR],
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=subprocess.PIPE,
                cwd=folder,
                env=dict(self._config.environment),
                start_new_session=True,
            ) as supervisor,
        ):
            try:
                report, errors = supervisor.communicate(
                    json.dumps(request).encode(), timeout=self._config.wall_seconds + _GRACE_SECONDS
                )
            except subprocess.TimeoutExpired:  # the program stopped its supervisor
                supervisor.kill()
                return ProgramResult(outcome="timeout", isolation=isolation)
            finally:
                supervisor.terminate()  # in case of an error here; it ends the program first
        if supervisor.returncode < 0:
            return ProgramResult(outcome="failed", error="it killed its supervisor", isolation=isolation)
        if supervisor.returncode:
            reason = errors.decode(errors="replace").strip().rpartition("\n")[2]
            return ProgramResult(outcome="refused", error=reason, isolation=isolation)
        return ProgramResult(**json.loads(report), isolation=isolation)


@contextlib.contextmanager
def _empty_folder() -> Iterator[str]:
    path = tempfile.mkdtemp(prefix="tokenmill-program-")
    try:
        yield path
    finally:
        try:
            os.rmdir(path)
        except OSError:  # not empty: may lack permissions, or be nested too deeply for shutil.rmtree
            subprocess.run(["chmod", "-R", "u+rwX", path], check=False, stderr=subprocess.DEVNULL)
            subprocess.run(["rm", "-rf", "--", path], check=False)
