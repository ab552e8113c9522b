"""Recognize a command that SLURM repeats after a requeue, and record each command of a user's batch job.

The user submitted the job before any later edit of the recipe, so a repeated command never reads that edit::

    the script has one command on the run    it continues the run as it was saved (``cli.requeued``)
    the script has several on the same run   each is repeated as typed, with the recipe that it read at first

The second rule exists because the saved run is only that of the script's latest command.
"""

import hashlib
import itertools
import sys
from collections.abc import Sequence
from dataclasses import dataclass, replace

from tokenmill import recipes, storage
from tokenmill.errors import ConfigError
from tokenmill.executors.control.trust import confirm_run
from tokenmill.executors.waiting.launchers import (
    LauncherCommand,
    count_restarts,
    describe_own_launcher,
    read_own_launcher,
    write_launcher,
)
from tokenmill.recipes.custom_filter import ORIGIN_SUFFIX
from tokenmill.recipes.draft import is_shipped
from tokenmill.run_folder.files.paths import is_run


@dataclass(frozen=True, kw_only=True)
class CommandStart:
    """One start of a command, as its launcher's record sees it."""

    command: LauncherCommand
    repeats: LauncherCommand | None = None
    """The command's record from before a requeue, or None if the command runs for the first time."""
    continues_saved_run: bool = False
    recipe: str = ""
    """The recipe to load: the typed one, or the run's copy if the file was edited after the first start."""
    recipe_text: str = ""
    """The content of a recipe file that the job reads for the first time."""
    recipe_url: str = ""
    """The file that ``recipe_text`` was read from."""


def identify_command(run_dir: str, words: Sequence[str], recipe: str = "") -> CommandStart:
    """Compare a command with those that this SLURM job has run on a run before its last requeue.

    Args:
        run_dir: the run folder, which need not exist.
        words: the command line.
        recipe: the recipe as it was typed, or "" for a command without one.
    """
    command = LauncherCommand(words_digest=_digest_words(words), num_restarts=count_restarts())
    if describe_own_launcher(run_dir) is None:
        return CommandStart(command=command, recipe=recipe)
    text = _read_user_recipe(recipe) if recipe else ""
    command = replace(command, recipe=recipe, recipe_digest=_digest(text) if text else "")

    launcher = read_own_launcher(run_dir) if is_run(run_dir) else None
    recorded = launcher.commands if launcher else ()
    earlier = _find_earlier_start(command, recorded)
    if earlier is None:
        recipe_url = recipes.find_recipe(recipe) if text else ""
        return CommandStart(command=command, recipe=recipe, recipe_text=text, recipe_url=recipe_url)

    confirm_run(run_dir)  # the run's records name the code to run
    versions = {(other.words_digest, other.recipe_digest) for other in recorded}
    continues_saved_run = versions == {(command.words_digest, earlier.recipe_digest)}
    if earlier.recipe_digest not in ("", command.recipe_digest):
        print(f"note: {recipe} has changed, but a requeued job keeps the recipe that it had", file=sys.stderr)
        recipe = _locate_copy(run_dir, earlier)
    return CommandStart(
        command=replace(command, recipe_digest=earlier.recipe_digest),
        repeats=earlier,
        continues_saved_run=continues_saved_run,
        recipe=recipe,
    )


def _read_user_recipe(recipe: str) -> str:
    """Return the content of a user's recipe file, or "" if the recipe is shipped or missing."""
    try:
        url = storage.absolute(recipes.find_recipe(recipe))
    except ConfigError:  # a command that needs the file reports this
        return ""
    return "" if is_shipped(url) else storage.read_text(url)


def _find_earlier_start(
    command: LauncherCommand, recorded: Sequence[LauncherCommand]
) -> LauncherCommand | None:
    """Return the recorded command that ``command`` repeats, among those not repeated since the requeue.

    The same recipe suffices, since a script may compute a flag from its allocation.
    """
    candidates = [
        other
        for other in recorded
        if other.num_restarts < command.num_restarts
        and other.recipe == command.recipe
        and (other.recipe or other.words_digest == command.words_digest)
    ]

    def rate(other: LauncherCommand) -> tuple[bool, bool]:
        return other.words_digest == command.words_digest, other.recipe_digest == command.recipe_digest

    return max(candidates, key=rate, default=None)


def is_first_after_requeue(run_dir: str) -> bool:
    """Return whether this SLURM job has started a run before its last requeue, and not since."""
    launcher = read_own_launcher(run_dir)
    return launcher is not None and launcher.num_restarts < count_restarts()


def record_start(run_dir: str, start: CommandStart | None, *, is_detached: bool) -> None:
    """Record in a run that this SLURM job has started it. Outside a job, nothing is recorded."""
    launcher = describe_own_launcher(run_dir)
    if launcher is None:
        return
    recorded = read_own_launcher(run_dir)
    commands = list(recorded.commands) if recorded else []
    if start and start.repeats in commands:
        commands[commands.index(start.repeats)] = start.command
    elif start:
        commands.append(start.command)
    if start and start.recipe_text:
        copy_url = _locate_copy(run_dir, start.command)
        storage.write_atomic(copy_url, start.recipe_text.encode())
        storage.write_atomic(copy_url + ORIGIN_SUFFIX, start.recipe_url.encode())
    write_launcher(replace(launcher, commands=tuple(commands), is_detached=is_detached))


def _locate_copy(run_dir: str, command: LauncherCommand) -> str:
    return storage.join(storage.absolute(run_dir), "code", f"recipe-{command.recipe_digest}.yaml")


def _digest_words(words: Sequence[str]) -> str:
    """Return the digest of a command line without ``--batch-script "$0"``, whose path depends on the node."""
    kept = [
        word
        for before, word in itertools.pairwise(["", *words])
        if before != "--batch-script" and word.partition("=")[0] != "--batch-script"
    ]
    return _digest(ascii(kept))


def _digest(text: str) -> str:
    return hashlib.sha256(text.encode()).hexdigest()[:16]
