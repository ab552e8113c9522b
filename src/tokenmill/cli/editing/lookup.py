"""Look up the keys that ``tokenmill fields`` prints for a recipe, a job, a section or a single key."""

import shlex
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

from tokenmill import recipes
from tokenmill.cli.editing.keys import DescribedKey, list_keys, list_recipe_keys
from tokenmill.cli.editing.schema_builder import SchemaBuilder
from tokenmill.cli.editing.schemas import load_schema
from tokenmill.config import yaml_values
from tokenmill.config.values import load_entry, unknown
from tokenmill.data.filters.custom import find_class
from tokenmill.errors import ConfigError
from tokenmill.recipes.draft import RecipeDraft, is_shipped
from tokenmill.recipes.extended_jobs import complete_extended_jobs
from tokenmill.recipes.flags.key_schema import Schema, build_case, read_cases, refer_to
from tokenmill.recipes.job_defaults import write_new_defaults

_JOB_SECTIONS = ("resources", "sharding", "tolerance")
SECTIONS = (*_JOB_SECTIONS, "benchmarks", "budget", "new_tokens", "sweep", "tracking", "site")


@dataclass(frozen=True, kw_only=True)
class KeyListing:
    """A list of keys to print, with a title above it and notes below it."""

    title: str
    keys: Sequence[DescribedKey]
    notes: Sequence[str] = ()


def list_block_kinds() -> list[str]:
    """Return the kinds of the shipped blocks, without importing them."""
    return [kind for _, kind in read_cases(_block_schema(load_schema("recipe")))]


def look_up_recipe(name: str) -> KeyListing:
    """Return the inputs of a recipe, its budget, and the options that its file sets."""
    recipe = _read_recipe(name)
    keys = [key for key in list_recipe_keys(load_schema("recipe"), recipe) if _is_in_overview(key)]
    parts = [*map(str, recipe["jobs"]), *(section for section in SECTIONS if section in recipe)]
    note = f"`tokenmill fields {shlex.quote(name)} NAME` shows all options of one of: {', '.join(parts)}."
    return KeyListing(title=f"{name}: its inputs, and the options that it sets", keys=keys, notes=[note])


def look_up_part(name: str, part: str) -> KeyListing:
    """Return the keys of a recipe under ``part``, which is a job, a section or a dotted key.

    If there are none, returns the keys whose name contains ``part``.

    Raises:
        ConfigError: the recipe is invalid, or no key matches.
    """
    recipe = _read_recipe(name)
    schema = load_schema("recipe")
    job_name = part.removeprefix("jobs.").partition(".")[0]
    job = recipe["jobs"].get(job_name, {})
    if job:
        _add_custom_classes(schema, job, f"{name}: jobs.{job_name}")
    all_keys = list_recipe_keys(schema, recipe)
    prefix = f"jobs.{part.removeprefix('jobs.')}" if job else part
    keys = _select_keys_under(all_keys, prefix) or [key for key in all_keys if part in key.name]
    if not keys:
        known_names = _list_similar_names(all_keys, part, job_name if job else None)
        what = "key" if job else "job or section"
        raise unknown(what, part, known_names, f"tokenmill fields {name}")

    notes = [f"Change a value with `tokenmill run {shlex.quote(name)} --set KEY=VALUE`."]
    if _shows_computed_options(recipe, keys):
        notes.append("This recipe computes sizes, steps and learning rates instead of using their defaults.")
    title = f"{name}, job {job_name}: {job['entry']}" if job else f"{name}: {part}"
    return KeyListing(title=title, keys=keys, notes=notes)


def _list_similar_names(keys: Sequence[DescribedKey], part: str, job_name: str | None) -> set[str]:
    """Return the valid names that an error may suggest instead of the unknown ``part``.

    If ``part`` starts with the job ``job_name``, these are that job's keys, cut to the depth of ``part``.
    Otherwise they are the names of the jobs and the top-level keys.
    """
    paths = [key.name.removeprefix("jobs.").split(".") for key in keys]
    if job_name is None:
        return {path[0] for path in paths}
    paths_without_config = [[path[0], *path[2:]] for path in paths if path[1:2] == ["config"]]
    depth = part.removeprefix("jobs.").count(".") + 1
    return {".".join(path[:depth]) for path in [*paths, *paths_without_config] if path[0] == job_name}


def _shows_computed_options(recipe: Mapping[str, Any], keys: Sequence[DescribedKey]) -> bool:
    """Return whether some of the keys belong to a job that may be sized by a budget or a ``size`` input."""
    for job_name, job in recipe["jobs"].items():
        is_listed = any(key.name.startswith(f"jobs.{job_name}.") for key in keys)
        if is_listed and ("budget" in recipe or "size" in (job.get("inputs") or ())):
            return True
    return False


def look_up_key(name: str) -> KeyListing | None:
    """Return the keys of a section, a config class or a job name of the shipped recipes.

    This lookup needs no recipe. Returns None if ``name`` is none of these.
    """
    recipe_schema = load_schema("recipe")
    site_schema = load_schema("site")
    if name == "site":
        return KeyListing(title="The keys of a site's file", keys=list_keys(site_schema, {}))

    # Try the name of a config class.
    for definitions in (recipe_schema["definitions"], site_schema["definitions"]):
        if definitions.get(name, {}).get("properties"):
            keys = list_keys({**refer_to(name), "definitions": definitions}, {})
            return KeyListing(title=f"{name}: {definitions[name]['description']}", keys=keys)

    # Try a section. The sections of a job are listed for a placeholder job named JOB.
    prefix = f"jobs.JOB.{name}" if name.partition(".")[0] in _JOB_SECTIONS else name
    if keys := _select_keys_under(list_keys(recipe_schema, {"jobs": {"JOB": {}}}), prefix):
        return KeyListing(title=f"The keys of {name}", keys=keys)
    return _look_up_usual_job(recipe_schema, name.removeprefix("jobs."))


def _look_up_usual_job(schema: Schema, part: str) -> KeyListing | None:
    """Return the keys of the entry that the shipped recipes most often use for the job in ``part``."""
    job_name = part.partition(".")[0]
    shipped_files = {name: file for name, file in recipes.list_recipes().items() if is_shipped(file)}
    jobs_by_recipe = {
        name: complete_extended_jobs(yaml_values.load_yaml(file)).mapping["jobs"]
        for name, file in shipped_files.items()
    }
    entry_by_recipe = {
        name: jobs[job_name]["entry"] for name, jobs in jobs_by_recipe.items() if job_name in jobs
    }
    if not entry_by_recipe:
        return None

    [(entry, num_recipes)] = Counter(entry_by_recipe.values()).most_common(1)
    keys = _select_keys_under(list_keys(schema, {"jobs": {job_name: {"entry": entry}}}), f"jobs.{part}")
    keys = [replace(key, value="") for key in keys if key.name != f"jobs.{job_name}.entry"]
    if not keys:
        return None
    # The note names a recipe that uses this entry, preferably own-model.
    example = next(name for name in ("own-model", *entry_by_recipe) if entry_by_recipe.get(name) == entry)
    title = f"{job_name}: {entry}, in {num_recipes} of {len(entry_by_recipe)} recipes with this job"
    note = f"These are defaults. A recipe has its own values: `tokenmill fields {example} {job_name}`."
    return KeyListing(title=title, keys=keys, notes=[note])


def _read_recipe(name: str) -> dict[str, Any]:
    """Return the values of a recipe file without validating the jobs' configs.

    A user may be looking up the keys in order to correct an invalid job.
    """
    values = complete_extended_jobs(yaml_values.load_yaml(recipes.find_recipe(name)))
    jobs = values.mapping.get("jobs")
    if not isinstance(jobs, dict) or not all(
        isinstance(job, dict) and "entry" in job for job in jobs.values()
    ):
        raise ConfigError(
            "the file is not a recipe: it needs jobs that each have an entry",
            where=values.place.source,
            expected="jobs: {name: {entry: ...}}",
        )
    inputs = values.mapping.get("inputs") or {}
    draft = write_new_defaults(RecipeDraft(jobs=jobs, inputs=inputs, place=values.place))
    return {**values.mapping, "jobs": draft.jobs}


def _is_in_overview(key: DescribedKey) -> bool:
    """Return whether a key is listed in the overview of a whole recipe."""
    path = key.name.split(".")
    is_set = bool(key.value)
    if path[0] == "jobs":  # jobs.NAME.SECTION...
        return is_set and path[2] in ("config", "resources") and path[-1] != "kind"
    return path[0] == "budget" or (is_set and path[0] != "name")


def _select_keys_under(keys: Sequence[DescribedKey], prefix: str) -> list[DescribedKey]:
    """Return the keys at or below a dotted key, in which a job's ``config`` may be left out."""
    path = prefix.split(".")
    for candidate in (prefix, ".".join([*path[:2], "config", *path[2:]])):
        if found := [key for key in keys if f"{key.name}.".startswith(f"{candidate}.")]:
            return found
    return []


def _block_schema(recipe: Schema) -> Schema:
    """Return the schema of one block of a data pipeline, from the schema of a recipe."""
    block: Schema = recipe["definitions"]["PipelineConfig"]["properties"]["blocks"]["items"]
    return block


def _add_custom_classes(schema: Schema, job: Mapping[str, Any], where: str) -> None:
    """Import a job's custom entry or custom blocks, and add their options to the schema."""
    definitions = schema["definitions"]
    builder = SchemaBuilder(has_references=True, definitions=definitions)
    entry = str(job["entry"])
    # A name that starts with "${" is an interpolation, which cannot be imported.
    is_shipped_entry = ("entry", entry) in read_cases(definitions["Job"])
    if not is_shipped_entry and not entry.startswith("${"):
        config_class = load_entry(entry, where)[1]
        config_schema = builder.build(config_class)
        case = build_case("entry", [entry], {"properties": {"config": config_schema}})
        definitions["Job"]["allOf"].append(case)
        return
    blocks = job["config"].get("blocks") if isinstance(job.get("config"), Mapping) else None
    cases = _block_schema(schema)["allOf"]
    if not isinstance(blocks, list):
        return
    for block in blocks:
        kind = str(block.get("kind")) if isinstance(block, Mapping) else ""
        if "." in kind and not kind.startswith("${"):  # a custom block's kind is the dotted path of its class
            cases.append(build_case("kind", [kind], builder.build(find_class(kind, where))))
