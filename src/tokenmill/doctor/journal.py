"""The record of one rank's checks: rewritten whenever one begins or ends, so that it outlives a hang."""

import contextlib
import json
import math
import socket
import time
import traceback
from collections.abc import Iterator
from dataclasses import asdict, dataclass, field
from typing import Any

from tokenmill import storage
from tokenmill.base.environment import variable
from tokenmill.errors import GangError
from tokenmill.run_folder.jobs.job import Task, TaskStopped

__all__ = ["CheckJournal", "CheckResult", "RankRecord", "error_of", "read_records"]

CheckResult = dict[str, Any]
"""Measurements of one check; ``raised`` holds its exception, ``error`` and ``tolerance`` its deviation."""
_MAX_ERROR = 1e30
_MAX_CHARACTERS = 400
_PEER_SECONDS = 3.0
"""Time for other ranks to record the same error before the first to exit ends them all."""


@dataclass(kw_only=True)
class RankRecord:
    """Results of one rank."""

    rank: int
    node: str
    """Name of its node, as the scheduler knows it."""
    current: str = ""
    """Check that has begun and not ended; empty while the rank waits for the others."""
    checks: dict[str, CheckResult] = field(default_factory=dict)
    """``group/name`` -> result, in order."""

    def group(self, group: str) -> dict[str, CheckResult]:
        """Name -> result of the checks of a group."""
        prefix = f"{group}/"
        return {key.removeprefix(prefix): each for key, each in self.checks.items() if key.startswith(prefix)}

    def value(self, check: str, key: str) -> Any:
        """A measurement; None if the rank did not get to it."""
        return self.checks.get(check, {}).get(key)


class CheckJournal:
    """Runs checks and stores the ``record`` of a rank."""

    def __init__(self, task: Task) -> None:
        self._task = task
        self.record = RankRecord(rank=task.rank, node=variable("SLURMD_NODENAME") or socket.gethostname())

    @contextlib.contextmanager
    def check(self, name: str, *, is_fatal: bool = False) -> Iterator[CheckResult]:
        """Record what the block puts into the result, or its exception.

        Args:
            name: ``group/name``.
            is_fatal: the exception ends the gang, since later checks or other ranks depend on this one.
        """
        if self._task.stop_requested():
            raise TaskStopped
        result: CheckResult = {}
        self._task.tell(name)
        self._write(name)
        try:
            yield result
        except (GangError, TaskStopped):  # the cause is elsewhere
            raise
        except Exception as error:
            message = "; ".join(
                line.strip() for line in f"{type(error).__name__}: {error}".splitlines() if line
            )
            result["raised"] = self._task.redact(message)[:_MAX_CHARACTERS]
            if is_fatal:
                self._finish(name, result | {"is_fatal": True})
                time.sleep(_PEER_SECONDS if self._task.world_size > 1 else 0)
                raise
            self._task.log.error("%s", traceback.format_exc())
        self._finish(name, result)

    def dump(self) -> bytes:
        """The record as JSON, with its checks in their order."""
        return json.dumps(asdict(self.record)).encode()

    def _finish(self, name: str, result: CheckResult) -> None:
        self.record.checks[name] = result
        self._write("")
        self._task.log.info("%s: %s", name, result)

    def _write(self, current: str) -> None:
        self.record.current = current
        url = storage.join(_folder(self._task.job_url, self._task.attempt), f"{self._task.rank}.json")
        storage.write_atomic(url, self.dump(), durable=False)


def _folder(job_url: str, attempt: str) -> str:
    return storage.join(job_url, "journals", attempt)


def read_records(job_url: str, attempt: str) -> list[RankRecord]:
    """Records of the ranks of an attempt that began their checks, by rank."""
    folder = _folder(job_url, attempt)
    urls = [storage.join(folder, name) for name in storage.list_names(folder)]
    return sorted((RankRecord(**storage.read_json(url)) for url in urls), key=lambda record: record.rank)


def error_of(*deviations: float) -> float:
    """The largest deviation, as a number that JSON can hold and that exceeds any tolerance for NaN.

    >>> error_of(0.1, 0.3), error_of(0.1, float("nan"))
    (0.3, 1e+30)
    """
    return max(each if math.isfinite(each) else _MAX_ERROR for each in deviations)
