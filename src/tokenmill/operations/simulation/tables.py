"""Print the results of a simulation as terminal tables.

``page`` reuses the rows of these tables in the HTML page.
"""

from collections.abc import Mapping, Sequence

from tokenmill.operations.simulation.compare import Variant
from tokenmill.operations.simulation.scenario import Scenario
from tokenmill.operations.simulation.simulate import Outcome
from tokenmill.operations.simulation.usage import USEFUL
from tokenmill.operations.tables import print_table
from tokenmill.run_folder.reporting import units

GROUPS: Mapping[str, tuple[str, ...]] = {
    "useful": (USEFUL,),
    "start and overhead": ("start", "overhead"),
    "idle": ("idle",),
    "errors": ("error",),
    "lost with tasks": ("killed", "preempted", "node lost", "timeout", "cancelled"),
    "done twice": ("late",),
}
"""The causes in ``usage`` that make up each displayed group of core-hours."""


def hours_by_group(outcome: Outcome) -> dict[str, float]:
    """Return an outcome's core-hours, summed into the displayed ``GROUPS``."""
    return {
        group: sum(outcome.core_hours.get(cause, 0.0) for cause in causes) for group, causes in GROUPS.items()
    }


def print_simulation(scenario: Scenario, variants: Sequence[Variant], page: str = "") -> None:
    """Print a simulation's result tables, and the path of its HTML page if there is one."""
    planned = variants[0].outcome
    print_table(["run", scenario.name], summary(planned))
    print()
    if len(planned.jobs) > 1:
        spans = [
            (job.name, f"{job.num_shards:,}", f"{job.tasks:,}", units.duration(job.seconds))
            for job in planned.jobs
        ]
        print_table(["job", "shards", "tasks", "wall time"], spans)
        print()
    print_table(["core-hours", "", "share"], hours(planned))
    print()
    print_table(["controller and file system", ""], load(planned))
    if len(variants) > 1:
        print()
        print_table(COMPARISON_COLUMNS, [comparison_row(variant) for variant in variants])
    for line in planned.failures:
        print(f"failed: {line}")
    seconds = sum(variant.outcome.seconds for variant in variants)
    print(f"\n{len(variants)} runs simulated in {units.duration(seconds)}, seed {scenario.seed}")
    if page:
        print(f"page: {page}")


def summary(outcome: Outcome) -> list[tuple[str, str]]:
    """Return the label and value of each row in the summary table of an outcome."""
    attempts = ", ".join(f"{count:,} {word}" for word, count in outcome.attempts.items())
    return [
        ("state", outcome.state),
        ("shards done", f"{outcome.num_done:,} of {outcome.num_shards:,}"),
        ("makespan", units.duration(outcome.makespan_seconds)),
        ("tasks, launches", f"{outcome.tasks:,}, {outcome.launches:,}"),
        ("attempts", attempts),
        ("tasks that died", f"{outcome.deaths:,}"),
        ("waited in the queue", f"{outcome.queue_hours:,.1f} task-hours"),
        ("SLURM jobs at a time", f"at most {outcome.peak_jobs:,}"),
        ("allocated", f"{outcome.billed.core_hours:,.1f} core-hours"),
        ("billed", f"{outcome.billed.billing_hours:,.1f} billing-hours"),
    ]


def hours(outcome: Outcome) -> list[tuple[str, str, str]]:
    """Return the table rows with each group's core-hours and its share of the total."""
    total = sum(outcome.core_hours.values())
    rows = [
        (group, f"{value:,.2f}", f"{100 * value / total:.1f} %" if total else "-")
        for group, value in hours_by_group(outcome).items()
    ]
    return [*rows, ("all", f"{total:,.2f}", "100 %")]


def load(outcome: Outcome) -> list[tuple[str, str]]:
    """Return the table rows for the load on the driver, the scheduler and the file system."""
    stats = outcome.load
    per_hour = 3600 / max(1.0, outcome.makespan_seconds)
    calls = ", ".join(
        f"{count:,} {name} ({count * per_hour:,.0f} an hour)" for name, count in stats.scheduler_calls.items()
    )
    operations = ", ".join(f"{units.si(count)} {kind}" for kind, count in stats.operations.items())
    mean_per_second = sum(stats.operations.values()) / max(1.0, outcome.makespan_seconds)
    longest_ms = 1000 * stats.longest_tick_seconds
    return [
        ("polls of the controller", f"{stats.ticks:,}"),
        ("CPU time per poll", f"{1000 * stats.tick_seconds:.1f} ms, at most {longest_ms:.0f} ms"),
        ("files read per poll", f"{stats.tick_reads:,.0f}"),
        ("scheduler calls", calls),
        ("file system calls by tasks", operations),
        (
            "file system calls per second",
            f"{units.si(mean_per_second)}, at most {units.si(stats.peak_operations_per_second)}",
        ),
    ]


COMPARISON_COLUMNS = (
    "variant",
    "state",
    "tasks",
    "makespan",
    "core-hours",
    "useful",
    "launches",
    "sbatch",
    "file calls/s",
    "billed",
)


def comparison_row(variant: Variant) -> tuple[str, ...]:
    """Return a variant's row in the comparison table, with the columns ``COMPARISON_COLUMNS``."""
    outcome = variant.outcome
    return (
        variant.name,
        outcome.state,
        f"{outcome.tasks:,}",
        units.duration(outcome.makespan_seconds),
        f"{sum(outcome.core_hours.values()):,.1f}",
        f"{100 * (1 - outcome.waste_share):.1f} %",
        str(outcome.launches),
        str(outcome.load.scheduler_calls.get("sbatch", 0)),
        units.si(outcome.load.peak_operations_per_second),
        f"{outcome.billed.billing_hours:,.1f}",
    )
