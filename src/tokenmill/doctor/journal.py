"""Record the results of the doctor's checks on one rank.

Every check runs inside ``CheckJournal.check``. The journal rewrites the rank's file whenever a check starts
or ends, so after a hang or a crash the file still shows which check was running. ``doctor.evidence`` reads
the files of all ranks.
"""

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

CheckResult = dict[str, Any]
"""The measurements of one check, by name.

``raised`` holds the message of an exception. ``error`` is the deviation from the reference, and ``tolerance``
is the largest deviation that passes.
"""
_MAX_ERROR = 1e30
"""Replaces NaN and infinity, which JSON cannot hold."""
_MAX_CHARACTERS = 400
"""Length at which the message of a recorded exception is cut off."""
_PEER_SECONDS = 3.0
"""Delay after a fatal error, so that other ranks can record it too before an exit ends the gang."""


@dataclass(kw_only=True)
class RankRecord:
    """The results of all checks that one rank has run so far."""

    rank: int
    node: str
    """Name of the rank's node, as the scheduler knows it."""
    current: str = ""
    """The check that is running. Empty between checks, such as while the rank waits for other ranks."""
    checks: dict[str, CheckResult] = field(default_factory=dict)
    """The result of each finished check, keyed by ``group/name``, in the order in which they ran."""

    def group(self, group: str) -> dict[str, CheckResult]:
        """Return the results of the checks in ``group``, keyed by the name without the group prefix."""
        prefix = f"{group}/"
        return {
            key.removeprefix(prefix): result for key, result in self.checks.items() if key.startswith(prefix)
        }

    def value(self, check: str, key: str) -> Any:
        """Return the measurement ``key`` of a check, or None if this rank did not record it."""
        return self.checks.get(check, {}).get(key)


class CheckJournal:
    """Wraps each check of one rank, and keeps the rank's ``record`` up to date in the job folder."""

    def __init__(self, task: Task) -> None:
        self._task = task
        self.record = RankRecord(rank=task.rank, node=variable("SLURMD_NODENAME") or socket.gethostname())

    @contextlib.contextmanager
    def check(self, name: str, *, is_fatal: bool = False) -> Iterator[CheckResult]:
        """Run the ``with`` block as one check, and record its measurements or its exception.

        The block adds its measurements to the yielded dictionary.

        Args:
            name: the check's name, as ``group/name``.
            is_fatal: re-raise an exception and so end the gang. Use it when later checks or other ranks
                depend on this check.
        """
        if self._task.stop_requested():
            raise TaskStopped
        result: CheckResult = {}
        self._task.tell(name)
        self._write(name)
        try:
            yield result
        except (GangError, TaskStopped):  # a lost peer or a stop request is not a failure of this check
            raise
        except Exception as error:
            lines = f"{type(error).__name__}: {error}".splitlines()
            message = "; ".join(line.strip() for line in lines if line)
            result["raised"] = self._task.redact(message)[:_MAX_CHARACTERS]
            if is_fatal:
                self._finish(name, result | {"is_fatal": True})
                time.sleep(_PEER_SECONDS if self._task.world_size > 1 else 0)
                raise
            self._task.log.error("%s", traceback.format_exc())
        self._finish(name, result)

    def dump(self) -> bytes:
        """Return the rank's record as JSON, with the checks in the order in which they ran."""
        return json.dumps(asdict(self.record)).encode()

    def _finish(self, name: str, result: CheckResult) -> None:
        self.record.checks[name] = result
        self._write("")
        self._task.log.info("%s: %s", name, result)

    def _write(self, current: str) -> None:
        """Write the rank's file, with ``current`` as the name of the running check, or "" for none."""
        self.record.current = current
        url = storage.join(_folder(self._task.job_url, self._task.attempt), f"{self._task.rank}.json")
        storage.write_atomic(url, self.dump(), durable=False)


def _folder(job_url: str, attempt: str) -> str:
    return storage.join(job_url, "journals", attempt)


def read_records(job_url: str, attempt: str) -> list[RankRecord]:
    """Read the records of all ranks that started their checks in ``attempt``, sorted by rank."""
    folder = _folder(job_url, attempt)
    urls = [storage.join(folder, name) for name in storage.list_names(folder)]
    return sorted((RankRecord(**storage.read_json(url)) for url in urls), key=lambda record: record.rank)


def error_of(*deviations: float) -> float:
    """Return the largest deviation as a finite number that JSON can hold.

    NaN and infinity become a huge number that exceeds any tolerance.

    >>> error_of(0.1, 0.3), error_of(0.1, float("nan"))
    (0.3, 1e+30)
    """
    return max(deviation if math.isfinite(deviation) else _MAX_ERROR for deviation in deviations)
