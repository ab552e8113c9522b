"""Commands that take the flags of a recipe, which the parser cannot know before it has read the recipe."""

import os
import re
from collections.abc import Callable, Sequence
from contextvars import ContextVar
from dataclasses import dataclass, field, replace
from typing import Any

import typer

from tokenmill import recipes, storage
from tokenmill.api.flags import print_note, resolve_flags
from tokenmill.api.options import print_warning
from tokenmill.api.placement import PlacementOptions
from tokenmill.api.saved_command import read_recipe_values
from tokenmill.base.deferred import lazy_pattern
from tokenmill.cli.command import TokenmillCommand, choose_run_dir, command, refuse_usage, show_errors
from tokenmill.cli.parsing.vocabulary import REPEATING
from tokenmill.cli.parsing.words import CommandLine, find_other_names, is_argument
from tokenmill.cli.recipe_text import print_recipe_help
from tokenmill.config import yaml_values
from tokenmill.errors import TokenmillError
from tokenmill.inputs.shell_paths import expand_local_path
from tokenmill.recipes.flags.resources import split_gpu_type
from tokenmill.recipes.flags.translation import LATER_COMMAND_OPTIONS, list_kept_flags
from tokenmill.recipes.flags.typed import TypedFlag
from tokenmill.recipes.keys.standard import ALL_OPTIONS, find_standard_name
from tokenmill.recipes.loading import expand_shorthand
from tokenmill.run_folder.files.paths import is_run
from tokenmill.run_folder.jobs.job import Recipe
from tokenmill.run_folder.output_request import OutputRequest
from tokenmill.run_folder.secrets.declared import build_redactor
from tokenmill.run_folder.secrets.streams import hide_in_streams

__all__: list[str] = []

_OPTION = lazy_pattern(r"--([^\s=]+)(?:=(.*))?|-([A-Za-z])=?(\S+)?", re.DOTALL)
_ASSIGNMENT = lazy_pattern(r"([A-Za-z][\w.-]*)=(.*)", re.DOTALL)
"""A flag as Hydra and torchtune take it."""
_RUN_DIR_NAMES = ("--output-dir", "--output", "--out-dir", "--out", "--save-dir", "-o")
_FILE_ENDING = lazy_pattern(r"[^/]\.([A-Za-z]{2,}|bz2|lz4)$")
"""Other endings with digits do not count, since a folder may be called llama-1.2b or model.v2."""
_SINGLE_VALUES = ("N", "RATE", "SIZE", "SHARE", "NORM", "BETA", "RANGE", "SCORE", "T", "HH:MM:SS")
"""Placeholders of the standard flags that take one number. Others may take a list, which repeats extend."""
_LOG_FILE = lazy_pattern(r"%[jJx]|\.(out|log)$")


@dataclass(kw_only=True)
class SplitLine:
    """The words of a command, divided between its parser and its recipe."""

    own_words: list[str] = field(default_factory=list)
    flags: list[TypedFlag] = field(default_factory=list)
    arguments: list[str] = field(default_factory=list)
    own_options: tuple[str, ...] = ()
    switches: tuple[str, ...] = ()
    """The command's own options that take no value."""
    log_file: str = ""
    """A value of ``--output`` that is meant as for sbatch, and not as the run folder."""
    output_file: str = ""
    """A value of ``--output`` that names a file."""
    keeps_columns: bool = False
    """Whether that file gets the columns of the input, also as JSON lines or Parquet."""
    shorthand: str = ""
    """The name, such as kto, that was typed for a recipe with flags."""
    job_name: TypedFlag | None = None
    typed: tuple[str, ...] = ()
    """The whole command."""

    def choose_run_dir(self, recipe: str, run_dir: str | None) -> str:
        """Return the run's folder, and say how the names in the command were understood."""
        if self.shorthand:
            print_note(f"{self.shorthand} is short for {' '.join(expand_shorthand(self.shorthand))}")
        if self.job_name is None:
            return choose_run_dir(self.shorthand or recipe, run_dir)
        folder = choose_run_dir(self.job_name.read_word(), run_dir)
        effect = f"names the run folder {folder}" if run_dir is None else "has no effect beside --run-dir"
        print_note(f"{self.job_name} {effect}; the names of SLURM jobs are fixed")
        return folder

    def check_output(self, recipe: Recipe, run_dir: str, *, is_detached: bool = False) -> None:
        """Raise ConfigError if ``--output`` names a file that the run cannot write."""
        if self.output_file:
            from tokenmill.api.output_file import check_output_file  # deferred: it imports all readers

            self.output_file = expand_local_path(self.output_file, "--output")
            check_output_file(recipe, run_dir, self.output_file, is_detached=is_detached)

    def build_output_request(self) -> OutputRequest | None:
        """Return what the run saves of ``--output FILE``, if the command has it."""
        if not self.output_file:
            return None
        path = storage.absolute(self.output_file)
        return OutputRequest(path=path, keeps_columns=self.keeps_columns)

    def set_output_file(self, path: str) -> None:
        """Take the file of ``--output``; as for other options, the last value counts."""
        if self.output_file not in ("", path):
            print_warning("warning: --output is given more than once, and only its last value is used")
        self.output_file = path

    def take_keep_columns(self) -> None:
        """Remove ``--keep-columns`` from the flags, since it changes no job."""
        for flag in [each for each in self.flags if each.option.replace("_", "-") == "--keep-columns"]:
            with show_errors(debug=False):
                self.keeps_columns = flag.read_switch()
            self.flags.remove(flag)

    def take(self, words: list[str]) -> bool:
        """Remove a flag of the recipe from the start of the words, as ``CommandLine`` asks.

        A flag takes all words up to the next option, so that the shell may expand ``--data *.jsonl``.
        """
        word = words[0]
        if word == "--":
            self.arguments += words[1:]
            return False
        name = word[1:].partition("=")[0].replace("_", "-")
        if re.match(r"-\w\w", word) and (find_standard_name(name) or f"--{name}" in self.own_options):
            word = f"-{word}"  # vLLM's -tp is not sbatch's -t with the value p
        match = _OPTION.fullmatch(word) or (_ASSIGNMENT.fullmatch(word) if self.arguments else None)
        if not match:
            words[0] = _add_argument(self, word)
            return False
        del words[0]
        name, *attached = [part for part in match.groups() if part is not None]
        flag = TypedFlag(name, tuple(attached))
        option = flag.option.replace("_", "-")
        if option in _RUN_DIR_NAMES and "--run-dir" in self.own_options:
            self.log_file = next(filter(_LOG_FILE.search, attached or words[:1]), self.log_file)
            if not option.endswith("-dir") and any(map(_is_file_name, attached or words[:1])):
                self.set_output_file((attached or words).pop(0))
                return True
            option = "--run-dir"
        if option == "--keep-columns" and not (attached or self.arguments):  # the recipe follows
            flag = replace(flag, words=("true",))
        if option not in self.own_options:
            self._add_flag(
                flag if flag.words else _take_values(flag, words, has_recipe=bool(self.arguments)), words
            )
            return True
        own = ["=".join([option, *attached])] if attached else self._apply_truth(option, words)
        words[:0] = own
        return not own

    def _apply_truth(self, option: str, rest: list[str]) -> list[str]:
        """Return the words for an option; a switch takes true or false after it, as in TRL."""
        has_value = (
            option in self.switches and self.arguments and rest and rest[0].lower() in ("true", "false")
        )
        if not has_value or rest.pop(0).lower() == "true":
            return [option]
        opposite = f"--no-{option[2:]}".replace("--no-no-", "--")
        return [opposite] if opposite in self.switches else []

    def _add_flag(self, flag: TypedFlag, rest: list[str]) -> None:
        """Add a flag, and put the part that is for the command itself before the remaining words."""
        if flag.name in ("job-name", "job_name", "J") and "--run-dir" in self.own_options:
            self.job_name = flag
            return
        if "--gpu-type" in self.own_options:
            flag, gpu_type = split_gpu_type(flag)
            rest[:0] = ["--gpu-type", gpu_type] if gpu_type else []
        self._drop_earlier(flag)
        self.flags.append(flag)

    def _drop_earlier(self, flag: TypedFlag) -> None:
        """Let a flag that takes one number replace an earlier one, as scripts append flags to override."""
        name = find_standard_name(flag.name)
        if not name or ALL_OPTIONS[name].metavar not in _SINGLE_VALUES:
            return
        for earlier in [each for each in self.flags if find_standard_name(each.name) == name]:
            self.flags.remove(earlier)
            if earlier.words != flag.words:
                print_warning(f"warning: --{name} is given more than once, and only its last value is used")

    def resolve(
        self, values: yaml_values.Values, placement: PlacementOptions, later: Sequence[str], *, is_plan: bool
    ) -> list[yaml_values.Override]:
        """Return the overrides that the flags stand for in a recipe, before the ``later`` ones."""
        hide_in_streams(build_redactor([{flag.name: list(flag.words)} for flag in self.flags], {}, ()).text)
        return resolve_flags(
            values,
            self.flags,
            placement,
            own=self.own_options,
            is_plan=is_plan,
            later=later,
            command=self.typed,
        )


# The commands' functions are released with their parameters, so the flags reach them beside those.
_LINE: ContextVar[SplitLine] = ContextVar("line")


def current_line() -> SplitLine:
    """Return the line of the running command; an empty one if a program has called the command's function."""
    return _LINE.get(SplitLine())


def read_flag_overrides(
    recipe: str, placement: PlacementOptions, later: Sequence[str], *, is_plan: bool
) -> list[yaml_values.Override]:
    """Return the overrides that the flags of the running command stand for."""
    line = current_line()
    if not line.flags:
        return []
    return line.resolve(yaml_values.load_yaml(recipes.find_recipe(recipe)), placement, later, is_plan=is_plan)


def _is_local_run(word: str) -> bool:
    """Return whether a word is the path of a run. A bare name means a recipe, even if a run has it too."""
    return "/" in word and os.path.isdir(word) and is_run(os.path.abspath(word))


def _is_file_name(path: str) -> bool:
    return bool(_FILE_ENDING.search(path)) and not os.path.isdir(path)


def _add_argument(line: SplitLine, word: str) -> str:
    """Add and return a word that is no option; a shorthand in the place of the recipe is written out."""
    is_recipe = not line.arguments and "--sweep" in line.own_options  # the argument of resume is a run
    if is_recipe and (words := expand_shorthand(word)):
        line.shorthand = word
        word = words[0]
        # With its value, a switch contradicts a typed "false" and is not replaced by it.
        line.flags += [TypedFlag(option[2:], tuple(words[2:]) or ("true",)) for option in words[1:2]]
    line.arguments.append(word)
    return word


def _take_values(flag: TypedFlag, rest: list[str], *, has_recipe: bool) -> TypedFlag:
    """Move a flag's values from the words that follow it."""
    standard = ALL_OPTIONS.get(find_standard_name(flag.name))
    needs_value = standard is None or bool(standard.metavar)
    words: list[str] = []
    while rest and rest[0] != "--" and not _OPTION.fullmatch(rest[0]):
        is_next_flag = _ASSIGNMENT.fullmatch(rest[0]) and not os.path.exists(rest[0])
        if (words or not needs_value) and (is_next_flag or not has_recipe):
            break
        words.append(rest.pop(0))
    return replace(flag, words=tuple(words))


def _list_kept_flags(line: SplitLine, args: Sequence[str], *, is_run_folder: bool) -> list[str]:
    """Return the typed options of ``LATER_COMMAND_OPTIONS`` that belong to the recipe instead."""
    typed = {word.partition("=")[0] for word in args}
    names = [name for name in LATER_COMMAND_OPTIONS if f"--{name}" in typed]
    if not names or not line.arguments:
        return []
    try:
        if is_run_folder:
            values = read_recipe_values(line.arguments[0])
        else:
            values = yaml_values.load_yaml(recipes.find_recipe(line.arguments[0]))
        # The entries of a run must not be imported before the user has trusted the run.
        return [f"--{name}" for name in list_kept_flags(values, names, may_import=not is_run_folder)]
    except (TokenmillError, OSError):  # the command reports that when it reads the recipe
        return []


class RecipeCommand(TokenmillCommand):
    """A command whose one argument is a recipe, or a run that has one."""

    def read_line(self, ctx: Any, args: list[str]) -> CommandLine:
        """Set the recipe's flags aside, and answer ``RECIPE --help`` with them."""
        options: list[Any] = [each for each in self.get_params(ctx) if not is_argument(each)]
        takes_value = {name: not each.is_flag for each in options for name in each.opts + each.secondary_opts}
        for name, each in find_other_names(self.full_name, self.params).items():
            takes_value[name] = is_argument(each) or not each.is_flag
        takes_value.setdefault("--dry-run", False)  # for plan, it has an equivalent, and is no recipe's flag
        line, own = self._split(ctx, args, takes_value)
        if kept := _list_kept_flags(line, args, is_run_folder=self.name == "resume"):
            takes_value = {name: value for name, value in takes_value.items() if name not in kept}
            line, own = self._split(ctx, args, takes_value)
        ctx.meta["line"] = line
        line.own_words = own.words()
        line.typed = ("tokenmill", str(self.name), *args)
        if self.name == "resume" and line.job_name:
            refuse_usage(ctx, "Only `run` takes --job-name, which names the run folder. Leave it out.")
        names_recipe = bool(line.arguments) and self.name not in ("resume", "submit")
        if names_recipe and own.has(*ctx.help_option_names):
            with show_errors(debug=False):
                print_recipe_help(line.arguments[0], str(self.name))
            raise typer.Exit
        if names_recipe and _is_local_run(line.arguments[0]):
            refuse_usage(
                ctx,
                f"{line.arguments[0]} is a run, not a recipe. `tokenmill resume RUN` continues it. "
                f"{REPEATING}",
            )
        if names_recipe and len(line.arguments) > 1:
            refuse_usage(
                ctx,
                f"An input needs a flag, such as --data or --model. Put one before {line.arguments[1]!r}.",
            )
        if line.output_file and any(find_standard_name(flag.name) == "output-format" for flag in line.flags):
            refuse_usage(ctx, "The ending of --output FILE chooses its format. Leave --output-format out.")
        if line.output_file:  # without it, the flag may be a recipe's own
            line.take_keep_columns()
        if line.log_file:
            refuse_usage(
                ctx,
                f"--output names the run folder, but {line.log_file} looks like a log file of sbatch. "
                "Leave it out, since `tokenmill logs RUN` shows the logs, or name the folder with --run-dir.",
            )
        return own

    def _split(
        self, ctx: Any, args: list[str], takes_value: dict[str, bool]
    ) -> tuple[SplitLine, CommandLine]:
        """Divide the words. ``takes_value`` has the command's own options, and whether each needs a value."""
        switches = tuple(name for name in takes_value if not takes_value[name])
        line = SplitLine(own_options=tuple(takes_value), switches=switches)
        return line, CommandLine(self.full_name, self.get_params(ctx), list(args), line.take)

    def invoke(self, ctx: Any) -> Any:
        """Run the command with its flags at hand."""
        token = _LINE.set(ctx.meta["line"])
        try:
            return super().invoke(ctx)
        finally:
            _LINE.reset(token)


def recipe_command(function: Callable[..., None]) -> Callable[..., None]:
    """Register a command that takes the flags of its recipe."""
    return command(function, command_class=RecipeCommand)
