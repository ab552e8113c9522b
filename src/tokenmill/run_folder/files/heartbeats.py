"""Read and write the heartbeat files of a job's tasks.

Each file has one *sender*: a single task, or a worker pool that writes for all the workers on its node::

    heartbeats/<launch>/7.json          the heartbeat of task 7
    heartbeats/<launch>/128.pool.json   the heartbeats of the pool whose first worker is task 128

``run_folder.leases`` decides from these files whether a task is alive.
"""

from collections.abc import Iterable, Mapping, Sequence
from typing import Any, NamedTuple

from tokenmill import storage
from tokenmill.errors import InputError
from tokenmill.run_folder.files.layout import FileLayout, number_of

POOL_ENDING = ".pool.json"


class HeartbeatSender(NamedTuple):
    """The writer of one heartbeat file: a task, or a worker pool identified by its first task."""

    first_task: int
    is_pool: bool = False


def unpack_heartbeats(content: Mapping[str, Any]) -> list[dict[str, Any]]:
    """Return the heartbeat of each task in the content of a task's or a pool's heartbeat file."""
    if "workers" not in content:
        return [dict(content)]
    return [{**content["node"], **worker} for worker in content["workers"]]


class HeartbeatFiles:
    """Reads and writes the files in a job's folder ``heartbeats/``."""

    def __init__(self, layout: FileLayout) -> None:
        self._layout = layout
        self._pools: dict[tuple[str, int], HeartbeatSender] = {}
        """Launch and task -> its pool, for the files that have been read."""

    def locate(self, launch: str, sender: HeartbeatSender) -> str:
        """Return the URL of a sender's file."""
        folder = f"heartbeats/{launch}"
        if sender.is_pool:
            return storage.join(self._layout.url, folder, f"{sender.first_task}{POOL_ENDING}")
        return storage.join(self._layout.url, self._layout.path(folder, f"{sender.first_task}.json"))

    def write_pool(self, launch: str, node: Mapping[str, Any], workers: Sequence[Mapping[str, Any]]) -> None:
        """Write the heartbeats of a pool's workers; ``node`` has the keys that they share."""
        url = self.locate(launch, HeartbeatSender(workers[0]["task"], is_pool=True))
        storage.write_atomic(url, storage.dump_json({"node": node, "workers": workers}), durable=False)

    def list_senders(self, launch: str) -> list[HeartbeatSender]:
        """Return the senders of a launch, in order of their tasks."""
        paths = self._layout.paths(f"heartbeats/{launch}")
        return sorted(HeartbeatSender(number_of(path), path.endswith(POOL_ENDING)) for path in paths)

    def read(self, launch: str, senders: Iterable[HeartbeatSender]) -> dict[int, dict[str, Any]]:
        """Return the last heartbeats in the files of the given senders, by task index."""
        found = {}
        for sender in senders:
            for heartbeat in self._read_file(self.locate(launch, sender)):
                found[heartbeat["task"]] = heartbeat
                if sender.is_pool:
                    self._pools[launch, heartbeat["task"]] = sender
        return found

    def read_task(self, launch: str, task: int) -> dict[str, Any] | None:
        """Return a task's last heartbeat, from its own file or its pool's. None if there is none."""
        found = self.read(launch, [self.find_sender(launch, task)])
        if not found and storage.is_local(self._layout.url):  # pools need a file system
            found = self.read(launch, [sender for sender in self.list_senders(launch) if sender.is_pool])
        return found.get(task)

    def find_sender(self, launch: str, task: int) -> HeartbeatSender:
        """Return the worker pool that writes a task's heartbeat, or else the task itself.

        A task's pool is known only after this object has read the pool's file.
        """
        return self._pools.get((launch, task), HeartbeatSender(task))

    def _read_file(self, url: str) -> list[dict[str, Any]]:
        try:
            return unpack_heartbeats(storage.read_json(url))
        except InputError:
            if not storage.exists(url):  # the file is not written yet, or was folded into an archive
                return []
        # The file exists now, so it may have appeared after the failed read. Try once more.
        return unpack_heartbeats(storage.read_json(url))
