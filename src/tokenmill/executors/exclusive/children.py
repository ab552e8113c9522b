"""Find and kill the child processes that an attempt at a shard has started.

In a job that writes outside its run folder, leftover children must be gone before the shard is retried. Each
child inherits a numeric tag (see ``system.set_process_tag``). The tag's high bits are a key that identifies
the task, and its low bits are the shard.
"""

import contextlib
import hashlib
import os
import signal
import sys
import threading
import time
from collections.abc import Collection, Iterator

from tokenmill.base import system
from tokenmill.base.internals import warn_of_fallback

_SHARD_BITS = 22
_KEY_BYTES = 5
_EXIT_SECONDS = 5.0
"""Time to wait for killed processes. One that takes longer is stuck in the kernel, and runs no user code."""
_tags: list[int] = []
"""The tags of the attempts that this process is running."""


def make_key(job_url: str, launch: str, task: int) -> int:
    """Return the number that identifies a task or a rank in the tags of its processes."""
    digest = hashlib.sha256(os.fsencode(f"{job_url} {launch} {task}")).digest()
    return int.from_bytes(b"\1" + digest[:_KEY_BYTES])  # the leading byte keeps the key from being 0


def has_foreign_threads() -> bool:
    """Return whether another thread of this process runs code that is not tokenmill's."""
    other_threads = set(threading.enumerate()) - {threading.current_thread()}
    # A thread's code is its target function, or else the ``run`` method of its own class.
    targets = (getattr(thread, "_target", None) or thread for thread in other_threads)
    return not all(str(getattr(target, "__module__", "")).startswith("tokenmill.") for target in targets)


@contextlib.contextmanager
def owning_children(key: int, shard: int) -> Iterator[None]:
    """Tag the processes that the block starts, and kill them if it fails or is interrupted."""
    pid = os.getpid()
    previous_tag = system.read_process_tag(pid)
    tag = (key << _SHARD_BITS) + shard % 2**_SHARD_BITS
    system.set_process_tag(tag)
    _tags.append(tag)
    try:
        yield
    except BaseException:
        if os.getpid() == pid:  # a forked child that leaves the block must not kill its siblings
            kill_children([key], shard)
        raise
    finally:
        _tags.remove(tag)
        system.set_process_tag(previous_tag)


def find_attempt_tag() -> int | None:
    """Return the tag that this process's children inherit, or None outside of ``owning_children``."""
    return _tags[-1] if _tags else None


def kill_children(keys: Collection[int], shard: int | None = None) -> None:
    """Kill this machine's processes that are tagged with one of ``keys``, and wait until they are gone.

    If ``shard`` is given, only the processes of that shard are killed.
    """
    spared = _list_spared()

    def is_child(pid: int) -> bool:
        key, tagged_shard = divmod(system.read_process_tag(pid), 2**_SHARD_BITS)
        is_tagged = key in keys and (shard is None or tagged_shard == shard % 2**_SHARD_BITS)
        return is_tagged and pid not in spared and bool(system.start_time(pid))

    # Repeat until none is found, since a process may start another before it is killed.
    deadline = time.monotonic() + _EXIT_SECONDS
    while time.monotonic() < deadline:
        found = list(filter(is_child, system.list_processes()))
        if not found:
            break
        for pid in found:
            with contextlib.suppress(ProcessLookupError, PermissionError):
                os.kill(pid, signal.SIGKILL)
        time.sleep(0.01)


def _list_spared() -> set[int | None]:
    """Return the pids not to kill: this process, its ``Pool`` workers and multiprocessing's helpers.

    A killed worker keeps the lock of its ``Pool``, whose cleanup would then block this process for ever.
    multiprocessing has no public list of its helper processes, so private attributes are read.
    """
    spared: set[int | None] = {os.getpid()}
    if pool := sys.modules.get("multiprocessing.pool"):
        children = pool.get_context("spawn").active_children()
        spared |= {child.pid for child in children if child.daemon}
    try:
        if tracker := sys.modules.get("multiprocessing.resource_tracker"):
            spared.add(tracker._resource_tracker._pid)
        if server := sys.modules.get("multiprocessing.forkserver"):
            spared.add(server._forkserver._forkserver_pid)
    except AttributeError as error:  # multiprocessing starts a killed helper again when it needs one
        warn_of_fallback(f"multiprocessing.{error.name}")
    return spared
