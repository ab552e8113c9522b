"""Estimate the time, memory and cost of a recipe's jobs, and check the jobs before they are queued.

``plan`` prints these estimates. ``run`` uses them to refuse jobs that cannot work, to raise memory requests,
and to compare the run with the cluster's limits. The estimators and checkers themselves belong to each job's
entry or role. They get an ``EstimateRequest`` with the job's resources and the *origin* of each input, which
is either files or an earlier job.
"""

import contextlib
import functools
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Annotated, Any

import typer

from tokenmill import recipes, storage
from tokenmill.api.changes import predict_continued_step
from tokenmill.api.hardware import choose_hardware, with_run_hardware
from tokenmill.api.options import print_warning
from tokenmill.config import yaml_values
from tokenmill.config.values import build, load_entry
from tokenmill.errors import ConfigError, FixScope, InputError, TokenmillError
from tokenmill.evaluation.grading.sandbox_warnings import check_sandboxes
from tokenmill.executors.adapter import ExecutorAdapter
from tokenmill.executors.control.preview import JobPreview, preview_recipe
from tokenmill.executors.launch import Executor
from tokenmill.executors.planning.estimate import (
    EstimateRequest,
    Findings,
    InputOrigin,
    JobEstimate,
    checker_of,
    estimator_of,
    is_before_queue,
    problem_text,
)
from tokenmill.executors.planning.idle_gpus import check_gpus_per_task
from tokenmill.executors.planning.node_range import with_both_ends
from tokenmill.executors.sites.conflicts import describe_conflicts
from tokenmill.operations.billing.planned import check_hours
from tokenmill.operations.planning.needs import estimate_needs
from tokenmill.operations.tables import print_table
from tokenmill.recipes.custom_layers import check_stored_layers
from tokenmill.recipes.draft import is_shipped
from tokenmill.recipes.flags.written import find_origin, is_overridden
from tokenmill.recipes.loading import read_draft
from tokenmill.recipes.role_checks import (
    STARTED_WARNING,
    check_job,
    estimate_import,
    estimate_job,
    estimate_pretraining_memory,
    is_planned,
)
from tokenmill.run_folder.files.checkpoint_index import list_steps
from tokenmill.run_folder.files.paths import has_manifest
from tokenmill.run_folder.graph import Node, lay_out, source_of
from tokenmill.run_folder.history import compare_inputs
from tokenmill.run_folder.jobs.hardware import Hardware
from tokenmill.run_folder.jobs.job import Job, Recipe, Resources
from tokenmill.run_folder.jobs.ports import role_of_entry
from tokenmill.run_folder.jobs.sources import Source
from tokenmill.run_folder.ledger import input_files
from tokenmill.run_folder.reading import list_sibling_folders

HardwareOption = Annotated[
    str,
    typer.Option(
        "--hardware",
        metavar="NAME",
        help="Plan training jobs for this hardware: a file, a name in configs/hardware, or `this` to "
        "measure this machine. By default, jobs with GPUs assume the hardware of the run or its budget, "
        "the type in --gpu-type or --constraint, the site's hardware, or else h100. Other jobs assume cpu.",
    ),
]


@dataclass(frozen=True, kw_only=True)
class EstimateOptions:
    """Options of ``plan`` that control its estimates."""

    hardware: HardwareOption = ""
    only_layouts: Annotated[
        bool,
        typer.Option(
            "--only-layouts",
            help="Show only the training estimates and the parallel layouts that fit. The inputs need not "
            "exist.",
        ),
    ] = False


def estimate_jobs(
    recipe: Recipe,
    hardware: str = "",
    skipped: Collection[str] = (),
    run_dir: str = "",
    previews: Sequence[JobPreview] = (),
) -> dict[str, JobEstimate]:
    """Return the estimate of each job whose entry or role provides one, by the job's name.

    Args:
        recipe: the recipe. Its inputs are read if they exist.
        hardware: name of a hardware file, or ``this``. If empty, ``choose_hardware`` chooses it.
        skipped: names of jobs to leave out.
        run_dir: a run folder. The outputs of its complete jobs are read, to get the sizes that they chose.
        previews: the previews of the jobs, which say how many ranks a node gets.

    Raises:
        ConfigError: the hardware file does not exist.
    """
    nodes = lay_out(recipe, storage.absolute(run_dir)) if run_dir else {}
    origins = _find_origins(recipe, _find_settled_jobs(nodes, _complete(nodes)))
    ranks_per_node = {preview.name: preview.ranks_per_node for preview in previews}
    by_job = {}
    for job in recipe.jobs:
        function, cls = load_entry(job.entry)
        if job.name in skipped or not is_planned(function):
            continue
        request = functools.partial(_request, recipe, job, hardware, origins, ranks_per_node.get(job.name, 0))
        if estimate := _estimate_whole_range(function, build(cls, job.config, job.name), job, request):
            warning = choose_hardware(recipe, job, hardware).warning if estimate.hardware else ""
            by_job[job.name] = replace(estimate, hardware_warning=warning)
    return by_job


def _estimate_whole_range(
    function: Callable[..., None], config: Any, job: Job, request: Callable[[], EstimateRequest]
) -> JobEstimate | None:
    """Estimate a job. If it has a range of nodes, also estimate the range's upper end."""
    lower = estimate_job(function, config, request)
    if lower is None or lower.error or not job.resources.max_nodes:
        return lower
    max_ranks = job.resources.rank_counts[-1]
    upper = estimate_job(function, config, lambda: replace(request(), num_tasks=max_ranks))
    return with_both_ends(job.resources, lower, upper or lower)


def list_hardware_warnings(estimates: Mapping[str, JobEstimate]) -> list[str]:
    """Return each warning about assumed GPUs once."""
    return sorted({estimate.hardware_warning for estimate in estimates.values()} - {""})


def estimate_later_pretrainings(recipe: Recipe, hardware: str, run_dir: str) -> dict[str, JobEstimate]:
    """Estimate the GPU pretraining jobs that still wait for another job, for the run's ETA.

    Jobs on CPUs are left out, since estimating them would delay a run that may itself be short.
    """
    pretraining_names = [
        job.name
        for job in recipe.jobs
        if job.resources.mean_gpus and role_of_entry(job.entry).name == "pretraining"
    ]
    if recipe.budget or not pretraining_names:
        return {}
    nodes = lay_out(recipe, storage.absolute(run_dir))
    complete = _complete(nodes)
    waiting_names = {name for name in pretraining_names if not complete.issuperset(nodes[name].parents)}
    try:
        return estimate_jobs(recipe, hardware, nodes.keys() - waiting_names, run_dir) if waiting_names else {}
    except TokenmillError:  # the ETA then names the jobs that it leaves out, and `plan` gives the reason
        return {}


def estimate_imports(recipe: Recipe, skipped: Collection[str]) -> dict[str, JobEstimate]:
    """Return the size of each imported model, by the name of its job."""
    origins = _find_origins(recipe, {})
    estimates = {
        job.name: estimate_import(job, origins[job.name]) for job in recipe.jobs if job.name not in skipped
    }
    return {name: estimate for name, estimate in estimates.items() if estimate}


def find_site_conflicts(recipe: Recipe, run_dir: str, executor: Executor) -> list[str]:
    """Return a message for each site setting that conflicts with the requests of the remaining jobs."""
    adapter = ExecutorAdapter(executor)
    site = adapter.site
    if site is None or adapter.limit_policy is None:  # flags apply only to what is submitted to a cluster
        return []
    return describe_conflicts(list_remaining_jobs(recipe, run_dir), site)


def list_remaining_jobs(recipe: Recipe, run_dir: str) -> list[Job]:
    """Return the jobs that are not complete in the run folder, parents first."""
    complete = _complete(lay_out(recipe, storage.absolute(run_dir)))
    return [job for job in recipe.in_order() if job.name not in complete]


def check_compute_hours(recipe: Recipe, run_dir: str, executor: Executor) -> list[str]:
    """Return warnings if the run is estimated to need more compute hours than the account has left."""
    policy = ExecutorAdapter(executor).limit_policy
    if policy is None or not policy.should_check_hours(list_remaining_jobs(recipe, run_dir)):
        return []
    try:
        previews = preview_recipe(recipe, run_dir, executor)
        complete = {preview.name for preview in previews if preview.state == "complete"}
        estimates = estimate_jobs(recipe, "", complete, run_dir, previews)
        return check_hours(estimate_needs(recipe, previews, estimates, None), executor)
    except TokenmillError as error:
        return [f"the run's needs cannot be compared with the remaining compute hours: {error.what}"]


def preview_controller(recipe: Recipe, run_dir: str, executor: Executor, controller: str) -> None:
    """In a dry run, give the warnings that the ``--controller`` option would cause."""
    policy = ExecutorAdapter(executor).limit_policy
    if controller != "process" and policy:
        policy.choose_controller(controller, list_remaining_jobs(recipe, run_dir))


def fit_recipe(
    recipe: Recipe,
    name: str,
    run_dir: str,
    hardware: str = "",
    overrides: Sequence[str] = (),
    *,
    warn: Callable[[str], None] = print_warning,
) -> tuple[Recipe, dict[str, JobEstimate]]:
    """Check the jobs, and return the recipe with enough host memory for them, and the GPU jobs' estimates.

    First the jobs are checked against their inputs. Warnings are printed, and a job that does not fit its
    ranks gets an estimate with that error. A recipe with GPUs also gets the description of its hardware, if
    one is known.

    A memory request is raised only if the user did not choose it: no override sets it, and the recipe's file
    either has none or is a shipped recipe that sets it for a job without GPUs. Any other request is kept,
    with a warning if it is too small.

    Args:
        recipe: the recipe, with its overrides applied.
        name: the recipe's file or name.
        run_dir: the run folder. Jobs that are complete there are left out.
        hardware: as in ``estimate_jobs``.
        overrides: the recipe's overrides. A request that they set is kept, even if it equals the default.
        warn: receives each warning. By default, warnings go to stderr.

    Raises:
        ConfigError: a job's vocabulary, tokenizer or model does not fit its inputs.
    """
    nodes = lay_out(recipe, storage.absolute(run_dir))
    complete = _complete(nodes)
    recipe = with_run_hardware(recipe, hardware, run_dir)
    laid_out = replace(recipe, jobs=tuple(node.job for node in nodes.values()))
    origins = _find_origins(laid_out, _find_settled_jobs(nodes, complete))
    refused = _check_jobs(laid_out, nodes, origins, warn, has_file=bool(name))
    needed_bytes = _estimate_pretraining_memory(laid_out, origins, complete | refused.keys())
    # Estimate the GPU jobs whose entries ask for an estimate before they are queued.
    estimated_names = {
        job.name
        for job in recipe.jobs
        if job.resources.mean_gpus and is_before_queue(load_entry(job.entry)[0])
    }
    skipped = complete | (nodes.keys() - estimated_names)
    estimates = estimate_jobs(laid_out, hardware, skipped=skipped, run_dir=run_dir) if estimated_names else {}
    needed_bytes |= {
        job_name: num_bytes
        for estimate in estimates.values()
        for job_name, num_bytes in estimate.host_bytes.items()
        if job_name not in complete
    }
    if not any(needed_bytes.values()):
        return recipe, estimates | refused
    # Raise the memory requests that are smaller than the estimates.
    raisable_bytes = _read_raisable_memory(name)
    parsed_overrides = yaml_values.parse_overrides(overrides)
    fitted_jobs = []
    for job in recipe.jobs:
        may_raise = _may_raise_memory(job, recipe, raisable_bytes, parsed_overrides)
        if job.kind.role == "pretraining" and not (may_raise or job.resources.mean_gpus):
            fitted_jobs.append(job)  # the job's estimate compares the user's request with its needs
            continue
        fitted_jobs.append(_with_memory(job, needed_bytes.get(job.name, 0), warn, may_raise=may_raise))
    return replace(recipe, jobs=tuple(fitted_jobs)), estimates | refused


def _estimate_pretraining_memory(
    recipe: Recipe, origins: Mapping[str, Mapping[str, InputOrigin]], skipped: Collection[str]
) -> dict[str, int]:
    """Return the host memory of a rank of each pretraining job, by the job's name."""
    by_job = {}
    for job in recipe.jobs:
        if job.name not in skipped and job.kind.role == "pretraining":
            function, cls = load_entry(job.entry)
            config = build(cls, job.config, job.name)
            by_job[job.name] = estimate_pretraining_memory(
                function, config, _request(recipe, job, "", origins)
            )
    return by_job


def _complete(nodes: Mapping[str, Node]) -> set[str]:
    """Return the names of the complete jobs."""
    return {key for key, node in nodes.items() if has_manifest(node.folder.url)}


def _find_settled_jobs(nodes: Mapping[str, Node], complete: Collection[str]) -> dict[str, Node]:
    """Return the complete jobs whose outputs will not change, because all their ancestors are complete."""
    settled: dict[str, Node] = {}
    for name, node in nodes.items():  # after a repair, the parent of a complete job may have to run again
        if name in complete and settled.keys() >= set(node.parents):
            settled[name] = node
    return settled


def _check_jobs(
    recipe: Recipe,
    nodes: Mapping[str, Node],
    origins: Mapping[str, Mapping[str, InputOrigin]],
    warn: Callable[[str], None],
    *,
    has_file: bool,
) -> dict[str, JobEstimate]:
    """Check the jobs that are not complete, and return an estimate for each that does not fit its ranks."""
    complete = _complete(nodes)
    # Custom layers are checked first, since the other checks of any job may need them.
    for job in recipe.jobs:
        if job.name not in complete:
            check_stored_layers(recipe, job, origins[job.name], has_file=has_file)
            for warning in check_gpus_per_task(job):
                warn(f"{job.name}: {warning}")
    refused: dict[str, JobEstimate] = {}
    for job in recipe.jobs:
        function, cls = load_entry(job.entry)
        if job.name in complete:
            continue
        config = build(cls, job.config, job.name)
        for warning in check_sandboxes(config, f"jobs.{job.name}.config"):
            warn(f"{job.name}: {warning}")
        if not is_planned(function):
            continue
        request = EstimateRequest(
            num_tasks=max(1, job.resources.tasks),
            gpus=job.resources.mean_gpus,
            hardware=Hardware(name=""),
            job=job.name,
            is_gang=job.layout == "gang",
            origins=origins[job.name],
        )
        findings = _check_unless_started(function, config, request, nodes[job.name])
        for warning in findings.warnings:
            warn(f"{job.name}: {warning}")
        if error := findings.refusal:
            problem = problem_text(error)
            refused[job.name] = JobEstimate(
                tables=(), values={}, problem=problem, is_certain=True, error=error
            )
            # ``plan`` shows a refusal through the job's estimate, so without one it is raised here.
            if checker_of(function) and not estimator_of(function):
                check_estimates({job.name: refused[job.name]})
    return refused


def _check_unless_started(
    function: Callable[..., None], config: Any, request: EstimateRequest, node: Node
) -> Findings:
    """Check a job's config, but turn an error into a warning if the job already has checkpoints.

    The job has trained with this config, so a check that has become stricter must not stop it. A job
    that continues in a new folder, as with more steps, may keep the implausible values that it had.
    """
    try:
        return check_job(function, config, request)
    except ConfigError:
        has_checkpoints = bool(list_steps(node.folder.at("progress")))
        trained_configs = [config] if has_checkpoints else _read_continued_configs(type(config), node)
        if not trained_configs:
            raise
    try:
        return check_job(function, config, request, trained_configs)
    except ConfigError as error:
        if not has_checkpoints:
            raise
        return Findings(warnings=(f"{STARTED_WARNING}: {error.what}",))


def _read_continued_configs(cls: type, node: Node) -> list[Any]:
    """Return the configs of a job's other folders that have checkpoints and the same inputs.

    The list is empty if the job would not continue from another folder.
    """
    if not (node.job.branched_from or predict_continued_step(node)):
        return []
    return [
        build(cls, folder.job.config, node.job.name)
        for folder in list_sibling_folders(node.folder.url)
        if list_steps(folder.at("progress"))
        and folder.job.entry == node.job.entry
        and not compare_inputs(folder.sources, node.sources)
    ]


def _read_raisable_memory(name: str) -> dict[str, int | None]:
    """Return the ``memory_bytes`` of each job for which the recipe's file sets it, by the job's name.

    The value is None if the amount must not be raised. Only amounts that a shipped recipe gives for CPUs may
    be raised: the user did not write them, and they say nothing about the same job on GPUs.
    """
    with contextlib.suppress(ConfigError):  # a recipe may have no file, or be incomplete without overrides
        url = recipes.find_recipe(name)
        draft = read_draft(yaml_values.load_yaml(url), (), need_inputs=False)
        resources_by_job = {key: job.get("resources") or {} for key, job in draft.jobs.items()}
        return {
            key: resources["memory_bytes"] if is_shipped(url) and not resources.get("gpus") else None
            for key, resources in resources_by_job.items()
            if "memory_bytes" in resources
        }
    return {}


def _may_raise_memory(
    job: Job,
    recipe: Recipe,
    raisable_bytes: Mapping[str, int | None],
    overrides: Sequence[yaml_values.Override],
) -> bool:
    """Return whether a job's memory request may be raised, because the user did not choose it."""
    if job.resources.parts or is_overridden(recipe, job.name, ("resources", "memory_bytes"), overrides):
        return False
    unchosen_bytes = raisable_bytes.get(find_origin(recipe, job.name), Resources.memory_bytes)
    return job.resources.memory_bytes == unchosen_bytes


def _with_memory(job: Job, num_bytes: int, warn: Callable[[str], None], *, may_raise: bool) -> Job:
    """Return the job with a memory request of at least ``num_bytes``.

    If the request is too small but must stay, or would exceed ``max_memory_bytes``, a warning is given and
    the job is returned unchanged.
    """
    resources = job.resources
    needed = -(-num_bytes // 10**9) * 10**9  # rounded up to whole gigabytes
    requested = min((part.memory_bytes for part in resources.parts), default=resources.memory_bytes)
    if num_bytes <= requested:
        return job
    if may_raise and needed <= (resources.max_memory_bytes or needed):
        return replace(job, resources=replace(resources, memory_bytes=needed))
    field = "parts.0.memory_bytes" if resources.parts else "memory_bytes"
    key = f"jobs.{job.name}.resources.{field}"
    warn(f"{job.name}: a task may need more host memory than it requests: --set {key}={needed:_}")
    return job


def build_request(recipe: Recipe, job: Job) -> EstimateRequest:
    """Return the ``EstimateRequest`` of a job as it is before any job of the recipe has run."""
    return _request(recipe, job, "", _find_origins(recipe, {}))


def _request(
    recipe: Recipe,
    job: Job,
    hardware: str,
    origins: Mapping[str, Mapping[str, InputOrigin]],
    ranks_per_node: int = 0,
) -> EstimateRequest:
    resources = job.resources
    description = choose_hardware(recipe, job, hardware).hardware
    ranks_per_node = ranks_per_node or resources.tasks_per_node
    if job.layout == "gang" and resources.gpus == 1 and 0 < ranks_per_node < resources.tasks:
        description = replace(description, devices_per_node=ranks_per_node)  # the others cross the network
    files = {
        name: list(origin.files().values()) for name, origin in origins[job.name].items() if not origin.job
    }
    return EstimateRequest(
        num_tasks=max(1, resources.tasks),
        gpus=resources.mean_gpus,
        memory_bytes=float(resources.memory_bytes),
        hardware=description,
        inputs={name: urls for name, urls in files.items() if urls},
        vocab_size=_find_vocab_size(origins[job.name]),
        job=job.name,
        is_gang=job.layout == "gang",
        origins=origins[job.name],
    )


def _find_origins(recipe: Recipe, complete: Mapping[str, Node]) -> dict[str, dict[str, InputOrigin]]:
    """Return the origin of each job's inputs, by job name and input name. Omitted inputs are left out."""
    by_reference = {
        name: InputOrigin(files=_make_file_lister(source, name), name=f"inputs.{name}", source=source)
        for name in recipe.inputs
        if (source := source_of(recipe, name))
    }
    jobs = {job.name: job for job in recipe.jobs}
    by_job: dict[str, dict[str, InputOrigin]] = {}
    for job in recipe.in_order():
        for reference in job.inputs.values():
            name, _, port = reference.partition(".")
            if reference in by_reference or name not in jobs:
                continue
            source = Source(folder=complete[name].folder.url, port=port) if name in complete else None
            by_reference[reference] = InputOrigin(
                job=name,
                entry=jobs[name].entry,
                config=jobs[name].config,
                inputs=by_job[name],
                gpus=jobs[name].resources.mean_gpus,
                files=_make_file_lister(source, reference) if source else dict,
                name=reference,
                port=port,
            )
        by_job[job.name] = {
            key: by_reference[reference] for key, reference in job.inputs.items() if reference in by_reference
        }
    return by_job


def _make_file_lister(source: Source, name: str) -> Callable[[], dict[str, str]]:
    """Return a cached function that lists a source's files as a mapping from logical name to URL.

    A missing source is listed as empty.
    """

    @functools.cache
    def files() -> dict[str, str]:
        with contextlib.suppress(InputError):
            return {file.name: file.url for file in input_files(source, name)}
        return {}

    return files


def _find_vocab_size(inputs: Mapping[str, InputOrigin]) -> int:
    """Return the vocabulary size of the tokenizer that an upstream job trains, or 0 if there is none."""
    todo = list(inputs.values())
    seen = set()
    while todo:
        origin = todo.pop()
        if origin.job in seen:  # many paths may lead to one job
            continue
        seen.add(origin.job)
        vocab_size = origin.option("vocab_size", 0) if origin.role.name == "tokenizer" else 0
        if vocab_size:
            return vocab_size
        todo += origin.inputs.values()
    return 0


def plain_estimates(found: Mapping[str, JobEstimate]) -> dict[str, Any]:
    """Return the estimates as plain values, for JSON."""
    return {
        name: {
            **estimate.values,
            "problem": _render_problem(name, estimate),
            "hardware_warning": estimate.hardware_warning,
        }
        for name, estimate in found.items()
    }


def _render_problem(name: str, estimate: JobEstimate) -> str:
    return FixScope(job=name).render(estimate.problem)


def print_estimates(found: Mapping[str, JobEstimate]) -> None:
    """Print the tables of all estimates. Jobs with identical tables are printed together."""
    groups: dict[tuple[Any, ...], list[str]] = {}
    for name, estimate in found.items():
        groups.setdefault((estimate.tables, estimate.problem), []).append(name)
    for (tables, problem), names in groups.items():
        for table in tables:
            print(f"\n{', '.join(names)}: {table.title}\n")
            print_table(table.columns, table.rows)
        if problem:
            print(f"\n{', '.join(names)}: {FixScope(job=names[0]).render(problem)}")


def check_estimates(found: Mapping[str, JobEstimate]) -> None:
    """Raise an error for the first estimate that shows for certain that its job cannot run.

    Raises:
        ConfigError: a job cannot run with its parallel layout, or does not fit its GPUs.
    """
    for name, estimate in found.items():
        if error := estimate.error:
            where = ": ".join(filter(None, (f"job {name}", error.where)))
            fix = FixScope(job=name).render(error.fix)
            raise ConfigError(error.what, where=where, expected=error.expected, got=error.got, fix=fix)
        if estimate.problem and estimate.is_certain:
            raise ConfigError(
                "a job cannot run with its parallel layout",
                where=f"job {name}",
                got=_render_problem(name, estimate),
            )


def quiet_estimates(found: Mapping[str, JobEstimate]) -> str:
    """Return one line per job: its name, and its problem or ``fits``."""
    return "\n".join(
        f"{name} {_render_problem(name, estimate) or 'fits'}" for name, estimate in found.items()
    )
