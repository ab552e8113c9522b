"""Recipes and sites from YAML, checked as a whole before anything starts.

    configs/recipes/quickstart.yaml ─┐
    --set inputs.crawl=PATH ─────────┴─ load_recipe ─> Recipe(jobs with complete, typed configs)
    slurm/<site>.yaml ───────────────── load_site ───> Site
    configs/recipes/quickstart.yaml ─── load_outline ─> Recipe(inputs and jobs as written; nothing imported)

Only this module sees every package: it imports the entry of each job and builds the entry's config, so that a
typo in the last job stops the run before the first one starts.
"""

import dataclasses
import importlib.util
import re
import shlex
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from tokenmill import config, values
from tokenmill.config import Place
from tokenmill.errors import ConfigError
from tokenmill.executors.backends.slurm.site import Site
from tokenmill.executors.inputs.finder import InputFinder, check_files, input_url, is_bare_name
from tokenmill.executors.inputs.task_limit import with_task_limits
from tokenmill.executors.job import Job, Recipe
from tokenmill.executors.named_files import find, is_path, named_files
from tokenmill.executors.planning.budget import BudgetSplit
from tokenmill.executors.planning.sizes import leave_open
from tokenmill.executors.planning.workload import workload_of
from tokenmill.executors.ports import Ports, check_port, ports_of
from tokenmill.recipes import given_tokenizer as given
from tokenmill.recipes.benchmarks_config import BenchmarksConfig
from tokenmill.recipes.budget.config import BudgetConfig
from tokenmill.recipes.external_models import with_encoders, with_hub_names, with_import_memory, with_imports

__all__ = [
    "check_packages",
    "find_recipe",
    "list_recipes",
    "load_outline",
    "load_recipe",
    "load_site",
    "recipe_of_run",
    "recipe_of_values",
    "replaced_mappings",
]

_RECIPES = "configs/recipes"
_RECIPE_KEYS = ("name", "inputs", "jobs", "secrets", "benchmarks", "budget")
_WITHOUT_SECTION = {
    "benchmarks": "after the run: tokenmill evaluate RUN --suite NAME",
    "budget": "the recipe chat-model has one; a job size takes --set jobs.size.config.minutes=N",
}
"""Section -> advice for a recipe that lacks it."""


@dataclass(frozen=True, kw_only=True)
class _RecipeValues:
    """A recipe file."""

    name: str
    jobs: Mapping[str, Mapping[str, Any]]
    inputs: Mapping[str, str | tuple[str, ...] | None] = field(default_factory=dict)
    secrets: Mapping[str, str] = field(default_factory=dict)
    benchmarks: Mapping[str, Any] = field(default_factory=dict)
    budget: Mapping[str, Any] | None = None


@dataclass(frozen=True, kw_only=True)
class _CheckedJob:
    """A job whose entry was imported and whose config was built."""

    job: Job
    config: Any
    ports: Ports | None
    place: Place


def load_recipe(path: str, overrides: Sequence[str] = (), *, need_inputs: bool = True) -> Recipe:
    """Recipe of a YAML file with overrides applied; every job's config is built and complete.

    Args:
        path: a file, or the name of a recipe in ``configs/recipes``. The text ``${inputs.NAME}`` in a
            config means the path of that recipe input. An input may be ``RUN:job.port``, the result of a
            job of another run. A relative path that does not exist here is searched in tokenmill's
            installation, so that recipes can refer to files in ``configs``. An input
            that is ``[]`` in the file is optional: jobs see no files of it. ``${jobs.JOB.KEY…}`` is a copy
            of that value, after the overrides; ``${jobs.JOB.KEY…:-VALUE}`` is VALUE if the job has no such
            key. Suites and benchmarks that are named in place of a job's ``items`` are fetched.
        overrides: ``key.key=value``, or ``key.key+=mapping`` to merge; the value is YAML.
        need_inputs: whether the recipe's inputs must exist; a simulation needs none.

    Raises:
        ConfigError: the file, an override, the graph or the config of a job is wrong.
        InputError: a recipe input is missing or empty.
        MissingExtraError: an entry needs a package that is not installed.
    """
    return recipe_of_values(config.load_yaml(find_recipe(path)), overrides, need_inputs=need_inputs)


def recipe_of_values(
    values: config.Values, overrides: Sequence[str] = (), *, need_inputs: bool = True
) -> Recipe:
    """Recipe of the values that a file would have; otherwise as ``load_recipe``."""
    optional = _optional_inputs(values.mapping)
    values, check_prompts = _overridden(values, overrides, need_inputs=need_inputs)
    recipe, split = _with_budget(_recipe_values(values), values.place, need_inputs=need_inputs)
    with_models, named = with_encoders(recipe.jobs, recipe.inputs)
    recipe = dataclasses.replace(recipe, jobs=with_models)
    if need_inputs:
        named = with_hub_names(recipe.jobs, named, values.place.at("inputs"))
    replaced = given.with_given_tokenizers(recipe.jobs, named, overrides, need_inputs=need_inputs)
    all_jobs, all_inputs = with_imports(*replaced)
    optional &= all_inputs.keys()
    recipe = dataclasses.replace(recipe, jobs=all_jobs, inputs=all_inputs)
    jobs = {
        name: _resolve_inputs(job, recipe.inputs, values.place.at("jobs", name))
        for name, job in recipe.jobs.items()
    }
    if need_inputs:
        jobs, all_inputs = _with_benchmarks(jobs, all_inputs, values.place)
        recipe = dataclasses.replace(recipe, inputs=all_inputs)
    places = {name: values.place.at("jobs", name) for name in jobs}
    checked = {name: _sized_job(name, jobs[name], place) for name, place in places.items()}
    _check_names(checked, recipe.inputs)
    finder = InputFinder(need_inputs, values.place)
    inputs = {
        name: finder.urls(name.removeprefix(given.PREFIX), value)
        for name, value in recipe.inputs.items()
        if value or name not in optional
    }
    inputs |= dict.fromkeys(optional - inputs.keys(), ())
    if need_inputs:
        for item in checked.values():
            check_files(item.config, item.place.at("config"))
    ordered = tuple(item.job for item in checked.values())
    loaded = Recipe(
        name=recipe.name, inputs=inputs, jobs=ordered, secrets=recipe.secrets, results=finder.results
    )
    check_prompts(loaded)
    loaded = with_task_limits(with_import_memory(loaded)) if need_inputs else loaded
    return dataclasses.replace(loaded, budget=split)


def _with_budget(
    recipe: _RecipeValues, place: Place, *, need_inputs: bool
) -> tuple[_RecipeValues, BudgetSplit | None]:
    """A recipe with the values that its section ``budget`` chooses, and the division of its time."""
    if recipe.budget is None:
        return recipe, None
    from tokenmill.recipes.budget.section import with_budget  # deferred: few recipes have a budget

    budget = config.build(BudgetConfig, recipe.budget, place.at("budget"))
    jobs, inputs, split = with_budget(budget, recipe.jobs, recipe.inputs, place, need_inputs=need_inputs)
    return dataclasses.replace(recipe, jobs=jobs, inputs=inputs), split


def _overridden(
    values: config.Values, overrides: Sequence[str], *, need_inputs: bool
) -> tuple[config.Values, Callable[[Recipe], None]]:
    """Values with the overrides and the jobs of the section ``benchmarks``, and its check of the recipe."""
    if "benchmarks" not in values.mapping:
        _check_overrides(values.mapping, overrides)
        return config.override(values, overrides), lambda _: None
    written = values.mapping.get("jobs") or ()
    paths = {text: config.parse_override(text)[0] for text in overrides}
    later = [
        text for text, path in paths.items() if path[0] == "jobs" and path[1:] and path[1] not in written
    ]
    first = [text for text in overrides if text not in later]
    _check_overrides(values.mapping, first)
    values = config.override(values, first)
    recipe, place = _recipe_values(values), values.place.at("benchmarks")
    options = config.build(
        BenchmarksConfig, _resolve_job_references(recipe.benchmarks, recipe.jobs, place), place
    )
    if not options.suite and not options.tasks:
        _check_overrides(values.mapping, later)
        return values, lambda _: None
    from tokenmill.recipes.benchmarks import Benchmarking  # deferred: few runs name a suite

    section = Benchmarking(options, values.place)
    jobs, inputs = section.added_to(values.mapping["jobs"], recipe.inputs, need_inputs=need_inputs)
    values = config.Values({**values.mapping, "jobs": jobs, "inputs": inputs}, values.place)
    _check_overrides(values.mapping, later)
    return config.override(values, later), section.check_prompts


def _with_benchmarks(
    jobs: dict[str, Any], inputs: dict[str, Any], place: Place
) -> tuple[dict[str, Any], dict[str, Any]]:
    """Jobs and inputs with fetched benchmarks in place of their names; see ``recipes.benchmark_names``."""
    texts = (
        text for value in inputs.values() for text in ([value] if isinstance(value, str) else value or ())
    )
    if not any(map(is_bare_name, texts)):
        return jobs, inputs
    from tokenmill.recipes.benchmark_names import with_benchmarks  # deferred: few recipes name benchmarks

    return with_benchmarks(jobs, inputs, place)


def replaced_mappings(path: str, overrides: Sequence[str]) -> list[str]:
    """A note for each override that replaces a mapping of a recipe, and so drops some of its values."""
    values = config.load_yaml(find_recipe(path))
    return [
        f"--set {text.partition('=')[0]}={{…}} drops the recipe's {', '.join(keys)}; to keep them: "
        f"--set {shlex.quote(text.replace('=', '+=', 1))}"
        for text in overrides
        if (keys := config.dropped_keys(values, text))
    ]


def load_outline(values: config.Values) -> Recipe:
    """Graph of a recipe file as it is written: no entry is imported and no input searched, so it cannot run.

    Its inputs are the file's defaults; required and optional ones have no paths, and one that would replace
    a job is left out.

    Raises:
        ConfigError: the file or the graph is wrong.
    """
    recipe = _recipe_values(values)
    jobs = tuple(_job(name, job, values.place.at("jobs", name)) for name, job in recipe.jobs.items())
    inputs = {
        name: (paths,) if isinstance(paths, str) else paths or ()
        for name, paths in recipe.inputs.items()
        if name not in given.replacing_inputs(recipe.jobs, recipe.inputs)
    }
    return Recipe(name=recipe.name, inputs=inputs, jobs=jobs, secrets=recipe.secrets)


def list_recipes() -> dict[str, str]:
    """Name -> file of the shipped recipes, and of those in ``configs/recipes`` of the working directory."""
    return named_files(_RECIPES)


def find_recipe(name: str) -> str:
    """URL of a recipe given by path or by name.

    Raises:
        ConfigError: there is none.
    """
    try:
        return find("recipe", name, _RECIPES)
    except ConfigError as error:
        advice = error.fix
        if is_path(name):
            near = config.nearest(Path(name).stem, list_recipes())
            advice = f"{advice}, or {near}" if near else f"{advice};"
        fix = f"{advice} `tokenmill recipes` lists the shipped recipes".lstrip()
        raise ConfigError(error.what, where=error.where, expected=error.expected, fix=fix) from None


def recipe_of_run(values: Mapping[str, Any], where: str) -> Recipe:
    """Recipe that a run recorded in the file ``where``, checked against the installed code.

    Raises:
        ConfigError: an entry or a config does not fit the installed version.
    """
    place = Place(where, ("recipe",))
    recipe = config.build(Recipe, values, place)
    for job in recipe.jobs:
        _with_config(job, place.at("jobs", job.name))
    return recipe


def check_packages(recipe: Recipe) -> None:
    """Refuse a recipe whose jobs need packages that are not installed here, before the first one begins.

    Raises:
        MissingExtraError: a package is missing.
    """
    for job in recipe.jobs:
        function, cls = config.load_entry(job.entry)
        ports = ports_of(function, config.build(cls, job.config, Place(job.name)))
        for package in ports.packages if ports else ():
            if importlib.util.find_spec(package) is None:
                raise values.missing_package(package, f"jobs.{job.name}, {job.entry}")


def load_site(name: str) -> Site:
    """Site of a YAML file, given by path or by its name in ``slurm``.

    Raises:
        ConfigError: no such site, or a wrong key or value.
    """
    url = find("site", name, "slurm")
    values = config.load_yaml(url)
    return config.build(Site, {"name": Path(url).stem, **values.mapping}, values.place)


def _recipe_values(values: config.Values) -> _RecipeValues:
    """Values of a recipe file, with the references between jobs resolved."""
    recipe = config.build(_RecipeValues, values.mapping, values.place)
    if not recipe.jobs and not recipe.benchmarks:
        raise ConfigError(
            "a recipe without jobs", where=values.place.source, expected="jobs: {name: {entry: ...}}"
        )
    jobs = _resolve_job_references(recipe.jobs, recipe.jobs, values.place.at("jobs"))
    return dataclasses.replace(recipe, jobs=jobs)


def _check_overrides(mapping: Mapping[str, Any], overrides: Sequence[str]) -> None:
    """Refuse an override that would create a job or an input which the recipe does not have."""
    for text in overrides:
        path, value = config.parse_override(text)
        if path[0] not in _RECIPE_KEYS:
            raise config.unknown("key", path[0], _RECIPE_KEYS, f"--set {text}")
        if path[0] in _WITHOUT_SECTION and path[0] not in mapping:
            fix = _WITHOUT_SECTION[path[0]]
            raise ConfigError(f"the recipe has no section {path[0]}", where=f"--set {text}", fix=fix)
        known = mapping.get(path[0])
        merged = value if config.is_merge(text) and isinstance(value, Mapping) else ()
        for name in path[1:2] or merged:
            if path[0] in ("inputs", "jobs") and isinstance(known, Mapping) and name not in known:
                raise config.unknown(path[0].removesuffix("s"), str(name), known, f"--set {text}")


def _optional_inputs(mapping: Mapping[str, Any]) -> set[str]:
    """Inputs that are an empty list in the recipe's file."""
    inputs = mapping.get("inputs")
    return {name for name, value in inputs.items() if value == []} if isinstance(inputs, Mapping) else set()


def _resolve_job_references(
    value: Any, jobs: Mapping[str, Any], place: Place, trail: tuple[str, ...] = ()
) -> Any:
    """Value with every ``${jobs.JOB.KEY…}`` replaced by its target; ``trail`` detects cycles."""
    if isinstance(value, Mapping):
        return {key: _resolve_job_references(item, jobs, place.at(key), trail) for key, item in value.items()}
    if isinstance(value, list):
        return [
            _resolve_job_references(item, jobs, place.at(index), trail) for index, item in enumerate(value)
        ]
    if not (isinstance(value, str) and (match := re.fullmatch(r"\$\{jobs\.(.*)\}", value))):
        return value
    if value in trail:
        raise ConfigError("values refer to each other", where=str(place), got=" -> ".join([*trail, value]))
    target: Any = jobs
    path, has_fallback, fallback = match[1].partition(":-")
    for depth, key in enumerate(path.split(".")):
        known = target if isinstance(target, Mapping) else {}
        if key not in known and has_fallback and depth:
            return config.parse_override(f"value={fallback}")[1]
        if key not in known:
            raise config.unknown("key", key, known, f"{place}, {value}")
        target = known[key]
    return _resolve_job_references(target, jobs, place, (*trail, value))


def _resolve_inputs(value: Any, inputs: Mapping[str, object], place: Place) -> Any:
    """Value with every ``${inputs.NAME}`` replaced by the path of that recipe input."""
    if isinstance(value, Mapping):
        return {key: _resolve_inputs(item, inputs, place.at(key)) for key, item in value.items()}
    if isinstance(value, list):
        return [_resolve_inputs(item, inputs, place.at(index)) for index, item in enumerate(value)]
    if not (isinstance(value, str) and re.search(r"\$\{inputs?\b", value)):
        return value
    if not (match := re.fullmatch(r"\$\{inputs\.(.*)\}", value)):
        raise ConfigError(
            "not the path of an input",
            where=str(place),
            expected="${inputs.NAME} and nothing else",
            got=value,
        )
    if match[1] not in inputs:
        raise config.unknown("input", match[1], inputs, place)
    path = inputs[match[1]]
    if path in ((), ""):  # an optional input that is not given
        return ""
    if isinstance(path, tuple):
        raise ConfigError("a list where one path is needed", where=str(place), got=value)
    return input_url(str(path)) if path is not None else value


def _job(name: str, mapping: Mapping[str, Any], place: Place) -> Job:
    """A job of a recipe file; its name is the key above it."""
    if "name" in mapping:
        raise config.unknown(
            "key", "name", {item.name for item in dataclasses.fields(Job)} - {"name"}, place.at("name")
        )
    return config.build(Job, {**mapping, "name": name}, place)


def _sized_job(name: str, mapping: Mapping[str, Any], place: Place) -> _CheckedJob:
    """A job with its complete config; the sizes that the recipe leaves open follow from its workload."""
    checked = _with_config(_job(name, mapping, place), place)
    function, _ = config.load_entry(checked.job.entry)
    named = {*(mapping.get("sharding") or ()), *(mapping.get("resources") or ())}
    job = leave_open(checked.job, checked.job.workload or workload_of(function, checked.config), named)
    return dataclasses.replace(checked, job=_with_node_groups(job, checked.config))


def _with_node_groups(job: Job, built: object) -> Job:
    """A gang whose tensor and expert parallel groups are to share a node, unless the recipe names groups."""
    groups = getattr(getattr(built, "parallel", None), "node_groups", ())
    if job.layout != "gang" or job.resources.node_groups or not groups:
        return job
    return dataclasses.replace(job, resources=dataclasses.replace(job.resources, node_groups=groups))


def _with_config(job: Job, place: Place) -> _CheckedJob:
    """Import the job's entry, build its config and fill in the defaults."""
    function, cls = config.load_entry(job.entry, str(place.at("entry")))
    built = config.build(cls, job.config, place.at("config"))
    now, former = config.plain(built), config.plain(built, former_defaults=True)
    full = dataclasses.replace(job, config=now, former_config={} if former == now else former)
    return _CheckedJob(job=full, config=built, ports=ports_of(function, built), place=place)


def _check_names(jobs: Mapping[str, _CheckedJob], inputs: Mapping[str, object]) -> None:
    """Reject references to inputs, ports and jobs that do not exist."""
    for checked in jobs.values():
        job, place = checked.job, checked.place
        for key, reference in job.inputs.items():
            parent, _, port = reference.partition(".")
            at = place.at("inputs", key)
            if parent not in jobs and reference not in inputs:
                raise config.unknown("job or input of the recipe", parent, [*jobs, *inputs], at)
            if parent in jobs and (parent_ports := jobs[parent].ports) is not None:
                check_port(port, parent_ports.gives, at)
        for index, other in enumerate(job.after):
            if other not in jobs:
                raise config.unknown("job", other, jobs, place.at("after", index))
        for key, name in (("over", job.sharding.over), ("each", job.sharding.each)):
            if name and name not in job.inputs:
                raise config.unknown("input", name, job.inputs, place.at("sharding", key))
        if checked.ports is not None:
            checked.ports.check_inputs(list(job.inputs), place)
