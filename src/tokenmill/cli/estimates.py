"""Estimated time, memory and cost of a recipe's jobs, for ``plan`` and ``run --dry-run``."""

from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from typing import Annotated, Any

import typer

from tokenmill import config, recipes, storage
from tokenmill.cli.command import Output
from tokenmill.cli.placement import site_of
from tokenmill.errors import ConfigError
from tokenmill.executors.estimate import EstimateRequest, Hardware, JobEstimate, estimator_of
from tokenmill.executors.graph import source_of
from tokenmill.executors.job import Job, Recipe
from tokenmill.executors.launch import Executor
from tokenmill.executors.ledger import input_files
from tokenmill.executors.preview import JobPreview, preview_recipe
from tokenmill.executors.slurm import SlurmExecutor
from tokenmill.operations.tables import print_plan, print_table

_MEASURED = "this"


@dataclass(frozen=True, kw_only=True)
class EstimateOptions:
    """Options of ``plan`` for predictions."""

    hardware: Annotated[
        str,
        typer.Option(
            "--hardware",
            metavar="NAME",
            help="Hardware for training jobs: a file, or a name in configs/hardware; `this` measures this "
            "machine. Default: h100 for jobs with GPUs, else cpu.",
        ),
    ] = ""
    only_layouts: Annotated[
        bool,
        typer.Option(
            "--only-layouts",
            help="Show only training estimates and layouts that fit; inputs need not exist.",
        ),
    ] = False


def load_hardware(name: str) -> Hardware:
    """Hardware of a YAML file.

    Raises:
        ConfigError: no such file, or a wrong key or value.
    """
    values = config.load_yaml(recipes.find("hardware", name, "configs/hardware"))
    return config.build(Hardware, values.mapping, values.place)


def estimate_jobs(recipe: Recipe, hardware: str = "") -> dict[str, JobEstimate]:
    """Job name -> estimate, for jobs whose entries provide one.

    Args:
        recipe: the recipe; inputs that exist are read.
        hardware: name of a hardware file, or ``this``; if empty, chosen by each job's resources.

    Raises:
        ConfigError: no such hardware file.
    """
    by_job = {}
    for job in recipe.jobs:
        function, cls = config.load_entry(job.entry)
        if (estimator := estimator_of(function)) is not None:
            by_job[job.name] = estimator(
                config.build(cls, job.config, job.name), _request(recipe, job, hardware)
            )
    return by_job


def _request(recipe: Recipe, job: Job, hardware: str) -> EstimateRequest:
    resources = job.resources
    default = "h100" if resources.mean_gpus else "cpu"
    spec = load_hardware(hardware if hardware not in ("", _MEASURED) else default)
    if hardware == _MEASURED:
        spec = replace(spec, name=_MEASURED)
    files = {
        name: _files(recipe, reference)
        for name, reference in job.inputs.items()
        if reference in recipe.inputs
    }
    return EstimateRequest(
        num_tasks=max(1, resources.tasks),
        gpus=resources.mean_gpus,
        memory_bytes=float(resources.memory_bytes),
        hardware=spec,
        inputs={name: urls for name, urls in files.items() if urls},
        vocab_size=_vocab_size(recipe, job),
    )


def _files(recipe: Recipe, name: str) -> list[str]:
    """URLs of the files of a recipe input, as far as they exist."""
    source = source_of(recipe, name)
    results = source.results if source else ()
    return [
        *(file.url for result in results for file in input_files(result, name)),
        *(file.url for path in recipe.inputs[name] for file in storage.list_files(path)),
    ]


def _vocab_size(recipe: Recipe, job: Job) -> int:
    """Vocabulary size in the config of an earlier job; 0 if there is none."""
    jobs: Mapping[str, Job] = {each.name: each for each in recipe.jobs}
    todo = [reference.partition(".")[0] for reference in job.inputs.values()]
    while todo:
        parent = jobs.get(todo.pop())
        if parent is None:
            continue
        if "tokeniz" in parent.entry and parent.config.get("vocab_size"):
            return int(parent.config["vocab_size"])
        todo += [reference.partition(".")[0] for reference in parent.inputs.values()]
    return 0


def plain_estimates(found: Mapping[str, JobEstimate]) -> dict[str, Any]:
    """Plain values, for JSON."""
    return {name: {**predicted.values, "problem": predicted.problem} for name, predicted in found.items()}


def print_estimates(found: Mapping[str, JobEstimate]) -> None:
    """Print all tables; those of jobs with equal tables once."""
    groups: dict[tuple[Any, ...], list[str]] = {}
    for name, predicted in found.items():
        groups.setdefault((predicted.tables, predicted.problem), []).append(name)
    for (tables, problem), names in groups.items():
        for table in tables:
            print(f"\n{', '.join(names)}: {table.title}\n")
            print_table(table.columns, table.rows)
        if problem:
            print(f"\n{', '.join(names)}: {problem}")


def check_estimates(found: Mapping[str, JobEstimate]) -> None:
    """Raise the first problem that is certain.

    Raises:
        ConfigError: a job cannot run with its parallel layout.
    """
    for name, predicted in found.items():
        if predicted.problem and predicted.is_certain:
            raise ConfigError(
                "a job cannot run with its parallel layout", where=f"job {name}", got=predicted.problem
            )


def quiet_estimates(found: Mapping[str, JobEstimate]) -> str:
    """One line per job: its name, and its problem or ``fits``."""
    return "\n".join(f"{name} {predicted.problem or 'fits'}" for name, predicted in found.items())


def show_plan(output: Output, recipe: Recipe, run_dir: str, executor: Executor, hardware: str = "") -> None:
    """Show jobs, shards, core-hours, cost and training estimates.

    Raises:
        ConfigError: a job cannot run with its parallel layout.
    """
    previews = preview_recipe(recipe, run_dir, executor)
    skipped = {preview.name for preview in previews if preview.state == "complete"}
    skipped |= {job.name for job in recipe.jobs if "size" in job.inputs}  # another job chooses their model
    predicted = {name: each for name, each in estimate_jobs(recipe, hardware).items() if name not in skipped}
    hours = sum(preview.core_hours for preview in previews)
    site = site_of(executor)
    cost = hours * site.core_hour_cost + _gpu_hours(recipe, previews) * site.gpu_hour_cost
    limits = executor.limits() if isinstance(executor, SlurmExecutor) else []
    jobs = [{**asdict(preview), "shards_per_task": preview.shards_per_task} for preview in previews]
    value: dict[str, Any] = {"core_hours": hours, "cost": cost, "limits": limits, "jobs": jobs}
    value["outlooks"] = plain_estimates(predicted)
    priced = f", {cost:.2f} in cost" if cost else ""
    last = f"at most {hours:.2f} core-hours{priced} if every task took its time limit, which few do"
    lines = [*limits, f"{last}; nothing was written or submitted"]
    quiet = "\n".join(f"{preview.name} {preview.state}" for preview in previews)

    def show() -> None:
        print_plan(previews, "\n".join(lines))
        print_estimates(predicted)

    output.show(value, show, quiet)
    check_estimates(predicted)


def _gpu_hours(recipe: Recipe, previews: Sequence[JobPreview]) -> float:
    resources = {job.name: job.resources for job in recipe.jobs}
    return sum(
        preview.tasks * resources[preview.name].gpus * resources[preview.name].time_seconds / 3600
        for preview in previews
        if preview.state != "complete"
    )
