"""The soak test's fault plan and its checks, and the goodput estimate of the restart benchmark."""

import random
import runpy
from pathlib import Path
from typing import Any

import pytest
import yaml
from tools.faults.soak.faults import DEFAULT_KINDS, KINDS, plan_faults
from tools.faults.soak.observers import Reading, find_error, longest_error
from tools.lib.hosts import QueuedJob
from tools.lib.long_run import write_recipe


def queue(*states: str) -> list[QueuedJob]:
    jobs = [("job", "RUNNING"), *(("train", state) for state in states)]
    return [
        QueuedJob(id="1", name=f"run.{name}-0-c0", state=state, batch_host="n1", used_minutes=0)
        for name, state in jobs
    ]


def test_soak_plan_includes_every_fault_kind_and_is_determined_by_seed() -> None:
    plan = plan_faults(list(KINDS), 25, seed=1)
    assert len(plan) == 25
    assert set(plan) == set(KINDS)
    assert plan[0] == "changed_source"
    assert plan.count("loss_spike") == 2
    assert plan == plan_faults(list(KINDS), 25, seed=1) != plan_faults(list(KINDS), 25, seed=2)
    assert plan_faults(["time_limit"], 2, seed=0) == ["time_limit"] * 2


def test_default_soak_plan_has_27_faults_and_spike_guard_is_added_only_for_loss_spikes(
    tmp_path: Path,
) -> None:
    plan = plan_faults(DEFAULT_KINDS, runpy.run_module("tools.faults.soak")["NUM_FAULTS"], seed=0)
    assert plan[:2] == ["changed_source", "login_reboot"]
    assert (len(plan), plan.count("loss_spike")) == (27, 0)
    for spikes in ([], [5]):
        recipe = yaml.safe_load(write_recipe(tmp_path / str(len(spikes)), "entry", 10, spikes).read_text())
        assert ("guard" in recipe["jobs"]["train"]["config"]) == bool(spikes)


def test_every_soak_fault_kind_lists_expected_alerts() -> None:
    assert all(kind.alerts for kind in KINDS.values())


@pytest.mark.parametrize(
    ("state", "before", "after", "is_wrong"),
    [
        ("running", queue("RUNNING"), queue("RUNNING"), False),
        ("running", queue("PENDING"), queue(), True),
        ("running", queue("RUNNING"), queue(), False),
        ("running", None, None, False),
        ("planned", queue("RUNNING", "PENDING"), queue("RUNNING"), True),
        ("planned", queue("PENDING"), queue("PENDING"), False),
        ("cancelled", None, None, True),
        ("complete", queue(), queue(), True),
    ],
)
def test_soak_check_detects_status_that_contradicts_squeue(
    state: str, before: Any, after: Any, is_wrong: bool
) -> None:
    assert bool(find_error(state, [before, after], is_complete=False)) == is_wrong


def test_longest_wrong_status_period_ends_at_first_correct_reading() -> None:
    readings = [Reading(time=2.0 * place, error=error.strip()) for place, error in enumerate("ab cde f")]
    assert longest_error(readings) == (4.0, readings[3])
    assert longest_error(readings[2:3]) == (0.0, None)


def test_goodput_estimate_matches_monte_carlo_simulation() -> None:
    program = runpy.run_module("tools.bench.restart")
    generator = random.Random(0)
    write = program["WRITE_SECONDS"]
    period = 900 - write
    down = 20 + program["DETECTION_SECONDS"] + program["CONNECT_SECONDS"] + program["LOAD_SECONDS"]
    mean_up = 54 * 86_400 / 419 - down
    spans = [generator.uniform(0.5 * mean_up, 1.5 * mean_up) for _ in range(3000)]
    saved = sum((span - write) // period * (period - program["BLOCKING_SECONDS"]) for span in spans)
    simulated = 100 * saved / (sum(spans) + down * len(spans))
    assert program["estimate_goodput"](16_384, 20, 900) == pytest.approx(simulated, abs=0.4)
