"""Build and print the plan of a run, for ``plan``, ``run --dry-run`` and their Python forms.

A plan shows what a run would do without writing or submitting anything. Its *summary* gives the expected
time, disk space and cost, the warnings, and the *stops*, which are problems that would stop the run. Its
*details* are the tables of jobs and estimates, and the batch scripts.
"""

import contextlib
import logging
import sys
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace
from typing import Any

from tokenmill import recipes, storage
from tokenmill.api.admission import AdmissionOptions, check_run
from tokenmill.api.changes import changed_jobs
from tokenmill.api.estimates import (
    check_estimates,
    estimate_imports,
    estimate_jobs,
    find_site_conflicts,
    fit_recipe,
    list_hardware_warnings,
    plain_estimates,
    print_estimates,
)
from tokenmill.api.flags import print_note
from tokenmill.api.hardware import with_budget_hardware, with_placed_hardware
from tokenmill.api.notebook_view import ShownTable, render_html
from tokenmill.api.options import Output, print_warning
from tokenmill.api.placement import PlacementOptions, find_user_modules, site_of
from tokenmill.api.planned_files import plan_files, print_planned_files
from tokenmill.api.resuming.starts import describe_training_starts
from tokenmill.api.saved_command import describe_command, load_for_run
from tokenmill.api.tracking import with_tracking
from tokenmill.api.tuning.row_checks import find_row_stops
from tokenmill.api.unsplittable_files import describe_unsplittable_files
from tokenmill.api.used_weights import print_commits
from tokenmill.errors import InputChangedError, TokenmillError
from tokenmill.executors.adapter import ExecutorAdapter
from tokenmill.executors.capabilities import AllocationTotals
from tokenmill.executors.control.preview import JobPreview, preview_recipe
from tokenmill.executors.launch import Executor
from tokenmill.executors.planning.estimate import JobEstimate, problem_text
from tokenmill.executors.planning.shortages import describe_shortages, describe_unchecked_scratch
from tokenmill.executors.references.edits import (
    EditOptions,
    follow_edits,
    refuse_costly_restart,
    with_recorded_edits,
)
from tokenmill.executors.references.task_limit import describe_reading_times, describe_task_limits
from tokenmill.executors.refusals import CLUSTER_LIMIT_TAG, DEADLOCK_TAG, SHORTAGE_TAG, RunCheck
from tokenmill.executors.sites.billing import BilledHours
from tokenmill.executors.sites.fabric_settings import warn_of_sockets
from tokenmill.operations.planning.budget import print_budget
from tokenmill.operations.planning.summary import PlanSummary, summarize_plan
from tokenmill.operations.planning.summary_text import print_summary
from tokenmill.operations.tables import print_first_scripts, print_one_script, print_plan
from tokenmill.recipes.flags.short_keys import describe_short_keys
from tokenmill.recipes.loading import describe_conflicts
from tokenmill.run_folder.jobs.job import Recipe
from tokenmill.run_folder.reporting import units


@dataclass(frozen=True, kw_only=True)
class RunPlan:
    """The jobs that a run would start, and their cost."""

    jobs: Mapping[str, JobPreview] = field(repr=False)
    """State, shards, tasks and scripts of each job, by its name."""
    estimates: Mapping[str, Any] = field(repr=False)
    """Predicted memory and time of each training job, as plain values, by the job's name."""
    core_hours: float
    """Core-hours that the first launches request, which is allocated cores times time limit."""
    cost: float
    """Price of the first launches' request, at the site's rates."""
    summary: Mapping[str, Any] = field(default_factory=dict, repr=False)
    """Expected time, disk and cost, and what would stop the run: ``PlanSummary`` as plain values."""

    def _repr_html_(self) -> str:
        rows = [[name, job.state, job.shards] for name, job in self.jobs.items()]
        return render_html(repr(self), [ShownTable("Jobs", ("job", "state", "shards"), rows)])


@dataclass(kw_only=True)
class PlanView:
    """Options for how much of a plan is printed, and the warnings collected for its summary."""

    has_details: bool = True
    """Whether tables and scripts follow the summary. If not, warnings appear only in the summary."""
    has_all_scripts: bool = True
    """Whether the details begin with every script. If not, they end with the first script of each job."""
    has_one_script: bool = False
    """Whether to print only one batch script, before the summary, so that the summary stays on screen."""
    has_pilot: bool = True
    """Whether ``plan --pilot`` could measure these jobs."""
    warnings: list[str] = field(default_factory=list)

    def warn(self, text: str) -> None:
        """Keep a warning for the summary; with details, also print it at once."""
        self.warnings.append(text)
        if self.has_details:
            print_warning(text)

    def print_summary(self, summary: PlanSummary, recipe: Recipe) -> None:
        """Print the summary. If no pilot run is possible, the time estimate does not suggest one."""
        if summary.basis == "workload" and not self.has_pilot:
            summary = replace(summary, basis="typical")
        print_summary(summary, recipe, has_details=self.has_details)

    def take_warnings(self) -> list[str]:
        """Return the collected warnings without duplicates, and clear the list."""
        taken = list(dict.fromkeys(self.warnings))
        self.warnings.clear()
        return taken

    @contextlib.contextmanager
    def keeping_log(self) -> Iterator[None]:
        """Also collect the warnings that the driver and the SLURM backend log inside the ``with`` block.

        A warning that has been shown neither directly nor in a summary is printed when the block ends.
        """

        def keep(record: logging.LogRecord) -> bool:
            if record.levelno != logging.WARNING:
                return True
            self.warnings.append(record.getMessage())
            return self.has_details

        logs = [logging.getLogger(name) for name in ("tokenmill.driver", "tokenmill.slurm")]
        for log in logs:
            log.addFilter(keep)
        try:
            yield
        finally:
            for log in logs:
                log.removeFilter(keep)
            if not self.has_details:
                for text in self.take_warnings():
                    print_warning(text)


def load_for_plan(
    recipe: str,
    run_dir: str,
    overrides: Sequence[str],
    hardware: str,
    output: Output,
    view: PlanView | None = None,
    placement: PlacementOptions | None = None,
) -> Recipe:
    """Load and check a recipe as ``run`` would, and warn about differences from the run folder's recipe."""
    view = view or PlanView()
    placement = placement or PlacementOptions()
    full_overrides = recipes.full_overrides(recipe, overrides)
    sized_overrides = with_budget_hardware(recipe, full_overrides, placement, hardware, run_dir)
    loaded = load_for_run(recipe, describe_command(recipe, sized_overrides).overrides, run_dir)
    modules = find_user_modules(placement)
    loaded = with_recorded_edits(loaded, storage.absolute(run_dir))
    try:
        loaded = follow_edits(loaded, run_dir, view.warn, EditOptions(is_plan=True, modules=modules))
        refuse_costly_restart(loaded, run_dir)
    except InputChangedError as error:
        view.warn(f"`run` will stop: {error.what}. With `run`: {error.fix}")
    notes = []
    if not (output.quiet or output.json):
        notes = recipes.replaced_mappings(recipe, full_overrides)
        for line in describe_short_keys(overrides, full_overrides):  # these are information, not warnings
            print(line, file=sys.stderr)
    for sentence in [*changed_jobs(loaded, run_dir), *notes, *describe_conflicts(recipe, full_overrides)]:
        view.warn(sentence)
    for line in describe_training_starts(loaded, run_dir):
        print(line, file=sys.stderr)
    loaded = with_placed_hardware(loaded, placement)
    loaded, _ = fit_recipe(loaded, recipe, run_dir, hardware, full_overrides, warn=view.warn)
    if view.has_details:
        print_commits(loaded, run_dir, output)
    return loaded


def show_plan(
    output: Output,
    recipe: Recipe,
    run_dir: str,
    executor: Executor,
    hardware: str = "",
    view: PlanView | None = None,
    admission_options: AdmissionOptions | None = None,
) -> RunPlan:
    """Print and return the plan of a run, with its summary, jobs, core-hours, cost and training estimates.

    ``admission_options`` are given for the dry run of a command, which fails wherever the command would be
    refused. Without them, the plan only lists the refusals among its stops.

    Raises:
        ConfigError: a job cannot run with its parallel layout.
    """
    view = view or PlanView()
    _check_settings(recipe, run_dir, executor, view, output)
    check = check_run(recipe, run_dir, executor, admission_options or AdmissionOptions(), is_dry_run=True)
    _print_findings(check, output, is_smoke_test=bool(admission_options and admission_options.is_smoke_test))
    # Preview the jobs, and estimate those that are not complete.
    previews = preview_recipe(recipe, run_dir, executor)
    by_name = {preview.name: preview for preview in previews}
    complete = {preview.name for preview in previews if preview.state == "complete"}
    job_estimates = estimate_jobs(recipe, hardware, complete, run_dir, previews)
    view.warnings += list_hardware_warnings(job_estimates)
    allocation = ExecutorAdapter(executor).sum_allocation()
    requested = _sum_requested_hours(previews, allocation)
    core_hours = requested.core_hours
    site = site_of(executor)
    cost = core_hours * site.core_hour_cost + requested.gpu_hours * site.gpu_hour_cost
    # Collect the warnings, and the problems that would stop the run, for the summary.
    slowdowns = _list_warnings(recipe, previews, executor)
    remaining = [job for job in recipe.jobs if job.name in by_name and job.name not in complete]
    slowdowns += describe_unsplittable_files(recipe, remaining, run_dir)
    shortages = [
        line for job in remaining for line in describe_shortages(job, by_name[job.name].size, executor)
    ]
    limits = _list_limits(executor, slowdowns, shortages)
    all_estimates = estimate_imports(recipe, complete) | job_estimates
    summary = summarize_plan(recipe, previews, all_estimates, executor, storage.absolute(run_dir))
    row_stops = [] if summary.is_refused else find_row_stops(recipe, run_dir, view.warn)
    files, file_stops = plan_files(recipe, remaining, run_dir)
    stops = (*summary.stops, *row_stops, *file_stops, *shortages)
    summary = replace(summary, stops=stops, warnings=(*summary.warnings, *view.take_warnings(), *slowdowns))
    summary = _with_findings(summary, check)
    # Describe the plan in plain values, for --json.
    typical_hours = _typical_hours(previews)
    value: dict[str, Any] = {
        "core_hours": core_hours,
        "cost": cost,
        "limits": limits,
        "jobs": _plain(previews),
        "typical_core_hours": typical_hours,
        "outlooks": plain_estimates(job_estimates),
        **_plain_budget_and_sweep(recipe),
        "summary": asdict(summary),
        "files": [asdict(group) for group in files],
    }

    def print_text() -> None:
        if view.has_one_script:
            print_one_script(previews, summary.longest_job)
        print_planned_files(files)
        view.print_summary(summary, recipe)
        if view.has_details:
            totals = [_describe_request(requested, cost, allocation)]
            totals += _describe_typical_needs(typical_hours, site.core_hour_cost, view)
            _print_details(recipe, previews, job_estimates, [*limits, *totals], view)

    # The plan is printed before any error is raised, so that the user sees both.
    output.show(value, print_text, "\n".join(f"{preview.name} {preview.state}" for preview in previews))
    check_estimates(job_estimates)
    if admission_options or _has_deadlock(check):
        check.raise_refusals()
    return RunPlan(
        jobs=by_name, estimates=value["outlooks"], core_hours=core_hours, cost=cost, summary=value["summary"]
    )


def _print_findings(check: RunCheck, output: Output, *, is_smoke_test: bool) -> None:
    """Print the notes of ``check_run``. A smoke test prints no summary, so its warnings are printed too."""
    if is_smoke_test or not output.quiet:
        for note in check.notes:
            print_note(note)
    if is_smoke_test:
        for warning in check.warnings:
            print_warning(f"warning: {warning}")


def _with_findings(summary: PlanSummary, check: RunCheck) -> PlanSummary:
    """Return the summary with the refusals, risks and warnings of ``check_run``."""
    # The summary already has a line for each shortage, also for those that are too uncertain to refuse.
    # Each exceeded limit gets a line of its own too, which begins with the job's name for programs to read.
    listed_tags = (SHORTAGE_TAG, CLUSTER_LIMIT_TAG)
    refusals = [_describe_refusal(error) for error in check.refusals if error.tag not in listed_tags]
    refusals += check.limit_stops
    # The reason for which planning itself fails stays the first.
    stops = [*summary.stops, *refusals] if summary.is_refused else [*refusals, *summary.stops]
    warnings = list(check.warnings)
    if 0 < check.max_seconds < summary.known_seconds:
        warnings.append(
            f"the run needs about {units.duration(summary.known_seconds)}, but its allocation ends after "
            f"{units.duration(check.max_seconds)}; with --requeue, the job continues by itself"
        )
    return replace(
        summary,
        stops=(*stops, *check.risks),
        warnings=(*warnings, *summary.warnings),
        unchecked=tuple(check.unchecked),
        is_refused=summary.is_refused or _has_deadlock(check),
    )


def _has_deadlock(check: RunCheck) -> bool:
    """Return whether jobs would wait for each other forever, so that no plan of their time makes sense."""
    return any(error.tag == DEADLOCK_TAG for error in check.refusals)


def _describe_refusal(error: TokenmillError) -> str:
    return " ".join(problem_text(error).split())


def _list_warnings(recipe: Recipe, previews: Sequence[JobPreview], executor: Executor) -> list[str]:
    """Return warnings about limits on tasks, slow reading and unchecked scratch space."""
    lines = describe_task_limits(recipe) + describe_reading_times(recipe, previews)
    jobs = {job.name: job for job in recipe.jobs}
    for preview in previews:
        if preview.state != "complete":
            lines += describe_unchecked_scratch(jobs[preview.name], preview.size, executor)
    return lines


def _list_limits(executor: Executor, slowdowns: Sequence[str], shortages: Sequence[str]) -> list[str]:
    queue_limits = ExecutorAdapter(executor).limits()
    return [*queue_limits, *slowdowns, *(f"warning: {line}" for line in shortages)]


def _plain(previews: Sequence[JobPreview]) -> list[dict[str, Any]]:
    return [{**asdict(preview), "shards_per_task": preview.shards_per_task} for preview in previews]


def _plain_budget_and_sweep(recipe: Recipe) -> dict[str, Any]:
    budget = {"budget": asdict(recipe.budget)} if recipe.budget else {}
    return budget | ({"sweep": asdict(recipe.sweep)} if recipe.sweep else {})


def _print_details(
    recipe: Recipe,
    previews: Sequence[JobPreview],
    predicted: Mapping[str, JobEstimate],
    totals: Sequence[str],
    view: PlanView,
) -> None:
    footer = "\n".join([*totals, "nothing was written or submitted"])
    print_plan(previews, footer, has_scripts=view.has_all_scripts)
    print_estimates(predicted)
    if recipe.sweep:
        print(f"\n{recipe.sweep.describe([job.name for job in recipe.jobs])}")
    if recipe.budget:
        print_budget(asdict(recipe.budget))
    if not view.has_all_scripts:
        print_first_scripts(previews)


def _check_settings(recipe: Recipe, run_dir: str, executor: Executor, view: PlanView, output: Output) -> None:
    """Check the settings of the site, of the trackers and of the network."""
    # If the summary is printed, it shows these warnings, so they are not printed here as well.
    warn = view.warn if output.quiet or output.json else view.warnings.append
    for line in find_site_conflicts(recipe, run_dir, executor):
        warn(line)
    with_tracking(recipe, site_of(executor), run_dir, view.warn)
    if counter := ExecutorAdapter(executor).node_counter:
        warn_of_sockets(recipe, site_of(executor), counter.count_nodes, is_queued=executor.queues)


def _sum_requested_hours(previews: Sequence[JobPreview], allocation: AllocationTotals | None) -> BilledHours:
    """Return the hours that the first launches request, or those of the allocation that they share."""
    core_hours = sum(preview.core_hours for preview in previews)
    if allocation is None or not allocation.seconds:
        return BilledHours(core_hours=core_hours, gpu_hours=sum(preview.gpu_hours for preview in previews))
    hours = allocation.seconds / 3600
    # If the size of the nodes is unknown, they have at least the cores of the largest job.
    largest_core_hours = max((preview.core_hours for preview in previews), default=0.0)
    return BilledHours(
        core_hours=allocation.num_cores * hours or largest_core_hours, gpu_hours=allocation.num_gpus * hours
    )


def _describe_request(requested: BilledHours, cost: float, allocation: AllocationTotals | None) -> str:
    priced = f", at a cost of {cost:.2f}" if cost else ""
    if allocation is None or not allocation.seconds:
        hours = requested.core_hours
        return f"the first launches ask for {hours:.2f} core-hours{priced}: cores times time limit"
    amounts = [f"{allocation.num_nodes * allocation.seconds / 3600:.2f} node-hours"]
    if allocation.num_gpus:
        amounts.append(f"{requested.gpu_hours:.2f} GPU-hours")
    if allocation.num_cores:
        amounts.append(f"{requested.core_hours:.2f} core-hours")
    return f"until its time limit, the allocation has {', '.join(amounts)}{priced}"


def _describe_typical_needs(typical: float, core_hour_cost: float, view: PlanView) -> list[str]:
    if not typical:
        return []
    priced = f", at a cost of {units.price(typical * core_hour_cost)}" if core_hour_cost else ""
    advice = "; `tokenmill plan --pilot` measures the rates on your data" if view.has_pilot else ""
    return [
        f"at typical rates the data jobs need {units.about(units.hours(typical))} core-hours{priced}, "
        f"in as many launches as it takes{advice}"
    ]


def _typical_hours(previews: Sequence[JobPreview]) -> float:
    """Return the CPU hours that the remaining jobs need at typical rates, to two significant digits."""
    seconds = sum(preview.size.seconds for preview in previews if preview.state != "complete")
    return float(f"{seconds / 3600:.2g}")
