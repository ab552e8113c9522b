"""The schemas of recipes and sites: those of their config classes, and what the loader adds to them."""

import importlib
import inspect
import re
from collections import defaultdict
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import tokenmill
from tokenmill.cli.editing.schema_builder import SchemaBuilder
from tokenmill.config.values import load_entry
from tokenmill.executors.sites.site import Site
from tokenmill.migrations.entries import list_old_entries
from tokenmill.recipes.benchmarks_config import BenchmarksConfig
from tokenmill.recipes.budget.config import BudgetConfig
from tokenmill.recipes.extended_jobs import list_shipped_entries
from tokenmill.recipes.flags.declared import RecipeOption
from tokenmill.recipes.flags.key_schema import Schema, build_case, refer_to, referred_name
from tokenmill.recipes.new_tokens import NewTokensConfig
from tokenmill.recipes.sweep.section import SweepOptions
from tokenmill.run_folder.jobs.job import Job
from tokenmill.run_folder.jobs.tracking import TrackingConfig

_DRAFT = "http://json-schema.org/draft-07/schema#"  # the newest that all YAML editors read
_DEFINES_ENTRY = re.compile(r"^def run\w*\(\s*\w+: [\w.\"]+,\s*\w+: Task,?\s*\)", re.MULTILINE)


@dataclass(frozen=True, kw_only=True)
class RecipeFile:
    """A recipe of tokenmill: a graph of jobs, and the inputs that they read."""

    name: str
    """Name of the recipe in reports."""
    inputs: Mapping[str, str | tuple[str, ...] | None] = field(default_factory=dict)
    """A path, a glob, a URL or a list of these, by name. With null it must be given, with [] it may be."""
    language: str | tuple[str, ...] | None = None
    """The language to keep, or a list, by code or name. Identification and quality rules follow from it."""
    jobs: Mapping[str, Job]
    """The jobs by their names."""
    secrets: Mapping[str, str] = field(default_factory=dict)
    """Environment variable -> the file from which each task reads its value."""
    benchmarks: BenchmarksConfig
    """Adds the jobs that score models on benchmarks."""
    budget: BudgetConfig | None = None
    """Time and hardware, from which the sizes of all jobs follow."""
    options: tuple[str | RecipeOption, ...] = ()
    """The flags that ``tokenmill run RECIPE --help`` shows: standard options by name, and its own."""
    new_tokens: NewTokensConfig | None = None
    """Tokens to add to a model and its tokenizer."""
    sweep: SweepOptions | None = None
    """Dotted keys, each with a list of values to run and compare; and the options of the sweep."""
    tracking: TrackingConfig | None = None
    """Trackers that receive curves and scores."""


@dataclass(frozen=True, kw_only=True)
class JobFileKeys:
    """The keys that a job has only in a recipe file, since the loader resolves them."""

    extends: str = ""
    """A job of a shipped recipe, such as ``web.decontaminate``, whose keys this job gets unless it has its
    own."""
    when: bool | str | tuple[str, ...] = True
    """Whether the job runs; or keys such as ``inputs.tokenizer``, of which one must have a value."""


def find_entries() -> dict[str, type[Any]]:
    """Return the config class of every function ``run…(config, task)`` of the package, by its dotted name."""
    package = Path(tokenmill.__file__).parent
    entries: dict[str, type[Any]] = {}
    for path in sorted(package.rglob("*.py")):
        if _DEFINES_ENTRY.search(path.read_text("utf-8")):
            module = ".".join(path.relative_to(package.parent).with_suffix("").parts).removesuffix(
                ".__init__"
            )
            functions = inspect.getmembers(importlib.import_module(module), _is_entry)
            entries |= {f"{module}.{name}": load_entry(f"{module}.{name}")[1] for name, _ in functions}
    return entries


def build_recipe_schema(entries: Mapping[str, type[Any]]) -> Schema:
    """Return the schema of a recipe file, in which the entry of a job selects the keys of its config."""
    builder = SchemaBuilder(has_references=True)
    definitions = builder.definitions
    root = definitions.pop(referred_name(builder.build(RecipeFile)))
    _complete_job(builder, entries)
    # These plain mappings are passed on to the jobs that the section adds.
    _give_class(definitions["BenchmarksConfig"], "resources", refer_to("Resources"))
    _give_class(definitions["BenchmarksConfig"], "engine", refer_to("EngineConfig"))
    # A swept key has a dot in it, or merges into a whole section.
    definitions["SweepOptions"]["patternProperties"] = {r"\.|\+$": {"type": ["array", "object", "null"]}}
    # The loader turns a model with only some keys into ``model_changes``, where the RoPE base may be "auto".
    model = definitions["TransformerConfig"]["properties"]
    model["rope_theta"]["anyOf"] = [{"$ref": model["rope_theta"].pop("$ref")}, {"enum": ["auto"]}]
    for definition in definitions.values():
        if changes := definition.get("properties", {}).get("model_changes"):
            changes["propertyNames"] = {"enum": list(model)}
    return _as_document("recipe", root, definitions) | {"required": ["name", "jobs"]}


def build_site_schema() -> Schema:
    """Return the schema of a site's file."""
    builder = SchemaBuilder(has_references=False)
    root = builder.definitions.pop(referred_name(builder.build(Site)))
    root["properties"]["name"]["description"] = "Name of the site; that of its file if it is left out."
    _give_class(root, "tracking", builder.build(TrackingConfig))
    return _as_document("site", root, builder.definitions)


def _give_class(owner: Schema, name: str, reference: Schema) -> None:
    """Replace the type of a key, and keep its default and its description."""
    keys = owner["properties"]
    keys[name] = reference | {key: keys[name][key] for key in ("default", "description")}


def _is_entry(value: Any) -> bool:
    if not inspect.isfunction(value) or not value.__name__.startswith("run"):
        return False
    hints = [parameter.annotation for parameter in inspect.signature(value).parameters.values()]
    return len(hints) == 2 and getattr(hints[1], "__name__", hints[1]) == "Task"


def _find_old_names(entries: Mapping[str, type[Any]]) -> dict[str, type[Any]]:
    """Return the config class of each entry that has moved, by its old name."""
    return {old: entries[new] for old, new in sorted(list_old_entries().items())}


def _complete_job(builder: SchemaBuilder, entries: Mapping[str, type[Any]]) -> None:
    job = builder.definitions["Job"]
    keys = job["properties"]
    del keys["name"]  # it is the key above the job
    del keys["branched_from"]  # `resume` chooses it
    del keys["declared_kind"]  # the entry declares it
    del builder.definitions["JobKind"]
    keys["sized"]["doNotSuggest"] = True  # the loader sets it
    # The loader replaces a list by one source before it builds the job.
    description = keys["inputs"]["description"].removesuffix(".") + "; for documents also a list of these."
    keys["inputs"]["description"] = description
    _give_class(job, "inputs", builder.build(Mapping[str, str | tuple[str, ...]]))
    old = _find_old_names(entries)
    message = "Expected an entry of tokenmill, or the dotted name of your own function."
    custom = {"type": "string", "pattern": r"^(?!tokenmill\.).+\..+", "patternErrorMessage": message}
    choices = builder.build_choice({"enum": list(entries)}, {"enum": list(old), "doNotSuggest": True}, custom)
    keys["entry"] = choices | {"description": keys["entry"]["description"]}
    names = defaultdict(list)
    for name, cls in {**entries, **old}.items():
        names[cls].append(name)
    keys |= builder.definitions.pop(referred_name(builder.build(JobFileKeys)))["properties"]
    job["if"] = {"not": {"required": ["extends"]}}
    job["then"] = {"required": ["entry"]}
    job["allOf"] = [
        build_case("entry", each, {"properties": {"config": builder.build(cls)}})
        for cls, each in names.items()
    ]
    job["allOf"] += _build_extends_cases(builder, {**entries, **old})


def _build_extends_cases(builder: SchemaBuilder, entries: Mapping[str, type[Any]]) -> list[Schema]:
    """Return the cases in which the shipped job that ``extends`` names selects the keys of the config."""
    jobs_by_class = defaultdict(list)
    for name, entry in list_shipped_entries().items():
        jobs_by_class[entries[entry]].append(name)
    cases = []
    for cls, names in jobs_by_class.items():
        case = build_case("extends", names, {"properties": {"config": builder.build(cls)}})
        case["if"]["not"] = {"required": ["entry"]}  # a job's own entry replaces the inherited one
        cases.append(case)
    return cases


def _as_document(name: str, root: Schema, definitions: Schema) -> Schema:
    head = {"$schema": _DRAFT, "$comment": "Generated from the config classes.", "title": f"tokenmill {name}"}
    body = {key: root[key] for key in ("description", "additionalProperties", "properties")}
    return {**head, "type": "object", **body, "definitions": dict(sorted(definitions.items()))}
