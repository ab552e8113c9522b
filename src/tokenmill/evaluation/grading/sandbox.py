"""A sandbox for model-generated programs. It is disabled unless the caller allows it.

    programs ──run_many──▶ for each a process, an empty folder and limits ──▶ results, in order

Coding benchmarks, rewards and tools run programs here. An *isolation* is the set of kernel features that
confines a program. The table lists them from strongest to weakest, and ``docs/reference/security.md`` has the
details::

                    outside files   network   outside processes
    namespaces      closed          closed    closed
    landlock        closed          closed    closed              Landlock and seccomp
    landlock-only   partly closed   open      partly closed
    seccomp         open            closed    partly closed
    limits          open            open      open

By default only the first two are used, and a node with neither runs no program. The user must name a weaker
one. Each process chooses its isolation once, by trying an empty program, so that neither a later failure nor
a generated program can weaken it.

If root runs the sandbox, programs run as an unused user, and otherwise as you. Every isolation is only as
safe as the kernel, so use a virtual machine for programs that may attack it. Memory and CPU time are limited
per process, and the number of processes is limited too.

A program shares its interpreter with the tests that follow it. Exiting early does not pass them, but a
program written to deceive them can. The sandbox is meant for programs like those of HumanEval (Chen et al.,
arXiv 2107.03374).
"""

import contextlib
import dataclasses
import errno
import functools
import json
import logging
import os
import subprocess
import sys
import tempfile
import threading
import time
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Literal

from tokenmill.config.values import check_range
from tokenmill.errors import ConfigError
from tokenmill.evaluation.grading import confinement

Outcome = Literal["passed", "failed", "timeout", "memory", "refused"]
Isolation = Literal["namespaces", "landlock", "landlock-only", "seccomp", "limits"]
IsolationChoice = Literal["confined", Isolation]

_CONFINING: tuple[Isolation, ...] = ("namespaces", "landlock")
"""The isolations that close outside files, the network and outside processes, strongest first."""
_REFUSED = "refused"
"""The key under which ``record_isolations`` counts the programs that did not run."""
_UNAVAILABLE = (
    *(errno.EPERM, errno.EACCES, errno.EROFS),  # forbidden by the site or the container
    *(errno.ENOSYS, errno.EINVAL, errno.EOPNOTSUPP, errno.ENODEV, errno.ENOENT),  # not in this kernel
    *(errno.ENOSPC, errno.EUSERS, errno.E2BIG),  # user.max_*_namespaces is 0, or the nesting is too deep
)
"""Errors that mean that a node lacks an isolation, unlike a shortage of processes or memory."""
_PAUSES_SECONDS = (0.0, 0.05, 0.25)
"""The pause before each attempt to start a program."""

_SUPERVISOR = Path(__file__).resolve().with_name("sandbox_supervisor.py")
_GRACE_SECONDS = 60
"""Allowance for starting and stopping the supervisor on a busy machine."""

_log = logging.getLogger(__name__)
_lock = threading.Lock()
_chosen: dict[tuple[str, str], Isolation] = {}
"""The isolation that this process has chosen, by Python interpreter and ``isolation`` option."""
_recordings: dict[int, Counter[str]] = {}
"""The counters of the active ``record_isolations`` blocks."""
_last_refusal: "list[ProgramResult]" = []
"""The result of the last program that was refused, if any."""


@dataclass(frozen=True, kw_only=True)
class SandboxConfig:
    """Permission and limits for running generated code.

    Raises:
        ConfigError: a limit is not positive.
    """

    allow: bool = False
    """Permission to run model-generated programs on this machine."""
    isolation: IsolationChoice = "confined"
    """The kernel isolation under which programs run.

    ``confined`` takes the strongest that the node supports, and refuses to run if it would leave files or the
    network open. Any other value selects exactly that isolation.
    """
    cpu_seconds: int = 5
    """CPU time limit of a program. Unlike wall time, it does not depend on the machine's load."""
    wall_seconds: float = 30.0
    """Wall-clock timeout, for programs that sleep or block."""
    memory_bytes: int = 1 << 30
    """Maximum address space of each process."""
    file_bytes: int = 16 << 20
    """Maximum size of one file, and of a program's printed output."""
    folder_bytes: int = 64 << 20
    """Maximum size of all of a program's files together. Applies only with ``namespaces``."""
    num_processes: int = 16
    """Maximum number of processes and threads of a program."""
    num_open_files: int = 64
    """Maximum number of open files of each process."""
    output_bytes: int = 10_000
    """Bytes kept from the start of a program's output."""
    num_workers: int = 2
    """Number of programs that run at once."""
    packages: tuple[str, ...] = ()
    """Folders with packages that programs may import in addition to the standard library."""
    environment: Mapping[str, str] = field(default_factory=dict)
    """Environment variables of the programs. None are inherited from the job."""

    def __post_init__(self) -> None:
        check_range(self, "cpu_seconds", "wall_seconds", above=0)
        check_range(self, "memory_bytes", "file_bytes", "folder_bytes", "output_bytes", above=0)
        check_range(self, "num_processes", "num_open_files", "num_workers", above=0)


@dataclass(frozen=True, kw_only=True)
class ProgramResult:
    """Result of running a program."""

    outcome: Outcome
    """The way in which the program ended.

    ``passed`` means that it ran to completion, ``timeout`` and ``memory`` that it exceeded a limit, and
    ``refused`` that the sandbox did not run it.
    """
    error: str = ""
    """The program's error as one line, or the reason why it was refused."""
    output: str = ""
    """The start of the program's printed output."""
    isolation: Isolation
    """Isolation that was used."""


class Sandbox:
    """Runs Python source code, each program in isolation."""

    def __init__(self, config: SandboxConfig) -> None:
        self._config = config

    @property
    def config(self) -> SandboxConfig:
        """The sandbox's permission and limits."""
        return self._config

    def check_allowed(self) -> None:
        """Check that programs are allowed to run.

        Raises:
            ConfigError: ``allow`` is off, or this machine does not run Linux.
        """
        if not sys.platform.startswith("linux"):
            raise ConfigError(
                "model-generated programs can be run on Linux only", where="sandbox", got=sys.platform
            )
        if not self._config.allow:
            raise ConfigError(
                "running model-generated programs on this machine is not allowed",
                where="sandbox",
                expected="allow: true",
                got="allow: false",
                fix="set allow to true only on a machine where untrusted programs can reach nothing "
                "sensitive, or remove the tasks that run programs",
            )

    def find_isolation(self) -> Isolation:
        """Return the isolation that programs get on this machine.

        Raises:
            ConfigError: programs may not run, or cannot with the isolation that the config asks for.
        """
        self.check_allowed()
        trial = self._choose()
        if trial.outcome == "refused":
            raise refusal_error(trial)
        return trial.isolation

    def is_confined(self) -> bool:
        """Return whether programs can run here without access to outside files and to the network."""
        try:
            return self.find_isolation() in _CONFINING
        except ConfigError:
            return False

    def run(self, program: str) -> ProgramResult:
        """Run one program; see ``run_many``."""
        return self.run_many([program])[0]

    def run_many(self, programs: Sequence[str]) -> list[ProgramResult]:
        """Run Python programs, several at once, and return their results in order.

        Raises:
            ConfigError: programs are not allowed to run.
        """
        self.check_allowed()
        results = self._run_all(programs)
        refusals = [result for result in results if result.outcome == "refused"]
        with _lock:
            for counts in _recordings.values():
                counts.update(
                    _REFUSED if result.outcome == "refused" else result.isolation for result in results
                )
            if refusals:
                _last_refusal[:] = refusals[-1:]
        for refusal in refusals:
            _warn_once(f"the sandbox refused to run a program: {refusal.error}")
        return results

    def _run_all(self, programs: Sequence[str]) -> list[ProgramResult]:
        """Run the programs in parallel under the configured isolation, which is chosen first if needed."""
        requested = self._config.isolation
        if requested == "confined":
            trial = self._choose()
            if trial.outcome == "refused":
                return [trial] * len(programs)
            isolation = trial.isolation
        else:
            isolation = requested
        with ThreadPoolExecutor(self._config.num_workers) as pool:
            return list(pool.map(functools.partial(self._run, isolation), programs))

    def _choose(self) -> ProgramResult:
        """Find the strongest accepted isolation that works here, by running an empty program in each.

        Returns a passed result with that isolation, or a refusal with the reasons.
        """
        requested = self._config.isolation
        key = (sys.executable, requested)
        # With the default limits, the choice depends on the node alone.
        trial_sandbox = Sandbox(SandboxConfig(allow=True, environment=self._config.environment))
        candidates: Sequence[Any] = _CONFINING if requested == "confined" else (requested,)
        reasons = []
        with _lock:
            if key in _chosen:
                return ProgramResult(outcome="passed", isolation=_chosen[key])
            for isolation in candidates:
                trial = trial_sandbox._run(isolation, "")
                if trial.outcome == "passed":
                    _chosen[key] = isolation
                    return trial
                reasons.append(f"{isolation}: {trial.error or trial.outcome} {trial.output}".strip())
                # Try a weaker isolation only if the node lacks this one, not after a temporary failure.
                if not any(f"[Errno {number}]" in trial.error for number in _UNAVAILABLE):
                    break
        return ProgramResult(outcome="refused", error="; ".join(reasons), isolation=candidates[0])

    def _run(self, isolation: Isolation, program: str) -> ProgramResult:
        """Run one program. If it does not start, retry with the same isolation."""
        try:
            rules = _build_confinement(isolation)
        except OSError as error:
            return ProgramResult(outcome="refused", error=str(error), isolation=isolation)
        for seconds in _PAUSES_SECONDS:
            time.sleep(seconds)
            result = self._run_in(isolation, program, rules)
            if result.outcome != "refused":
                break
        return result

    def _run_in(self, isolation: Isolation, program: str, rules: Mapping[str, Any]) -> ProgramResult:
        """Run one program through a ``sandbox_supervisor`` process, in a new empty folder."""
        request = {**dataclasses.asdict(self._config), **rules, "program": program, "isolation": isolation}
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
                supervisor.terminate()  # after an error here, the supervisor kills the program and exits
        if supervisor.returncode < 0:  # ended by a signal
            return ProgramResult(outcome="failed", error="it killed its supervisor", isolation=isolation)
        if supervisor.returncode:  # the supervisor itself failed, and its last line of errors says why
            reason = errors.decode(errors="replace").strip().rpartition("\n")[2]
            return ProgramResult(outcome="refused", error=reason, isolation=isolation)
        return ProgramResult(**json.loads(report), isolation=isolation)


def _build_confinement(isolation: Isolation) -> dict[str, Any]:
    """Return the ``landlock`` and ``seccomp`` entries of the supervisor's request.

    Raises ``OSError`` if this machine lacks a feature that the isolation needs.
    """
    rules: dict[str, Any] = {}
    abi = 0
    if isolation in ("landlock", "landlock-only"):
        abi = confinement.find_landlock_abi()
        if not abi:
            raise OSError(errno.ENOSYS, "the kernel has no Landlock, or has it switched off")
        rules["landlock"] = confinement.build_ruleset(abi)
    if isolation in ("landlock", "seccomp"):
        machine = confinement.find_machine()
        if machine not in confinement.ARCHITECTURES:
            raise OSError(errno.ENOSYS, f"tokenmill has no seccomp filter for {machine}")
        rules["seccomp"] = confinement.build_filter(machine, abi)
    return rules


def refusal_error(result: ProgramResult) -> ConfigError:
    """Return the error for a program that was refused."""
    return ConfigError(
        "a program cannot be run in the sandbox",
        where="sandbox",
        got=result.error,
        fix="use nodes with user namespaces or Landlock (tokenmill doctor shows them), or let programs "
        "reach your files with --isolation seccomp (in a config: sandbox.isolation); if you run as root, "
        "install Python where every user can start it",
    )


@functools.cache
def _warn_once(text: str) -> None:
    _log.warning("%s", text)


@contextlib.contextmanager
def record_isolations() -> Iterator[Counter[str]]:
    """Count the programs that any sandbox of this process runs within the block, by isolation.

    Raises:
        ConfigError: the sandbox has refused a program, and the block has ignored that.
    """
    counts = Counter[str]()
    with _lock:
        _recordings[id(counts)] = counts
    try:
        yield counts
    finally:
        with _lock:
            del _recordings[id(counts)]
    if counts[_REFUSED]:
        raise refusal_error(_last_refusal[0])


def check_no_refusals() -> None:
    """Raise ``ConfigError`` if the sandbox has refused a program within an active ``record_isolations``.

    A user's tool or reward may treat a refusal like the output of a program. A training calls this before it
    learns from such rewards.
    """
    with _lock:
        if any(counts[_REFUSED] for counts in _recordings.values()):
            raise refusal_error(_last_refusal[0])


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
