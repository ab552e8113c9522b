"""The cluster simulator: time accounting, task counts, speculation, seeds and faults.

The simulator runs the real driver against a simulated cluster.
"""

import json
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import typer.testing
from entries import make_recipe

from tokenmill.backends.local import LocalExecutor
from tokenmill.cli import app
from tokenmill.cli.simulation import load_scenario
from tokenmill.config.values import build
from tokenmill.errors import ConfigError, InputError
from tokenmill.executors.control.driver import Driver, run_recipe
from tokenmill.executors.launch import Executor
from tokenmill.operations.simulation import simulate as simulation
from tokenmill.operations.simulation.compare import simulate_variants
from tokenmill.operations.simulation.measured import with_measured
from tokenmill.operations.simulation.page import simulation_page, stack
from tokenmill.operations.simulation.scenario import (
    Compare,
    Durations,
    Faults,
    JobWorkload,
    Machines,
    Scenario,
)
from tokenmill.operations.simulation.simulate import Outcome, select_jobs, simulate
from tokenmill.operations.simulation.tasks import draw_seconds
from tokenmill.run_folder.jobs.job import Job, Recipe, Resources

QUIET = Machines(slots=64, starts_per_second=1000, start_seconds=0, poll_seconds=5, settle_seconds=0)


def recipe_of(*jobs: Job) -> Recipe:
    """A recipe whose input is not there."""
    return Recipe(name="r", inputs={"pages": ("/not/there",)}, jobs=jobs)


def one_job(**resources: Any) -> Recipe:
    """A recipe of one array."""
    values = {"tasks": 8, "time_seconds": 36_000} | resources
    return recipe_of(Job(name="work", entry="x.y", inputs={"in": "pages"}, resources=Resources(**values)))


def scenario_of(num_shards: int = 200, mean: float = 60.0, **values: Any) -> Scenario:
    """A scenario of one kind of work."""
    work = JobWorkload(num_shards=num_shards, durations=Durations(mean_seconds=mean), overhead_seconds=0.1)
    return replace(Scenario(machines=QUIET, default=work), **values)


def total(outcome: Outcome) -> float:
    """Seconds of slots, over all that they went into."""
    return sum(outcome.slot_seconds.values())


def test_simulation_completes_every_shard_once_and_its_time_totals_add_up() -> None:
    outcome = simulate(one_job(), scenario_of())
    seconds = draw_seconds(Durations(mean_seconds=60.0), 200, None, 0)
    assert outcome.state == "complete"
    assert outcome.num_done == outcome.attempts["done"] == 200
    assert outcome.slot_seconds["useful"] == pytest.approx(sum(seconds))
    assert sum(outcome.core_hours.values()) * 3600 == pytest.approx(total(outcome))
    assert outcome.makespan_seconds >= sum(seconds) / 8


@pytest.mark.not_quick
def test_simulated_core_hours_scale_with_cpus_per_task() -> None:
    one, four = (simulate(one_job(cpus=cpus), scenario_of()) for cpus in (1, 4))
    assert four.core_hours["useful"] == pytest.approx(4 * one.core_hours["useful"])


@pytest.mark.not_quick
@pytest.mark.parametrize("seed", range(4))
def test_simulated_faults_waste_time_but_every_shard_completes(seed: int) -> None:
    faults = Faults(
        kills_per_task_hour=1.0,
        preemptions_per_task_hour=1.0,
        node_losses_per_node_hour=0.5,
        repair_seconds=300,
        slow_task_share=0.1,
    )
    machines = replace(QUIET, slots_per_node=4)
    scenario = scenario_of(seed=seed, faults=faults, machines=machines)
    outcome = simulate(one_job(max_lost=100), scenario)
    assert outcome.state == "complete"
    assert outcome.num_done == outcome.attempts["done"] == 200
    assert outcome.deaths > 0
    lost = sum(outcome.attempts.get(cause, 0) for cause in ("killed", "preempted", "node lost"))
    assert 0 < lost <= outcome.deaths
    quiet = simulate(one_job(), scenario_of(seed=seed))
    assert outcome.slot_seconds["useful"] > 0.99 * quiet.slot_seconds["useful"]
    assert outcome.waste_share > quiet.waste_share


@pytest.mark.not_quick
def test_more_tasks_never_increase_simulated_makespan_without_startup_cost() -> None:
    scenario = scenario_of(mean=10.0, machines=replace(QUIET, poll_seconds=1))
    makespans = [simulate(one_job(tasks=tasks), scenario).makespan_seconds for tasks in (1, 2, 4, 8, 16, 32)]
    assert makespans == sorted(makespans, reverse=True)
    assert makespans[-1] < makespans[0] / 16


def test_task_startup_time_increases_simulated_makespan() -> None:
    scenario = scenario_of(num_shards=64, mean=1.0)
    slow = replace(scenario, machines=replace(QUIET, starts_per_second=0.5, start_seconds=30))
    assert simulate(one_job(tasks=64), slow).makespan_seconds > 30 + 10
    assert simulate(one_job(tasks=64), slow).slot_seconds["start"] > 0


@pytest.mark.not_quick
def test_speculative_execution_shortens_simulated_run_with_straggler_shard() -> None:
    faults = Faults(slow_shards=(150,), slow_factor=50)
    scenario = scenario_of(faults=faults)
    helped = simulate(one_job(), scenario)
    alone = simulate(one_job(), replace(scenario, speculation=False))
    assert alone.makespan_seconds > 2000
    assert helped.makespan_seconds < 0.7 * alone.makespan_seconds
    assert helped.attempts["late"] == 1
    assert "late" not in alone.attempts


def test_longer_lease_delays_simulated_recovery_from_a_dead_task() -> None:
    faults = Faults(kill_seconds=(30.0,))
    outcomes = [
        simulate(one_job(tasks=2, lease_seconds=lease), scenario_of(num_shards=2, faults=faults))
        for lease in (6.0, 600.0)
    ]
    assert [outcome.attempts["killed"] for outcome in outcomes] == [1, 1]
    assert outcomes[1].makespan_seconds > outcomes[0].makespan_seconds + 500


@pytest.mark.not_quick
def test_same_seed_gives_the_same_simulation() -> None:
    faults = Faults(kills_per_task_hour=1.0, slow_task_share=0.1)
    runs = [simulate(one_job(), scenario_of(seed=seed, faults=faults)) for seed in (3, 3, 4)]
    assert runs[0].slot_seconds == runs[1].slot_seconds
    assert runs[0].moments == runs[1].moments
    assert runs[0].slot_seconds != runs[2].slot_seconds


def test_simulated_shards_that_always_raise_fail_after_max_attempts() -> None:
    work = JobWorkload(num_shards=20, durations=Durations(mean_seconds=10), error_share=1.0)
    outcome = simulate(one_job(max_attempts=2), scenario_of(default=work))
    assert outcome.state == "failed"
    assert outcome.num_done == 0
    assert outcome.attempts == {"error": 40}
    assert "20 of 20 shards failed" in outcome.failures[0]


def test_simulated_job_with_too_short_time_limit_is_relaunched_until_complete() -> None:
    outcome = simulate(one_job(tasks=4, time_seconds=300), scenario_of(num_shards=4, mean=500))
    assert outcome.state == "complete"
    assert outcome.attempts["timeout"] > 0
    assert outcome.launches > 1


def test_simulated_multi_rank_job_waits_for_its_parent_and_uses_all_its_slots() -> None:
    read = Job(name="read", entry="x.y", inputs={"in": "pages"}, resources=Resources(tasks=4))
    train = Job(
        name="train", entry="x.y", inputs={"in": "read"}, layout="gang", resources=Resources(tasks=16, cpus=2)
    )
    works = {
        "read": JobWorkload(num_shards=40),
        "train": JobWorkload(durations=Durations(mean_seconds=600, sigma=0)),
    }
    outcome = simulate(recipe_of(read, train), Scenario(machines=QUIET, jobs=works))
    assert outcome.state == "complete"
    assert outcome.num_shards == 41
    assert outcome.tasks == 16
    assert outcome.makespan_seconds > 40 * 60 / 4 + 600
    assert outcome.core_hours["useful"] > 16 * 2 * 600 / 3600


@pytest.mark.not_quick
def test_checkpoints_shorten_simulated_recovery_after_a_kill() -> None:
    gang = Job(name="train", entry="x.y", inputs={"in": "pages"}, layout="gang", resources=Resources(tasks=2))
    faults = Faults(kill_seconds=(1000.0,))
    work = JobWorkload(durations=Durations(mean_seconds=1500, sigma=0))
    spans = []
    for every in (0.0, 100.0):
        works = {"train": replace(work, checkpoint_seconds=every)}
        spans.append(simulate(recipe_of(gang), Scenario(machines=QUIET, faults=faults, jobs=works)))
    assert [outcome.state for outcome in spans] == ["complete", "complete"]
    assert spans[0].makespan_seconds - spans[1].makespan_seconds > 800


@pytest.mark.not_quick
def test_more_shards_per_task_reduce_simulated_task_starts_and_makespan() -> None:
    machines = replace(QUIET, starts_per_second=2)
    scenario = scenario_of(num_shards=400, mean=1.0, machines=machines, compare=Compare(packing=(1, 50)))
    variants = {one.name: one.outcome for one in simulate_variants(one_job(tasks=16), scenario, {})}
    unpacked, packed = variants["1 shard per task"], variants["50 shards per task"]
    assert (unpacked.tasks, packed.tasks) == (400, 8)
    assert packed.makespan_seconds < unpacked.makespan_seconds / 2
    assert {one.state for one in variants.values()} == {"complete"}
    assert [variants[f"{count} tasks"].tasks for count in (4, 8, 32)] == [4, 8, 32]
    assert [name for name in variants if "tasks" in name] == ["4 tasks", "8 tasks", "32 tasks"]


def test_simulated_task_count_is_capped_by_max_tasks_of_cluster() -> None:
    machines = replace(QUIET, max_tasks=10)
    scenario = scenario_of(num_shards=50, machines=machines, compare=Compare(packing=(), tasks=(5,)))
    variants = simulate_variants(one_job(tasks=0), scenario, {})
    assert [one.outcome.tasks for one in variants] == [10, 10, 5]


def test_simulation_runs_the_real_driver(monkeypatch: pytest.MonkeyPatch) -> None:
    seen: list[Executor] = []

    class Watched(Driver):
        def tick(self) -> bool:
            seen.append(self.executor)
            return super().tick()

    assert simulation.Driver is Driver
    monkeypatch.setattr(simulation, "Driver", Watched)
    outcome = simulate(one_job(), scenario_of())
    assert len(seen) == outcome.load.ticks > 10
    assert outcome.load.scheduler_calls["sbatch"] == 1
    assert outcome.load.scheduler_calls["squeue"] == len(seen) - 1


def test_simulated_shard_durations_scale_with_input_bytes(tmp_path: Path) -> None:
    measured = Durations(measured_seconds=(2.0,), measured_bytes=(100,))
    assert list(draw_seconds(measured, 2, np.array([100.0, 300.0]), 0)) == [2.0, 6.0]
    assert list(draw_seconds(measured, 2, None, 0)) == [2.0, 2.0]
    assert draw_seconds(Durations(mean_seconds=5, sigma=1), 100_000, None, 0).mean() == pytest.approx(
        5, rel=0.05
    )


@pytest.mark.not_quick
def test_simulation_can_use_shard_durations_measured_in_a_real_run(tmp_path: Path, text_folder: Path) -> None:
    recipe = make_recipe(text_folder)
    url = str(tmp_path / "run")
    with pytest.raises(InputError, match="no run"):
        with_measured(Scenario(), url)
    run_recipe(recipe, url, LocalExecutor())
    scenario = with_measured(Scenario(machines=QUIET), url)
    durations = scenario.work("upper").durations
    known = simulation.plan_bytes(recipe, url)["upper"]
    assert len(durations.measured_seconds) == len(known)
    assert sum(durations.measured_bytes) == sum(known)
    outcome = simulate(recipe, scenario, {"upper": known})
    assert outcome.state == "complete"
    assert outcome.num_shards == outcome.num_done > len(known)


def test_select_jobs_keeps_only_named_jobs_and_dependencies_between_them() -> None:
    first = Job(name="a", entry="x.y", inputs={"in": "pages"})
    second = Job(name="b", entry="x.y", inputs={"in": "a.out"}, after=("a",))
    alone = select_jobs(recipe_of(first, second), ["b"])
    assert [job.name for job in alone.jobs] == ["b"]
    assert alone.parents(alone.jobs[0]) == ()
    both = select_jobs(recipe_of(first, second), ["a", "b"])
    assert both.parents(both.jobs[1]) == ("a",)


@pytest.mark.parametrize(
    ("cls", "values", "word"),
    [
        (Machines, {"slots": 0}, "slots"),
        (Machines, {"poll_seconds": 0}, "poll_seconds"),
        (Faults, {"slow_task_share": 1.5}, "slow_task_share"),
        (Faults, {"slow_factor": 0.5}, "slow_factor"),
        (JobWorkload, {"error_share": -0.1}, "error_share"),
        (Durations, {"mean_seconds": -1}, "mean_seconds"),
        (
            Durations,
            {"measured_seconds": (1.0,), "measured_bytes": (1, 2)},
            "one value for each value of measured_seconds",
        ),
    ],
)
def test_invalid_simulation_settings_are_refused(cls: type[Any], values: dict[str, Any], word: str) -> None:
    with pytest.raises(ConfigError, match=word):
        cls(**values)


def test_shipped_simulation_scenarios_load() -> None:
    folder = Path(__file__).parents[3] / "configs" / "simulation"
    for path in folder.glob("*.yaml"):
        assert load_scenario(str(path), ["seed=7"]).seed == 7
    with pytest.raises(ConfigError, match="extraction"):
        load_scenario("extractoin", [])


@pytest.mark.not_quick
def test_plan_simulate_prints_variants_and_writes_html_page_and_json(tmp_path: Path) -> None:
    # The scenario's name contains HTML, which the page must escape.
    scenario = tmp_path / "s.yaml"
    scenario.write_text(
        "name: <small>\nonly_named: true\nmachines: {slots: 8, slots_per_node: 4}\n"
        "jobs: {extract: {num_shards: 30, tasks: 4}}\ncompare: {packing: [10], tasks: [2]}\n"
    )
    arguments = ["plan", "quickstart", "--run-dir", str(tmp_path / "run"), "--simulate", str(scenario)]
    run = typer.testing.CliRunner().invoke
    page = tmp_path / "page.html"

    # The command prints the variants and writes a page with charts, but creates no run folder.
    shown = run(app, [*arguments, "--page", str(page)])
    assert shown.exit_code == 0, shown.output
    for word in ("makespan", "without speculation", "10 shards per task", "2 tasks", "CPU time per poll"):
        assert word in shown.output
    text = page.read_text()
    assert "&lt;small&gt;" in text
    assert "<small>" not in text
    assert text.count("<svg") >= 5
    assert not (tmp_path / "run").exists()

    # --sim-set changes the scenario, and the JSON output contains a scenario that can be loaded again.
    value = json.loads(run(app, [*arguments, "--json", "--sim-set", "jobs.extract.num_shards=12"]).stdout)
    assert value["variants"][0]["outcome"]["num_done"] == 12
    assert build(Scenario, value["scenario"], "json").jobs["extract"].num_shards == 12

    # A misspelt job name gets a suggestion.
    wrong = run(app, [*arguments, "--sim-set", "jobs.extrct.num_shards=12"])
    assert wrong.exit_code == 1
    assert "did you mean 'extract'" in wrong.output


def test_empty_stacked_chart_and_page_of_tiny_simulation_render() -> None:
    assert "svg" in stack([])
    page = simulation_page(
        "r", Scenario(), simulate_variants(one_job(tasks=2), scenario_of(num_shards=3), {})
    )
    assert "Wasted core-hours" in page


@pytest.mark.not_quick
@pytest.mark.slow_except("2000-1")
@pytest.mark.parametrize(("num_tasks", "num_seeds"), [(2000, 1), (20_000, 5)])
def test_killed_tasks_slow_a_large_simulated_job_by_at_most_20_percent(
    num_tasks: int, num_seeds: int
) -> None:
    """The test averages over seeds, because the unluckiest shard decides a single makespan."""
    machines = Machines(slots=num_tasks, max_tasks=num_tasks, queue_wait_seconds=300, poll_seconds=60)
    work, ratios = JobWorkload(num_shards=5 * num_tasks, durations=Durations(mean_seconds=600, sigma=0.4)), []
    for seed in range(num_seeds):
        calm, struck = (
            simulate(
                one_job(tasks=num_tasks), Scenario(machines=machines, default=work, faults=faults, seed=seed)
            )
            for faults in (Faults(), Faults(kills_per_task_hour=0.065))
        )
        assert struck.attempts["killed"] >= 0.05 * num_tasks
        ratios.append(struck.makespan_seconds / calm.makespan_seconds)
    print(np.round(ratios, 2))
    assert np.mean(ratios) <= 1.2
