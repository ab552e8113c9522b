"""The restarts of a script: their count, their limit, and the arguments with which the script resumes."""

import glob
import itertools
import os
import re
from collections.abc import Sequence

from tokenmill.errors import ConfigError, InputError
from tokenmill.executors.frozen.scripts import read_shell_scripts
from tokenmill.executors.launch import is_queued
from tokenmill.run_folder.jobs.job import Task
from tokenmill.run_folder.ledger import JobFolder, open_job_folder

__all__: list[str] = []

RESTART_COUNT = "TOKENMILL_RESTART_COUNT"
"""The variable with the number of earlier starts. torchrun sets its own count to 0 in every new job."""
_SHELLS = ("bash", "sh", "zsh")
_READS_ARGUMENTS = re.compile(r"\$\{?[@*1-9]|\bgetopts\b")


def count_starts(folder: JobFolder, *, except_attempt: str = "") -> int:
    """Return the number of attempts at a script job so far."""
    return len({record.attempt for record in folder.shard_history(0)} - {except_attempt})


def check_restart_limit(task: Task) -> None:
    """Raise InputError if a scheduler has started the command too often since the user last submitted it."""
    folder = open_job_folder(task)
    history = [record for record in folder.shard_history(0) if record.attempt != task.attempt]
    recent = itertools.takewhile(lambda record: record.outcome != "forgiven", reversed(history))
    launches = {record.attempt: record.launch for record in recent}
    num_starts = sum(is_queued(folder, launch) for launch in launches.values())
    if num_starts >= task.job.resources.max_lost:
        raise InputError(
            f"the command has not finished, and its restarts are used up ({num_starts - 1})",
            fix="check that it resumes from its checkpoint, and repeat the submission with a longer --time "
            "or a higher --max-restarts",
        )


def has_checkpoint(pattern: str, folder: str) -> bool:
    """Return whether a path or a glob names something that exists; a relative one begins in ``folder``."""
    path = os.path.expanduser(pattern)
    return os.path.exists(os.path.join(folder, path)) or any(
        glob.iglob(path, root_dir=folder, recursive=True)
    )


def check_takes_arguments(command: Sequence[str], folder: str) -> None:
    """Raise ConfigError if a shell would drop the words that a restart appends to the command."""
    for at, word in enumerate(command):
        if os.path.basename(word) not in _SHELLS:
            continue
        for option_at, option in enumerate(command[at + 1 : -1], at + 1):
            if not option.startswith("-"):
                break
            text, *arguments = command[option_at + 1 :]
            # The first word after the text of `bash -c` is the script's name, and no argument.
            if re.fullmatch(r"-[a-z]*c", option) and not (arguments and _READS_ARGUMENTS.search(text)):
                raise ConfigError(
                    f"`{word} {option}` would not pass the arguments of --on-restart on",
                    fix=f"""-- {word} {option} 'python train.py "$@"' {word}""",
                )
    scripts = read_shell_scripts(command, folder)
    if scripts and not any(_READS_ARGUMENTS.search(text) for text in scripts.values()):
        raise ConfigError(
            "the shell script would not pass the arguments of --on-restart on",
            where=", ".join(scripts),
            fix=f'write "$@" after the arguments of your program, or read ${RESTART_COUNT} in the script',
        )
