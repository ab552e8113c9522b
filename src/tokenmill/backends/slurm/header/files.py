"""Check the paths in a batch script's options.

sbatch accepts any path. The job then fails at its start, and leaves no log that would say why.
"""

import getpass
import os
import shlex

from tokenmill.backends.slurm.header.reading import BatchHeader, HeaderOption
from tokenmill.errors import ConfigError

_FIRST_VERSION_THAT_CREATES_FOLDERS = "23.02"


def find_path_mistakes(header: BatchHeader, slurm_version: str) -> list[ConfigError]:
    """Return an error for each path that a job could not use. An empty version counts as an old one."""
    working_folder = header.read("chdir") or "."
    if not os.path.isdir(working_folder):
        option = header.options["chdir"]
        fix = f"mkdir -p {shlex.quote(working_folder)}"
        return [
            ConfigError("the job's directory does not exist", where=option.where, got=str(option), fix=fix)
        ]
    creates_folders = slurm_version >= _FIRST_VERSION_THAT_CREATES_FOLDERS
    logs = [header.options[name] for name in ("output", "error") if name in header.options]
    mistakes = [_check_log(log, header, creates_folders=creates_folders) for log in logs]
    return [mistake for mistake in mistakes if mistake]


def _check_log(option: HeaderOption, header: BatchHeader, *, creates_folders: bool) -> ConfigError | None:
    job_name = header.read("job-name") or os.path.basename(header.path)
    filled = option.value.replace("%x", job_name).replace("%u", getpass.getuser())
    path = os.path.join(header.read("chdir"), filled)
    if os.path.isdir(path):
        fix = f"name a file, such as {os.path.join(option.value, '%j.out')}"
        return ConfigError("the job's log is a folder", where=option.where, got=str(option), fix=fix)
    folder = os.path.dirname(path) or "."
    while creates_folders and not os.path.lexists(folder):
        folder = os.path.dirname(folder) or "."
    if os.access(path, os.W_OK) or (os.path.isdir(folder) and os.access(folder, os.W_OK | os.X_OK)):
        return None
    if os.path.lexists(folder):
        fix = f"choose another place, since you cannot write into {folder}"
    elif "%" in folder or folder.startswith("~"):
        fix = "name a folder that exists, without ~ or a job id in its path"
    else:
        fix = f"mkdir -p {shlex.quote(folder)}"
    return ConfigError(
        "SLURM cannot create the job's log, so the job would fail without a message",
        where=option.where,
        got=str(option),
        fix=fix,
    )
