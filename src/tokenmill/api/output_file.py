"""Write the final documents of a run to one file, for ``--output FILE`` of ``run`` and ``resume``.

The commands call ``check_output_file`` before the run starts, so that a mistake shows early, and
``write_output_file`` once the run is complete.
"""

import contextlib
import functools
import os
import shlex
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path

from tokenmill import storage
from tokenmill.api.documents import find_pieces, read_pieces
from tokenmill.base.system import count_cores
from tokenmill.config.values import build
from tokenmill.data.batches import cut_batches
from tokenmill.data.document import is_documents_file, to_line
from tokenmill.data.flat_tables.shards import TableShard
from tokenmill.data.flat_tables.stored_rows import (
    DocumentFields,
    EmptyTable,
    ListedLines,
    OwnColumns,
    StoredFrames,
    cut_stored_file,
)
from tokenmill.data.flat_tables.writing import FORMATS, SHEET_FORMATS, find_format, write_table
from tokenmill.data.formats.column_types import FIXED
from tokenmill.data.readers import ReaderConfig
from tokenmill.data.rows import has_rows, read_column_names
from tokenmill.errors import ConfigError, InputError, TokenmillError
from tokenmill.operations.sources import count_sources
from tokenmill.run_folder.files.paths import is_run
from tokenmill.run_folder.jobs.document_ends import find_document_ends
from tokenmill.run_folder.jobs.job import Piece, Recipe
from tokenmill.run_folder.listing.locations import list_input
from tokenmill.run_folder.output_files import (
    DOCUMENTS,
    prepare_replacing,
    record_content,
    record_output_file,
    refuse_other_data,
)
from tokenmill.run_folder.quota.intermediates import releases
from tokenmill.run_folder.reading import folders_of
from tokenmill.storage.paths import is_description

_MIN_PARALLEL_BYTES = 200_000_000
"""Size of the stored documents from which worker processes are used.

Less data takes only seconds, and each worker needs about one second to start.
"""
_MAX_WORKERS = 4
"""Maximum number of worker processes.

One process joins the parts and could not keep up with more. The command may also run on a login node.
"""


class _ComparedError(Exception):
    """Discards a table that was written only to learn its hash."""


def check_output_file(
    recipe: Recipe, run_dir: str, path: str, *, is_detached: bool = False, keeps_columns: bool = False
) -> None:
    """Raise ConfigError unless the file can be written once the run is complete."""
    where = f"--output {shlex.quote(path)}"
    _check_documents(recipe, run_dir, path, where)
    check_table_file(path, "--output")
    try:
        refuse_other_data(run_dir, path, DOCUMENTS)
    except InputError:
        _adopt_equal_file(run_dir, path, keeps_columns=keeps_columns)
        refuse_other_data(run_dir, path, DOCUMENTS)
    if storage.exists(path) and _is_input(recipe, path):
        raise ConfigError(
            "the file already exists, and the run would read it as an input",
            where=where,
            fix="delete it, or choose another name",
        )
    if is_detached:
        fix = (
            f"omit --output for now; later, repeat the command with {where} "
            "and without --detach or --controller"
        )
        raise ConfigError(
            "a detached run cannot write the output file, since the command does not wait for the run",
            where=where,
            fix=fix,
        )


def _adopt_equal_file(run_dir: str, path: str, *, keeps_columns: bool) -> None:
    """Record an existing file as the run's own if it has the very bytes that the run would write.

    The file is not changed. Nothing is recorded unless the run's final documents are complete.
    """
    url = storage.absolute(path)
    if not is_run(storage.absolute(run_dir)) or storage.list_names(url):
        return

    def compare(sha256: str) -> None:
        if sha256 == storage.sha256_of(url):
            record_content(run_dir, DOCUMENTS, sha256)
        raise _ComparedError

    with contextlib.suppress(_ComparedError, TokenmillError, OSError):
        _write_documents(run_dir, path, compare, keeps_columns=keeps_columns)


def _is_input(recipe: Recipe, path: str) -> bool:
    """Return whether a file is among the files of a recipe's inputs."""
    url = storage.absolute(path)
    input_paths = [input_path for paths in recipe.inputs.values() for input_path in paths]
    return any(file.url == url for input_path in input_paths for file in list_input(input_path))


def check_table_file(path: str, option: str) -> None:
    """Raise ConfigError unless ``path`` has a known table format and is in a writable folder."""
    where = f"{option} {shlex.quote(path)}"
    if not find_format(path):
        fix = f"{option} {shlex.quote(os.path.splitext(path)[0].removesuffix('.jsonl') + '.jsonl')}"
        raise ConfigError("this format cannot be written", where=where, expected=", ".join(FORMATS), fix=fix)
    check_writable(path, option)


def check_writable(path: str, option: str) -> None:
    """Raise ConfigError if ``path`` is in a local folder that you may not write to."""
    where = f"{option} {shlex.quote(path)}"
    if storage.is_local(path):
        folder = next(parent for parent in Path(storage.absolute(path)).parents if os.path.exists(parent))
        if not (folder.is_dir() and os.access(folder, os.W_OK)):
            fix = f"{option} {shlex.quote(f'~/{os.path.basename(path)}')}"
            raise ConfigError(f"{folder} is not a folder that you can write to", where=where, fix=fix)


def _check_documents(recipe: Recipe, run_dir: str, path: str, where: str) -> None:
    """Raise ConfigError unless the recipe ends in exactly one set of documents, and does not delete it."""
    run = shlex.quote(run_dir)
    final_outputs = find_document_ends(recipe.in_order())
    is_training = any(job.kind.is_training for job in recipe.jobs)
    if not final_outputs or (is_training and not find_format(path)):
        command = f"tokenmill report {run}"
        if is_training:
            command = f"tokenmill export {run} {shlex.quote(path) if path.endswith('.gguf') else 'FOLDER'}"
        fix = f"omit --output, or choose the run's folder with --run-dir; after the run: {command}"
        if final_outputs:
            fix += "; for the documents that the model learns from: --output FILE.parquet"
        raise ConfigError(f"the result of {recipe.name} is not a file of documents", where=where, fix=fix)
    if len(final_outputs) > 1:
        fix = (
            f"omit --output; to read one of the sets in another command, pass it as {run}:{final_outputs[0]}"
        )
        raise ConfigError(
            "the run produces several sets of documents, but --output writes only one",
            where=where,
            got=", ".join(final_outputs),
            fix=fix,
        )
    job, _, port = final_outputs[0].partition(".")
    if (job, port) in releases(recipe.jobs):
        raise ConfigError(
            f"the run deletes its final documents, {final_outputs[0]}, before the file can be written",
            where=where,
            fix=f"--set 'jobs.{job}.keep=[{port}]'",
        )


def write_output_file(run_dir: str, path: str, *, keeps_columns: bool = False) -> tuple[int, list[str]]:
    """Write the final documents of a complete run to a file.

    Returns the number of documents, and notes for the user.
    """
    before_renaming = functools.partial(prepare_replacing, run_dir, path, DOCUMENTS)
    record_output_file(run_dir, path)
    return _write_documents(run_dir, path, before_renaming, keeps_columns=keeps_columns)


def _write_documents(
    run_dir: str, path: str, before_renaming: Callable[[str], None], *, keeps_columns: bool
) -> tuple[int, list[str]]:
    """Write the table of a run's documents. ``before_renaming`` gets its hash, and may discard it."""
    pieces = find_pieces([run_dir])
    file_format = find_format(path)
    kept_columns = _find_kept_columns(run_dir)
    has_own_columns = keeps_columns or file_format in SHEET_FORMATS or bool(kept_columns)
    if has_own_columns and next(read_pieces(pieces, ReaderConfig(duplicate_ids="ignore")), None) is None:
        empty_table = EmptyTable(kept_columns or _read_input_columns(run_dir))
        return write_table(path, lambda: [empty_table], before_renaming=before_renaming)

    manifests = filter(None, (folder.manifest() for folder in folders_of(run_dir).values()))
    has_several_sources = any(count_sources(manifest["counters"]) > 1 for manifest in manifests)

    def list_shards() -> Iterator[TableShard]:
        for part in _cut_pieces(pieces):
            if has_own_columns:
                yield OwnColumns(part, with_source=has_several_sources)
            else:
                yield DocumentFields(part, is_parquet=file_format == "parquet")

    num_bytes = sum(piece.num_bytes for piece in pieces)
    num_workers = min(count_cores(), _MAX_WORKERS) if num_bytes >= _MIN_PARALLEL_BYTES else 1
    return write_table(path, list_shards, num_workers=num_workers, before_renaming=before_renaming)


def _find_kept_columns(run_dir: str) -> list[str]:
    """Return the columns that trainers read if a run's result is the best samples or pairs, or else none."""
    jobs = {name: folder.job for name, folder in folders_of(run_dir).items()}
    last_jobs = (jobs[end.partition(".")[0]] for end in find_document_ends(list(jobs.values())))
    for job in last_jobs:
        if job.kind.role == "sample_selection" and job.config["select"] != "all":
            from tokenmill.evaluation.selection.kept_rows import ANSWER_COLUMNS  # deferred: few runs get here

            return ["id", "prompt", *ANSWER_COLUMNS[job.config["select"]]]
    return []


def _read_input_columns(run_dir: str) -> list[str]:
    """Return the columns for a result without rows: those of the run's first input table, if it has one."""
    for folder in folders_of(run_dir).values():
        reader = folder.job.config.get("reader")
        if not isinstance(reader, Mapping) or "writer" not in folder.job.config:
            continue
        config = build(ReaderConfig, reader, f"job {folder.job.name}")
        pieces = folder.list_planned_pieces(config.input or next(iter(folder.job.inputs)))
        tables = (piece for piece in pieces if has_rows(piece.name) and not is_description(piece.name))
        if table := next(tables, None):
            with contextlib.suppress(TokenmillError):  # the input may have been deleted since
                return read_column_names(table, config) or list(FIXED)
    return list(FIXED)


def _cut_pieces(pieces: Sequence[Piece]) -> Iterator[StoredFrames | ListedLines]:
    """Yield the documents of ``pieces`` in small parts. At least one part is yielded."""
    for piece in pieces:
        with storage.open_input(piece.url) as file:
            is_stored = is_documents_file(file)
        if is_stored:
            yield from cut_stored_file(piece.url)
            continue
        # The last job has written a format for other programs.
        for batch in cut_batches(read_pieces([piece], ReaderConfig(duplicate_ids="ignore"))):
            yield ListedLines(list(map(to_line, batch)))
    yield ListedLines([])  # a file without rows still gets its columns
