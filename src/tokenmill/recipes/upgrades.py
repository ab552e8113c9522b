"""Loading of a recipe for a run folder, so that the command that began a run continues it after an upgrade.

A run does not record its edition. So the command is applied to each edition of the recipe, and the edition
of which the run has the most jobs is taken; of equal ones, the latest.
"""

import contextlib
import logging
import os
from collections.abc import Iterator, Sequence
from dataclasses import replace

from tokenmill import config, storage
from tokenmill.errors import ConfigError, InputError
from tokenmill.executors.graph import lay_out
from tokenmill.executors.inputs.finder import input_home
from tokenmill.executors.job import Recipe
from tokenmill.executors.record.files import is_job, is_run
from tokenmill.executors.run_state import folders_of, read_run
from tokenmill.recipes.begun import keep_begun_trainings
from tokenmill.recipes.editions import EDITION, file_of_edition, has_new_defaults
from tokenmill.recipes.loading import find_recipe, load_recipe, recipe_of_values

__all__ = ["load_for_run"]

_log = logging.getLogger("tokenmill.driver")


def load_for_run(path: str, overrides: Sequence[str], run_dir: str) -> tuple[Recipe, str]:
    """Return the recipe for a run folder, which need not exist, and the file or name that it comes from.

    The first two arguments and the errors are those of ``load_recipe``. An override that the run's
    edition does not understand is a ``ConfigError``.
    """
    run_url = storage.absolute(run_dir)
    if not is_run(run_url):
        return keep_begun_trainings(load_recipe(path, overrides), run_url), path
    url = find_recipe(path)
    has_changed = file_of_edition(url, 1) != url
    with _each_warning_once():
        try:
            recipe = _load_edition(url, overrides, run_url, EDITION)
        except ConfigError:  # an override may name what only an earlier edition has
            if has_changed and (earlier := _find_earlier(url, overrides, run_url, None)):
                return earlier
            raise
        if has_changed or has_new_defaults(recipe):
            return _find_earlier(url, overrides, run_url, recipe) or (recipe, path)
    return recipe, path


def _find_earlier(
    url: str, overrides: Sequence[str], run_url: str, latest: Recipe | None
) -> tuple[Recipe, str] | None:
    """Return the earlier edition, and its file, of which a run has more jobs than of the latest.

    If the latest refuses the command, the run must have all jobs: some are the same in every edition.
    """
    most = _count_recorded(latest, run_url) if latest else 0
    if latest and most == len(latest.jobs):
        return None
    found = None
    for edition in reversed(range(1, EDITION)):
        try:
            recipe = _load_edition(url, overrides, run_url, edition)
        except (ConfigError, InputError):  # the command is not meant for this edition
            if latest:
                _refuse_later_overrides(url, overrides, run_url, edition)
            continue
        count = _count_recorded(recipe, run_url)
        if count > most and (latest or count == len(recipe.jobs)):
            most = count
            found = recipe, file_of_edition(url, edition)
    if found:
        _log.warning(
            "this run began with an earlier edition of the recipe %s or of its defaults, and keeps that, "
            "so finished work is not repeated. For the new recipe, give this command another --run-dir",
            found[0].name,
        )
    return found


def _refuse_later_overrides(url: str, overrides: Sequence[str], run_url: str, edition: int) -> None:
    """Refuse the overrides that an edition does not understand, if the run is of that edition.

    The run would begin anew, and with the jobs of both editions its first command would take the latest too.
    """
    values = config.load_yaml(file_of_edition(url, edition))
    known: list[str] = []
    for text in overrides:
        with contextlib.suppress(ConfigError, InputError):
            recipe_of_values(values, [*known, text], need_inputs=False, edition=edition)
            known.append(text)
    try:
        earlier, latest = (_load_edition(url, known, run_url, each) for each in (edition, EDITION))
    except (ConfigError, InputError):
        return
    if _count_recorded(earlier, run_url) > _count_recorded(latest, run_url):
        raise ConfigError(
            f"this run began with an earlier edition of the recipe {earlier.name}, which lacks a setting",
            where=run_url,
            expected=f"settings of {file_of_edition(url, edition)}",
            got=", ".join(f"--set {text.partition('=')[0]}" for text in overrides if text not in known),
            fix="leave that out to continue the run; for the new recipe, give this command another --run-dir",
        )


def _load_edition(url: str, overrides: Sequence[str], run_url: str, edition: int) -> Recipe:
    recipe = recipe_of_values(config.load_yaml(file_of_edition(url, edition)), overrides, edition=edition)
    return keep_begun_trainings(_with_begun_installation(recipe, overrides, run_url), run_url)


def _count_recorded(recipe: Recipe, run_url: str) -> int:
    return sum(is_job(node.folder.url) for node in lay_out(recipe, run_url).values())


def _with_begun_installation(recipe: Recipe, overrides: Sequence[str], run_url: str) -> Recipe:
    """Return the recipe with its shipped inputs, such as blocklists, at the paths that the run began with.

    Their paths are part of the identities, and change if the new release is in another environment.
    """
    begun = read_run(run_url)["recipe"]["inputs"]
    written = {text.partition("=")[0] for text in overrides}
    inputs = dict(recipe.inputs)
    for name, urls in recipe.inputs.items():
        if len(urls) != 1 or len(begun.get(name, ())) != 1 or f"inputs.{name}" in written:
            continue
        [before] = begun[name]
        inner = urls[0].removeprefix(str(input_home()))
        if before == urls[0] or not (inner.startswith("/configs/") and before.endswith(inner)):
            continue
        if os.path.exists(before):  # without recipes beside them, they are the user's own files
            is_kept = os.path.isdir(f"{before.removesuffix(inner)}/configs/recipes")
        else:
            readers = [each for each in folders_of(run_url).values() if name in each.job.inputs.values()]
            is_kept = all(reader.manifest() is not None for reader in readers)
        if is_kept:
            inputs[name] = (before,)
            _log.warning("inputs.%s stays %s, of the installation that began this run", name, before)
    return replace(recipe, inputs=inputs)


@contextlib.contextmanager
def _each_warning_once() -> Iterator[None]:
    """Keep the loading of a second edition from repeating the warnings of the first."""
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
