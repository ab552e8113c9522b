"""Inject a fault into the workers of tools.faults.data, at the point that their environment names.

    DATA_FAULTS = {"point": "block", "job": "filter", "name": "gopher_quality", "count": 5,
                   "fault": "kill", "flag": PATH}

The fault happens while the file ``flag`` exists: ``kill`` ends the worker with signal 9 and takes the flag
away; ``kill_all`` ends the driver as well; ``full`` makes each write of the job's data stop half way, as on a
full disk.
"""

import errno
import json
import os
import signal
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from tools.lib import injection

VARIABLE = "DATA_FAULTS"
_WORKERS = ("tokenmill.executors.worker", "multiprocessing.spawn")


class FullFile:
    """A file on a full disk: half of what is written fits."""

    def __init__(self, file: Any) -> None:
        self._file = file

    def write(self, data: Any) -> int:
        """Write half, then raise ENOSPC."""
        self._file.write(bytes(data)[: len(data) // 2])
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    def __getattr__(self, name: str) -> Any:
        return getattr(self._file, name)


class Hook:
    """Injects the fault that ``spec``, the parsed variable, describes."""

    def __init__(self, spec: dict[str, Any]) -> None:
        self.spec, self.seen = spec, 0
        self.flag = Path(spec["flag"])
        self.driver = os.getppid()  # noted in the fork server, since the parent of a worker is its pool

    def is_due(self, point: str, url: str = "", name: str = "") -> bool:
        """Count a visit to a point; returns whether the fault is due."""
        wanted = self.spec
        if point != wanted["point"] or wanted.get("name", name) != name or not self.is_mine(url):
            return False
        self.seen += 1
        return self.seen >= int(wanted.get("count", 1))

    def is_mine(self, url: str) -> bool:
        """Whether a file belongs to the job."""
        return not url or f"/jobs/{self.spec['job']}-" in url

    def kill_once(self) -> None:
        """Kill this process, once over all workers."""
        if not self.spec["fault"].startswith("kill"):
            return
        try:
            self.flag.unlink()
        except FileNotFoundError:
            return
        if self.spec["fault"] == "kill_all":
            injection.act(os.kill, self.driver, signal.SIGKILL)
        injection.act(os.kill, os.getpid(), signal.SIGKILL)
        self.flag.with_name("survived").touch()

    def install(self) -> None:
        """Patch all injection points of this process."""
        from tokenmill import storage
        from tokenmill.data.filters import base

        self._watch_files(storage.OutputFile)
        files: Any = storage
        filter_type: Any = base.Filter
        publish, process = files.publish_once, filter_type.process

        def published(url: str, *args: Any, **values: Any) -> bool:
            is_record = "/done/" in url
            if is_record and self.is_due("before_commit", url):
                self.kill_once()
            result = bool(publish(url, *args, **values))
            if is_record and self.is_due("after_commit", url):
                self.kill_once()
            return result

        def counted(block: Any, documents: Iterator[Any]) -> Iterator[Any]:
            for document in documents:
                if self.is_due("block", name=block.name):
                    self.kill_once()
                yield document

        files.publish_once = published
        filter_type.process = lambda block, documents: process(block, counted(block, documents))

    def _watch_files(self, kind: Any) -> None:
        write, close = kind.write, kind.close

        def watched(file: Any, data: Any) -> int:
            if self.is_due("write", file.url):
                self.kill_once()
                if self.spec["fault"] == "full" and self.flag.exists() and injection.is_on():
                    file._file = FullFile(file._file)
            return int(write(file, data))

        def closed(file: Any) -> None:
            if not file.closed and self.is_due("close", file.url):
                self.kill_once()
            close(file)

        kind.write, kind.close = watched, closed


if VARIABLE in os.environ and any(
    word in Path("/proc/self/cmdline").read_text(errors="replace") for word in _WORKERS
):
    Hook(json.loads(os.environ[VARIABLE])).install()
