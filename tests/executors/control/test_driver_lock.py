"""Tests of the driver lock: a run has one driver at a time, and a replaced driver launches nothing."""

import os
import socket
import threading
import time
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from entries import make_recipe

from tokenmill import storage
from tokenmill.backends.local import LocalExecutor
from tokenmill.base.system import machine_id, start_time
from tokenmill.errors import IdentityError
from tokenmill.executors.control import driver_lock as module
from tokenmill.executors.control.driver import Driver, run_recipe
from tokenmill.executors.control.driver_lock import DriverLock, OutdatedPlanError, lock_run, newest_epoch
from tokenmill.run_folder.graph import lay_out, write_run
from tokenmill.run_folder.reading import driver_of


def test_driver_lock_increments_the_epoch_and_clears_the_driver_on_release(tmp_path: Path) -> None:
    run = str(tmp_path)
    for epoch in (1, 2):
        with lock_run(run) as reign:
            assert reign.epoch == epoch == newest_epoch(run)
            driver = driver_of(run)
            assert driver is not None
            assert (driver["pid"], driver["epoch"]) == (os.getpid(), epoch)
            reign.check()
        assert driver_of(run) is None


def elsewhere(run: Path, number: int) -> dict[str, Any]:
    driver = {"epoch": 1, "host": "elsewhere", "pid": 7, "started": "1", "machine": "x", "number": number}
    storage.write_atomic(str(run / "driver.json"), storage.dump_json(driver))
    storage.publish_once(str(run / "drivers/000001.json"), storage.dump_json(driver))
    return driver


def test_driver_on_another_host_without_heartbeats_is_replaced(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(module, "SILENCE_SECONDS", 1.5)
    elsewhere(tmp_path, 5)
    old = DriverLock(str(tmp_path), 1)
    old.check()
    with lock_run(str(tmp_path)) as reign:
        assert reign.epoch == 2
        with pytest.raises(IdentityError, match="another driver has taken over this run"):
            old.check()


def test_driver_on_another_host_with_fresh_heartbeats_keeps_the_lock(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(module, "SILENCE_SECONDS", 5.0)
    elsewhere(tmp_path, 5)
    timer = threading.Timer(0.5, lambda: elsewhere(tmp_path, 6))
    timer.start()
    with pytest.raises(IdentityError, match="process 7 on elsewhere"), lock_run(str(tmp_path)):
        pass
    timer.join()
    assert newest_epoch(str(tmp_path)) == 1


@pytest.fixture
def rival(tmp_path, monkeypatch):
    """A function that lets another driver claim the run. Its first heartbeat is late, as after fsync."""
    monkeypatch.setattr(module, "_FIRST_HEARTBEAT_SECONDS", 600.0)
    monkeypatch.setattr(module, "MAX_BRIEF_SECONDS", 600.0)
    heartbeat = tmp_path / "driver.json"
    publish_once = storage.publish_once
    steps = []

    def take_step(seconds):
        assert newest_epoch(str(tmp_path)) == 1
        steps.pop(0)()

    def claim(**kind):
        parent = {"pid": os.getppid(), "started": start_time(os.getppid()), "machine": machine_id()}
        data = storage.dump_json({"epoch": 1, "host": socket.gethostname(), **parent, **kind})
        publish_once(str(tmp_path / "drivers/000001.json"), data)
        steps.extend([lambda: heartbeat.write_bytes(data), heartbeat.unlink])
        return steps

    # The other driver goes on whenever ours waits.
    monkeypatch.setattr(module, "time", SimpleNamespace(monotonic=time.monotonic, sleep=take_step))
    return claim


def claim_before_ours(monkeypatch, claim):
    def share(run):
        monkeypatch.setattr(storage, "make_run_folder", lambda run: None)
        claim()

    monkeypatch.setattr(storage, "make_run_folder", share)


def test_driver_waits_for_a_short_lived_controller_that_wins_the_lock_race(tmp_path, monkeypatch, rival):
    claim_before_ours(monkeypatch, lambda: rival(is_brief=True, is_controller=True))
    with lock_run(str(tmp_path)) as lock:
        assert lock.epoch == 2


def test_losing_the_lock_race_to_a_short_lived_controller_raises_outdated_plan_error(
    tmp_path, monkeypatch, rival
):
    claim_before_ours(monkeypatch, lambda: rival(is_brief=True, is_controller=True))
    with pytest.raises(OutdatedPlanError), lock_run(str(tmp_path), after=0):
        pass


def test_long_running_driver_that_wins_the_lock_race_keeps_the_run(tmp_path, monkeypatch, rival):
    claim_before_ours(monkeypatch, lambda: rival(is_brief=False))
    with pytest.raises(IdentityError, match="another driver is working on this run"), lock_run(str(tmp_path)):
        pass
    assert newest_epoch(str(tmp_path)) == 1


@pytest.mark.parametrize("is_gate", [False, True])
def test_short_lived_driver_waits_for_a_lock_holder_that_has_no_heartbeat_yet(
    tmp_path, monkeypatch, rival, is_gate
):
    monkeypatch.setenv("SLURM_JOB_NAME", "tokenmill-gate-0123abcd-c0" if is_gate else "")
    steps_left = rival(is_brief=True, is_controller=not is_gate)
    with lock_run(str(tmp_path), is_brief=True) as lock:
        assert lock.epoch == 2
        assert not steps_left


def test_damaged_lock_file_does_not_block_the_next_driver(tmp_path):
    storage.write_atomic(str(tmp_path / "drivers/000001.json"), b"")
    with lock_run(str(tmp_path)) as lock:
        assert lock.epoch == 2


def test_a_replaced_driver_launches_nothing(text_folder: Path, tmp_path: Path) -> None:
    recipe, run = make_recipe(text_folder), str(tmp_path / "run")
    nodes = lay_out(recipe, run)
    write_run(recipe, run, nodes)
    with lock_run(run) as reign:
        driver = Driver(nodes, LocalExecutor(), reign)
        storage.publish_once(storage.join(run, "drivers/000002.json"), b"{}")
        with pytest.raises(IdentityError, match="taken over"):
            driver.tick()
    assert not nodes["upper"].folder.launch_order()


def test_launch_records_the_lock_epoch_of_the_driver_that_made_it(text_folder: Path, tmp_path: Path) -> None:
    recipe, run = make_recipe(text_folder), str(tmp_path / "run")
    run_recipe(recipe, run, LocalExecutor())
    folder = lay_out(recipe, run)["upper"].folder
    assert folder.intent(folder.launch_order()[0])["epoch"] == 1
