"""Load a recipe for a run folder, so that a run's original command continues it.

    command + the run's RunChoices ──▶ passes ──▶ ``begun`` ──▶ ``kept_jobs`` ──▶ jobs

The API uses this module whenever it loads a recipe to run or plan it in a folder. ``RunChoices`` are the
things besides the command that determine a run's jobs, such as the paths of shipped inputs. The recipe
carries the choices to the driver, which records them. The module ``recipes.begun`` applies several of them.
If tokenmill's recipes or defaults may have changed since the run started, ``recipes.kept_jobs`` keeps the
recorded jobs.

A run that began without the robots.txt records of its crawl continues without them only under ``resume`` or
``--keep-old-inputs``.
"""

import contextlib
import functools
import hashlib
import logging
import os
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, fields, replace
from typing import Any

import tokenmill
from tokenmill import storage
from tokenmill.commit import find_commit
from tokenmill.config import yaml_values
from tokenmill.config.values import build, plain
from tokenmill.errors import ConfigError, InputChangedError, TokenmillError
from tokenmill.executors.references.edits import with_recorded_edits
from tokenmill.executors.references.finder import HOME
from tokenmill.recipes import begun, kept_jobs
from tokenmill.recipes.benchmarks_config import CLEAN_SCORES_JOB, BenchmarksConfig
from tokenmill.recipes.building import recipe_of_run
from tokenmill.recipes.corpus.released_texts import find_released_texts, has_read_texts
from tokenmill.recipes.given_inputs.prompt_column import keep_prepared_questions
from tokenmill.recipes.loading import recipe_of_values
from tokenmill.recipes.read_checkpoints import pin_read_checkpoints
from tokenmill.recipes.robots import FOUND_INPUT
from tokenmill.run_folder.files.paths import is_run, locate_run_file
from tokenmill.run_folder.graph import lay_out
from tokenmill.run_folder.jobs.job import Recipe, Result
from tokenmill.run_folder.reading import folders_of, read_run
from tokenmill.run_folder.record.fields import RunChoices
from tokenmill.run_folder.record.stored import read_record
from tokenmill.run_folder.removals import list_earlier_runs

_ANALYSIS_ROLES = ("analysis", "leaderboard")
_log = logging.getLogger("tokenmill.driver")
_find_loaded_commit = functools.cache(find_commit)  # a later git checkout does not change the loaded code


@dataclass(frozen=True, kw_only=True)
class GivenRecipe:
    """A recipe file and the overrides of a command."""

    values: yaml_values.Values
    overrides: Sequence[yaml_values.Override]
    working_dir: str = "."
    """The working directory that relative paths refer to."""


def load_command(
    typed: GivenRecipe,
    run_dir: str,
    read_saved: Callable[[], GivenRecipe | None],
    *,
    may_omit_robots: bool = True,
) -> Recipe:
    """Load a command's recipe for a run folder, which need not exist yet. Nothing is written.

    Args:
        typed: the command.
        run_dir: the run folder.
        read_saved: returns the command that the run was last started with, or None if it has saved none. It
            is called only if tokenmill's recipes or defaults may have changed since the run started, or
            if a job has used a block version that is gone.
        may_omit_robots: whether the run may continue without robots.txt records that its crawl has.

    Raises:
        ConfigError: as in ``load_recipe``, or the command's change cannot be applied to the recorded jobs.
        InputChangedError: the crawl has robots.txt records that the run began without and may not omit.
    """
    run_url = storage.absolute(run_dir)
    choices = _read_choices(run_url)
    digest = digest_defaults()
    with _each_warning_once():
        if is_run(run_url) and choices.defaults_digest != digest:
            recipe, loaded = _load_with_kept_jobs(typed, read_saved(), run_url, choices, may_omit_robots)
        else:
            recipe = _load_with_choices(typed, run_url, choices, may_omit_robots=may_omit_robots)
            loaded = recipe
        saved = read_saved() if _has_replaced_versions(run_url) else None
        if saved:
            kept_jobs.refuse_typed_versions(
                recipe,
                _make_loadable(typed, run_url, choices),
                _make_loadable(saved, run_url, choices),
                run_url,
            )
    _refuse_own_result(recipe, run_url)
    # A run that differs from its command must keep its jobs under every later command too.
    choices = replace(choices, defaults_digest=digest if recipe is loaded else "")
    return replace(recipe, choices=begun.update_choices(choices, recipe, typed.overrides, run_url))


def load_evaluation(
    values: yaml_values.Values,
    overrides: Sequence[yaml_values.Override],
    run_dir: str,
    additions: Mapping[str, Any] | None = None,
) -> Recipe:
    """Return the recipe of ``tokenmill evaluate``, which has no file, for its run folder.

    The same evaluation keeps its recorded jobs. One with other models or options gets today's defaults.
    ``additions`` are further keys of the section ``benchmarks`` that change no model's answers, and so leave
    it the same evaluation.
    """
    run_url = storage.absolute(run_dir)
    choices = read_record(run_url).choices or RunChoices()
    digest = digest_defaults()
    evaluation_digest = _digest_evaluation(values, overrides)
    section = {**values.mapping["benchmarks"], **(additions or {})}
    loaded = recipe_of_values(replace(values, mapping={**values.mapping, "benchmarks": section}), overrides)
    recipe = loaded
    if (
        is_run(run_url)
        and choices.defaults_digest != digest
        and choices.evaluation_digest == evaluation_digest
    ):
        recipe = kept_jobs.change_recorded_jobs(_with_recorded_analysis(loaded, run_url), loaded, run_url)
    defaults_digest = digest if recipe is loaded else ""
    choices = replace(choices, defaults_digest=defaults_digest, evaluation_digest=evaluation_digest)
    return replace(recipe, choices=choices)


def _digest_evaluation(values: yaml_values.Values, overrides: Sequence[yaml_values.Override]) -> str:
    """Return a digest of an evaluation's models and of its options that differ from their defaults.

    A release that adds or reorders options thus leaves the digest as it is.
    """
    defaults = {option.name: plain(option.default) for option in fields(BenchmarksConfig)}
    section = values.mapping["benchmarks"]
    given = {name: section[name] for name in sorted(section) if section[name] != defaults.get(name)}
    return hashlib.sha256(ascii(({**values.mapping, "benchmarks": given}, overrides)).encode()).hexdigest()


def _with_recorded_analysis(recipe: Recipe, run_url: str) -> Recipe:
    """Return an evaluation's recipe with the run's recorded jobs in place of those that only analyze scores.

    The difference between the result and ``recipe`` gives the run today's analysis, and keeps its other jobs.
    """
    recorded = recipe_of_run(read_run(run_url)["recipe"], locate_run_file(run_url))
    if not any(job.name == CLEAN_SCORES_JOB for job in (*recipe.jobs, *recorded.jobs)):
        return recipe
    scoring_jobs = [job for job in recipe.jobs if job.kind.role not in _ANALYSIS_ROLES]
    analysis_jobs = [job for job in recorded.jobs if job.kind.role in _ANALYSIS_ROLES]
    return replace(recipe, jobs=(*scoring_jobs, *analysis_jobs))


def digest_defaults() -> str:
    """Return a digest of tokenmill's version, commit and shipped recipes, which changes with any default."""
    digest = hashlib.sha256(f"{tokenmill.__version__} {_find_loaded_commit()}".encode())
    for path in sorted((HOME / "configs" / "recipes").glob("*.yaml")):
        digest.update(path.read_bytes())
    return digest.hexdigest()


def _has_replaced_versions(run_url: str) -> bool:
    """Return whether a job of a run has work that was done by a version of a block that is gone."""
    if not is_run(run_url):
        return False
    with contextlib.suppress(TokenmillError):  # `verify` reports a damaged record
        return any(folder.read_replaced_versions() for folder in folders_of(run_url).values())
    return False


def _read_choices(run_url: str) -> RunChoices:
    """Return a run's recorded choices. If it has none, they are derived from its recorded jobs."""
    record = read_record(run_url)
    if record.choices or not is_run(run_url):
        return record.choices or RunChoices()
    recorded = build(Recipe, read_run(run_url)["recipe"], locate_run_file(run_url))
    is_same_code = all(
        software.release == tokenmill.__version__ and software.commit in ("", _find_loaded_commit())
        for software in record.software[:1]
    )
    choices = RunChoices(
        defaults_digest=digest_defaults() if is_same_code else "",
        without_robots=begun.list_without_robots(lay_out(recorded, run_url).values()),
    )
    return begun.update_choices(choices, recorded, (), run_url)


def _load_with_kept_jobs(
    typed: GivenRecipe,
    saved: GivenRecipe | None,
    run_url: str,
    choices: RunChoices,
    may_omit_robots: bool,
) -> tuple[Recipe, Recipe]:
    """Load a command for a run that may have started with other recipes or defaults.

    Returns:
        The recorded jobs with the user's changes, and the recipe as today's code loads it. They are the same
        object if they have the same jobs.
    """
    try:
        loaded = _load_with_choices(typed, run_url, choices, may_omit_robots=may_omit_robots)
    except ConfigError:
        if saved:  # if the saved command fails too, no typed command can continue the run
            kept_jobs.load_saved(_make_loadable(saved, run_url, choices), typed.overrides, run_url)
        raise
    is_other_recipe = loaded.name != read_run(run_url)["name"]  # the driver refuses it
    if is_other_recipe or kept_jobs.has_recorded_jobs(loaded, run_url):
        return loaded, loaded
    if saved is None:
        raise kept_jobs.explain_refusal("it has no saved command to compare this one with", run_url)
    recipe = kept_jobs.apply_command(
        loaded, _make_loadable(typed, run_url, choices), _make_loadable(saved, run_url, choices), run_url
    )
    if FOUND_INPUT in loaded.inputs and FOUND_INPUT not in recipe.inputs:
        _report_omitted_robots(run_url, is_accepted=may_omit_robots)
    return recipe, loaded


def _make_loadable(command: GivenRecipe, run_url: str, choices: RunChoices) -> kept_jobs.LoadableCommand:
    def load(overrides: Sequence[yaml_values.Override]) -> Recipe:
        with contextlib.chdir(command.working_dir if os.access(command.working_dir, os.X_OK) else "."):
            return _load_with_choices(
                replace(command, overrides=overrides), run_url, choices, may_omit_robots=True
            )

    return kept_jobs.LoadableCommand(values=command.values, overrides=command.overrides, load=load)


def _load_with_choices(
    command: GivenRecipe, run_url: str, choices: RunChoices, *, may_omit_robots: bool
) -> Recipe:
    """Load a recipe with today's defaults, and apply the run's recorded choices."""
    load = functools.partial(_load_with_texts, command, run_url, choices, may_omit_robots=may_omit_robots)
    released_texts = find_released_texts(run_url)
    recipe = load(released_texts)
    return load({}) if released_texts and not has_read_texts(recipe, run_url) else recipe


def _load_with_texts(
    command: GivenRecipe,
    run_url: str,
    choices: RunChoices,
    released_texts: Mapping[str, Result],
    *,
    may_omit_robots: bool,
) -> Recipe:
    """Load a recipe with the run's choices, as if the ``released_texts`` of earlier runs still existed."""
    overrides = command.overrides
    pinned = pin_read_checkpoints(overrides, run_url)
    begun_run = run_url if is_run(run_url) else ""

    def load(*more: yaml_values.Override) -> Recipe:
        loaded = recipe_of_values(
            command.values, [*pinned.overrides, *more], begun_run=begun_run, released_texts=released_texts
        )
        recipe = pinned.restore(loaded)
        recipe = with_recorded_edits(recipe, run_url)
        recipe = begun.keep_shipped_inputs(recipe, choices.shipped_inputs, overrides, run_url)
        return keep_prepared_questions(begun.keep_cached_models(recipe, run_url), run_url)

    recipe = load()
    if choices.without_robots and FOUND_INPUT in recipe.inputs:
        recipe_without_robots = load(yaml_values.Override.from_value("inputs.robots_txt", "none"))
        # Leave the records out only if that keeps an existing extraction job. An extraction that has to
        # restart anyway gets the records.
        if any(
            node.folder_name in choices.without_robots
            for node in lay_out(recipe_without_robots, run_url).values()
        ):
            recipe = recipe_without_robots
            _report_omitted_robots(run_url, is_accepted=may_omit_robots)
    return begun.keep_trainings(recipe, choices.trainings, run_url)


def _report_omitted_robots(run_url: str, *, is_accepted: bool) -> None:
    """Raise InputChangedError for a run that lacks its crawl's robots.txt records, or warn if accepted."""
    what = "this run began without the robots.txt records of its crawl"
    remedy = "choose another --run-dir, or name the records with --robots-txt PATH"
    if not is_accepted:
        raise InputChangedError(
            f"{what}, so it keeps the pages that they exclude",
            where=run_url,
            fix=f"to drop these pages, {remedy}; to keep them, add --keep-old-inputs",
        )
    _log.warning(
        "%s. `resume` and --keep-old-inputs continue without them, and `run` alone refuses. To use them, %s",
        what,
        remedy,
    )


def _refuse_own_result(recipe: Recipe, run_url: str) -> None:
    """Reject a run whose input ``earlier`` is the run itself.

    Its new jobs would replace the jobs that it reads.
    """
    if run_url.rstrip("/") in list_earlier_runs(recipe):
        raise ConfigError(
            "a run cannot be its own earlier run",
            where="inputs.earlier",
            expected="a folder for each crawl",
            got=run_url,
            fix="choose another --run-dir",
        )


@contextlib.contextmanager
def _each_warning_once() -> Iterator[None]:
    """Suppress repeated driver warnings, since a recipe may be loaded twice inside this context."""
    seen: set[str] = set()

    def is_new(record: logging.LogRecord) -> bool:
        was_seen = record.getMessage() in seen
        seen.add(record.getMessage())
        return not was_seen

    _log.addFilter(is_new)
    try:
        yield
    finally:
        _log.removeFilter(is_new)
