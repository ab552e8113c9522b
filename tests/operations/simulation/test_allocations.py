"""Simulated whole nodes, packed workers, limits on jobs, and the hours that they are billed."""

from dataclasses import replace
from typing import Any

import pytest

from tokenmill.errors import ConfigError
from tokenmill.operations.simulation.scenario import Durations, Faults, JobWorkload, Machines, Scenario
from tokenmill.operations.simulation.simulate import Outcome, simulate
from tokenmill.run_folder.jobs.job import Job, Recipe, Resources

MACHINES = Machines(slots=256, slots_per_node=8, starts_per_second=1000, start_seconds=0, poll_seconds=60)
JOB = Job(
    name="work", entry="x.y", inputs={"in": "pages"}, resources=Resources(tasks=32, time_seconds=36_000)
)


def run(job: Job = JOB, faults: Faults | None = None, **machines: Any) -> Outcome:
    """Simulate 16 core-hours of work in 64 shards."""
    work = JobWorkload(num_shards=64, durations=Durations(mean_seconds=900, sigma=0))
    scenario = Scenario(machines=replace(MACHINES, **machines), default=work, faults=faults or Faults())
    outcome = simulate(Recipe(name="r", inputs={"pages": ("/not/there",)}, jobs=(job,)), scenario)
    assert outcome.state == "complete"
    return outcome


@pytest.mark.not_quick
@pytest.mark.parametrize(
    ("machines", "num_jobs", "hours"),
    [
        ({}, 32, 16),
        ({"whole_nodes": True}, 4, 16),
        ({"whole_nodes": True, "packing": "never"}, 32, 128),
        ({"whole_nodes": True, "max_jobs": 5}, 2, 16),
        ({"whole_nodes": True, "max_tasks": 16}, 2, 16),
        ({"whole_nodes": True, "memory_bytes_per_node": 4 * JOB.resources.memory_bytes}, 8, 32),
        ({"whole_nodes": True, "gpus_per_node": 4, "billing_weights": {"gres/gpu": 1}}, 4, 8),
    ],
)
def test_simulation_bills_the_hours_of_allocated_resources(
    machines: dict[str, Any], num_jobs: int, hours: float
) -> None:
    outcome = run(**machines)
    assert (outcome.peak_jobs, outcome.billed.billing_hours) == (num_jobs, pytest.approx(hours, rel=0.02))


def test_simulated_slurm_job_limit_slows_run_unless_workers_are_packed_into_jobs() -> None:
    single = run(max_jobs=8, packing="never")
    assert single.peak_jobs == 8
    assert single.makespan_seconds > 3.5 * run(max_jobs=8).makespan_seconds


def test_simulation_bills_spare_nodes() -> None:
    gang = replace(JOB, layout="gang", resources=replace(JOB.resources, tasks=16, spare_nodes=1))
    assert run(gang, whole_nodes=True).billed.core_hours == pytest.approx(24 / 4, rel=0.01)


def test_simulated_killed_worker_is_replaced_without_a_new_submission() -> None:
    outcome = run(faults=Faults(kill_seconds=(100,)), whole_nodes=True)
    assert (outcome.deaths, outcome.launches) == (1, 1)
    assert outcome.makespan_seconds < 2100
    assert outcome.billed.core_hours > sum(outcome.core_hours.values())


@pytest.mark.parametrize("faults", [Faults(preemptions_per_task_hour=2), Faults(node_losses_per_node_hour=2)])
def test_simulated_workers_on_one_node_are_lost_together(faults: Faults) -> None:
    outcome = run(faults=faults, whole_nodes=True)
    assert outcome.deaths >= 8
    assert outcome.billed.core_hours >= 0.999 * sum(outcome.core_hours.values()) > 16


def test_simulation_refuses_node_sizes_that_do_not_fit_slots_or_tasks() -> None:
    with pytest.raises(ConfigError, match=r"machines\.slots=16"):
        run(whole_nodes=True, slots=9)
    with pytest.raises(ConfigError, match="larger than a node"):
        run(whole_nodes=True, memory_bytes_per_node=1)
