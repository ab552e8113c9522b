"""Operating system calls that differ between Linux and macOS: cores, processes, memory and files.

These functions spare their callers from testing the platform. Processes and network addresses come from
psutil. What psutil does not report comes from ``/proc`` on Linux, and from sysctl(3) on macOS. Functions
marked "Linux only" have no macOS equivalent.

psutil and ctypes are imported inside the functions, since every task imports this module.
"""

import contextlib
import errno
import fcntl
import os
import resource
import signal
import threading
import time
from collections.abc import Callable
from typing import Any, NamedTuple, TypeVar

T = TypeVar("T")

IS_MACOS = os.uname().sysname == "Darwin"
IS_WSL = "microsoft" in os.uname().release.lower()
CAN_FORK = not IS_MACOS
"""Whether a forked child may run without exec. On macOS, system libraries crash in such a child."""
LOOPBACK_INTERFACE = "lo0" if IS_MACOS else "lo"
MEMORY_FOLDERS = () if IS_MACOS else ("/dev/shm",)  # noqa: S108 - callers make private files in it
"""Folders whose files are held in memory."""
KERNEL_FOLDERS = ("/proc/", "/sys/", "/dev/")
"""Folders whose files the kernel provides."""
IPV4_SOCKET_TABLE = "/proc/net/tcp"
"""The file that lists the TCP sockets of IPv4 with their owners. Linux only."""
IPV6_SOCKET_TABLE = "/proc/net/tcp6"
LOOKUP_FLAG = getattr(os, "O_PATH", os.O_RDONLY)
"""Flag for opening a path only to look it up.

``O_PATH`` needs no permission to list a folder, and sends no open request to a file server.
"""

_PR_SET_PDEATHSIG = 1
_PR_SET_CHILD_SUBREAPER = 36
_PF_FORKNOEXEC = 0x40
"""The flag in ``/proc/PID/stat`` of a process that has forked, and has not called exec."""
_RLIMIT_LOCKS = 10
_F_GETPATH = 50
_MAX_PATH_BYTES = 1024
"""MAXPATHLEN of macOS, the size of the buffer that ``F_GETPATH`` fills."""
_MAX_OPEN_FILES = 10240
"""OPEN_MAX of macOS, above which its setrlimit(2) may refuse."""
_PARENT_POLL_SECONDS = 0.5
# Positions in the result of ``_read_stat_fields``. See proc(5).
_STAT_STATE = 0
_STAT_FLAGS = 6
_STAT_START_TIME = 19
_DEAD_STATES = "ZX"


def count_cores() -> int:
    """Return the number of cores that this process may use."""
    if hasattr(os, "sched_getaffinity"):
        return len(os.sched_getaffinity(0))
    return os.cpu_count() or 1


def read_allowed_cores() -> set[int]:
    """Return the cores on which this thread may run. The set is empty if the system does not say."""
    return os.sched_getaffinity(0) if hasattr(os, "sched_getaffinity") else set()


def set_allowed_cores(cores: set[int]) -> None:
    """Restrict all threads of this process to some cores. Later threads and child processes inherit them."""
    import psutil

    for thread in psutil.Process().threads():
        with contextlib.suppress(OSError):  # the thread has ended, or a sandbox forbids the call
            os.sched_setaffinity(thread.id, cores)


def read_device_cores(pci_address: str) -> set[int]:
    """Return the cores near a PCI device such as 0000:dc:00.0. The set is empty if they are unknown."""
    # The mask is hexadecimal, with a comma after every 32 cores.
    mask = int(_read_text(f"/sys/bus/pci/devices/{pci_address}/local_cpus").replace(",", "") or "0", 16)
    return {core for core in range(mask.bit_length()) if mask >> core & 1}


def read_core_quota() -> int:
    """Return a container's CPU quota in whole cores (at least 1), or 0 if there is no quota."""
    fields = _read_text("/sys/fs/cgroup/cpu.max").split()
    if not fields:  # version 1 of cgroups
        fields = [_read_text(f"/sys/fs/cgroup/cpu/cpu.cfs_{name}_us").strip() for name in ("quota", "period")]
    if len(fields) != 2 or not all(map(str.isdigit, fields)):
        return 0
    return max(1, int(fields[0]) // int(fields[1]))


def read_processor_name() -> str:
    """Return the model of the processor, or else its architecture."""
    if IS_MACOS:
        name = _read_sysctl("machdep.cpu.brand_string")
    else:
        name = _read_field("/proc/cpuinfo", "model name")
    return name or os.uname().machine


def read_nvidia_driver() -> str:
    """Return the version line of the NVIDIA driver, or an empty string if there is no driver."""
    return _read_field("/proc/driver/nvidia/version", "NVRM version")


def read_queued_seconds() -> float:
    """Return the time that this thread has spent waiting for a core, or 0 if it is not reported."""
    fields = _read_text("/proc/thread-self/schedstat").split()
    return int(fields[1]) / 1e9 if len(fields) > 1 else 0.0


def machine_id() -> str:
    """Return an ID that is equal for processes that can check each other's PIDs.

    On Linux it consists of the boot ID and the PID namespace.
    """
    if IS_MACOS:
        # The boot time would not work as an ID, because it shifts whenever the clock is set.
        return _read_sysctl("kern.bootsessionuuid") or os.uname().nodename
    boot_id = _read_text("/proc/sys/kernel/random/boot_id").strip()
    if boot_id:
        with contextlib.suppress(OSError):
            return f"{boot_id}:{os.readlink('/proc/self/ns/pid')}"
    return os.uname().nodename


def start_time(pid: int) -> str:
    """Return a string that identifies a process's start, to tell it from a later one with its PID.

    The string is empty if the process has ended. Leases and driver locks store it, so it must not shift when
    the clock is set, as psutil's ``create_time`` does. On Linux it is the start in clock ticks since boot.
    """
    if IS_MACOS:
        # The hash covers the PID and the start time, and survives a change of the clock.
        return _ask_process(pid, lambda process: "" if _is_zombie(process) else str(hash(process)), "")
    fields = _read_stat_fields(pid)
    is_alive = len(fields) > _STAT_START_TIME and fields[_STAT_STATE] not in _DEAD_STATES
    return fields[_STAT_START_TIME] if is_alive else ""


def is_main_thread() -> bool:
    """Return whether this is the main thread, which alone may set signal handlers and replace streams."""
    return threading.current_thread() is threading.main_thread()


def end_with_parent(parent: int) -> None:
    """Make this process exit when its parent, with PID ``parent``, dies.

    On Linux the kernel does this. On macOS a thread polls, which is delayed while native code holds the GIL.
    """
    if IS_MACOS:
        threading.Thread(target=_watch_parent, args=[parent], name="parent-watch", daemon=True).start()
        return
    import ctypes

    ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, ctypes.c_ulong(signal.SIGKILL))
    if os.getppid() != parent:  # the parent died before the prctl call
        os._exit(1)


def _watch_parent(parent: int) -> None:
    while os.getppid() == parent:
        time.sleep(_PARENT_POLL_SECONDS)
    os._exit(1)


def set_process_tag(tag: int) -> None:
    """Tag this process with a number below 2**63, which its future descendants inherit (Linux only).

    The tag is stored as the soft ``RLIMIT_LOCKS``, which has had no effect since Linux 2.4.25 (see
    getrlimit(2)). Unlike a parent PID, a process group or an environment variable, it survives a daemon's
    forks, ``setsid`` and ``env -i``.
    """
    if not IS_MACOS and resource.getrlimit(_RLIMIT_LOCKS)[1] == resource.RLIM_INFINITY:
        resource.setrlimit(_RLIMIT_LOCKS, (tag, resource.RLIM_INFINITY))


def read_process_tag(pid: int) -> int:
    """Return a process's tag from ``set_process_tag``, or -1 if it has none or is another user's."""
    try:
        return -1 if IS_MACOS else resource.prlimit(pid, _RLIMIT_LOCKS)[0]
    except OSError:
        return -1


def kill_group(group: int) -> None:
    """Kill any remaining processes of a process group that this process has started."""
    with contextlib.suppress(ProcessLookupError, PermissionError):  # macOS refuses a group of zombies
        os.killpg(group, signal.SIGKILL)


def max_rss_bytes(who: int = resource.RUSAGE_SELF) -> int:
    """Return ``ru_maxrss`` of getrusage(2) in bytes. Linux reports it in KiB, and macOS in bytes."""
    unit = 1 if IS_MACOS else 1024
    return resource.getrusage(who).ru_maxrss * unit


def peak_rss_bytes() -> int:
    """Return the peak resident memory of this process in bytes.

    ``ru_maxrss`` is only the fallback, because on Linux a process inherits it from its parent.
    """
    peak = _read_field("/proc/self/status", "VmHWM")
    return int(peak.split()[0]) * 1024 if peak else max_rss_bytes()


def read_private_bytes() -> int:
    """Return ``read_process_bytes`` of this process."""
    return read_process_bytes(os.getpid())


def read_process_bytes(pid: int) -> int:
    """Return a process's resident memory in bytes, or 0 if unknown.

    On Linux, memory-mapped files and shared memory are not counted.
    """
    memory = _ask_process(pid, lambda process: process.memory_info(), None)
    return 0 if memory is None else int(memory.rss - getattr(memory, "shared", 0))


def evict_from_page_cache(descriptor: int, end: int) -> None:
    """Free the cached pages of a file's first ``end`` bytes (Linux only).

    Changed pages stay, but begin to be written. This does not wait for the disk, and loses no data: see
    POSIX_FADV_DONTNEED in posix_fadvise(2). It is only advice, so a file system may refuse it.
    """
    if not IS_MACOS:
        with contextlib.suppress(OSError):
            os.posix_fadvise(descriptor, 0, end, os.POSIX_FADV_DONTNEED)


def read_shared_bytes(pid: int) -> int:
    """Return a process's resident shared memory, including mapped tmpfs files (Linux only)."""
    return 1024 * int(_read_field(f"/proc/{pid}/status", "RssShmem").removesuffix("kB") or 0)


def read_proportional_bytes(pid: int) -> int:
    """Return a process's proportional set size (PSS), which divides shared pages among their users.

    This is slow, because the kernel walks all of the process's pages.
    """
    sizes = _read_numbers(f"/proc/{pid}/smaps_rollup")
    resident = read_process_bytes(pid) + read_shared_bytes(pid)
    if "Pss" not in sizes:
        return resident
    # Older kernels report only the total Pss, which includes mapped files.
    return min(resident, 1024 * (sizes.get("Pss_Anon", sizes["Pss"]) + sizes.get("Pss_Shmem", 0)))


def find_memory_cgroup(root: str = "") -> tuple[int, str] | None:
    """Return the lowest cgroup memory limit within this SLURM job, as (bytes, cgroup folder).

    If several cgroups have that limit, the outermost is returned. Returns None if there is no limit.
    """
    limits = []
    for line in _read_text(f"{root}/proc/self/cgroup").splitlines():
        _, controller, group = line.split(":", 2)
        if controller not in ("", "memory"):
            continue
        # The controller is "memory" in version 1 of cgroups, and empty in version 2.
        limit_file = "memory.limit_in_bytes" if controller else "memory.max"
        folder = f"{root}/sys/fs/cgroup/{controller}"
        parts = group.split("/")
        is_in_job = group == "/"  # a container with its own namespace sees no other job
        # Walk down from the root cgroup to that of this process.
        for part, child in zip(parts, [*parts[1:], ""], strict=True):
            folder = os.path.join(folder, part)
            # The job's cgroup is the one that holds its steps. The cgroups above it count other jobs too.
            is_in_job = is_in_job or part.startswith("job_") or child.startswith("step_")
            limit = _read_text(f"{folder}/{limit_file}").strip() if is_in_job else ""
            if limit.isdigit():
                limits.append((int(limit), folder))
    return min(limits, default=None)


def read_cgroup_bytes(folder: str) -> int:
    """Return the memory use of a cgroup and its descendants in bytes, without the page cache."""
    sizes = _read_numbers(f"{folder}/memory.stat")
    names = ("total_rss", "total_shmem") if "total_rss" in sizes else ("anon", "shmem")  # version 1 or 2
    return sum(sizes.get(name, 0) for name in names)


def read_physical_bytes() -> int:
    """Return the bytes of physical memory that this machine has."""
    return os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")


def read_available_bytes() -> int | None:
    """Return the bytes of memory that this job can still use on this machine, or None if unknown."""
    available_kib = _read_numbers("/proc/meminfo").get("MemAvailable")
    sizes = [] if available_kib is None else [1024 * available_kib]
    if cgroup := find_memory_cgroup():
        limit_bytes, folder = cgroup
        sizes.append(limit_bytes - read_cgroup_bytes(folder))
    return min(sizes, default=None)


def list_processes() -> list[int]:
    """Return the PIDs of all visible processes."""
    import psutil

    return list(psutil.pids())


class ProcessFacts(NamedTuple):
    """The parent PID, process group and session of a running process."""

    parent: int
    group: int
    session: int


def describe_processes() -> dict[int, ProcessFacts]:
    """Return the facts about every visible process by PID, leaving out zombies."""
    described = {pid: _ask_process(pid, _describe_process, None) for pid in list_processes()}
    return {pid: facts for pid, facts in described.items() if facts is not None}


def _describe_process(process: Any) -> ProcessFacts | None:
    """Return the facts about a ``psutil.Process``, or None for a zombie."""
    with process.oneshot():
        if _is_zombie(process):
            return None
        return ProcessFacts(process.ppid(), os.getpgid(process.pid), os.getsid(process.pid))


def is_fork(pid: int) -> bool:
    """Return whether a process was forked without exec, as the workers of a DataLoader are (Linux only)."""
    fields = _read_stat_fields(pid)
    return bool(fields) and bool(int(fields[_STAT_FLAGS]) & _PF_FORKNOEXEC)


def read_process_name(pid: int) -> str:
    """Return a process's short name, as shown by ``top``, or "" if the process has ended."""
    return _ask_process(pid, lambda process: str(process.name()), "")


def read_cpu_seconds(pid: int) -> float:
    """Return the CPU time that a process has used, or 0 if the process has ended."""
    times = _ask_process(pid, lambda process: process.cpu_times(), None)
    return 0.0 if times is None else float(times.user + times.system)


def read_command_line(pid: int) -> str:
    """Return a process's arguments joined by spaces, or "" if they cannot be read."""
    return _ask_process(pid, lambda process: " ".join(process.cmdline()), "")


def adopt_orphans(*, is_on: bool) -> None:
    """Set whether this process, instead of init, adopts its orphaned descendants (Linux only)."""
    import ctypes

    if not IS_MACOS:
        ctypes.CDLL(None).prctl(_PR_SET_CHILD_SUBREAPER, ctypes.c_ulong(is_on))


def find_ended_child() -> int:
    """Return the PID of a child that has exited, without reaping it.

    Returns 0 if no child has exited, and always on macOS.

    Raises:
        ChildProcessError: this process has no children.
    """
    if IS_MACOS:
        return 0
    ended = os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT)
    return ended.si_pid if ended else 0


def is_signal_pending(pid: int, number: int) -> bool:
    """Return whether a process has a pending signal, sent but blocked so far (Linux only)."""
    mask = _read_field(f"/proc/{pid}/status", "ShdPnd")
    return bool(int(mask or "0", 16) >> (number - 1) & 1)


def set_process_name(name: str) -> None:
    """Set the process name that ``top`` shows, which is cut to 15 bytes (Linux only)."""
    with contextlib.suppress(OSError), open("/proc/self/comm", "wb") as file:
        file.write(os.fsencode(name))


def list_other_threads() -> list[str]:
    """Return the names of all threads except the main thread, including native ones (Linux only)."""
    thread_ids = (name for name in os.listdir("/proc/self/task") if int(name) != os.getpid())
    names = (_read_text(f"/proc/self/task/{thread_id}/comm").strip() for thread_id in thread_ids)
    return [name for name in names if name]


def list_open_paths() -> list[str]:
    """Return the paths of the files and devices that this process has open (Linux only)."""
    paths = []
    for name in os.listdir("/proc/self/fd"):
        with contextlib.suppress(OSError):  # the listing's own descriptor is closed by now
            paths.append(os.readlink(f"/proc/self/fd/{name}"))
    return paths


def read_parent(pid: int) -> int:
    """Return a process's parent PID, or 0 if unknown."""
    return _ask_process(pid, lambda process: int(process.ppid()), 0)


def count_oom_kills() -> int:
    """Return the number of OOM kills on this machine since boot, in any cgroup (Linux only)."""
    words = _read_text("/proc/vmstat").partition("oom_kill ")[2].split()
    return int(words[0]) if words else 0


def allow_usual_open_files() -> None:
    """Raise macOS's default limit of 256 open files, since jobs rely on Linux's usual 1,024."""
    if IS_MACOS:
        allow_open_files(_MAX_OPEN_FILES)


def allow_open_files(count: int) -> None:
    """Raise the soft limit on open files to ``count``, as far as the hard limit allows."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    wanted = count if hard == resource.RLIM_INFINITY else min(hard, count)
    if soft != resource.RLIM_INFINITY and soft < wanted:
        resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))


def descriptor_path(descriptor: int) -> str:
    """Return a path that reopens a file descriptor's file, even after the file is unlinked.

    On macOS, opening it duplicates the descriptor, so both share their offset and locks. See fd(4).
    """
    return f"/dev/fd/{descriptor}" if IS_MACOS else f"/proc/self/fd/{descriptor}"


def find_opened_path(descriptor: int) -> str:
    """Return the kernel's path of an open file, or an empty string on Linux without ``/proc``."""
    if IS_MACOS:
        answer = fcntl.fcntl(descriptor, _F_GETPATH, bytes(_MAX_PATH_BYTES))
        return os.fsdecode(answer.partition(b"\0")[0])
    try:
        return os.readlink(descriptor_path(descriptor))
    except FileNotFoundError:
        return ""


def spell_as_stored(folder: str) -> str:
    """Return a folder's path with the letter case stored on disk, as ``find_opened_path`` gives it.

    This matters on macOS, where paths are case-insensitive.
    """
    if not IS_MACOS or not os.access(folder, os.R_OK):
        return folder
    descriptor = os.open(folder, os.O_RDONLY)
    try:
        return find_opened_path(descriptor)
    finally:
        os.close(descriptor)


def forbids_programs(folder: str) -> bool:
    """Return whether a folder is mounted with ``noexec``. Always False on macOS."""
    return bool(os.statvfs(folder).f_flag & getattr(os, "ST_NOEXEC", 0))


def is_fuse(device: int) -> bool:
    """Return whether the ``st_dev`` number ``device`` belongs to a FUSE file system (Linux only)."""
    # In a line of mountinfo, field 2 is "major:minor", and the file system type follows " - ".
    mounts = _read_text("/proc/self/mountinfo").split("\n")
    numbers = [line.split()[2] for line in mounts if " - fuse" in line]
    return bool(numbers) and f"{os.major(device)}:{os.minor(device)}" in numbers


def is_local_disk(device: int) -> bool:
    """Return whether ``device`` is known to be a local file system, which no other machine changes."""
    number = f"{os.major(device)}:{os.minor(device)}"
    mounts = [
        line for line in _read_text("/proc/self/mountinfo").split("\n") if line.split()[2:3] == [number]
    ]
    file_system_types = {line.partition(" - ")[2].partition(" ")[0] for line in mounts}
    return bool(file_system_types & {"ext4", "xfs", "btrfs", "zfs", "f2fs", "tmpfs", "overlay"})


def allocate(descriptor: int, num_bytes: int) -> None:
    """Preallocate disk space for a file, if supported. Raises OSError if there is too little space."""
    try:
        if hasattr(os, "posix_fallocate"):  # macOS lacks it
            os.posix_fallocate(descriptor, 0, num_bytes)
    except OSError as error:
        if error.errno not in (errno.EINVAL, errno.EOPNOTSUPP):
            raise


def is_in_memory(path: str) -> bool:
    """Return whether a path, which need not exist, is on tmpfs or ramfs (Linux only)."""
    folder = f"{os.path.realpath(path)}/"
    mounts = filter(None, _read_text("/proc/self/mountinfo").split("\n"))
    # Map each mount point to its file system type. The longest mount point above the path applies.
    types = {f"{line.split()[4].rstrip('/')}/": line.partition(" - ")[2].split()[0] for line in mounts}
    mount_point = max(filter(folder.startswith, types), key=len, default="")
    return types.get(mount_point) in ("tmpfs", "ramfs")


def list_interface_ips() -> list[tuple[str, str]]:
    """Return the IPv4 and IPv6 addresses of the interfaces that have a link, as (interface, address)."""
    import socket

    import psutil

    running = {name for name, stats in psutil.net_if_stats().items() if stats.isup}
    return [
        (name, address.address)
        for name, addresses in psutil.net_if_addrs().items()
        if name.partition(":")[0] in running  # an alias such as eth0:1 has the link of eth0
        for address in addresses
        if address.family in (socket.AF_INET, socket.AF_INET6)
    ]


def _ask_process(pid: int, read: Callable[[Any], T], default: T) -> T:
    """Call ``read`` with a ``psutil.Process``, or return ``default`` if it has ended or is hidden."""
    import psutil

    try:
        return read(psutil.Process(pid))
    except (psutil.Error, OSError):
        return default


def _is_zombie(process: Any) -> bool:
    """Return whether a ``psutil.Process`` has exited, and only waits to be reaped."""
    return process.status() in ("zombie", "dead")


def _read_text(path: str) -> str:
    """Return the text of a file in ``/proc`` or ``/sys``, or "" if it cannot be read."""
    try:
        with open(path, "rb", buffering=0) as file:
            return file.read().decode(errors="replace")
    except OSError:
        return ""


def _read_stat_fields(pid: int) -> list[str]:
    """Return the fields of ``/proc/PID/stat`` after the process's name, or none if it cannot be read."""
    return _read_text(f"/proc/{pid}/stat").rpartition(")")[2].split()


def _read_field(path: str, name: str) -> str:
    """Return the value of a file's first ``name: value`` line, or "" if there is none."""
    line = _read_text(path).partition(name)[2].partition("\n")[0]
    return line.partition(":")[2].strip()


def _read_numbers(path: str) -> dict[str, int]:
    """Parse a file's ``name number`` or ``name: number unit`` lines into a dict."""
    rows = map(str.split, _read_text(path).splitlines())
    return {row[0].rstrip(":"): int(row[1]) for row in rows if len(row) > 1 and row[1].isdigit()}


def _read_sysctl(name: str) -> str:
    """Return the value of a macOS sysctl string, or "" if it does not exist."""
    import ctypes

    value = ctypes.create_string_buffer(256)
    size = ctypes.c_size_t(len(value))
    failed = ctypes.CDLL(None).sysctlbyname(
        name.encode(), value, ctypes.byref(size), None, ctypes.c_size_t(0)
    )
    return "" if failed else value.value.decode()


def use_batch_scheduling() -> None:
    """On Linux, make the main thread and the threads that it starts later wake up less eagerly.

    They then do not preempt other threads, and their timeouts may expire up to 0.1 s late.
    """
    if hasattr(os, "SCHED_BATCH"):
        with contextlib.suppress(OSError):  # a sandbox may forbid the call
            os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))
        with contextlib.suppress(OSError), open("/proc/self/timerslack_ns", "w", encoding="ascii") as file:
            file.write("100000000")
