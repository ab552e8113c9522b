"""The sandbox's subprocess, which isolates one program, waits for it, and reports the outcome.

    sandbox ──request──▶ supervisor ──▶ init ──▶ program    request and report: JSON on stdin and stdout
            ◀──report──      └─ kills remaining processes

This file runs as a script, without the package and without the caller's environment. With namespaces
(unshare(2)), init is PID 1 inside them. It builds the root file system that the program sees, and no process
outlives it. Without namespaces there is no init. The supervisor then adopts the program's orphans
(PR_SET_CHILD_SUBREAPER, prctl(2)) and kills them, and the program's process applies the Landlock rights and
the seccomp filter of the request (see ``confinement``). If any step fails, the program is not run.

A program passes only if it runs to its end. The bootstrap code then writes a random token to a status file,
so exiting early with code 0 does not count.
"""

import contextlib
import ctypes
import json
import os
import resource
import signal
import struct
import sys
import time
from collections.abc import Callable, Iterator
from typing import Any, NoReturn

# CLONE_NEW* of sched.h
_MOUNTS = 0x20000
_IPC = 0x8000000
_USERS = 0x10000000
_PROCESSES = 0x20000000
_NETWORK = 0x40000000
# MS_* of sys/mount.h
_READ_ONLY = 1
_NO_SETUID = 2
_NO_DEVICES = 4
_NO_PROGRAMS = 8
_REMOUNT = 32
_BIND = 1 << 12
_RECURSIVE = 1 << 14
_PRIVATE = 1 << 18
# PR_SET_* of sys/prctl.h
_DEATH_SIGNAL = 1
_SUBREAPER = 36
_NO_NEW_PRIVILEGES = 38
_SECCOMP = 22
_FILTER_MODE = 2
_MFD_CLOEXEC = 1  # linux/memfd.h
# linux/landlock.h, and the numbers of its calls, which libc does not wrap
_LANDLOCK_CALLS = {"create_ruleset": 444, "add_rule": 445, "restrict_self": 446}
_EXECUTE = 1
_WRITE_FILE = 2
_READ_FILE = 4
_READ_FOLDER = 8
_PATH_BENEATH = 1

_SYSTEM = ("/bin", "/lib", "/lib32", "/lib64", "/sbin", "/usr", "/nix/store", "/gnu/store")
_SYSTEM_FILES = ("/etc/ld.so.cache", "/dev/null", "/dev/zero", "/dev/random", "/dev/urandom")
_FOLDER = "/program"
_MAX_FILES = 10_000
_FIRST_UID = 2_000_000_000
"""UIDs from here on are unassigned; see "Users, Groups, UIDs and GIDs on systemd Systems"."""
_NOBODY = 65534
_SIGNALS = (signal.SIGCHLD, signal.SIGTERM)
_TOKEN_BYTES = 32
_MAX_ERROR_BYTES = 1000

BOOT = """
import os, sys, types
def run(order, status, token_bytes):
    read, write, exit_now, me = os.pread, os.pwrite, os._exit, os.getpid()
    spare = bytearray(1 << 20)  # reserve, so that running out of memory can be reported
    module = sys.modules["program"] = types.ModuleType("program")
    try:
        text = read(order, os.fstat(order).st_size, token_bytes).decode()
        exec(compile(text, "program", "exec"), module.__dict__)
        message = read(order, token_bytes, 0)
    except MemoryError:
        del spare
        message = b"MemoryError"
    except BaseException as error:
        message = f"{type(error).__name__}: {error}".removesuffix(": ").encode(errors="replace")
    if os.getpid() == me:  # not a fork of the program
        write(status, message, 0)
    try:
        sys.stdout.flush()
    finally:
        exit_now(0)
run(*map(int, sys.argv[1:]))
"""
"""Bootstrap code of the program's interpreter. It reads the success token only after the program ends."""

_libc = ctypes.CDLL(None, use_errno=True)


def _call(name: str, *arguments: int | str | bytes) -> None:
    """Call a libc function, and raise ``OSError`` unless it returns 0."""
    plain = [ctypes.c_ulong(value) if isinstance(value, int) else os.fsencode(value) for value in arguments]
    if getattr(_libc, name)(*plain):
        number = ctypes.get_errno()
        raise OSError(number, f"{name}: {os.strerror(number)}")


class SandboxSupervisor:
    """Runs the program of a request under its limits.

    Args:
        order: ``program``, ``isolation``, the limits of ``sandbox.SandboxConfig``, and optionally
            ``landlock`` and ``seccomp``.
    """

    def __init__(self, order: dict[str, Any]) -> None:
        self._request = order
        self._uses_namespaces = order["isolation"] == "namespaces"
        self._python = os.path.realpath(sys.executable)
        self._user = os.getuid() or _unused_uid()  # root's programs run as another user
        self._num_tasks = _num_tasks(self._user)
        self._token = os.urandom(_TOKEN_BYTES // 2).hex().encode()
        # The processes communicate through four in-memory files.
        self._program = _open_memory_file("program")  # the success token, followed by the source code
        self._status = _open_memory_file("status")  # the token after a success, or the program's error
        self._output = _open_memory_file("output")  # the program's stdout and stderr
        self._setup_error = _open_memory_file("setup_error")  # the reason why the program could not start
        with open(self._program, "wb", closefd=False) as file:
            file.write(self._token + order["program"].encode(errors="replace"))

    def run(self) -> dict[str, str]:
        """Run the program and return ``outcome``, ``error`` and ``output``."""
        try:
            if self._uses_namespaces:
                _enter_namespaces()
            else:
                _call("prctl", _SUBREAPER, 1, 0, 0, 0)
        except OSError as error:
            return {"outcome": "refused", "error": str(error), "output": ""}
        child = self._fork(self._run_init if self._uses_namespaces else self._exec_program)
        ended_in_time = _wait_for_exit(child, self._request["wall_seconds"])

        # Kill whatever still runs. The child is not reaped yet, so its PID cannot have been reused.
        for kill in (os.killpg, os.kill):
            with contextlib.suppress(ProcessLookupError):
                kill(child, signal.SIGKILL)
        _, wait_status, usage = os.wait4(child, 0)
        _kill_orphans()

        cpu_exceeded = usage.ru_utime + usage.ru_stime >= self._request["cpu_seconds"]
        outcome, reason = self._classify(_shell_exit_code(wait_status), cpu_exceeded or not ended_in_time)
        output = os.pread(self._output, self._request["output_bytes"], 0)
        return {"outcome": outcome, "error": reason, "output": output.decode(errors="replace")}

    def _classify(self, code: int, timed_out: bool) -> tuple[str, str]:
        """Return the outcome and the error text, given a shell-style exit code (128 + signal number)."""
        status = os.pread(self._status, _MAX_ERROR_BYTES, 0)
        setup_error = os.pread(self._setup_error, _MAX_ERROR_BYTES, 0)
        message = status.decode(errors="replace").partition("\n")[0]
        if setup_error:
            return "refused", setup_error.decode()
        if status == self._token:
            return "passed", ""
        if code == 128 + signal.SIGXCPU or (code == 128 + signal.SIGKILL and timed_out):
            return "timeout", ""
        if message == "MemoryError":
            return "memory", message
        return "failed", message or f"ended before its last test, exit code {code}"

    def _fork(self, work: Callable[[], NoReturn]) -> int:
        """Run ``work`` in a child process, and return its PID. An exception there becomes a setup error."""
        child = os.fork()
        if child:
            return child
        try:
            os.setsid()
            work()
        except Exception as error:
            os.write(self._setup_error, f"{type(error).__name__}: {error}".encode())
        finally:
            os._exit(1)  # never continue as a second supervisor

    def _run_init(self) -> NoReturn:
        """Act as PID 1 of the namespaces. When this process exits, the kernel kills all others in them."""
        _call("prctl", _DEATH_SIGNAL, signal.SIGKILL, 0, 0, 0)
        _build_root(os.getcwd(), self._request)
        program_pid = self._fork(self._exec_program)
        # As PID 1, this process also reaps the program's orphans.
        ended_pid = 0
        while ended_pid != program_pid:
            ended_pid, wait_status = os.wait()
        os._exit(_shell_exit_code(wait_status))

    def _exec_program(self) -> NoReturn:
        """Apply the limits, drop root's privileges, and exec the program's interpreter."""
        _call("prctl", _NO_NEW_PRIVILEGES, 1, 0, 0, 0)
        if "landlock" in self._request:
            _restrict_files([self._python, *_readable_paths(self._request)], **self._request["landlock"])
        self._set_limits()
        if os.getuid() != self._user:
            os.chown(".", self._user, self._user)
            os.setgroups([])
            os.setresgid(*[self._user] * 3)
            os.setresuid(*[self._user] * 3)
        _call("prctl", _DEATH_SIGNAL, signal.SIGKILL, 0, 0, 0)
        signal.pthread_sigmask(signal.SIG_UNBLOCK, _SIGNALS)

        # Connect the standard streams, and pass the two files that `BOOT` uses on to the interpreter.
        os.dup2(os.open("/dev/null", os.O_RDONLY), 0)
        os.dup2(self._output, 1)
        os.dup2(self._output, 2)
        for file in (self._program, self._status):
            os.set_inheritable(file, True)
        environment = {
            "PYTHONHASHSEED": "0",  # makes programs that depend on set order deterministic
            "PYTHONPATH": ":".join(self._request["packages"]),
            "OMP_NUM_THREADS": "1",
            "TMPDIR": os.getcwd(),
            **self._request["environment"],
        }
        boot_arguments = map(str, (self._program, self._status, _TOKEN_BYTES))
        command = [self._python, "-s", "-S", "-P", "-B", "-X", "utf8", "-c", BOOT, *boot_arguments]
        if "seccomp" in self._request:
            _restrict_calls(self._request["seccomp"])
        os.execve(command[0], command, environment)  # noqa: S606 - no shell is wanted

    def _set_limits(self) -> None:
        request = self._request
        for kind, value in (
            (resource.RLIMIT_CORE, 0),
            (resource.RLIMIT_AS, request["memory_bytes"]),
            (resource.RLIMIT_FSIZE, request["file_bytes"]),
            (resource.RLIMIT_NOFILE, request["num_open_files"]),
            (resource.RLIMIT_NPROC, request["num_processes"] + self._num_tasks),
            (resource.RLIMIT_CPU, request["cpu_seconds"]),
        ):
            _, ceiling = resource.getrlimit(kind)
            soft = value if ceiling == resource.RLIM_INFINITY else min(value, ceiling)
            # The hard CPU limit stops programs that ignore the soft limit's signal.
            hard = soft + 1 if kind == resource.RLIMIT_CPU and soft != ceiling else soft
            resource.setrlimit(kind, (soft, hard))


def _shell_exit_code(wait_status: int) -> int:
    """Convert a wait status to an exit code as a shell reports it, with 128 + N for the signal N."""
    code = os.waitstatus_to_exitcode(wait_status)
    return 128 - code if code < 0 else code


def _open_memory_file(name: str) -> int:
    """Create an in-memory file and return its descriptor. conda's Python has no ``os.memfd_create``."""
    descriptor: int = _libc.memfd_create(name.encode(), _MFD_CLOEXEC)
    if descriptor < 0:
        raise OSError(ctypes.get_errno(), f"memfd_create: {os.strerror(ctypes.get_errno())}")
    return descriptor


def _unused_uid() -> int:
    """Return a UID that owns nothing. Each program gets a different one if the UID map allows it."""
    uid = _FIRST_UID + os.getpid()
    with open("/proc/self/uid_map") as file:
        ranges = [tuple(map(int, line.split())) for line in file]
    return uid if any(first <= uid < first + count for first, _, count in ranges) else _NOBODY


def _num_tasks(user: int) -> int:
    """Count a user's running threads, which RLIMIT_NPROC adds to the program's own."""
    num_threads = 0
    for name in filter(str.isdigit, os.listdir("/proc")):
        with contextlib.suppress(OSError):
            if os.stat(f"/proc/{name}").st_uid == user:
                num_threads += len(os.listdir(f"/proc/{name}/task"))
    return num_threads


def _enter_namespaces() -> None:
    """Enter new network, PID, IPC and mount namespaces. Users other than root need a user namespace too."""
    user = os.getuid()
    group = os.getgid()
    _call("unshare", _MOUNTS | _IPC | _PROCESSES | _NETWORK | (_USERS if user else 0))
    if user:
        for name, text in (
            ("setgroups", "deny"),
            ("uid_map", f"{user} {user} 1"),
            ("gid_map", f"{group} {group} 1"),
        ):
            with open(f"/proc/self/{name}", "w") as file:
                file.write(text)


def _build_root(root: str, request: dict[str, Any]) -> None:
    """Chroot into a folder with only the system and Python (read-only) and an empty writable folder."""
    _call("mount", "none", "/", "none", _RECURSIVE | _PRIVATE, "")  # no mount below is seen outside
    os.umask(0o022)  # the program's user must be able to read what root creates here
    size = f"size={request['folder_bytes']},nr_inodes={_MAX_FILES},mode=755"
    _call("mount", "tmpfs", root, "tmpfs", _NO_SETUID | _NO_DEVICES, size)
    for path in _readable_paths(request):
        if not os.path.lexists(root + path):  # not inside a mounted folder; parents sort first
            _bind_mount(path, root + path)
    for path in filter(os.path.islink, _SYSTEM):
        os.symlink(os.readlink(path), root + path)
    # Make the bind mounts read-only, keeping the restrictions that they already have.
    for path in _mounts_below(root):
        existing_flags = os.statvfs(path).f_flag & (_NO_SETUID | _NO_DEVICES | _NO_PROGRAMS)
        _call("mount", "none", path, "none", _REMOUNT | _BIND | _READ_ONLY | existing_flags, "")
    os.mkdir(root + _FOLDER)
    for path in ("/tmp", "/dev/shm"):  # noqa: S108 - the program's own
        if not os.path.exists(root + path):  # Python or a package may be mounted there
            os.symlink(_FOLDER, root + path)
    os.chroot(root)  # a chrooted program cannot create a user namespace to escape with
    os.chdir(_FOLDER)


def _readable_paths(request: dict[str, Any]) -> list[str]:
    """Return the real paths of the system, Python and the packages, sorted."""
    python = (sys.base_prefix, sys.base_exec_prefix, *_libraries())
    wanted = (*_SYSTEM, *_SYSTEM_FILES, *python, *request["packages"])
    return sorted({os.path.realpath(path) for path in wanted if os.path.exists(path)})


def _restrict_files(readable: list[str], rights: int, scopes: int) -> None:
    """Use Landlock to limit this process and its children to ``readable`` and the working folder."""
    # An older kernel accepts the fields that it does not know, as long as they are zero.
    attributes = struct.pack("=QQQ", rights, 0, scopes)
    ruleset = _call_landlock("create_ruleset", attributes, len(attributes), 0)
    granted = dict.fromkeys(readable, _READ_FILE | _EXECUTE)
    for path in filter(os.path.isdir, readable):
        granted[path] |= _READ_FOLDER
    granted |= {"/dev/null": _READ_FILE | _WRITE_FILE, ".": rights}
    for path, access in granted.items():
        file = os.open(path, os.O_PATH)
        _call_landlock("add_rule", ruleset, _PATH_BENEATH, struct.pack("=Qi", access, file), 0)
        os.close(file)
    _call_landlock("restrict_self", ruleset, 0)
    os.close(ruleset)


def _call_landlock(name: str, *arguments: int | bytes) -> int:
    plain = [ctypes.c_long(value) if isinstance(value, int) else value for value in arguments]
    result: int = _libc.syscall(ctypes.c_long(_LANDLOCK_CALLS[name]), *plain)
    if result < 0:
        number = ctypes.get_errno()
        raise OSError(number, f"landlock_{name}: {os.strerror(number)}")
    return result


def _restrict_calls(instructions: list[list[int | str]]) -> None:
    """Install a seccomp filter. The operand ``pid`` is replaced with this process's PID."""
    packed = [
        struct.pack("HBBI", *operation, os.getpid() if operand == "pid" else operand)
        for *operation, operand in instructions
    ]
    code = ctypes.create_string_buffer(b"".join(packed))
    _call("prctl", _SECCOMP, _FILTER_MODE, struct.pack("HP", len(packed), ctypes.addressof(code)), 0, 0)


def _libraries() -> set[str]:
    """Return the folders of the shared libraries that this interpreter has loaded."""
    with open("/proc/self/maps") as file:
        paths = {line.split(maxsplit=5)[-1].strip() for line in file}
    return {os.path.dirname(path) for path in paths if path.startswith("/") and ".so" in path}


def _bind_mount(path: str, target: str) -> None:
    if os.path.isdir(path):
        os.makedirs(target)
    else:
        os.makedirs(os.path.dirname(target), exist_ok=True)
        os.close(os.open(target, os.O_CREAT))
    _call("mount", path, target, "none", _BIND | _RECURSIVE, "")


def _mounts_below(root: str) -> list[str]:
    with open("/proc/self/mountinfo", "rb") as file:
        # spaces and similar characters are escaped in octal
        paths = [line.split()[4].decode("unicode_escape").encode("latin-1") for line in file]
    return [os.fsdecode(path) for path in paths if path.startswith(os.fsencode(root) + b"/")]


def _wait_for_exit(child: int, seconds: float) -> bool:
    """Wait for a child to exit. Returns False after a timeout, or if this process gets SIGTERM."""
    deadline = time.monotonic() + seconds
    while os.waitid(os.P_PID, child, os.WEXITED | os.WNOHANG | os.WNOWAIT) is None:
        info = signal.sigtimedwait(_SIGNALS, max(deadline - time.monotonic(), 0))
        if info is None or info.si_signo == signal.SIGTERM:
            return False
    return True


def _kill_orphans() -> None:
    """Kill what the program left behind, generation by generation, until this process has no child."""
    with contextlib.suppress(ChildProcessError):
        while True:
            while os.waitpid(-1, os.WNOHANG) != (0, 0):  # reap the children that have ended
                pass
            for child in _children():
                os.kill(child, signal.SIGKILL)
            time.sleep(0.001)


def _children() -> Iterator[int]:
    """Yield the PIDs of this process's children."""
    for name in filter(str.isdigit, os.listdir("/proc")):
        with contextlib.suppress(OSError), open(f"/proc/{name}/stat", "rb") as file:
            # The line is "PID (COMMAND) STATE PARENT_PID ...", and the command may contain parentheses.
            parent_pid = int(file.read().rpartition(b")")[2].split()[1])
            if parent_pid == os.getpid():
                yield int(name)


def main() -> None:
    """Read a request from stdin, run its program, and write the report to stdout."""
    signal.pthread_sigmask(signal.SIG_BLOCK, _SIGNALS)  # `_wait_for_exit` receives them with sigtimedwait
    _call("prctl", _DEATH_SIGNAL, signal.SIGTERM, 0, 0, 0)
    json.dump(SandboxSupervisor(json.load(sys.stdin)).run(), sys.stdout)


if __name__ == "__main__":
    main()
