"""List the items of an evaluation run together with every model's answer.

An *item* is one question of a task. ``evaluate --output-items FILE`` writes the items as a table, the Python
API returns them as rows, and the commands that show wrong answers read them here. An existing file is
overwritten only if it is empty or an unchanged table that tokenmill wrote.
"""

import functools
import shlex
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from tokenmill import storage
from tokenmill.api.evaluation_results import (
    list_ranked_files,
    read_clean_scores,
    read_ranked_results,
    read_records,
)
from tokenmill.api.options import print_warning
from tokenmill.api.output_file import check_table_file
from tokenmill.base.extras import optional
from tokenmill.data.flat_tables.batches import group_rows
from tokenmill.data.flat_tables.survey import TableSurvey
from tokenmill.data.flat_tables.writing import find_format, write_rows
from tokenmill.errors import ConfigError, InputError
from tokenmill.evaluation.analysis.item_table import ScoredItem, collect_items, list_rows
from tokenmill.evaluation.analysis.source_rows import join_source_rows
from tokenmill.evaluation.clean.records import ModelSearch
from tokenmill.evaluation.tasks.own_files import list_pieces
from tokenmill.recipes.benchmarks_config import RANKING_JOB
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.run_folder.output_files import ITEMS, prepare_replacing, refuse_other_data
from tokenmill.run_folder.reading import folders_of

_PACKAGES = {"parquet": "pyarrow", "xlsx": "openpyxl"}


@dataclass(frozen=True, kw_only=True)
class EvaluatedItems:
    """The scored items of an evaluation run."""

    models: Sequence[str]
    """The names of the models, in the order of the table of scores."""
    items: Sequence[ScoredItem]
    searches: Mapping[str, ModelSearch]
    """The search of each model's training data. Empty unless the evaluation has clean scores."""


def read_items(run_dir: str, folders: Mapping[str, JobFolder] | None = None) -> EvaluatedItems:
    """Read the scored items of an evaluation run, and print a note about any data that they lack.

    ``folders`` selects the jobs of one evaluation in the run. By default, the run's current jobs are used.
    Raises InputError if there are no scores yet.
    """
    if folders is None:
        folders = folders_of(storage.absolute(run_dir))
    results = read_ranked_results(folders)
    if not results:
        fix = "repeat the evaluation, and let it wait for its jobs"
        raise InputError("the evaluation has no scores yet", where=run_dir, fix=fix)
    # If the evaluation is still running, another model may have finished since the results were read. Only
    # the models in ``results`` are used.
    details = list_ranked_files(folders, "details")
    records = ((name, read_records(details[name])) for name in results)
    items = collect_items(results, records)
    for note in join_source_rows(items, list(_find_scoring_jobs(folders))):
        print_warning(f"note: {note}")
    return EvaluatedItems(models=list(results), items=items, searches=read_clean_scores(folders))


def _find_scoring_jobs(folders: Mapping[str, JobFolder]) -> Iterator[JobFolder]:
    """Yield the complete jobs that scored files of items for the run's table of scores."""
    input_jobs = dict.fromkeys(port.partition(".")[0] for port in folders[RANKING_JOB].job.inputs.values())
    # An input of the ranking job is either a scoring job, or a job that merges a scoring job's details.
    for input_folder in (folders[name] for name in input_jobs if name in folders):
        details_job = input_folder.job.inputs.get("details", "").partition(".")[0]
        scoring_folder = folders.get(details_job, input_folder)
        if scoring_folder.manifest() is not None and scoring_folder.planned_files("items"):
            yield scoring_folder


def list_item_rows(evaluated: EvaluatedItems) -> list[dict[str, Any]]:
    """Return the rows of ``--output-items``, with the values that a JSON Lines file would hold."""
    batches = list(group_rows(list_rows(evaluated.items, evaluated.models, evaluated.searches)))
    survey = TableSurvey("values")
    for batch in batches:
        survey.add(batch)
    plan = survey.make_plan()  # it decides which columns of CSV and Excel hold numbers
    rows: list[dict[str, Any]] = []
    for batch in batches:
        columns = [plan.read_values(batch, name) for name in plan.columns]
        rows.extend(dict(zip(plan.columns, cells, strict=True)) for cells in zip(*columns, strict=True))
    return rows


def check_items_file(run_dir: str, path: str, tasks: Sequence[str]) -> None:
    """Raise an error if the file of ``--output-items`` cannot be written or must not be overwritten.

    Only an empty file or an unchanged table of items may be overwritten, and not if it is one of the
    evaluation's ``tasks``.
    """
    where = f"{ITEMS.option} {shlex.quote(path)}"
    check_table_file(path, ITEMS.option)
    if package := _PACKAGES.get(find_format(path)):
        optional(package, where)
    url = storage.absolute(path)
    task_paths = [task for task in tasks if "." in task or "/" in task]
    if any(piece.url == url for piece in list_pieces(task_paths)):
        raise ConfigError(
            "the output file is also one of the evaluation's tasks", where=where, fix="choose a new file name"
        )
    refuse_other_data(run_dir, path, ITEMS)


def write_items_file(run_dir: str, path: str) -> None:
    """Write a run's items to ``path``, in the format that its extension names, and print any notes."""
    evaluated = read_items(run_dir)
    rows = list(list_rows(evaluated.items, evaluated.models, evaluated.searches))
    _, notes = write_rows(
        path, rows, before_renaming=functools.partial(prepare_replacing, run_dir, path, ITEMS)
    )
    for note in notes:
        print_warning(f"note: {path}: {note}")
