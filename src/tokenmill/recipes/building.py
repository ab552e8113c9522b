"""The last step of loading: turn a draft into a ``Recipe`` whose jobs have complete, typed configs.

``recipes.loading`` calls this module after all passes have rewritten the draft. Every entry is imported and
every config is built here, so that a typo in the last job stops the run before the first job starts.
"""

import dataclasses
import importlib.util
import math
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

from tokenmill.config import values
from tokenmill.config.allowed_code import allow_imports
from tokenmill.config.values import Place, build, load_entry, plain, unknown
from tokenmill.errors import ConfigError
from tokenmill.executors.references.finder import InputFinder, check_files
from tokenmill.recipes import given_tokenizer
from tokenmill.recipes.corpus.released_texts import KEPT_INPUT
from tokenmill.recipes.draft import JobValues, RecipeDraft, paths_of
from tokenmill.recipes.given_inputs.hints import describe_inputs
from tokenmill.run_folder.jobs.job import Job, Recipe
from tokenmill.run_folder.jobs.kinds import RESIZABLE_ROLES
from tokenmill.run_folder.jobs.ports import RESUME_INPUT, Ports, check_port, declare_kind, ports_of
from tokenmill.run_folder.jobs.sizes import leave_open
from tokenmill.run_folder.jobs.workload import Workload, workload_of


@dataclass(frozen=True, kw_only=True)
class _CheckedJob:
    """A job whose entry was imported and whose config was built."""

    job: Job
    config: Any
    ports: Ports | None
    place: Place


def build_recipe(draft: RecipeDraft) -> Recipe:
    """Return the recipe of a draft that has been through all passes.

    Raises:
        ConfigError: the graph or the config of a job is wrong.
        InputError: a recipe input, or a file that a config names, is missing.
        MissingExtraError: an entry needs a package that is not installed.
    """
    checked = {name: _check_job(name, job, draft.place.at("jobs", name)) for name, job in draft.jobs.items()}
    _check_references(checked, draft.inputs)
    _check_resuming(checked, draft)
    finder = InputFinder(
        draft.need_inputs, draft.place, _find_imported_inputs(draft), describe_inputs(draft), draft.may_read
    )
    kept_texts = paths_of(draft.inputs.get(KEPT_INPUT))
    finder.results |= {name: result for name, result in draft.released_texts.items() if name in kept_texts}
    inputs = {
        # Errors name the input as the user wrote it, without the prefix that a pass gave it.
        name: finder.urls(name.removeprefix(given_tokenizer.PREFIX), value)
        for name, value in draft.inputs.items()
        if value or name not in draft.optional_inputs
    }
    inputs |= {name: () for name in draft.inputs if name not in inputs}
    if draft.need_inputs:
        for item in checked.values():
            check_files(item.config, item.place.at("config"))
    jobs = [
        _limit_shards(item.job, _count_input_items(item, checked, inputs, draft)) for item in checked.values()
    ]
    return Recipe(
        name=draft.name,
        inputs=inputs,
        jobs=tuple(jobs),
        secrets=draft.secrets,
        results=finder.results,
        budget=draft.budget_split,
        tracking=draft.tracking,
    )


def with_added_jobs(recipe: Recipe, draft: RecipeDraft) -> Recipe:
    """Return a finished recipe extended by the jobs of a draft, which may read its jobs and inputs.

    Raises:
        ConfigError: an added job is wrong, or a job refers to an input, output or job that does not exist.
    """
    checked = {}
    for job in recipe.jobs:
        function, cls = load_entry(job.entry)
        place = draft.place.at("jobs", job.name)
        built = build(cls, job.config, place)
        checked[job.name] = _CheckedJob(job=job, config=built, ports=ports_of(function, built), place=place)
    added = {name: _check_job(name, job, draft.place.at("jobs", name)) for name, job in draft.jobs.items()}
    _check_references(checked | added, recipe.inputs)
    if draft.need_inputs:
        for item in added.values():
            check_files(item.config, item.place.at("config"))
    return replace(recipe, jobs=(*recipe.jobs, *(item.job for item in added.values())))


def _check_resuming(jobs: Mapping[str, _CheckedJob], draft: RecipeDraft) -> None:
    """Raise ConfigError for a ``stop_at_step`` or a checkpoint to resume that no training job uses."""
    for checked in jobs.values():
        if checked.job.stop_at_step and not checked.job.kind.is_training:
            where = str(checked.place.at("stop_at_step"))
            raise ConfigError("stop_at_step applies only to training jobs", where=where, fix="remove it")
    is_read = any(RESUME_INPUT in checked.job.inputs.values() for checked in jobs.values())
    if draft.inputs.get(RESUME_INPUT) and not is_read:
        where = str(draft.place.at("inputs", RESUME_INPUT))
        raise ConfigError("no job reads this input", where=where, fix="--resume-from-checkpoint FOLDER")


def _find_imported_inputs(draft: RecipeDraft) -> list[str]:
    """Return the recipe inputs that are read by import jobs written in the recipe.

    The import jobs that a pass has added, which are named ``import-INPUT``, do not count.
    """
    sources = {
        job: draft.inputs_of(job).get("model", "") for job in draft.jobs if draft.role_of(job) == "import"
    }
    return [source for job, source in sources.items() if job != f"import-{source}"]


def build_job(name: str, mapping: JobValues, place: Place) -> Job:
    """Build a job from its values in a recipe file, without importing its entry.

    ``name`` is the job's key under ``jobs``.
    """
    # These fields of Job are set by tokenmill, and may not be written in a recipe.
    internal_keys = {"name", "declared_kind", "branched_from"}
    for key in sorted(internal_keys & mapping.keys()):
        known = {item.name for item in dataclasses.fields(Job)} - internal_keys
        raise unknown("key", key, known, place.at(key))
    return build(Job, {**mapping, "name": name}, place)


def recipe_of_run(values: Mapping[str, Any], where: str) -> Recipe:
    """Return the recipe that a run recorded in the file ``where``, checked against the installed code.

    Raises:
        ConfigError: an entry or a config does not fit the installed version.
    """
    place = Place(where, ("recipe",))
    recipe = build(Recipe, values, place)
    jobs = []
    for job in recipe.jobs:
        allow_imports(job.allow_modules)
        function, cls = load_entry(job.entry, str(place.at("jobs", job.name, "entry")))
        built = build(cls, job.config, place.at("jobs", job.name, "config"))
        kind = declare_kind(job.entry, job.config, ports_of(function, built))
        jobs.append(replace(job, declared_kind=kind))
    return replace(recipe, jobs=tuple(jobs))


def check_packages(recipe: Recipe, *, finished: Collection[str] = ()) -> None:
    """Check that the packages which a recipe's jobs need are installed here, before any job starts.

    The jobs named in ``finished`` are not checked.

    Raises:
        MissingExtraError: a package is missing.
    """
    for job in recipe.jobs:
        if job.name in finished:
            continue
        function, cls = load_entry(job.entry)
        ports = ports_of(function, build(cls, job.config, Place(job.name)))
        if not ports:
            continue
        for package in ports.packages:
            if importlib.util.find_spec(package) is None:
                raise values.missing_package(package, f"jobs.{job.name}, {job.entry}")


def _check_job(name: str, written: JobValues, place: Place) -> _CheckedJob:
    """Import a job's entry, build its config, and fill in the values that the recipe does not set."""
    job = build_job(name, written, place)
    function, cls = load_entry(job.entry, str(place.at("entry")))
    built = _record_written_defaults(build(cls, job.config, place.at("config")), job.config, job)
    current_config = plain(built)
    job = replace(job, config=current_config)
    ports = ports_of(function, built)
    job = replace(job, declared_kind=declare_kind(job.entry, current_config, ports))
    # Mark the shard and resource sizes that the recipe does not set, so that they are chosen later.
    written_keys = {*(written.get("sharding") or ()), *(written.get("resources") or ())}
    job = leave_open(job, job.workload or workload_of(function, built), written_keys)
    # Some configs list the items that the shards divide among them, such as prompts.
    num_items = built.count_items() if job.kind.is_built_in and hasattr(built, "count_items") else 0
    job = _limit_shards(job, num_items)
    # Tensor and expert parallel groups communicate at every layer, so each group should share a node.
    groups = getattr(getattr(built, "parallel", None), "node_groups", ())
    if groups and job.layout == "gang" and "node_groups" not in written_keys:
        job = replace(job, resources=replace(job.resources, node_groups=groups))
    if job.resources.max_nodes:
        job = _with_node_range(job, built, is_multiple_written="task_multiple" in written_keys)
    # A script that cannot resume would start from scratch after its own error, and overwrite its checkpoint.
    expects_restarts = job.config.get("on_restart") or job.resources.hang_seconds
    if job.kind.role == "script" and not expects_restarts and "max_attempts" not in written_keys:
        job = replace(job, resources=replace(job.resources, max_attempts=1))
    return _CheckedJob(job=job, config=built, ports=ports, place=place)


def _count_input_items(
    checked: _CheckedJob,
    jobs: Mapping[str, _CheckedJob],
    inputs: Mapping[str, Sequence[str]],
    draft: RecipeDraft,
) -> int:
    """Return the number of items that a job's shards take from an input, or 0 if it is not known yet."""
    job = checked.job
    if not job.kind.is_built_in:
        return 0
    # A swarm trains the runs of a design, whose number follows from the config of the job that writes it.
    designer = jobs.get(job.inputs.get("design", "").partition(".")[0])
    if designer and designer.job.kind.is_built_in and hasattr(designer.config, "count_runs"):
        return int(designer.config.count_runs())
    # A folder of lm-eval's requests states its number of items.
    folders = inputs.get(job.inputs.get("requests", ""), ())
    if len(folders) == 1 and hasattr(checked.config, "count_stored_items") and draft.may_read(folders[0]):
        return int(checked.config.count_stored_items(folders[0]))
    return 0


def _limit_shards(job: Job, num_items: int) -> Job:
    """Return the job with at most one shard per item, and with the same identity. 0 items means unknown."""
    if job.sharding.mode == "count" and 0 < num_items < job.sharding.count:
        return replace(job, workload=replace(job.workload or Workload(), num_items=num_items))
    return job


def _with_node_range(job: Job, config: Any, *, is_multiple_written: bool) -> Job:
    """Limit a job's range of nodes to the numbers of ranks that its parallel layout can use.

    Raises:
        ConfigError: the job's result would depend on the number of its ranks.
    """
    if job.kind.role not in RESIZABLE_ROLES:
        raise ConfigError(
            "only pretraining and SFT can run on a range of nodes",
            where=f"jobs.{job.name}.resources.max_nodes",
            fix=f"--set jobs.{job.name}.resources.max_nodes=0",
        )
    options = getattr(config, job.kind.config_at, None) if job.kind.config_at else config
    multiple = getattr(getattr(options, "parallel", None), "rank_multiple", 1)
    if is_multiple_written:
        multiple = math.lcm(multiple, job.resources.task_multiple)
    return replace(job, resources=replace(job.resources, task_multiple=multiple))


def _record_written_defaults(built: Any, written: Mapping[str, Any], job: Job) -> Any:
    """Record in a config, and in its nested configs, which options the user set to their defaults.

    Once a config is built, a written default looks like an option that was left out. The difference matters
    if unset options are chosen when the job runs, as a training job's are by its input ``size``.
    """
    if hasattr(built, "pin_defaults"):
        return built.pin_defaults(written, job.inputs)
    nested_configs = {
        key: _record_written_defaults(getattr(built, key), value, job)
        for key, value in written.items()
        if dataclasses.is_dataclass(getattr(built, key, None))
    }
    changed = {key: value for key, value in nested_configs.items() if value is not getattr(built, key)}
    return replace(built, **changed) if changed else built


def _check_references(jobs: Mapping[str, _CheckedJob], inputs: Mapping[str, object]) -> None:
    """Reject references to inputs, ports and jobs that do not exist."""
    for checked in jobs.values():
        job = checked.job
        place = checked.place
        for key, reference in job.inputs.items():
            parent, _, port = reference.partition(".")
            input_place = place.at("inputs", key)
            if parent not in jobs and reference not in inputs:
                raise unknown("job or input of the recipe", parent, [*jobs, *inputs], input_place)
            parent_ports = jobs[parent].ports if parent in jobs else None
            if parent_ports is not None:
                check_port(port, parent_ports.gives, input_place)
            if job.kind.role == "concatenation":
                _check_listed_source(reference, jobs, input_place)
        for index, other in enumerate(job.after):
            if other not in jobs:
                raise unknown("job", other, jobs, place.at("after", index))
        for key, name in (("over", job.sharding.over), ("each", job.sharding.each)):
            if name and name not in job.inputs:
                raise unknown("input", name, job.inputs, place.at("sharding", key))
        if checked.ports is not None:
            names = [name for name in job.inputs if name != RESUME_INPUT or not job.kind.is_training]
            checked.ports.check_inputs(names, place)


def _check_listed_source(reference: str, jobs: Mapping[str, _CheckedJob], place: Place) -> None:
    """Check that one source in a job's list of input sources is a job output that can hold documents.

    An output whose content is not declared is accepted.
    """
    parent, _, port = reference.partition(".")
    if parent not in jobs:  # an optional job that is left out is replaced by its own input
        raise ConfigError(
            "a job in this list of sources does not run, and a recipe input cannot replace it in a list",
            where=str(place),
            got=reference,
            fix=f"name {reference} in the list instead, or let a job that always runs read it first",
        )
    content = jobs[parent].job.kind.find_content(port)
    if content in ("documents", "unknown"):
        return
    fix = "name one output; to process several corpora together, list their documents at the first job"
    if content == "tokens":
        fix = (
            "list the documents at the job that tokenizes them, or give the training job one input for each "
        )
        fix += "output, and name these inputs in its mixture"
    raise ConfigError(
        "a list of sources can contain only documents",
        where=str(place),
        got=f"{reference}, which holds {content}",
        fix=fix,
    )
