"""Load a recipe for a run folder, so that a run's original command continues it after an upgrade.

    command + the run's RunChoices ──▶ the file and defaults of its edition ──▶ passes ──▶ ``begun`` ──▶ jobs

The API uses this module whenever it loads a recipe to run or plan it in a folder. ``RunChoices`` are the
things besides the command that determine a run's jobs, such as its edition. The recipe carries the choices to
the driver, which records them. The module ``recipes.begun`` applies several of them. The user gets a warning
if the run keeps an earlier edition. A run that began without the robots.txt records of its crawl continues
without them only under ``resume`` or ``--keep-old-inputs``.
"""

import contextlib
import logging
from collections.abc import Iterator, Sequence
from dataclasses import replace

from tokenmill import storage
from tokenmill.config import yaml_values
from tokenmill.errors import ConfigError, InputChangedError, InputError
from tokenmill.executors.references.edits import with_recorded_edits
from tokenmill.recipes import begun
from tokenmill.recipes.given_inputs.prompt_column import keep_prepared_questions
from tokenmill.recipes.job_defaults import file_of_edition
from tokenmill.recipes.loading import find_recipe, load_edition, recipe_of_values, select_understood
from tokenmill.recipes.read_checkpoints import pin_read_checkpoints
from tokenmill.recipes.robots import FOUND_INPUT
from tokenmill.run_folder.files.paths import is_run, list_folder_names
from tokenmill.run_folder.graph import lay_out
from tokenmill.run_folder.jobs.job import Recipe
from tokenmill.run_folder.record.fields import EDITION, RunChoices
from tokenmill.run_folder.record.stored import read_record
from tokenmill.run_folder.removals import list_earlier_runs

_log = logging.getLogger("tokenmill.driver")


def load_for_run(
    path: str, overrides: Sequence[str], run_dir: str, *, may_omit_robots: bool = True
) -> tuple[Recipe, str]:
    """Load the recipe for a run folder, which need not exist yet. Nothing is written.

    The first two arguments and the errors are those of ``load_recipe``. An override that the run's edition
    does not understand is a ``ConfigError``. Without ``may_omit_robots``, it is an ``InputChangedError`` if
    the crawl has robots.txt records that the run began without.

    Returns:
        The recipe, and the file or name that it was loaded from.
    """
    run_url = storage.absolute(run_dir)
    url = find_recipe(path)
    parsed = yaml_values.parse_overrides(overrides)
    record = read_record(run_url)
    choices = record.choices or RunChoices()
    is_certain = True
    # The run has no recorded choices, so infer them from its job folders.
    if record.choices is None and is_run(run_url):
        from tokenmill.compat.unrecorded.editions import guess_choices, guess_current_choices

        if record.earlier_jobs or record.repeats:  # a repetition has the jobs of its original's release
            folder_names = record.earlier_jobs or list_folder_names(run_url)
            choices, is_certain = guess_choices(url, parsed, run_url, folder_names)
        else:  # run_recipe began the run, which has had a record from the start
            choices = guess_current_choices(url, parsed, run_url)
    with _each_warning_once():
        recipe = _load_with_choices(url, parsed, run_url, choices, may_omit_robots=may_omit_robots)
    _refuse_own_result(recipe, run_url)
    if record.earlier_jobs:
        _report_earlier_jobs(recipe, run_url)
    if is_certain:
        recipe = replace(recipe, choices=begun.update_choices(choices, recipe, parsed, run_url))
    if choices.edition == EDITION:
        return recipe, path
    _report_earlier_edition(recipe)
    return recipe, file_of_edition(url, choices.edition)


def load_evaluation(
    values: yaml_values.Values, overrides: Sequence[yaml_values.Override], run_dir: str
) -> Recipe:
    """Return the recipe of ``tokenmill evaluate``, which has no file, in the edition of its run folder."""
    run_url = storage.absolute(run_dir)
    choices = read_record(run_url).choices
    if choices is None:  # the guess is not recorded, since it holds only for these models and tasks
        from tokenmill.compat.unrecorded.editions import guess_evaluation_edition

        edition = guess_evaluation_edition(values, overrides, run_url)
    else:
        edition = choices.edition
    recipe = recipe_of_values(values, overrides, edition=edition)
    if edition != EDITION:
        _report_earlier_edition(recipe)
    return replace(recipe, choices=choices)


def _report_earlier_edition(recipe: Recipe) -> None:
    _log.warning(
        "this run began with an earlier edition of the recipe %s or of its defaults, and keeps that edition, "
        "so finished work is not repeated. To use the new recipe, choose another --run-dir",
        recipe.name,
    )


def _load_with_choices(
    url: str,
    overrides: Sequence[yaml_values.Override],
    run_url: str,
    choices: RunChoices,
    *,
    may_omit_robots: bool,
) -> Recipe:
    """Load a recipe in the run's edition, and apply the run's other recorded choices."""
    pinned = pin_read_checkpoints(overrides, run_url)
    begun_run = run_url if is_run(run_url) else ""

    def load(*more: yaml_values.Override) -> Recipe:
        loaded = load_edition(url, [*pinned.overrides, *more], choices.edition, begun_run=begun_run)
        recipe = pinned.restore(loaded)
        recipe = with_recorded_edits(recipe, run_url)
        recipe = begun.keep_shipped_inputs(recipe, choices.shipped_inputs, overrides, run_url)
        return keep_prepared_questions(begun.keep_cached_models(recipe, run_url), run_url)

    try:
        recipe = load()
    except (ConfigError, InputError):
        if choices.edition != EDITION:
            _refuse_newer_overrides(url, overrides, run_url, choices.edition)
        raise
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


def _refuse_newer_overrides(
    url: str, overrides: Sequence[yaml_values.Override], run_url: str, edition: int
) -> None:
    """Raise ConfigError for overrides that the latest edition accepts but the run's edition does not."""
    accepted = select_understood(url, overrides, edition)
    too_new = [
        override for override in select_understood(url, overrides, EDITION) if override not in accepted
    ]
    if too_new:
        raise ConfigError(
            "this run began with an earlier edition of the recipe, which does not have this setting",
            where=run_url,
            expected=f"settings of {file_of_edition(url, edition)}",
            got=", ".join(f"--set {override.key}" for override in too_new),
            fix="remove this override to continue the run; to use the new recipe, choose another --run-dir",
        )


def _report_earlier_jobs(recipe: Recipe, run_url: str) -> None:
    """Warn about the jobs that keep values from the earlier release that started them."""
    nodes = lay_out(recipe, run_url)
    if kept := [job.name for job in recipe.jobs if nodes[job.name].job != job]:
        _log.warning(
            "these jobs keep the defaults or shard sizes of the release that started them: %s",
            ", ".join(kept),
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
