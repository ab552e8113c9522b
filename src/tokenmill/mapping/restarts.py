"""Restarts of a submitted script: counting them, limiting them, and adding the arguments to resume.

A script is started again after a time limit, a preemption or a lost node. ``mapping.script`` then appends the
arguments of ``--on-restart`` to its command. ``tokenmill submit`` checks in advance that a shell wrapper
would pass those arguments on.
"""

import contextlib
import glob
import itertools
import os
import re
from collections.abc import Callable, Sequence
from pathlib import Path

from tokenmill.errors import ConfigError, InputError
from tokenmill.executors.frozen.scripts import read_shell_scripts
from tokenmill.executors.launch import is_queued
from tokenmill.run_folder.jobs.job import Task
from tokenmill.run_folder.ledger import JobFolder, open_job_folder
from tokenmill.run_folder.reading import list_sibling_folders

RESTART_COUNT = "TOKENMILL_RESTART_COUNT"
"""The variable that tells a script how often it was started before.

torchrun's own count is no substitute, because it is 0 in every new job.
"""
CHECKPOINT_PLACEHOLDER = "{checkpoint}"
"""The placeholder in a restart's arguments that is replaced by the newest match of ``checkpoint``."""
NOT_STARTED_KEY = "command_not_started"
"""Key that marks the record of an attempt which was refused before its command started."""
_SHELLS = ("bash", "sh", "zsh")
_READS_ALL_ARGUMENTS = re.compile(r"\$\{?[@*]|\b(getopts|shift)\b")
_NUMBERED_ARGUMENT = re.compile(r"\$\{?([1-9])")
_COMMENT = re.compile(r"(^|\s)#.*")


def count_starts(folder: JobFolder, is_same_command: Callable[[JobFolder], bool], own_attempt: str) -> int:
    """Return how often a script's command has been started since it last finished.

    Changing an option, such as ``on_restart``, gives the same command a new job folder. So the starts in
    sibling folders count too. Otherwise the script would start from scratch there, and overwrite its
    checkpoint.
    """
    siblings = [sibling for sibling in list_sibling_folders(folder.url) if is_same_command(sibling)]
    manifests = [manifest for sibling in siblings if (manifest := sibling.manifest())]
    finished_at = max((manifest["ended"] for manifest in manifests), default=0.0)
    attempts = {record.attempt for record in folder.shard_history(0)}
    for sibling in siblings:
        attempts |= {record.attempt for record in sibling.shard_history(0) if record.started > finished_at}
    refused = {
        record.attempt
        for job in (folder, *siblings)
        for record in job.shard_history(0)
        if record.stored.get(NOT_STARTED_KEY)
    }
    return len(attempts - refused - {own_attempt})


def check_restart_limit(task: Task) -> None:
    """Raise InputError if a scheduler has started the command too often since the user last submitted it."""
    folder = open_job_folder(task)
    # Count the starts since a resume has last marked a failed attempt as "forgiven".
    history = [record for record in folder.shard_history(0) if record.attempt != task.attempt]
    recent = itertools.takewhile(lambda record: record.outcome != "forgiven", reversed(history))
    launch_by_attempt = {record.attempt: record.launch for record in recent}
    num_starts = sum(is_queued(folder, launch) for launch in launch_by_attempt.values())
    if num_starts >= task.job.resources.max_lost:
        raise InputError(
            f"the command has not finished, and has reached its limit of restarts ({num_starts - 1})",
            fix="check that it resumes from its checkpoint, and repeat the submission with a longer --time "
            "or a higher --max-restarts",
        )


def find_checkpoint(pattern: str, folder: str) -> str:
    """Return the most recently modified path that matches a path or glob, or "" if none does.

    A relative pattern and its result are both relative to ``folder``.
    """
    path = os.path.expanduser(pattern)
    if os.path.exists(os.path.join(folder, path)):
        return path
    modified_at = {}
    for match in glob.iglob(path, root_dir=folder, recursive=True):
        with contextlib.suppress(OSError):  # the script may be deleting an old checkpoint
            modified_at[match] = os.path.getmtime(os.path.join(folder, match))
    # Among paths with the same time, the last in alphabetical order wins.
    return max(sorted(modified_at, reverse=True), key=modified_at.__getitem__, default="")


def fill_arguments(on_restart: Sequence[str], checkpoint_path: str) -> list[str]:
    """Return the arguments of a restart, with the path of the checkpoint in place of its placeholder."""
    return [word.replace(CHECKPOINT_PLACEHOLDER, checkpoint_path) for word in on_restart]


def check_takes_arguments(command: Sequence[str], folder: str) -> None:
    """Raise ConfigError if a shell would drop the words that a restart appends to the command."""
    _check_inline_scripts(command)
    _check_script_files(command, folder)


def _check_inline_scripts(command: Sequence[str]) -> None:
    """Raise ConfigError if the command has a `bash -c TEXT` whose text ignores appended arguments."""
    for shell_index, shell in enumerate(command):
        if os.path.basename(shell) not in _SHELLS:
            continue
        # Go through the shell's options. The last word cannot be -c, because a text must follow it.
        for option_index in range(shell_index + 1, len(command) - 1):
            option = command[option_index]
            if not option.startswith("-"):
                break
            text, *arguments = command[option_index + 1 :]
            # The first word after the text of `bash -c` becomes $0, and is not an argument.
            passes_on = bool(arguments) and _reads_further_arguments(text, len(arguments) - 1)
            if re.fullmatch(r"-[a-z]*c", option) and not passes_on:
                raise ConfigError(
                    f"`{shell} {option}` would not pass the arguments of --on-restart to your program",
                    fix=f"""-- {shell} {option} 'python train.py "$@"' {shell}""",
                )


def _check_script_files(command: Sequence[str], folder: str) -> None:
    """Raise ConfigError if the command runs shell script files, and none reads appended arguments."""
    scripts = read_shell_scripts(command, folder)
    paths = [str(Path(folder, word)) for word in command]
    # A script already gets the words that follow its name in the command.
    passes_on = any(
        _reads_further_arguments(text, len(command) - 1 - paths.index(path)) for path, text in scripts.items()
    )
    if scripts and not passes_on:
        raise ConfigError(
            "the shell script would not pass the arguments of --on-restart to your program",
            where=", ".join(scripts),
            fix=f'write "$@" after the arguments of your program, or read ${RESTART_COUNT} in the script',
        )


def _reads_further_arguments(shell_code: str, num_given: int) -> bool:
    """Return whether shell code reads more than the ``num_given`` arguments that it already gets."""
    shell_code = _COMMENT.sub(" ", shell_code)
    numbers = [int(number) for number in _NUMBERED_ARGUMENT.findall(shell_code)]
    return bool(_READS_ALL_ARGUMENTS.search(shell_code)) or max(numbers, default=0) > num_given
