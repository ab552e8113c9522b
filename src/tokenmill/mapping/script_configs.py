"""Check that a queued script starts with the configs that it was submitted with.

Configs are read in place. An edit for the next experiment would otherwise change a job that still waits.
"""

import os
from collections.abc import Sequence

from tokenmill.errors import InputChangedError
from tokenmill.executors.frozen.project import read_files
from tokenmill.executors.frozen.script_history import is_written_by_run
from tokenmill.executors.frozen.scripts import find_named_files
from tokenmill.run_folder.changes import describe_changes, read_last_modules
from tokenmill.run_folder.ledger import JobFolder


def check_named_configs(folder: JobFolder, command: Sequence[str], working_dir: str) -> None:
    """Raise InputChangedError if a config or a shell script of the command differs from the submitted one."""
    base = os.path.realpath(working_dir)
    recorded = read_last_modules(folder)
    named = find_named_files(command, base)
    edited = []
    for path, file in read_files(named).items():
        name = os.path.relpath(path, base)
        stamp = f"{file.status.st_size} {file.status.st_mtime_ns}"  # the record of a private file
        if recorded.get(name, stamp) in (file.digest, stamp) or named[path].is_named_as_result(base):
            continue
        if not is_written_by_run(folder.run_url, path):  # an earlier job may write this job's config
            edited.append(name)
    if edited:
        raise InputChangedError(
            "the command did not start, since a file that it names has changed while the job was queued",
            where=describe_changes(edited),
            fix="to use the present file, repeat `submit`, or add --update-code to `resume`. "
            "Give each experiment a config file of its own",
        )
