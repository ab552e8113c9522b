"""Load recipes and sites from YAML files.

The commands and the Python API call this module. A recipe file is read into a draft with the user's
overrides, goes through the stages of ``recipes.stages``, and is then built into a checked ``Recipe``.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

from tokenmill import storage
from tokenmill.config import yaml_values
from tokenmill.config.typos import correct_typo
from tokenmill.config.values import Place, build, nearest
from tokenmill.errors import ConfigError
from tokenmill.executors.references.named_files import find, is_path, named_files
from tokenmill.executors.references.task_limit import with_task_limits
from tokenmill.executors.sites.section import SiteSection
from tokenmill.executors.sites.site import Site, build_site
from tokenmill.migrations.entries import rename_entries
from tokenmill.migrations.sites import SETTING_MARKER
from tokenmill.recipes.building import build_job, build_recipe
from tokenmill.recipes.corpus.english_filters import refuse_english_filters
from tokenmill.recipes.corpus.phone_languages import require_language_model
from tokenmill.recipes.draft import RecipeDraft, paths_of
from tokenmill.recipes.extended_jobs import complete_extended_jobs
from tokenmill.recipes.external_models import (
    resolve_hub_names,
    with_import_memory,
)
from tokenmill.recipes.flags.declared import list_presets, read_options
from tokenmill.recipes.flags.outline import RecipeOutline
from tokenmill.recipes.flags.short_keys import describe_short_keys, expand_overrides, preview_overrides
from tokenmill.recipes.given_tokenizer import IMPORTER, replacing_inputs
from tokenmill.recipes.listed_inputs import concatenate_listed_inputs
from tokenmill.recipes.mixture_targets import refuse_targets_in_sources
from tokenmill.recipes.optional_jobs import choose_optional_jobs
from tokenmill.recipes.overrides import (
    apply_overrides,
    describe_lost_values,
    describe_side_effects,
)
from tokenmill.recipes.references import resolve_job_references
from tokenmill.recipes.run_documents import check_cleaned_inputs
from tokenmill.recipes.scorers import with_scorer_workloads
from tokenmill.recipes.stage_trace import record_load
from tokenmill.recipes.stages import STAGES, RecipePass
from tokenmill.recipes.sweep.gathering import without_stars
from tokenmill.recipes.sweep.members import load_sweep
from tokenmill.recipes.sweep.section import overrides_of_mapping, read_section
from tokenmill.recipes.task_metrics import with_task_metrics
from tokenmill.recipes.unused_overrides import check_unused_values
from tokenmill.run_folder.jobs.job import Recipe, Result
from tokenmill.run_folder.jobs.tracking import TrackingConfig
from tokenmill.run_folder.secrets.declared import build_redactor
from tokenmill.run_folder.secrets.streams import hide_in_streams

_RECIPES = "configs/recipes"
_RECIPE_ALIASES = {
    "grpo": "verifiable-rewards",
    "rlvr": "verifiable-rewards",
    "finetune": "sft",
    "fine-tune": "sft",
    "tokenize": "tokens",
    "deduplicate": "dedup",
    "minhash": "dedup",
    "reward": "reward-model",
    "continued-pretraining": "continue-pretraining",
}
"""Other common names of the shipped recipes. A user's own recipe of such a name takes precedence."""
_SHORTHANDS = {
    "lora peft": "sft --lora",
    "qlora": "sft --qlora",
    "kto orpo simpo ipo": "dpo --loss-type {name}",
    "rloo": "verifiable-rewards --method rloo",
    "pretrain pre-train pretraining": "own-model",
    "crawl commoncrawl common-crawl": "web",
    "generate infer inference": "batch",
}
"""The recipe and flags that ``run`` and ``plan`` use for a shorthand, by space-separated shorthands."""
_TASKS = {
    **_SHORTHANDS,
    "ppo": "rlhf --method ppo",
    "filter clean": "web",
    "tokenizer": "tokens --vocab-size 32000",
}
"""The recipe and flags that the error for an unknown recipe suggests, by space-separated task names."""
_TRAINING_WORDS = ("train", "gpt2")
"""Recipe names that users may type, but that do not say which kind of training is meant."""
_TRAINING_ADVICE = (
    "own-model trains a model from scratch, sft fine-tunes one, and continue-pretraining trains it on text"
)


@dataclass(frozen=True, kw_only=True)
class _RecipeFile:
    """The keys of a recipe file."""

    name: str
    jobs: Mapping[str, Mapping[str, Any]]
    inputs: Mapping[str, str | tuple[str, ...] | None] = field(default_factory=dict)
    language: str | tuple[str, ...] | None = None
    secrets: Mapping[str, str] = field(default_factory=dict)
    benchmarks: Mapping[str, Any] = field(default_factory=dict)
    budget: Mapping[str, Any] | None = None
    new_tokens: Mapping[str, Any] | None = None
    sweep: Mapping[str, Any] | None = None
    tracking: Mapping[str, Any] | None = None
    options: Any = None


PASSES: tuple[RecipePass, ...] = tuple(rewrite for stage in STAGES for rewrite in stage.passes)
"""The passes of all stages, in the order in which they run. See ``recipes.stages``."""


def load_recipe(
    path: str,
    overrides: Sequence[str] = (),
    *,
    need_inputs: bool = True,
    sweep: Mapping[str, Any] | None = None,
) -> Recipe:
    """Load a recipe from a YAML file, apply the overrides, and build the complete config of every job.

    Args:
        path: a file, or the name of a recipe in ``configs/recipes``. The text ``${inputs.NAME}`` in a
            config means the path of that recipe input. An input may be ``RUN:job.port``, the result of a
            job of another run. Where documents are read, a run's folder means its final documents. A
            relative path that does not exist here is searched in tokenmill's installation, so that recipes
            can refer to files in ``configs``. An input that is ``[]`` in the file is optional: if it is not
            given, jobs see no files of it. ``${jobs.JOB.KEY…}`` is a copy of that value, after the
            overrides, and ``${jobs.JOB.KEY…:-VALUE}`` is VALUE if the job has no such key. ``$${inputs.…}``
            is literal text, with one dollar sign. Suites and benchmarks that are named in place of a job's
            ``items`` are fetched.
        overrides: ``key.key=value``, or ``key.key+=mapping`` to merge. The value is YAML. A key may be
            shortened if it then matches only one full key.
        need_inputs: whether the recipe's inputs must exist. If not, no remote input is listed or read.
        sweep: the values to sweep over, by dotted key. They are added to the section ``sweep``, whose
            options may be given here too.

    Raises:
        ConfigError: the file, an override, the graph or the config of a job is wrong.
        InputError: a recipe input is missing or empty.
        MissingExtraError: an entry needs a package that is not installed.
    """
    return recipe_of_values(
        yaml_values.load_yaml(find_recipe(path)), overrides, need_inputs=need_inputs, sweep=sweep
    )


def recipe_of_values(
    values: yaml_values.Values,
    overrides: Sequence[str] = (),
    *,
    need_inputs: bool = True,
    sweep: Mapping[str, Any] | None = None,
    is_for_estimate: bool = False,
    begun_run: str = "",
    released_texts: Mapping[str, Result] | None = None,
) -> Recipe:
    """Build a recipe from the parsed values of its file.

    The other arguments and the errors are those of ``load_recipe``. For ``is_for_estimate``, see
    ``RecipeDraft``.
    """
    values = complete_extended_jobs(values)
    overrides = expand_overrides(values, [*overrides, *overrides_of_mapping(sweep or {})])
    sweep_section, values, overrides = read_section(values, overrides)

    def read(draft_overrides: Sequence[str]) -> RecipeDraft:
        draft = read_draft(values, draft_overrides, need_inputs=need_inputs)
        return replace(
            draft, is_for_estimate=is_for_estimate, begun_run=begun_run, released_texts=released_texts or {}
        )

    recipe = (
        load_sweep(sweep_section, values, overrides, read, _finish)
        if sweep_section
        else _finish(read(overrides))
    )
    if need_inputs:
        check_cleaned_inputs(recipe)
        refuse_english_filters(recipe)
        require_language_model(recipe)
        refuse_targets_in_sources(recipe)
    return recipe


def load_for_estimate(path: str, overrides: Sequence[str]) -> Recipe:
    """Load a recipe for an estimate, without requiring its inputs to exist.

    The models and runs that are given as inputs are read for their sizes, even if they are remote.
    """
    values = yaml_values.load_yaml(find_recipe(path))
    return recipe_of_values(values, overrides, need_inputs=False, is_for_estimate=True)


def load_without_data(path: str, overrides: Sequence[str]) -> Recipe:
    """Load a recipe whose data need not exist. The models and tokenizers that are given must exist."""
    values = yaml_values.load_yaml(find_recipe(path))
    _, values_without_sweep, other_overrides = read_section(values, expand_overrides(values, overrides))
    draft = read_draft(values_without_sweep, other_overrides, need_inputs=True)
    url_overrides = [
        yaml_values.Override.from_value(f"inputs.{name}", value)
        for name, value in resolve_hub_names(draft).inputs.items()
        if value != draft.inputs[name]
    ]
    return recipe_of_values(values, [*overrides, *url_overrides], need_inputs=False, is_for_estimate=True)


def _finish(draft: RecipeDraft) -> Recipe:
    """Take a draft through all stages, and build its jobs."""
    drafts = [draft]
    for stage in STAGES:
        draft = stage.apply(draft)
        drafts.append(draft)
    recipe = build_recipe(draft)
    record_load(drafts, recipe)
    for check in draft.late_checks:
        check(recipe)
    recipe = with_task_metrics(recipe, draft)
    jobs_with_workload = [name for name, job in draft.jobs.items() if job.get("workload")]
    recipe = with_scorer_workloads(recipe, jobs_with_workload, has_inputs=draft.need_inputs)
    if not draft.need_inputs:
        return recipe
    # The memory of imports and the task limits follow from the input files, so they are set last.
    jobs_with_memory = [
        name for name, job in draft.jobs.items() if "memory_bytes" in (job.get("resources") or ())
    ]
    return with_task_limits(with_import_memory(recipe, keep=jobs_with_memory))


def read_draft(values: yaml_values.Values, overrides: Sequence[str], *, need_inputs: bool) -> RecipeDraft:
    """Return the draft of a recipe file, with its overrides and its references between jobs resolved."""
    values = complete_extended_jobs(values)
    # An input that the file sets to [] is optional. Find these before the overrides replace that value.
    written_inputs = values.mapping.get("inputs")
    optional = []
    if isinstance(written_inputs, Mapping):
        optional = [name for name in written_inputs if written_inputs[name] == []]
    parsed = yaml_values.parse_overrides(overrides)
    values, pending = apply_overrides(values, parsed)
    file = build(_RecipeFile, values.mapping, values.place)
    # From here on, errors and plans quote the inputs, so secrets in them must be hidden.
    hide_in_streams(build_redactor([file.inputs, file.jobs], {}, ()).text)
    if not file.jobs and not file.benchmarks:
        raise ConfigError(
            "the recipe has no jobs", where=values.place.source, expected="jobs: {name: {entry: ...}}"
        )
    options = filter(None, read_options(values).values())
    flags = {option.key: f"--{option.name}" for option in options if isinstance(option.key, str)}
    # This call only validates the section `tracking`.
    build(TrackingConfig, file.tracking or {}, values.place.at("tracking"))
    jobs = rename_entries(file.jobs)
    draft = RecipeDraft(
        name=file.name,
        jobs=resolve_job_references(jobs, jobs, values.place.at("jobs")),
        jobs_with_references=jobs,
        inputs=file.inputs,
        secrets=file.secrets,
        place=values.place,
        need_inputs=need_inputs,
        data_input=RecipeOutline(values).data_input,
        optional_inputs=frozenset(optional),
        overrides=tuple(parsed),
        pending_overrides=pending,
        flags_by_key=flags,
        benchmarks=file.benchmarks if "benchmarks" in values.mapping else None,
        language=file.language,
        budget=file.budget,
        new_tokens=file.new_tokens,
        tracking=file.tracking,
    )
    return concatenate_listed_inputs(draft)


def full_overrides(
    path: str, overrides: Sequence[str], *, after: Sequence[str] = ()
) -> list[yaml_values.Override]:
    """Expand the short keys of overrides to the full keys of a recipe.

    ``after`` holds the overrides of an earlier command, which are applied first.

    Raises:
        ConfigError: a short key matches no key of the recipe, or several.
    """
    return expand_overrides(preview_overrides(yaml_values.load_yaml(find_recipe(path)), after), overrides)


def replaced_mappings(path: str, overrides: Sequence[str], *, after: Sequence[str] = ()) -> list[str]:
    """Return notes for the user about overrides that may not do what they seem to do.

    An override gets a note if it drops values, changes more than its own key, or has a short key.
    ``after`` holds the overrides of an earlier command, whose values can be dropped too.
    """
    values = preview_overrides(yaml_values.load_yaml(find_recipe(path)), after)
    notes = []
    parsed = yaml_values.parse_overrides(overrides)
    expanded = expand_overrides(values, parsed)
    presets = list_presets(values)  # the recipe's author knows which values these overrides drop
    for typed_override, full_override in zip(parsed, expanded, strict=True):
        notes += describe_short_keys([typed_override], [full_override])
        if full_override not in presets:
            notes += describe_side_effects(values, full_override)
        if full_override in presets and isinstance(full_override.value, dict) and not full_override.is_merge:
            # Such a preset leaves none of the recipe's keys in that mapping.
            values = preview_overrides(values, [f"{full_override.key}={{}}"])
    return notes


def describe_conflicts(
    path: str, overrides: Sequence[str], *, after: Sequence[str] = (), is_launcher: bool = False
) -> list[str]:
    """Return notes about overrides whose values are replaced by later overrides.

    The overrides must have full keys. ``after`` holds the overrides of an earlier command, which are applied
    first. A launcher's flags are meant to be overridden, so ``is_launcher`` names only replaced inputs.

    Raises:
        ConfigError: an override would have no effect, and no later one is the reason.
    """
    values = yaml_values.load_yaml(find_recipe(path))
    parsed = yaml_values.parse_overrides(overrides)
    notes = check_unused_values(preview_overrides(values, [*after, *parsed]), parsed)
    return notes + describe_lost_values(overrides, list_presets(values), only_inputs=is_launcher)


def load_outline(values: yaml_values.Values) -> Recipe:
    """Return the graph of a recipe file as it is written. It cannot run, since its configs are not built.

    The inputs have the file's default paths, so required and optional inputs have none. An input that would
    replace a job is left out, and so are the optional jobs that do not run by default.

    Raises:
        ConfigError: the file or the graph is wrong.
    """
    draft = choose_optional_jobs(without_stars(read_draft(values, (), need_inputs=False)))
    # A tokenizer that the file gives by default replaces the job that would train one.
    for name in filter(draft.inputs.get, replacing_inputs(draft.jobs, draft.inputs)):
        draft = draft.with_job(name, {"entry": IMPORTER, "sharding": {"mode": "whole"}})
    jobs = tuple(build_job(name, job, draft.place.at("jobs", name)) for name, job in draft.jobs.items())
    # A job and an input cannot share a name, unless the input replaces the job.
    inputs = {name: paths_of(paths) for name, paths in draft.inputs.items() if name not in draft.jobs}
    return Recipe(name=draft.name, inputs=inputs, jobs=jobs, secrets=draft.secrets)


def list_recipes() -> dict[str, str]:
    """Return the file of each recipe by its name: the shipped ones, and those in ``./configs/recipes``."""
    return named_files(_RECIPES)


def expand_shorthand(name: str) -> list[str]:
    """Expand a shorthand to a recipe name and flags.

    Returns an empty list if ``name`` is not a shorthand, or if a recipe has that name.

    >>> expand_shorthand("kto"), expand_shorthand("dpo")
    (['dpo', '--loss-type', 'kto'], [])
    """
    for names, words in _SHORTHANDS.items():
        if name in names.split() and name not in list_recipes():
            return words.format(name=name).split()
    return []


def find_recipe(name: str) -> str:
    """Return the URL of a recipe that is given by path or by name.

    Raises:
        ConfigError: there is no such recipe.
    """
    try:
        return find("recipe", name, _RECIPES)
    except ConfigError as error:
        if name in _RECIPE_ALIASES:
            return find_recipe(_RECIPE_ALIASES[name])
        for names, arguments in _TASKS.items():
            if name in names.split():
                fix = f"for `run` and `plan`, write {arguments.format(name=name)} instead"
                raise ConfigError(error.what, where=error.where, fix=fix) from None
        if name in _TRAINING_WORDS:
            raise ConfigError(error.what, where=error.where, fix=_TRAINING_ADVICE) from None
        advice = _suggest_recipes(Path(name).stem if is_path(name) else name)
        if is_path(name):
            advice = f"{error.fix}, or {advice}" if advice else f"{error.fix};"
        fix = f"{advice} `tokenmill recipes` lists the shipped recipes".lstrip()
        raise ConfigError(error.what, where=error.where, expected=error.expected, fix=fix) from None


def _suggest_recipes(typed: str) -> str:
    """Return a "did you mean" hint for an unknown recipe name, or an empty string if none is close."""
    names = list_recipes()
    if meant := correct_typo(typed, [*names, *_RECIPE_ALIASES]):
        return f"did you mean {meant!r}?"
    # Suggest only recipes that share a word, because names with a similar spelling may mean different work,
    # such as extract and export.
    word = typed.lower().replace("_", "-").partition("-")[0]
    related = [name for name in names if any(part.startswith(word) for part in name.split("-"))]
    return nearest(typed, related)


def locate_site(name: str) -> Place:
    """Return the ``Place`` of a site's file, which gives the line of each key for error messages."""
    return _read_site_file(find("site", name, "slurm")).place


def _read_site_file(url: str) -> yaml_values.Values:
    return yaml_values.load_yaml(url, line_marker=SETTING_MARKER)


def read_portable_site(name: str) -> dict[str, Any]:
    """Return the keys of a site's file, for the copy that a datatrove run keeps in its folder.

    The copy has no key ``hardware``, since a datatrove run makes no estimates for GPUs.
    """
    mapping: dict[str, Any] = {
        "name": load_site(name).name,
        **_read_site_file(find("site", name, "slurm")).mapping,
    }
    sections = mapping.get("sections") or {}
    for settings in (mapping, mapping.get("cpu_jobs"), mapping.get("gpu_jobs"), *sections.values()):
        if settings:
            settings.pop("hardware", None)
    return mapping


def load_site(name: str) -> Site:
    """Return the site of a YAML file, which is given by path or by its name in ``slurm``.

    Raises:
        ConfigError: no such site, or a wrong key or value.
    """
    url = find("site", name, "slurm")
    values = _read_site_file(url)
    site = build_site({"name": Path(url).stem, **values.mapping}, values.place)
    site = _with_absolute_hardware(site, url)
    if "max_tasks" in values.mapping and site.worker_limit is None:  # the written value equals the default
        return replace(site, max_packed_workers=site.max_tasks)
    return site


def _with_absolute_hardware(site: Site, site_url: str) -> Site:
    """Resolve the site's hardware files against its own folder, since later commands run in other folders."""
    folder = storage.absolute(site_url).rpartition("/")[0]

    def resolve(name: str) -> str:
        is_relative = is_path(name) and storage.is_local(name) and not name.startswith("/")
        return storage.join(folder, name) if is_relative else name

    def resolve_section(section: SiteSection) -> SiteSection:
        return replace(section, hardware=resolve(section.hardware)) if section.hardware else section

    sections = {name: resolve_section(section) for name, section in site.sections.items()}
    gpu_jobs = resolve_section(site.gpu_jobs)
    return replace(site, hardware=resolve(site.hardware), gpu_jobs=gpu_jobs, sections=sections)
