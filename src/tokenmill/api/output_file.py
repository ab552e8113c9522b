"""``--output FILE`` of ``run`` and ``resume``: the last documents of a run in one file."""

import os
import shlex
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from tokenmill import storage
from tokenmill.api.documents import read_documents
from tokenmill.config import yaml_values
from tokenmill.data.flat_tables.writing import FORMATS, SHEET_FORMATS, find_format, write_table
from tokenmill.data.formats.kept_rows import restore_row
from tokenmill.data.row_layout import RowLayout
from tokenmill.data.writers import WriterConfig, open_writer
from tokenmill.errors import ConfigError
from tokenmill.run_folder.jobs.document_ends import find_document_ends
from tokenmill.run_folder.jobs.job import Recipe
from tokenmill.run_folder.output_files import record_output_file

__all__: list[str] = []


def check_output_file(recipe: Recipe, run_dir: str, path: str, *, is_detached: bool = False) -> None:
    """Raise ConfigError unless the file can be written once the run is complete."""
    where = f"--output {shlex.quote(path)}"
    last = recipe.in_order()[-1]
    if "writer" not in last.config or last.config.get("format") == "openai":
        run = shlex.quote(run_dir)
        command = f"tokenmill report {run}"
        if any(job.kind.is_training for job in recipe.jobs):
            command = f"tokenmill export {run} {shlex.quote(path) if path.endswith('.gguf') else 'FOLDER'}"
        fix = f"leave it out, or name the run's folder with --run-dir; after the run: {command}"
        raise ConfigError(f"the result of {recipe.name} is no file of documents", where=where, fix=fix)
    ends = find_document_ends(recipe.jobs)
    if len(ends) > 1:
        fix = f"leave it out; other commands read one of them as {shlex.quote(run_dir)}:{ends[0]}.documents"
        raise ConfigError(
            "the run ends in several sets of documents", where=where, got=", ".join(ends), fix=fix
        )
    if not find_format(path):
        fix = f"--output {shlex.quote(os.path.splitext(path)[0].removesuffix('.jsonl') + '.jsonl')}"
        raise ConfigError("this format cannot be written", where=where, expected=", ".join(FORMATS), fix=fix)
    if storage.exists(path):
        raise ConfigError("the file exists already", where=where, fix="delete it, or choose another name")
    if storage.is_local(path):
        folder = next(each for each in Path(storage.absolute(path)).parents if os.path.exists(each))
        if not (folder.is_dir() and os.access(folder, os.W_OK)):
            fix = f"--output {shlex.quote(f'~/{os.path.basename(path)}')}"
            raise ConfigError(f"{folder} is no folder that you can write to", where=where, fix=fix)
    if is_detached:
        fix = f"leave it out now; later, repeat the command with {where} and without --detach or --controller"
        raise ConfigError("only a command that waits for the run can write the file", where=where, fix=fix)


def write_output_file(run_dir: str, path: str, *, keeps_columns: bool = False) -> tuple[int, list[str]]:
    """Write the last documents of a complete run into a file; return their number, and notes for the user."""
    record_output_file(run_dir, path)
    if keeps_columns or find_format(path) in SHEET_FORMATS:
        return write_table(path, lambda: _read_rows(run_dir))
    options = yaml_values.build(WriterConfig, {"format": find_format(path)}, path)
    count = 0
    has_rows = False
    with storage.OutputFile(storage.absolute(path)) as file:
        writer = open_writer(file, options)
        for document in read_documents(run_dir):
            writer.write(document)
            count += 1
            has_rows = has_rows or document.row_layout is not None
        writer.close()
    note = "the file has the columns id, text, url and metadata; for your own columns, add --keep-columns"
    return count, [note] if has_rows else []


def _read_rows(run_dir: str) -> Iterator[tuple[dict[str, Any], RowLayout]]:
    for document in read_documents(run_dir, duplicate_ids="ignore"):
        yield restore_row(document), document.row_layout or RowLayout()
