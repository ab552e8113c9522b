"""The driver lock, which allows one driver per run at a time.

A driver calls ``lock_run``, which claims the next epoch, a number that increases with every new driver. The
lock consists of these files in the run folder:

    drivers/000003.json   the claim of epoch 3: the first driver to publish it holds the lock
    driver.json           heartbeat of the current driver
    substitute.json       exists while controller jobs stand in for a driver that has died

A driver that was presumed dead and wakes up finds a higher epoch and stops. Its submissions are harmless,
because only the first commit of a shard counts.

A controller is a driver that runs as a cluster job, and a gate is a controller that only submits work and
exits. Gates and commands with ``--detach`` are "brief": other drivers wait for them instead of failing.
"""

import itertools
import logging
import os
import socket
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from typing import Any

from tokenmill import storage
from tokenmill.base.system import machine_id, start_time
from tokenmill.errors import IdentityError, InputError, StorageError, TokenmillError
from tokenmill.executors.waiting import job_names
from tokenmill.run_folder.files.layout import parse_numbers
from tokenmill.run_folder.reading import DRIVER_SILENCE_SECONDS, driver_of

MAX_BRIEF_SECONDS = 30.0
"""The longest time to wait for a brief driver (a gate, or a command with --detach) to finish."""
HEARTBEAT_SECONDS = 5.0
_FIRST_HEARTBEAT_SECONDS = 2.0
"""Time allowed between a driver's claim and its first heartbeat, during which a folder is synced."""
SILENCE_SECONDS = DRIVER_SILENCE_SECONDS
_log = logging.getLogger("tokenmill.driver")


class TakenOverError(IdentityError):
    """Another driver has taken the run over from this one."""


class OutdatedPlanError(IdentityError):
    """Another driver has worked on the run since the caller read it."""


@dataclass(frozen=True)
class DriverLock:
    """A driver's lock on a run."""

    run_url: str = ""
    """Folder of the run. An empty string disables locking."""
    epoch: int = 0
    """The driver's sequence number in the run, which increases with every new driver."""

    def check(self) -> None:
        """Raise ``IdentityError`` if another driver has taken over."""
        if not self.run_url:
            return
        newest = newest_epoch(self.run_url)
        if newest != self.epoch:
            raise TakenOverError(
                "another driver has taken over this run",
                where=self.run_url,
                expected=f"driver {self.epoch}",
                got=f"driver {newest}",
                fix="nothing is lost: the other driver continues the run; follow it with tokenmill status",
            )


def newest_epoch(run_url: str) -> int:
    """Return the epoch of the run's most recent driver, or 0 if it has had no driver."""
    names = storage.list_names(storage.join(run_url, "drivers"))
    return max(parse_numbers(names, ".json"), default=0)


def find_idle_epoch(run_url: str) -> int:
    """Return the epoch that a caller about to read the run should later pass to ``lock_run`` as ``after``.

    This is normally the newest epoch. While a brief driver (a gate, or a command with ``--detach``) is
    working, it is the epoch before, so that ``lock_run`` refuses. That driver may change the run while
    ``lock_run`` waits for it.
    """
    epoch = newest_epoch(run_url)
    driver = driver_of(run_url) or {}
    return epoch - 1 if driver.get("is_brief") else epoch


def newest_claim(run_url: str) -> dict[str, Any]:
    """Return the record with which the run's newest driver took the lock, or an empty dict if none."""
    epoch = newest_epoch(run_url)
    return dict(storage.read_json(_claim_url(run_url, epoch))) if epoch else {}


def _claim_url(run_url: str, epoch: int) -> str:
    return storage.join(run_url, "drivers", f"{epoch:06d}.json")


def abandoned_lock(run_url: str) -> dict[str, Any] | None:
    """Return the last heartbeat of a driver that is gone without having released its lock, or None."""
    try:
        heartbeat = dict(storage.read_json(storage.join(run_url, "driver.json")))
    except InputError:  # the lock is released
        return None
    return heartbeat if driver_of(run_url) is None else None


def mark_substitute(run_url: str) -> bool:
    """Mark the next controllers as substitutes for a dead driver, which a user's driver may replace.

    Returns False if the supervisor of another gang has already set the mark for the newest driver.
    """
    url = _substitute_url(run_url)
    mark = {"epoch": newest_epoch(run_url)}
    if storage.publish_once(url, storage.dump_json(mark)):
        return True
    if storage.read_json(url) == mark:
        return False
    storage.write_atomic(url, storage.dump_json(mark))
    return True


def _substitute_url(run_url: str) -> str:
    return storage.join(run_url, "substitute.json")


@contextmanager
def lock_run(run_url: str, *, is_brief: bool = False, after: int | None = None) -> Iterator[DriverLock]:
    """Hold the driver lock of a run for the duration of the block.

    A driver on another machine is replaced once its heartbeat has expired. A driver that set ``is_brief``,
    since it only submits and detaches, is waited for. A controller that is only a substitute is replaced at
    once.

    Raises:
        IdentityError: a live driver holds the lock, and is not brief or exceeds ``MAX_BRIEF_SECONDS``.
        OutdatedPlanError: ``after`` is given, and is not the epoch of the last driver.
    """
    is_controller = job_names.is_controller()
    has_substitute = not is_controller and storage.exists(_substitute_url(run_url))
    owner = {
        "host": socket.gethostname(),
        "pid": os.getpid(),
        "started": start_time(os.getpid()),
        "machine": machine_id(),
        "is_brief": is_brief,
        "is_controller": is_controller,
    }
    lock = DriverLock(run_url, _claim_next_epoch(run_url, owner, after, has_substitute=has_substitute))
    owner["epoch"] = lock.epoch
    if has_substitute:
        storage.remove(_substitute_url(run_url))
    heartbeat_url = storage.join(run_url, "driver.json")
    released = threading.Event()
    heartbeat_numbers = itertools.count(1)

    def write_heartbeat() -> None:
        storage.write_atomic(
            heartbeat_url, storage.dump_json(owner | {"number": next(heartbeat_numbers)}), durable=False
        )

    def keep_alive() -> None:
        while not released.wait(HEARTBEAT_SECONDS):
            with suppress(TokenmillError, OSError):
                lock.check()
                write_heartbeat()

    write_heartbeat()
    thread = threading.Thread(target=keep_alive, name="driver-lock", daemon=True)
    thread.start()
    try:
        yield lock
    finally:
        released.set()
        thread.join(HEARTBEAT_SECONDS)
        if newest_epoch(run_url) == lock.epoch:  # otherwise the heartbeat file belongs to a newer driver
            storage.remove(heartbeat_url)


def _claim_next_epoch(run_url: str, owner: dict[str, Any], after: int | None, *, has_substitute: bool) -> int:
    """Wait until the run is free, publish a claim, and return its epoch."""
    has_raced = False
    while True:
        last_epoch = newest_epoch(run_url)
        # A new claim looks idle until its first heartbeat. Wait for that heartbeat only where a race is
        # likely: after a lost race, or between a controller and a user's driver, since a gate can start at
        # any moment, even between two executors of a script. Always waiting would slow down every driver that
        # follows another.
        is_race_likely = bool(last_epoch) and (
            has_raced or _is_claimed_by_controller(run_url, last_epoch) != owner["is_controller"]
        )
        if is_race_likely:
            _wait_for_first_heartbeat(run_url, last_epoch)

        replaces_substitute = has_substitute and (driver_of(run_url) or {}).get("is_controller")
        if not replaces_substitute:
            _wait_for_expiry(run_url)

        # Claim the next epoch only if no other driver has claimed one during the wait.
        if newest_epoch(run_url) == last_epoch:
            if after not in (None, last_epoch):
                raise outdated_plan_error(run_url)
            if _try_claim(run_url, last_epoch + 1, owner):
                return last_epoch + 1
        has_raced = True
        time.sleep(0.1)  # a listing may lag behind the other claim


def _try_claim(run_url: str, epoch: int, owner: dict[str, Any]) -> bool:
    """Publish the claim of an epoch, and return False if a brief driver has claimed that epoch first.

    Raises:
        IdentityError: a driver that is not brief has claimed the epoch first.
    """
    storage.make_run_folder(run_url)
    url = _claim_url(run_url, epoch)
    if storage.publish_once(url, storage.dump_json({"epoch": epoch} | owner)):
        return True
    winner = dict(storage.read_json(url))
    if not winner.get("is_brief"):
        _wait_for_first_heartbeat(run_url, epoch)  # a gate continues only if it finds a driver
        raise _locked_error(run_url, winner)
    return False


def _is_claimed_by_controller(run_url: str, epoch: int) -> bool:
    try:
        return bool(storage.read_json(_claim_url(run_url, epoch)).get("is_controller"))
    except (InputError, StorageError):  # a damaged claim must not keep the run from resuming
        return False


def _wait_for_first_heartbeat(run_url: str, epoch: int) -> None:
    """Wait briefly for the first heartbeat of a new claim. Until then, the run looks idle."""
    age = storage.age_seconds(_claim_url(run_url, epoch), run_url) or 0.0
    deadline = time.monotonic() + _FIRST_HEARTBEAT_SECONDS - age
    while time.monotonic() < deadline and driver_of(run_url) is None:
        time.sleep(0.1)


def _wait_for_expiry(run_url: str) -> None:
    """Wait until the previous driver has left or its heartbeat has expired.

    Raises:
        IdentityError: the previous driver is still alive.
    """
    # A brief driver leaves soon by itself.
    deadline = time.monotonic() + MAX_BRIEF_SECONDS
    other = driver_of(run_url)
    while other and other.get("is_brief") and time.monotonic() < deadline:
        time.sleep(0.2)
        other = driver_of(run_url)
    if other is None:
        return

    # A driver on this machine is not waited for, since ``driver_of`` checks its process where it can.
    if other.get("machine") == machine_id():
        if other["pid"] != os.getpid():
            raise _locked_error(run_url, other)
        return
    # The process is on another machine, so only its heartbeat can show whether it is alive.
    _log.warning(
        "process %s on %s was driving this run: waiting up to %.0f s to see whether it is still alive",
        other["pid"],
        other["host"],
        SILENCE_SECONDS,
    )
    deadline = time.monotonic() + SILENCE_SECONDS
    while time.monotonic() < deadline:
        time.sleep(1.0)
        latest = driver_of(run_url)
        if latest is None:
            return
        if latest.get("number") != other.get("number"):  # it has written another heartbeat
            raise _locked_error(run_url, latest)


def refuse_live_driver(run_url: str) -> None:
    """Raise ``IdentityError`` if ``lock_run`` would refuse at once, for another driver on this machine."""
    other = driver_of(run_url)
    if other is None or other.get("is_brief") or other.get("is_controller"):  # these may make way
        return
    if other.get("machine") == machine_id() and other["pid"] != os.getpid():
        raise _locked_error(run_url, other)


def outdated_plan_error(run_url: str) -> OutdatedPlanError:
    """Return the error for a driver that must read the run again."""
    return OutdatedPlanError("another driver has changed the run", where=run_url, fix="repeat the command")


def _locked_error(run_url: str, other: dict[str, Any]) -> IdentityError:
    return IdentityError(
        "another driver is working on this run",
        where=run_url,
        got=f"process {other['pid']} on {other['host']}",
        fix="wait for it, or stop the run with `tokenmill cancel` and repeat the command",
    )
