"""Save the recipe and the overrides that a run was last started with, for ``resume --set``.

``run.json`` holds the fully resolved jobs, with references and budgets already filled in. Changing a value
there would not update the values that are derived from it. So ``resume --set`` loads the recipe again, with
the saved overrides followed by the new ones.
"""

import contextlib
import os
import shlex
import sys
from collections.abc import Sequence
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Any

from tokenmill import recipes, storage
from tokenmill.config import yaml_values
from tokenmill.config.values import build
from tokenmill.errors import ConfigError, InputError, TokenmillError
from tokenmill.executors.references.finder import HOME, use_input_home
from tokenmill.migrations.written_options import upgrade_overrides, upgrade_recipe_text
from tokenmill.recipes.draft import is_shipped
from tokenmill.recipes.flags.short_keys import preview_overrides
from tokenmill.recipes.for_run import GivenRecipe, load_command
from tokenmill.recipes.given_inputs.paths import expand_override_paths, pin_paths
from tokenmill.recipes.loading import describe_conflicts
from tokenmill.run_folder.files.paths import find_run, is_run
from tokenmill.run_folder.files.places import Relocator
from tokenmill.run_folder.files.run_file import read_run_file
from tokenmill.run_folder.graph import lay_out
from tokenmill.run_folder.jobs.job import Recipe
from tokenmill.run_folder.reading import find_original, read_first_paths, read_run
from tokenmill.storage.names import COMMAND_JSON


@dataclass(frozen=True, kw_only=True)
class SavedCommand:
    """The arguments of ``tokenmill run`` that determine the run's jobs."""

    recipe: str
    """The name of a shipped recipe, or the URL of a file."""
    overrides: tuple[str, ...]
    """Every ``--set`` and ``--sweep``, with its full key."""
    working_dir: str
    """The working directory that relative paths refer to."""
    text: str = ""
    """Content of the recipe file, since the file may be edited later. Empty for a shipped recipe."""
    installation: str = str(HOME)
    """The folder with the shipped inputs, whose paths are part of the jobs' identities."""


def describe_command(recipe: str, overrides: Sequence[str]) -> SavedCommand:
    """Return the ``SavedCommand`` for a recipe and overrides that are given in the current directory."""
    url = storage.absolute(recipes.find_recipe(recipe))
    command = SavedCommand(
        recipe=Path(url).stem, overrides=pin_paths(url, overrides), working_dir=os.getcwd()
    )
    if is_shipped(url) and url == _shipped_file(command.recipe):
        return command
    return replace(command, recipe=url, text=storage.read_text(url))


def save_command(run_dir: str, command: SavedCommand) -> None:
    """Save a command in the folder of the run that it has started or changed."""
    storage.write_atomic(storage.join(run_dir, COMMAND_JSON), storage.dump_json(asdict(command), indent=1))


def read_command(run_dir: str) -> SavedCommand:
    """Return the last command of a run.

    Raises:
        ConfigError: the run has not saved one.
    """
    name = read_run(run_dir)["name"]
    url = storage.join(run_dir, COMMAND_JSON)
    if not storage.exists(url):
        if original := find_original(run_dir):
            advice = "start a new run of its recipe"
            if storage.exists(storage.join(original, COMMAND_JSON)):
                command = shlex.join(["tokenmill", "resume", original])
                advice = f"change the run that it repeats: {command} --set …"
            raise ConfigError(
                "the options of a run that `tokenmill repeat` started cannot be changed",
                where=run_dir,
                fix=f"resume it without --set; for other values, {advice}",
            )
        raise ConfigError(
            "the run has not saved its command, for example because a command other than `run` started it",
            where=url,
            fix="repeat that command with the new --set added, such as: "
            f"{shlex.join(['tokenmill', 'run', name, '--run-dir', run_dir])} --set …",
        )
    saved = build(SavedCommand, storage.read_json(url), url)
    text = upgrade_recipe_text(saved.text, saved.recipe)
    return _relocate(replace(saved, text=text, overrides=upgrade_overrides(saved.overrides)), run_dir)


def read_recipe_values(run_dir: str) -> yaml_values.Values:
    """Return the values of a run's recipe file, with the run's saved overrides applied."""
    saved = read_command(run_dir)
    return preview_overrides(read_file_values(saved), saved.overrides)


def read_file_values(saved: SavedCommand) -> yaml_values.Values:
    """Return the values of a command's recipe file, without the command's overrides."""
    if saved.text:
        return yaml_values.parse_yaml(saved.text, saved.recipe)
    return yaml_values.load_yaml(_shipped_file(saved.recipe))


def load_for_run(
    path: str, overrides: Sequence[str], run_dir: str, *, may_omit_robots: bool = True
) -> Recipe:
    """Load a recipe for a run folder, given its saved command. See ``recipes.for_run.load_command``."""
    values = yaml_values.load_yaml(recipes.find_recipe(path))
    return _load_values(values, overrides, run_dir, may_omit_robots=may_omit_robots)


def _load_values(
    values: yaml_values.Values, overrides: Sequence[str], run_dir: str, *, may_omit_robots: bool = True
) -> Recipe:
    def read_saved() -> GivenRecipe | None:
        if not storage.exists(storage.join(run_dir, COMMAND_JSON)):
            return None
        saved = read_command(run_dir)
        return GivenRecipe(
            values=read_file_values(saved),
            overrides=yaml_values.parse_overrides(saved.overrides),
            working_dir=saved.working_dir,
        )

    typed = GivenRecipe(values=values, overrides=yaml_values.parse_overrides(overrides))
    return load_command(typed, run_dir, read_saved, may_omit_robots=may_omit_robots)


def read_moved_command(run_dir: str) -> SavedCommand | None:
    """Return the run's saved command with updated paths if any have moved, or else None.

    The driver saves the result when it records the run's new location.
    """
    url = storage.join(run_dir, COMMAND_JSON)
    if not is_run(run_dir) or not storage.exists(url):
        return None
    saved = build(SavedCommand, storage.read_json(url), url)
    moved = _relocate(saved, run_dir)
    return moved if moved != saved else None


def _relocate(saved: SavedCommand, run_dir: str) -> SavedCommand:
    """Return a saved command with its paths updated for a run or project that was moved or copied."""
    relocator = Relocator(run_dir, read_run_file(run_dir).get("place"))
    recipe = read_run(run_dir)["recipe"]
    inputs = [url for urls in recipe["inputs"].values() for url in urls]
    working_dir = relocator.move_along(saved.working_dir)
    # After a project was copied, both working directories exist. The run's inputs show which one is meant.
    has_inputs = any(url.startswith(f"{working_dir}/") for url in read_first_paths(run_dir))
    if not os.path.isdir(working_dir) or (os.path.isdir(saved.working_dir) and not has_inputs):
        working_dir = saved.working_dir
    used_urls = {*inputs, *map(find_run, inputs)}

    def locate(value: Any) -> Any:
        """Return an input path, or a list of them, replaced by its new location if the run uses that one."""
        if isinstance(value, list):
            return list(map(locate, value))
        if not isinstance(value, str) or os.path.join(working_dir, value) in used_urls:
            return value
        old_url = os.path.join(saved.working_dir, value).rstrip("/")
        candidates = (relocator.locate(old_url), relocator.locate_run(old_url))
        return next((url for url in candidates if url != old_url and url in used_urls), value)

    overrides = list(yaml_values.parse_overrides(saved.overrides))
    for index, override in enumerate(overrides):
        if override.path[0] != "inputs":
            continue
        value = locate(override.value)
        if value != override.value:
            overrides[index] = yaml_values.Override.from_value(override.key, value)
    return replace(
        saved, recipe=relocator.locate(saved.recipe), overrides=tuple(overrides), working_dir=working_dir
    )


def load_changed(
    run_dir: str, overrides: Sequence[str], edited: SavedCommand | None = None
) -> tuple[Recipe, str, SavedCommand]:
    """Load a run's recipe with additional overrides, for ``resume --set``.

    ``edited`` is the command of ``resume --recipe``, which takes the place of the saved one.
    Returns the recipe, the file that it comes from, and the command to save.

    Raises:
        ConfigError: an override is invalid, or more would change than the overrides ask for.
    """
    last_command = read_command(run_dir)
    saved = edited or last_command
    run_url = storage.absolute(run_dir)
    file = _find_file(saved, run_url)
    new_overrides = expand_override_paths(
        file, recipes.full_overrides(file, overrides, after=saved.overrides)
    )
    notes = recipes.replaced_mappings(file, overrides, after=saved.overrides)
    for note in [*notes, *describe_conflicts(file, new_overrides, after=saved.overrides)]:
        print(note, file=sys.stderr)
    working_dir = saved.working_dir if os.access(saved.working_dir, os.X_OK) else os.getcwd()
    # Saved overrides stay even if a new one replaces them, since later ones may refer to what they added.
    # Only ``stop_at_step`` is dropped.
    kept_overrides = [
        override
        for override in yaml_values.parse_overrides(saved.overrides)
        if override.path[2:] != ("stop_at_step",)
    ]
    changed_command = replace(saved, overrides=(*kept_overrides, *new_overrides), working_dir=working_dir)
    if not os.path.samefile(working_dir, "."):
        _refuse_relative_inputs(new_overrides, working_dir, run_url)
    with contextlib.chdir(working_dir), use_input_home(Path(saved.installation)):
        with contextlib.suppress(InputError):  # an input may have moved, and a new override may say where to
            unchanged = _load_values(read_file_values(last_command), last_command.overrides, run_url)
            _refuse_other_jobs(unchanged, changed_command, run_url)
        return load_for_run(file, changed_command.overrides, run_url), file, changed_command


def _shipped_file(name: str) -> str:
    return str(HOME / "configs" / "recipes" / f"{name}.yaml")


def _find_file(saved: SavedCommand, run_url: str) -> str:
    """Return a file that holds the recipe as it was when the run got it.

    If the user's file has changed or is gone, the saved text is written to the run folder.
    """
    if not saved.text:
        return _shipped_file(saved.recipe)
    with contextlib.suppress(InputError, OSError):  # the file may be deleted, or belong to a colleague
        if storage.read_text(saved.recipe) == saved.text:
            return saved.recipe
    copy = storage.join(run_url, "code", "recipe.yaml")
    storage.write_atomic(copy, saved.text.encode())
    if copy == saved.recipe:  # `submit` generates its recipe, so there is no user file to mention
        return copy
    print(
        f"{saved.recipe} has changed or no longer exists, so the run uses its saved copy: {copy}. "
        f"To apply the edits, add --recipe {shlex.quote(saved.recipe)}",
        file=sys.stderr,
    )
    return copy


def report_ignored_edits(run_dir: str) -> None:
    """Print how to apply the edits, if the values in a run's recipe file differ from the saved ones."""
    with contextlib.suppress(TokenmillError, OSError):  # the run needs neither its command nor the file
        saved = read_command(run_dir)
        if not saved.text or not storage.is_local(saved.recipe):
            return
        if yaml_values.load_yaml(saved.recipe).mapping != read_file_values(saved).mapping:
            print(
                f"{saved.recipe} has been edited, but the run keeps its values. To apply the edits: "
                f"{shlex.join(['tokenmill', 'resume', run_dir, '--recipe', saved.recipe])}",
                file=sys.stderr,
            )


def _refuse_relative_inputs(overrides: Sequence[yaml_values.Override], folder: str, run_url: str) -> None:
    """Refuse a new input with a relative path, if the run's working directory is not the current one."""
    for override in overrides:
        items = override.value if isinstance(override.value, list) else [override.value]
        is_relative = any(storage.is_local(str(item)) and str(item)[:1] not in "/~" for item in items)
        if "inputs" in override.path[:2] and is_relative:
            resume_command = shlex.join(["tokenmill", "resume", run_url, *_as_options(overrides)])
            raise ConfigError(
                "the relative paths of this run refer to another working directory",
                where=override.origin,
                expected=folder,
                got=os.getcwd(),
                fix=f"pass an absolute path, or: cd {shlex.quote(folder)} && {resume_command}",
            )


def _refuse_other_jobs(unchanged: Recipe, command: SavedCommand, run_url: str) -> None:
    """Raise ConfigError if the saved command would make jobs start over even without new overrides."""
    recorded = {job["name"]: job["identity"] for job in read_run(run_url)["jobs"]}
    nodes = lay_out(unchanged, run_url)
    if restarted_jobs := [name for name, node in nodes.items() if node.identity != recorded.get(name)]:
        words = ["tokenmill", "run", command.recipe, "--run-dir", run_url, *_as_options(command.overrides)]
        raise ConfigError(
            "jobs would start over even without --set: the recipe, a model or run that it names, or the "
            "cores of its budget have changed",
            where=run_url,
            got=", ".join(restarted_jobs),
            fix="resume without --set; or, to let them start over, add your --executor and --site to: "
            f"cd {shlex.quote(command.working_dir)} && {shlex.join(words)}",
        )


def _as_options(overrides: Sequence[str]) -> list[str]:
    return [word for text in overrides for word in ("--set", text)]
