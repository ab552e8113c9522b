"""Predict which input files the jobs of a recipe would read or skip, and check their columns.

``plan`` shows the files of each input grouped by outcome and type, and lists the files that would stop the
run. ``run`` calls ``check_columns``, so that a wrong column name is reported before a model is imported,
and missing right answers before any answer is sampled.
"""

import contextlib
import logging
import tempfile
from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace

from tokenmill import storage
from tokenmill.config.values import build
from tokenmill.errors import FixScope, FormatError, InputError, MissingExtraError, TokenmillError
from tokenmill.operations.report_sections.files import format_types
from tokenmill.operations.tables import print_table
from tokenmill.run_folder.files.paths import has_manifest
from tokenmill.run_folder.graph import lay_out
from tokenmill.run_folder.jobs.job import Job, Piece, Recipe, Shard, Task, Tolerance
from tokenmill.run_folder.jobs.plan import make_whole_pieces
from tokenmill.run_folder.listing.file_columns import load_columns
from tokenmill.run_folder.listing.file_types import (
    ROW_FORMATS,
    FileType,
    InputKind,
    InputSurvey,
    find_type,
    survey_input,
)
from tokenmill.run_folder.listing.input_files import InputFile
from tokenmill.run_folder.listing.locations import files_of_paths, is_local_input
from tokenmill.run_folder.listing.options import list_named_urls
from tokenmill.run_folder.reporting import units

_Files = Sequence[tuple[InputFile, FileType]]
_REFUSED = "cannot be read"
_IF_DATA = "read if it is a data set"
_MAX_CHECKED_FILES = 3
_MAX_CHECKED_BYTES = 2_000_000


@dataclass(frozen=True, kw_only=True)
class PlannedFiles:
    """The files of one recipe input that share an outcome, such as being read or being skipped."""

    input: str
    outcome: str
    types: Mapping[str, int]
    """Number of files by extension."""
    num_bytes: int
    example: str


def plan_files(recipe: Recipe, jobs: Sequence[Job], run_url: str) -> tuple[list[PlannedFiles], list[str]]:
    """Return the groups of files that ``jobs`` read as documents, and any problems that stop the run."""
    all_groups: list[PlannedFiles] = []
    stops = []
    for name, (job, kind) in dict(find_readers(recipe, jobs)).items():
        files, survey = _survey_files(recipe, name, kind, run_url)
        groups = _group_by_outcome(name, files, survey, list_named_urls(recipe.inputs[name]))
        all_groups += groups
        stops += [
            f"{job.name} cannot read {group.example}; remove such files from the input, or skip them with "
            f"--set jobs.{job.name}.config.reader.input_kind=documents"
            for group in groups
            if group.outcome == _REFUSED
        ]
        if survey.is_documents and survey.num_readable < survey.num_needed and not job.tolerance.lost_files:
            stops.append(
                f"{job.name} can read only {survey.num_readable} of {survey.num_candidates:,} files; "
                f"to continue with the readable ones: --set jobs.{job.name}.tolerance.lost_files=true"
            )
        error = _find_column_error(job, files, survey) or _find_reference_error(recipe, job, files)
        if error:
            # The summary may cut the line, so the fix comes early.
            stops.append(f"{error.what}; {error.fix.partition(';')[0]}; got {error.got}; {error.where}")
    return all_groups, stops


def check_columns(recipe: Recipe, run_dir: str) -> None:
    """Raise a job's error about its input columns now, if the recipe still has a model to import.

    Otherwise the user would see the error only after that import. A judge's error about missing right
    answers is raised too, if the answers have yet to be sampled.
    """
    _check_references(recipe, run_dir)
    imports = [job.name for job in recipe.jobs if job.kind.role == "import"]
    readers = dict(find_readers(recipe, recipe.jobs)) if imports else {}
    if not readers:
        return
    nodes = lay_out(recipe, storage.absolute(run_dir))
    if all(has_manifest(nodes[name].folder.url) for name in imports):
        return
    for name, (job, kind) in readers.items():
        if has_manifest(nodes[job.name].folder.url) or not all(map(is_local_input, recipe.inputs[name])):
            continue
        if error := _find_column_error(job, *_survey_files(recipe, name, kind, run_dir)):
            raise error


def _check_references(recipe: Recipe, run_dir: str) -> None:
    judged_jobs = [job for job in recipe.jobs if _list_judges(recipe, job)]
    for name, (job, kind) in find_readers(recipe, judged_jobs):
        is_sampled = has_manifest(lay_out(recipe, storage.absolute(run_dir))[job.name].folder.url)
        if is_sampled or not all(map(is_local_input, recipe.inputs[name])):
            continue
        files, _ = _survey_files(recipe, name, kind, run_dir)
        if error := _find_reference_error(recipe, job, files):
            raise error


def _list_judges(recipe: Recipe, sampler: Job) -> list[Job]:
    """Return the jobs that judge a batch job's samples, except those that tolerate more unscored rows."""
    if not sampler.kind.is_built_in_for("batch_generation"):
        return []
    return [
        job
        for job in recipe.jobs
        if job.kind.is_built_in_for("sample_selection")
        and job.inputs.get("samples") == f"{sampler.name}.samples"
        and job.tolerance.broken_share <= Tolerance().broken_share
    ]


def _find_reference_error(recipe: Recipe, sampler: Job, files: _Files) -> InputError | None:
    """Return a judge's error if the first rows of a batch job's local files have no right answers."""
    judges = _list_judges(recipe, sampler)
    if not judges:
        return None
    # deferred: few recipes have a judge
    from tokenmill.data.formats.account import Account
    from tokenmill.evaluation.selection.config import SampleSelectionConfig
    from tokenmill.evaluation.selection.job import try_references
    from tokenmill.inference.batch.config import BatchConfig
    from tokenmill.inference.batch.rows import read_rows

    config = build(BatchConfig, sampler.config, sampler.name)
    pieces = tuple(
        map(_cut_beginning, filter(_is_quick_to_check, _list_row_files(files)[:_MAX_CHECKED_FILES]))
    )
    shard = Shard(index=0, inputs={config.reader.input or "documents": pieces})
    silent = logging.Logger("rows", logging.CRITICAL)
    # The batch job reports the rows that it cannot read.
    with tempfile.TemporaryDirectory(prefix="tokenmill-rows-") as folder, contextlib.suppress(TokenmillError):
        task = Task(job=sampler, shard=shard, num_shards=1, attempt="check", job_url=folder, log=silent)
        for judge in judges:
            options = build(SampleSelectionConfig, judge.config, judge.name)
            if error := try_references(options, judge.name, read_rows(config, task, Account())):
                return error
    return None


def _list_row_files(files: _Files) -> list[InputFile]:
    return [
        file
        for file, file_type in files
        if file_type.format in ROW_FORMATS and file_type.group != "description"
    ]


def _cut_beginning(file: InputFile) -> Piece:
    return replace(make_whole_pieces([file])[0], end=min(file.num_bytes, _MAX_CHECKED_BYTES))


def _survey_files(recipe: Recipe, name: str, kind: InputKind, run_url: str) -> tuple[_Files, InputSurvey]:
    files = [(file, find_type(file.url)) for file in files_of_paths(recipe.inputs[name], name, run_url)]
    return files, survey_input(((file_type, file.num_bytes) for file, file_type in files), kind)


def _find_column_error(job: Job, files: _Files, survey: InputSurvey) -> InputError | None:
    """Read the start of the first few local files of rows, and return the job's error about their columns.

    Returns None if there is no such error.
    """
    row_files = _list_row_files(files)
    # Among documents, the job skips tables that have no text column.
    if survey.is_documents and job.config["reader"]["text_key"] == "text":
        row_files = [file for file in row_files if load_columns(file.columns).text]
    for file in filter(_is_quick_to_check, row_files[:_MAX_CHECKED_FILES]):
        from tokenmill.data.formats.account import Account  # deferred: few plans have such files
        from tokenmill.data.readers import ReaderConfig, read_documents

        piece = _cut_beginning(file)
        try:
            config = build(ReaderConfig, job.config["reader"], job.name)
            next(read_documents([piece], config, Account(is_preview=True)), None)
        except InputError as error:
            error.scope_fix(FixScope(job=job.name))
            return error
        # Only the job can decide whether damage is tolerable, and it may have packages that are missing here.
        except (FormatError, MissingExtraError):
            continue
    return None


def _is_quick_to_check(file: InputFile) -> bool:
    """Return whether a file is local, and either small or in a format that can be read as a stream."""
    record = find_type(file.url).record
    is_streamed = record is not None and file.url.lower().rpartition(".")[2] in record.streamed
    return storage.is_local(file.url) and (is_streamed or file.num_bytes <= _MAX_CHECKED_BYTES)


def find_readers(recipe: Recipe, jobs: Sequence[Job]) -> Iterator[tuple[str, tuple[Job, InputKind]]]:
    """Yield the name of each recipe input that a built-in job reads as documents in the format ``auto``.

    Each name comes with that job and its reader's ``input_kind``. An input that includes a result of a run,
    ``RUN:job.port``, is left out.
    """
    for job in jobs:
        reader = job.config.get("reader")
        if not isinstance(reader, Mapping) or reader.get("format") != "auto" or not reader.get("text_key"):
            continue
        if job.kind.role == "batch_generation" and job.config.get("format") == "openai":  # it has no text
            continue
        # The job's input of documents is the first of these names that it has.
        input_keys = [reader.get("input"), job.config.get("documents_input"), "documents", "source"]
        if job.kind.role == "pipeline":
            input_keys.append(job.sharding.over)
            if len(job.inputs) == 1:
                input_keys.extend(job.inputs)
        name = next((job.inputs[str(key)] for key in input_keys if key in job.inputs), "")
        paths = recipe.inputs.get(name)
        if paths and recipe.results.keys().isdisjoint(paths) and job.kind.is_built_in_for(job.kind.role):
            yield name, (job, reader.get("input_kind", "auto"))


def _group_by_outcome(
    name: str, files: _Files, survey: InputSurvey, named_urls: frozenset[str]
) -> list[PlannedFiles]:
    """Group the files of the input ``name`` by what a job would do with them."""
    groups = defaultdict(list)
    for file, file_type in files:
        if reason := survey.find_skip_reason(
            file.name, file_type, file.num_bytes, is_named=file.url in named_urls
        ):
            outcome = f"skipped, {reason}"
        elif survey.is_documents and file_type.may_lack_text:
            outcome = _IF_DATA
        else:
            outcome = "read" if file_type.format else _REFUSED
        groups[outcome].append((file, file_type))
    return [
        PlannedFiles(
            input=name,
            outcome=outcome,
            types=dict(Counter(file_type.label for _, file_type in members)),
            num_bytes=sum(file.num_bytes for file, _ in members),
            example=members[0][0].name.encode(errors="backslashreplace").decode(),
        )
        for outcome, members in sorted(groups.items())
    ]


def print_planned_files(rows: Sequence[PlannedFiles]) -> None:
    """Print a table for each input, unless its files are all of one type."""
    for name in dict.fromkeys(row.input for row in rows):
        input_rows = [row for row in rows if row.input == name]
        if sum(len(row.types) for row in input_rows if row.outcome != "skipped, description") > 1:
            cells = [[row.outcome, units.size(row.num_bytes), format_types(row.types)] for row in input_rows]
            print_table([f"input {name}", "size", "files"], cells)
            print()
