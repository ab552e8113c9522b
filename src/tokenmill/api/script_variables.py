"""Record the environment variables that a submitted script reads, so that ``submit`` notices a change.

The words of a command name its run. So ``SEED=2 tokenmill submit -- COMMAND`` finds the run of ``SEED=1``.
"""

import re

from tokenmill import storage
from tokenmill.base.environment import variables
from tokenmill.errors import InputChangedError
from tokenmill.executors.frozen.modules import UserModules
from tokenmill.mapping.surroundings import checksum_variables, find_variable_names
from tokenmill.run_folder.changes import describe_changes
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.run_folder.reading import folders_of

_FILE = "variables.json"
_LAUNCH_VARIABLE = re.compile(r"(LOCAL_|NODE_|GROUP_)?(RANK|WORLD_SIZE)|MASTER_(ADDR|PORT)")


def record_variables(folder: JobFolder) -> None:
    """Store the checksum of each variable that the script's Python files name, or None if it is not set."""
    names = find_variable_names((), UserModules().script_files(folder.job, with_siblings=False))
    checksums = checksum_variables(variables())
    record = {name: checksums.get(name) for name in sorted(names) if not _LAUNCH_VARIABLE.fullmatch(name)}
    if record:
        storage.write_atomic(folder.at(_FILE), storage.dump_json(record))


def list_changed_variables(folder: JobFolder) -> list[str]:
    """Return each variable, as ``$NAME``, that had another value when a script job was submitted."""
    url = folder.at(_FILE)
    record = storage.read_json(url) if storage.exists(url) else {}
    checksums = checksum_variables(variables())
    return [f"${name}" for name, checksum in record.items() if checksums.get(name) != checksum]


def refuse_other_variables(folder: JobFolder, other_fix: str = "") -> None:
    """Raise InputChangedError if an unfinished script would continue with another value of a variable.

    After the script's own error, the new value is taken for the fix, unless the script resumes.
    """
    changed = list_changed_variables(folder)
    if not changed or folder.manifest() is not None:
        return
    if folder.final_failures() and not folder.job.config.get("on_restart"):
        return
    fixes = ["set the earlier value", "to continue with the present one, add --keep-old-inputs", other_fix]
    raise InputChangedError(
        "the unfinished command was started with another value of a variable that it reads",
        where=describe_changes(changed),
        fix="; ".join(filter(None, fixes)),
    )


def check_resumed_variables(run_dir: str, *, accepts_changes: bool) -> None:
    """Refuse to resume a submitted script with other variables, or record them if the user accepts that."""
    for folder in folders_of(run_dir).values():
        if list_changed_variables(folder) and folder.manifest() is None:
            if not accepts_changes:
                refuse_other_variables(folder)
            record_variables(folder)
