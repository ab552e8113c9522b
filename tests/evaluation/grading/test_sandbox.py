"""Tests of the sandbox for generated programs, with and without namespaces: limits, isolation, cleanup."""

import dataclasses
import functools
import os
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import time
import uuid
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from public_python import python_for_all

import tokenmill
from tokenmill.errors import ConfigError
from tokenmill.evaluation.grading.confinement import find_landlock_abi
from tokenmill.evaluation.grading.sandbox import Isolation, Sandbox, SandboxConfig

pytestmark = pytest.mark.skipif(not sys.platform.startswith("linux"), reason="programs run on Linux only")
MakeSandbox = Callable[..., Sandbox]


@functools.cache
def can_make_namespaces() -> bool:
    """Whether util-linux can, which knows nothing of the sandbox."""
    as_user = ["--map-root-user"] if os.getuid() else []
    mount = ["mount", "-t", "tmpfs", "none", tempfile.gettempdir()]
    command = ["unshare", *as_user, "--mount", "--net", "--pid", "--fork", *mount]
    return bool(shutil.which("unshare")) and subprocess.run(command, check=False).returncode == 0


def best_without_namespaces() -> str:
    return "landlock" if find_landlock_abi() else "seccomp"


@pytest.fixture(params=["namespaces", "landlock", "limits"])
def isolation(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Isolation:
    if request.param == "namespaces":
        if not can_make_namespaces():
            pytest.skip("this kernel gives this user no namespaces")
        return "namespaces"
    if request.param == "landlock" and not find_landlock_abi():
        pytest.skip("this kernel has no Landlock")
    if os.getuid() == 0:
        monkeypatch.setattr(sys, "executable", python_for_all())
    return request.param


@pytest.fixture
def mark() -> str:
    """Name and value of a variable by which a test's programs are found."""
    return uuid.uuid4().hex


@pytest.fixture
def make(isolation: Isolation, mark: str) -> MakeSandbox:
    """A sandbox with small limits."""
    small: dict[str, Any] = {
        "cpu_seconds": 1,
        "wall_seconds": 60.0,
        "memory_bytes": 256 << 20,
        "file_bytes": 1 << 20,
        "num_processes": 6,
        "output_bytes": 100,
        "environment": {"MARK": mark},
    }
    return lambda **limits: Sandbox(SandboxConfig(allow=True, isolation=isolation, **(small | limits)))


def marked(mark: str) -> list[int]:
    """Processes that run with a mark in their environment."""
    found = []
    for folder in Path("/proc").glob("[0-9]*"):
        try:
            if f"MARK={mark}".encode() in (folder / "environ").read_bytes():
                found.append(int(folder.name))
        except OSError:  # it ended, or belongs to another user
            continue
    return found


def test_sandbox_refuses_to_run_programs_unless_explicitly_allowed() -> None:
    with pytest.raises(ConfigError, match=r"running model-generated programs(.|\n)*allow: true"):
        Sandbox(SandboxConfig()).run("pass")


@pytest.mark.parametrize("limit", ["cpu_seconds", "memory_bytes", "num_workers", "wall_seconds"])
def test_sandbox_config_rejects_a_resource_limit_of_zero(limit: str) -> None:
    with pytest.raises(ConfigError, match=f"out of range(.|\n)*{limit}"):
        dataclasses.replace(SandboxConfig(), **{limit: 0})  # type: ignore[arg-type]


def test_sandbox_runs_a_program_in_the_strongest_available_isolation() -> None:
    result = Sandbox(SandboxConfig(allow=True)).run("print('hello')")
    assert (result.outcome, result.output, result.error) == ("passed", "hello\n", "")
    assert result.isolation == ("namespaces" if can_make_namespaces() else best_without_namespaces())


ENDS = {
    "import re, math, typing, dataclasses": ("passed", ""),
    "assert 1 + 1 == 3, 'a sum\\nof two'": ("failed", "AssertionError: a sum"),
    "input()": ("failed", "EOFError"),
    "while True: pass": ("timeout", ""),
    "import signal; signal.signal(signal.SIGXCPU, signal.SIG_IGN)\nwhile True: pass": ("timeout", ""),
    "hog = bytearray(1 << 30)": ("memory", "MemoryError"),
    "hog = []\nwhile True: hog.append(bytes(100_000))": ("memory", "MemoryError"),
    "import os\nwhile True: os.fork()": ("failed", "BlockingIOError"),
    "open('large', 'wb').write(bytes(2 << 20))": ("failed", "OSError: [Errno 27]"),
    "kept = [open('/dev/null') for _ in range(100)]": ("failed", "OSError: [Errno 24]"),
    "while True: print('x' * 1000)": ("failed", "OSError: [Errno 27]"),
    "import resource; resource.setrlimit(resource.RLIMIT_CORE, (1, 1))": ("failed", "ValueError"),
    "import os; os.setuid(0)": ("failed", ""),
    # before the test that ends each of them
    "import os; os._exit(0)": ("failed", "ended before its last test, exit code 0"),
    "raise SystemExit(0)": ("failed", "SystemExit: 0"),
    "import os\nif os.fork(): os.wait(); os._exit(0)": ("failed", "ended before its last test, exit code 0"),
    "import os\nfor file in range(5): os.write(file, b'passed') if file else None\nos._exit(0)": (
        "failed",
        "",
    ),
    "import os; os.execv('/bin/true', ['true'])": ("failed", "ended before its last test, exit code 0"),
    "import os; os.kill(os.getpid(), 11)": ("failed", "ended before its last test, exit code 139"),
}


@pytest.mark.slow_except("namespaces")
def test_sandbox_reports_the_outcome_and_error_for_each_way_a_program_can_end(
    make: MakeSandbox, mark: str, isolation: Isolation
) -> None:
    results = make().run_many([f"{program}\nassert True" for program in ENDS])
    for (program, (outcome, error)), result in zip(ENDS.items(), results, strict=True):
        assert (result.outcome, result.isolation) == (outcome, isolation), (program, result)
        assert result.error.startswith(error), program
        assert len(result.output) <= 100
    assert marked(mark) == []


def test_sleeping_program_times_out_at_the_sandbox_wall_clock_limit(make: MakeSandbox) -> None:
    assert make(wall_seconds=0.5).run("import time; time.sleep(60)").outcome == "timeout"


def test_sandboxed_program_does_not_inherit_the_callers_environment_variables(
    make: MakeSandbox, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("SANDBOX_TEST_TOKEN", "a secret")
    result = make(output_bytes=10_000).run("import os; print(*sorted(os.environ))")
    own = ["LC_CTYPE", "MARK", "OMP_NUM_THREADS", "PYTHONHASHSEED", "PYTHONPATH", "TMPDIR"]
    assert result.output.split() == own


def test_sandboxed_programs_have_deterministic_set_ordering(make: MakeSandbox) -> None:
    first, second = make().run_many(["print({str(number) for number in range(20)})"] * 2)
    assert first.output == second.output != ""


LEAVES_A_DAEMON = """
import os, time
if not os.fork():
    os.setsid()
    if not os.fork():
        time.sleep(600)
    os._exit(0)
os.wait()
"""


def test_daemon_started_by_a_sandboxed_program_ends_with_the_program(make: MakeSandbox, mark: str) -> None:
    assert make().run(LEAVES_A_DAEMON).outcome == "passed"
    assert marked(mark) == []


def test_sandbox_keeps_working_after_a_program_tries_to_kill_its_parent(
    make: MakeSandbox, mark: str, isolation: Isolation
) -> None:
    program = """
import os
try:
    os.kill(os.getppid(), 9)
except PermissionError:
    pass
"""
    sandbox = make()
    mine = isolation == "limits" and os.getuid()  # only then does the parent belong to the program's user
    assert sandbox.run(program).outcome == ("failed" if mine else "passed")
    wait_for(lambda: not marked(mark))
    assert sandbox.run("pass").outcome == "passed"


def test_sandboxed_program_ends_when_the_calling_process_is_killed(
    isolation: Isolation, mark: str, tmp_path: Path
) -> None:
    script = f"""
import sys, tempfile
tempfile.tempdir = {str(tmp_path)!r}  # a process that is killed leaves its folder
sys.path.insert(0, {str(Path(tokenmill.__file__).parents[1])!r})
from tokenmill.evaluation.grading.sandbox import Sandbox, SandboxConfig
config = SandboxConfig(
    allow=True, isolation={isolation!r}, wall_seconds=120, environment={{"MARK": {mark!r}}}
)
Sandbox(config).run({LEAVES_A_DAEMON + "time.sleep(600)"!r})
"""
    with subprocess.Popen([sys.executable, "-c", script]) as asker:
        wait_for(lambda: len(marked(mark)) >= 3)  # supervisor, program and daemon
        asker.send_signal(signal.SIGKILL)
    wait_for(lambda: not marked(mark))


def wait_for(condition: Callable[[], bool], seconds: float = 30) -> None:
    end = time.monotonic() + seconds
    while not condition():
        assert time.monotonic() < end
        time.sleep(0.05)


def test_sandbox_working_folder_starts_empty_and_is_removed_afterwards(
    make: MakeSandbox, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    folder = tmp_path / "a folder"
    folder.mkdir()
    monkeypatch.setattr(tempfile, "tempdir", str(folder))
    program = """
import os
assert os.listdir(".") == []
os.mkdir("shut")
open("shut/file", "w").close()
os.chmod("shut", 0)
for _ in range(50):
    os.mkdir("deep")
    os.chdir("deep")
"""
    assert make().run(program).error == ""
    assert list(folder.iterdir()) == []


def test_sandbox_blocks_network_access_unless_isolation_is_limits_only(
    make: MakeSandbox, isolation: Isolation
) -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        program = f"import socket; socket.create_connection({server.getsockname()!r}, timeout=5)"
        result = make().run(program)
    # with limits alone the same program gets through: the server does answer
    assert result.outcome == ("passed" if isolation == "limits" else "failed"), result


@pytest.mark.parametrize("isolation", ["namespaces"], indirect=True)
def test_sandbox_hides_host_files_and_processes_and_makes_system_folders_read_only(
    make: MakeSandbox, tmp_path: Path, isolation: Isolation
) -> None:
    (tmp_path / "mine").write_text("private")
    program = f"""
import os, sys
assert not os.path.exists({str(tmp_path)!r})
assert not os.path.exists("/proc/1") and not os.path.exists("/etc/passwd") and not os.path.exists("/home")
assert os.getpid() < 10
for folder in ("/usr", sys.prefix):
    try:
        open(folder + "/written by a test", "w")
    except OSError:
        continue
    raise AssertionError(folder)
"""
    assert make().run(program).error == ""
    assert not Path("/usr/written by a test").exists()


@pytest.mark.parametrize("isolation", ["namespaces"], indirect=True)
def test_configured_packages_are_importable_but_read_only_in_the_sandbox(
    make: MakeSandbox, tmp_path: Path, isolation: Isolation
) -> None:
    (tmp_path / "shown_package.py").write_text("answer = 42")
    (tmp_path / "shown_package.py").chmod(0o666)
    program = """
import shown_package
assert shown_package.answer == 42
try:
    open(shown_package.__file__, "w")
except OSError as error:
    assert "Read-only" in str(error)
else:
    raise AssertionError("written")
"""
    assert make().run(program).error.startswith("ModuleNotFoundError")
    tmp_path.chmod(0o755)
    before = os.umask(0o077)  # as on many clusters
    try:
        assert make(packages=(str(tmp_path),)).run(program).error == ""
    finally:
        os.umask(before)


@pytest.mark.skipif(os.getuid() != 0 or not shutil.which("setpriv"), reason="takes a right away from root")
def test_sandbox_falls_back_to_landlock_unless_namespaces_are_required(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    weak = tmp_path / "python"
    drop = "--bounding-set=-sys_admin --inh-caps=-sys_admin"
    weak.write_text(f'#!/bin/sh\nexec setpriv {drop} {python_for_all()} "$@"\n')
    weak.chmod(0o755)
    monkeypatch.setattr(sys, "executable", str(weak))
    result = Sandbox(SandboxConfig(allow=True)).run("pass")
    expected = ("passed", "landlock") if find_landlock_abi() else ("refused", "namespaces")
    assert (result.outcome, result.isolation) == expected
    result = Sandbox(SandboxConfig(allow=True, isolation="namespaces")).run("pass")
    assert (result.outcome, result.error) == ("refused", "[Errno 1] unshare: Operation not permitted")
