"""``run --output FILE``: the last documents of a run in one file."""

import os
import shlex
from pathlib import Path

from tokenmill import config, storage
from tokenmill.api.documents import read_documents
from tokenmill.data.writers import WriterConfig, open_writer
from tokenmill.errors import ConfigError
from tokenmill.run_folder.jobs.job import Recipe
from tokenmill.run_folder.output_files import record_output_file

__all__: list[str] = []

_FORMATS = ("jsonl", "jsonl.gz", "parquet")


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
    read = {
        source.partition(".")[0] for job in recipe.jobs for source in job.inputs.values() if "." in source
    }
    ends = [job.name for job in recipe.jobs if "writer" in job.config and job.name not in read]
    if len(ends) > 1:
        fix = f"leave it out; other commands read one of them as {shlex.quote(run_dir)}:{ends[0]}.documents"
        raise ConfigError(
            "the run ends in several sets of documents", where=where, got=", ".join(ends), fix=fix
        )
    if not _find_format(path):
        fix = f"--output {shlex.quote(os.path.splitext(path)[0].removesuffix('.jsonl') + '.jsonl')}"
        raise ConfigError("this format cannot be written", where=where, expected=", ".join(_FORMATS), fix=fix)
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


def _find_format(path: str) -> str:
    return next((name for name in _FORMATS if path.endswith(f".{name}")), "")


def write_output_file(run_dir: str, path: str) -> int:
    """Write the last documents of a complete run into a file, and return their number."""
    options = config.build(WriterConfig, {"format": _find_format(path)}, path)
    record_output_file(run_dir, path)
    count = 0
    with storage.OutputFile(storage.absolute(path)) as file:
        writer = open_writer(file, options)
        for document in read_documents(run_dir):
            writer.write(document)
            count += 1
        writer.close()
    return count
