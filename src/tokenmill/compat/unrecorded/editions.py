"""Infer the edition of a run that has not recorded one.

An edition is a version of the shipped recipes and defaults. ``recipes.for_run`` calls this module when a
command continues such a run. The command is applied to each edition of the recipe, which gives a set of job
folder names. The edition with the most folders that exist in the run is chosen. In a tie, the latest edition
wins.
"""

import contextlib
import logging
from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass

from tokenmill.compat.unrecorded.choices import guess_shipped_inputs, keep_begun_trainings
from tokenmill.config.yaml_values import Override, Values
from tokenmill.errors import ConfigError, InputError
from tokenmill.recipes import begun
from tokenmill.recipes.job_defaults import file_of_edition, has_new_defaults
from tokenmill.recipes.loading import load_edition, recipe_of_values, select_understood
from tokenmill.run_folder.compatibility import Change, has_change
from tokenmill.run_folder.files.paths import is_job
from tokenmill.run_folder.graph import lay_out
from tokenmill.run_folder.record.fields import EDITION, RunChoices


@dataclass(frozen=True, kw_only=True)
class _Candidate:
    """The jobs and choices that result from applying a command to one edition of a recipe."""

    has_new_defaults: bool
    """Whether the recipe has settings that may depend on its edition."""
    choices: RunChoices
    folders: frozenset[str]
    """The folder names of all jobs of the recipe."""
    num_begun: int
    """The number of these job folders that exist in the run."""


@contextlib.contextmanager
def _without_warnings() -> Iterator[None]:
    """Silence the driver's log while candidate recipes are loaded.

    The chosen recipe is loaded again later, and logs its warnings then.
    """

    def drop(record: logging.LogRecord) -> bool:
        return False

    log = logging.getLogger("tokenmill.driver")
    log.addFilter(drop)
    try:
        yield
    finally:
        log.removeFilter(drop)


@_without_warnings()
def guess_choices(
    url: str, overrides: Sequence[Override], run_url: str, earlier_jobs: Collection[str]
) -> tuple[RunChoices, bool]:
    """Return the choices with which a command continues a run, and whether they are certain.

    The choices are uncertain if another edition fits the run equally well, as for a command with different
    inputs. Recording uncertain choices would keep the run's original command from finding its results again.

    Args:
        url: the recipe file.
        overrides: the command's overrides.
        run_url: the run folder.
        earlier_jobs: the folder names of the jobs that the run had before it got a record.
    """
    latest = _try_edition(url, overrides, run_url, EDITION)
    has_earlier_recipe_file = file_of_edition(url, 1) != url
    if latest is None and not has_earlier_recipe_file:
        return RunChoices(), False  # the error is reported when the recipe is loaded
    if latest and not has_earlier_recipe_file and not latest.has_new_defaults:
        # Every edition gives the same jobs, so they reveal nothing about the edition of the run's other jobs.
        return latest.choices, latest.folders.issuperset(earlier_jobs)
    # The run already has every job of the latest edition.
    if latest and latest.folders.issubset(earlier_jobs):
        return latest.choices, True
    # Try the earlier editions, newest first, so that max() below prefers the newest in a tie.
    candidates = [latest] if latest else []
    has_unstarted_jobs = latest is not None and latest.num_begun < len(latest.folders)
    for edition in reversed(range(1, EDITION)):
        candidate = _try_edition(url, overrides, run_url, edition)
        if candidate is None:
            if has_unstarted_jobs and _belongs_to_edition(edition, url, overrides, run_url):
                # Loading the recipe in this edition then reports the settings that the edition lacks.
                return RunChoices(edition=edition), False
            continue
        # Some jobs are the same in every edition. So if the latest edition does not load, an earlier
        # edition counts only if the run has all of its jobs.
        if latest or candidate.num_begun == len(candidate.folders):
            candidates.append(candidate)
    if not candidates:
        return RunChoices(), False
    best = max(candidates, key=lambda candidate: candidate.num_begun)
    # The best candidate is certain if it matches more of the earlier jobs than any with different jobs.
    rivals = [candidate for candidate in candidates if candidate.folders != best.folders]
    max_rival_matches = max((len(rival.folders.intersection(earlier_jobs)) for rival in rivals), default=0)
    return best.choices, len(best.folders.intersection(earlier_jobs)) > max_rival_matches


@_without_warnings()
def guess_current_choices(url: str, overrides: Sequence[Override], run_url: str) -> RunChoices:
    """Infer the choices of a run that was started by ``run_recipe``, which records none.

    Among the editions that have run records, the one with the most existing job folders is chosen.
    """
    editions = _list_editions(Change.RECORDED_RUNS)
    attempts = (_try_edition(url, overrides, run_url, edition) for edition in editions)
    candidates = [candidate for candidate in attempts if candidate]
    if not candidates:
        return RunChoices()
    return max(candidates, key=lambda candidate: candidate.num_begun).choices


@_without_warnings()
def guess_evaluation_edition(values: Values, overrides: Sequence[Override], run_url: str) -> int:
    """Return the edition with which ``tokenmill evaluate`` continues a run that has not recorded one."""

    def count_begun(edition: int) -> int:
        try:
            recipe = recipe_of_values(values, overrides, edition=edition)
        except (ConfigError, InputError):
            return 0
        return sum(is_job(node.folder.url) for node in lay_out(recipe, run_url).values())

    return max(_list_editions(Change.EVALUATION_DEFAULTS), key=count_begun)


def _list_editions(change: Change) -> list[int]:
    """Return the editions that include ``change``, the latest first."""
    return [edition for edition in range(EDITION, 0, -1) if has_change(edition, change)]


def _try_edition(url: str, overrides: Sequence[Override], run_url: str, edition: int) -> _Candidate | None:
    """Apply a command to one edition of a recipe, and compare the resulting jobs with the run.

    Returns None if the recipe does not load with the command's overrides in that edition.
    """
    try:
        recipe = load_edition(url, overrides, edition)
    except (ConfigError, InputError):
        return None
    shipped = guess_shipped_inputs(run_url)
    recipe = keep_begun_trainings(begun.keep_shipped_inputs(recipe, shipped, overrides, run_url), run_url)
    nodes = lay_out(recipe, run_url).values()
    started = [node for node in nodes if is_job(node.folder.url)]
    choices = RunChoices(
        edition=edition,
        shipped_inputs=shipped,
        without_robots=begun.list_without_robots(started),
        trainings=begun.list_trainings(started),
    )
    folders = frozenset(node.folder_name for node in nodes)
    return _Candidate(
        has_new_defaults=has_new_defaults(recipe), choices=choices, folders=folders, num_begun=len(started)
    )


def _belongs_to_edition(edition: int, url: str, overrides: Sequence[Override], run_url: str) -> bool:
    """Return whether a run belongs to an edition that rejects some of the command's overrides.

    Only the overrides that the edition accepts are applied. The edition must then match more of the run's job
    folders than the latest edition does.
    """
    accepted_overrides = select_understood(url, overrides, edition)
    earlier = _try_edition(url, accepted_overrides, run_url, edition)
    latest = _try_edition(url, accepted_overrides, run_url, EDITION)
    return earlier is not None and latest is not None and earlier.num_begun > latest.num_begun
