"""Simulate variants of a run, to compare other task counts, packing, and speculation on or off.

*Packing* is the number of shards that one task processes. *Speculation* means that idle tasks start a second
attempt at slow shards. The scenario's section ``compare`` lists the variants.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace

from tokenmill.operations.simulation.scenario import Scenario
from tokenmill.operations.simulation.simulate import Bytes, Outcome, count_shards, simulate
from tokenmill.run_folder.jobs.job import Job, Recipe


@dataclass(frozen=True, kw_only=True)
class Variant:
    """One way to run a recipe, with its simulated outcome."""

    kind: str
    """The setting that is varied: "as planned", "tasks", "packing" or "speculation"."""
    name: str
    value: float
    """The number of tasks, the shards per task, or 0 and 1 for speculation off and on."""
    outcome: Outcome


@dataclass(frozen=True)
class _VariantSetup:
    """A ``Variant`` before it is simulated, with the recipe and the scenario to simulate."""

    kind: str
    name: str
    value: float
    recipe: Recipe
    scenario: Scenario


def simulate_variants(
    recipe: Recipe,
    scenario: Scenario,
    known_bytes: Mapping[str, Bytes],
    tell: Callable[[str], None] = lambda line: None,
) -> list[Variant]:
    """Simulate the run as planned, and then the scenario's variants.

    ``tell`` is called with the name of each variant before it starts. The other arguments are as in
    ``simulate``.
    """
    variants: list[Variant] = []
    for setup in _list_setups(recipe, scenario, known_bytes):
        tell(setup.name)
        # A variant with the planned number of tasks reuses the first outcome.
        is_as_planned = (
            setup.kind == "tasks" and setup.value == variants[0].value == variants[0].outcome.tasks
        )
        if is_as_planned:
            outcome = replace(variants[0].outcome, seconds=0.0)
        else:
            outcome = simulate(setup.recipe, setup.scenario, known_bytes)
        variants.append(Variant(kind=setup.kind, name=setup.name, value=setup.value, outcome=outcome))
    return variants


def _list_setups(recipe: Recipe, scenario: Scenario, known_bytes: Mapping[str, Bytes]) -> list[_VariantSetup]:
    """Return the variants to simulate, starting with the run as planned."""
    compare = scenario.compare
    shard_counts = count_shards(recipe, scenario, known_bytes)
    planned_tasks = wanted_tasks(recipe, scenario, shard_counts)
    setups = [_VariantSetup("as planned", "as planned", float(planned_tasks), recipe, scenario)]

    # The opposite setting of speculation.
    if compare.speculation:
        toggled = replace(scenario, speculation=not scenario.speculation)
        name = "with speculation" if toggled.speculation else "without speculation"
        setups.append(_VariantSetup("speculation", name, float(toggled.speculation), recipe, toggled))

    # Other task counts. The tasks of all jobs are scaled by the same factor.
    for num_tasks in compare.tasks or _tasks_around(planned_tasks, max(shard_counts.values()), scenario):
        factor = num_tasks / planned_tasks
        task_counts = {
            job.name: max(1, round(factor * _count_tasks(job, scenario, shard_counts))) for job in recipe.jobs
        }
        scaled = _with_task_counts(scenario, recipe, task_counts)
        setups.append(_VariantSetup("tasks", f"{num_tasks:,} tasks", float(num_tasks), recipe, scaled))

    # A fixed number of shards per task. The task counts are unset, so that they follow from that number.
    for shards_per_task in compare.packing:
        without_counts = _with_task_counts(scenario, recipe, dict.fromkeys(shard_counts, 0))
        packed = replace(recipe, jobs=tuple(_packed(job, shards_per_task) for job in recipe.jobs))
        plural = "s" if shards_per_task > 1 else ""
        name = f"{shards_per_task} shard{plural} per task"
        setups.append(_VariantSetup("packing", name, float(shards_per_task), packed, without_counts))
    return setups


def wanted_tasks(recipe: Recipe, scenario: Scenario, sizes: Mapping[str, int]) -> int:
    """Return the number of tasks of the recipe's largest array job. ``sizes`` has each job's shard count."""
    arrays = [job for job in recipe.jobs if job.layout == "array"]
    return max((_count_tasks(job, scenario, sizes) for job in arrays), default=1)


def _count_tasks(job: Job, scenario: Scenario, shard_counts: Mapping[str, int]) -> int:
    """Return a job's number of tasks, from the scenario or else the recipe, within the cluster's limit."""
    wanted = scenario.work(job.name).tasks or job.resources.tasks_for(shard_counts[job.name])
    return max(1, min(wanted, scenario.machines.max_tasks))


def _tasks_around(planned: int, num_shards: int, scenario: Scenario) -> Sequence[int]:
    """Return the default task counts to compare: a quarter, half and twice the planned number."""
    limit = min(scenario.machines.max_tasks, num_shards)
    counts = {max(1, planned // 4), max(1, planned // 2), min(limit, planned * 2)}
    return sorted(counts - {planned})


def _with_task_counts(scenario: Scenario, recipe: Recipe, task_counts: Mapping[str, int]) -> Scenario:
    """Return the scenario with the given number of tasks for each job. 0 leaves it to the recipe."""
    workloads = {
        job.name: replace(scenario.work(job.name), tasks=task_counts.get(job.name, 0)) for job in recipe.jobs
    }
    return replace(scenario, jobs=workloads)


def _packed(job: Job, shards_per_task: int) -> Job:
    """Return an array job whose tasks each exit after ``shards_per_task`` shards. A gang is unchanged."""
    if job.layout == "gang":
        return job
    return replace(job, resources=replace(job.resources, tasks=0, max_shards=shards_per_task))
