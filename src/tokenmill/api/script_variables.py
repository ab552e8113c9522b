"""Record the environment variables that a submitted script reads, so that ``submit`` notices a change.

The words of a command name its run. So ``SEED=2 tokenmill submit -- COMMAND`` finds the run of ``SEED=1``.
"""

import re

from tokenmill import storage
from tokenmill.base.environment import variables
from tokenmill.executors.frozen.modules import UserModules
from tokenmill.mapping.surroundings import checksum_variables, find_variable_names
from tokenmill.run_folder.ledger import JobFolder

__all__: list[str] = []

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
