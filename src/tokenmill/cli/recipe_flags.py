"""Parse the command lines of ``run``, ``plan``, ``submit`` and ``resume``, which take a recipe's flags.

Each recipe has its own flags, such as ``--data``, so the command's parser cannot know them in advance.
``RecipeCommand`` therefore splits the line first. The command's own options go to the parser, and all other
flags are set aside in a ``SplitLine``. The command later turns those flags into overrides of the recipe.
"""

import os
import re
from collections.abc import Callable, Sequence
from contextvars import ContextVar
from dataclasses import dataclass, field, replace
from typing import Any

import typer

from tokenmill import recipes, storage
from tokenmill.api.flags import print_note, resolve_flags
from tokenmill.api.placement import PlacementOptions
from tokenmill.api.saved_command import read_recipe_values
from tokenmill.base.deferred import lazy_pattern
from tokenmill.cli.command import TokenmillCommand, choose_run_dir, command, refuse_usage, show_errors
from tokenmill.cli.parsing.vocabulary import REPEATING
from tokenmill.cli.parsing.words import CommandLine, find_other_names, is_argument
from tokenmill.cli.recipe_text import print_recipe_help
from tokenmill.config import yaml_values
from tokenmill.errors import TokenmillError
from tokenmill.executors.references.shell_paths import expand_local_path
from tokenmill.recipes.flags.resources import split_gpu_type
from tokenmill.recipes.flags.standard import ALL_OPTIONS, find_standard_name
from tokenmill.recipes.flags.translation import LATER_COMMAND_OPTIONS, list_kept_flags
from tokenmill.recipes.flags.typed import TypedFlag
from tokenmill.recipes.loading import expand_shorthand
from tokenmill.run_folder.files.paths import is_run
from tokenmill.run_folder.jobs.job import Recipe
from tokenmill.run_folder.output_request import OutputRequest
from tokenmill.run_folder.secrets.declared import build_redactor
from tokenmill.run_folder.secrets.streams import hide_in_streams

_OPTION = lazy_pattern(r"--([^\s=]+)(?:=(.*))?|-([A-Za-z])=?(\S+)?", re.DOTALL)
"""Matches ``--name``, ``--name=value``, ``-x`` and ``-xVALUE``."""
_ASSIGNMENT = lazy_pattern(r"([A-Za-z][\w.-]*)=(.*)", re.DOTALL)
"""Matches a ``key=value`` flag in the style of Hydra and torchtune."""
_RUN_DIR_NAMES = ("--output-dir", "--output", "--out-dir", "--out", "--save-dir", "-o")
"""Options of other tools that are accepted for ``--run-dir``."""
_FILE_ENDING = lazy_pattern(r"[^/]\.([A-Za-z]{2,}|bz2|lz4)$")
"""Matches a file extension.

Other extensions with digits do not count, since a folder may be called llama-1.2b or model.v2.
"""
_SINGLE_VALUES = ("N", "RATE", "SIZE", "SHARE", "NORM", "BETA", "RANGE", "SCORE", "T", "HH:MM:SS")
"""The metavars of standard flags that take one number. Repeating any other flag may extend a list."""
_LOG_FILE = lazy_pattern(r"%[jJx]|\.(out|log)$")
"""Matches the name of an sbatch log file, such as ``slurm-%j.out``."""


@dataclass(kw_only=True)
class SplitLine:
    """A command line, split into the command's own words and the recipe's flags.

    Attributes:
        own_words: the words for the command's own parser.
        flags: the recipe's flags, such as ``--data``.
        arguments: the positional arguments so far. The first is the recipe, or the run.
        own_options: the names of the command's own options.
    """

    own_words: list[str] = field(default_factory=list)
    flags: list[TypedFlag] = field(default_factory=list)
    arguments: list[str] = field(default_factory=list)
    own_options: tuple[str, ...] = ()
    switches: tuple[str, ...] = ()
    """The command's own options that take no value."""
    log_file: str = ""
    """A value of ``--output`` that looks like an sbatch log file, not like a run folder."""
    output_file: str = ""
    """A value of ``--output`` that names a file."""
    keeps_columns: bool = False
    """Whether the output file gets the input's columns, even if it is JSON lines or Parquet."""
    shorthand: str = ""
    """The shorthand that the user typed for a recipe with preset flags, such as kto."""
    job_name: TypedFlag | None = None
    typed: tuple[str, ...] = ()
    """All words of the command, as typed."""
    repeated: list[str] = field(default_factory=list)
    """The flags whose earlier value a later one has replaced."""

    def choose_run_dir(self, recipe: str, run_dir: str | None) -> str:
        """Return the run folder, and print notes on how a shorthand or ``--job-name`` was interpreted."""
        if self.shorthand:
            print_note(f"{self.shorthand} is short for {' '.join(expand_shorthand(self.shorthand))}")
        if self.job_name is None:
            return choose_run_dir(self.shorthand or recipe, run_dir)
        folder = choose_run_dir(self.job_name.read_word(), run_dir)
        effect = f"names the run folder {folder}" if run_dir is None else "has no effect with --run-dir"
        print_note(f"{self.job_name} {effect}; the names of SLURM jobs begin with the folder's name")
        return folder

    def check_output(self, recipe: Recipe, run_dir: str, *, is_detached: bool = False) -> None:
        """Raise ConfigError if ``--output`` names a file that the run cannot write."""
        if self.output_file:
            from tokenmill.api.output_file import check_output_file  # deferred: it imports all readers

            self.output_file = expand_local_path(self.output_file, "--output")
            check_output_file(
                recipe, run_dir, self.output_file, is_detached=is_detached, keeps_columns=self.keeps_columns
            )

    def build_output_request(self) -> OutputRequest | None:
        """Return the ``--output FILE`` request that the run saves, or None if there is no such option."""
        if not self.output_file:
            return None
        path = storage.absolute(self.output_file)
        return OutputRequest(path=path, keeps_columns=self.keeps_columns)

    def set_output_file(self, path: str) -> None:
        """Set the file of ``--output``. As for other options, the last value counts."""
        if self.output_file not in ("", path):
            self.repeated.append("--output")
        self.output_file = path

    def take_keep_columns(self) -> None:
        """Remove ``--keep-columns`` from the flags, since it changes no job."""
        for flag in [typed for typed in self.flags if typed.option.replace("_", "-") == "--keep-columns"]:
            with show_errors(debug=False):
                self.keeps_columns = flag.read_switch()
            self.flags.remove(flag)

    def take(self, words: list[str]) -> bool:
        """Handle the first of ``words`` if it is a recipe flag. ``CommandLine`` calls this hook.

        Returns True if the word was consumed, and False if the command's parser must read it. A flag takes
        all words up to the next option, so that the shell can expand ``--data *.jsonl``.
        """
        word = words[0]
        if word == "--":
            self.arguments += words[1:]
            return False

        # Parse the word as an option, or after the recipe also as key=value.
        name = word[1:].partition("=")[0].replace("_", "-")
        if re.match(r"-\w\w", word) and (find_standard_name(name) or f"--{name}" in self.own_options):
            word = f"-{word}"  # vLLM's -tp is not sbatch's -t with the value p
        match = _OPTION.fullmatch(word) or (_ASSIGNMENT.fullmatch(word) if self.arguments else None)
        if not match:
            words[0] = _add_argument(self, word)
            return False
        del words[0]
        # ``attached`` holds the value of --name=value, and is empty if the word has no value.
        name, *attached = [part for part in match.groups() if part is not None]
        flag = TypedFlag(name, tuple(attached))
        option = flag.option.replace("_", "-")

        # --output and its synonyms name the run folder, unless the value looks like a file.
        if option in _RUN_DIR_NAMES and "--run-dir" in self.own_options:
            values = attached or words[:1]
            self.log_file = next(filter(_LOG_FILE.search, values), self.log_file)
            if not option.endswith("-dir") and any(map(_is_file_name, values)):
                self.set_output_file(attached[0] if attached else words.pop(0))
                return True
            option = "--run-dir"
        if option == "--keep-columns" and not (attached or self.arguments):  # the next word is the recipe
            flag = replace(flag, words=("true",))

        # Any option that the command does not know is a flag of the recipe.
        if option not in self.own_options:
            if not flag.words:
                flag = _take_values(flag, words, has_recipe=bool(self.arguments))
            self._add_flag(flag, words)
            return True

        # This is one of the command's own options. Put it back, in its standard spelling, for the parser.
        parser_words = ["=".join([option, *attached])] if attached else self._apply_truth(option, words)
        words[:0] = parser_words
        return not parser_words  # a switch that was set to "false" may leave nothing to parse

    def _apply_truth(self, option: str, rest: list[str]) -> list[str]:
        """Return the parser's words for an option, consuming a "true" or "false" that follows a switch.

        TRL writes switches that way.
        """
        if not (option in self.switches and self.arguments and rest):
            return [option]
        if rest[0].lower() not in ("true", "false"):
            return [option]
        if rest.pop(0).lower() == "true":
            return [option]
        # "false" becomes the opposite switch if there is one, and otherwise drops the option.
        opposite = f"--no-{option[2:]}".replace("--no-no-", "--")
        return [opposite] if opposite in self.switches else []

    def _add_flag(self, flag: TypedFlag, rest: list[str]) -> None:
        """Record a recipe flag.

        A GPU type in the flag is put back into ``rest`` as the command's own ``--gpu-type`` option.
        """
        if flag.name in ("job-name", "job_name", "J") and "--run-dir" in self.own_options:
            self.job_name = flag
            return
        if "--gpu-type" in self.own_options:
            flag, gpu_type = split_gpu_type(flag)
            if gpu_type:
                rest[:0] = ["--gpu-type", gpu_type]
        self._drop_earlier(flag)
        self.flags.append(flag)

    def _drop_earlier(self, flag: TypedFlag) -> None:
        """Drop earlier uses of a flag that takes one number, since scripts append flags to override them."""
        name = find_standard_name(flag.name)
        if not name or ALL_OPTIONS[name].metavar not in _SINGLE_VALUES:
            return
        for earlier in [typed for typed in self.flags if find_standard_name(typed.name) == name]:
            self.flags.remove(earlier)
            if earlier.words != flag.words:
                self.repeated.append(f"--{name}")

    def resolve(
        self, values: yaml_values.Values, placement: PlacementOptions, later: Sequence[str], *, is_plan: bool
    ) -> list[yaml_values.Override]:
        """Translate the flags into overrides of a recipe, which apply before the ``later`` overrides."""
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


# The signatures of the command functions are public, so the flags reach them through this variable.
_LINE: ContextVar[SplitLine] = ContextVar("line")


def current_line() -> SplitLine:
    """Return the running command's line, or an empty one if its function was called from Python."""
    return _LINE.get(SplitLine())


def read_flag_overrides(
    recipe: str, placement: PlacementOptions, later: Sequence[str], *, is_plan: bool
) -> list[yaml_values.Override]:
    """Translate the running command's recipe flags into overrides."""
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
    """Record and return a positional argument. A shorthand for a recipe is expanded first."""
    is_recipe = not line.arguments and "--sweep" in line.own_options  # the argument of resume is a run
    expansion = expand_shorthand(word) if is_recipe else None
    if expansion:
        line.shorthand = word
        word = expansion[0]  # the recipe, which an option and its values may follow
        if len(expansion) > 1:
            # A switch gets an explicit "true", so that a typed "false" is a conflict and does not replace it.
            values = tuple(expansion[2:]) or ("true",)
            line.flags.append(TypedFlag(expansion[1][2:], values))
    line.arguments.append(word)
    return word


def _take_values(flag: TypedFlag, rest: list[str], *, has_recipe: bool) -> TypedFlag:
    """Return the flag with its values, which are removed from the start of ``rest``."""
    standard = ALL_OPTIONS.get(find_standard_name(flag.name))
    needs_value = standard is None or bool(standard.metavar)
    words: list[str] = []
    while rest and rest[0] != "--" and not _OPTION.fullmatch(rest[0]):
        is_next_flag = _ASSIGNMENT.fullmatch(rest[0]) and not os.path.exists(rest[0])
        has_enough_values = bool(words) or not needs_value
        # Before the recipe is named, a further word may be the recipe.
        if has_enough_values and (is_next_flag or not has_recipe):
            break
        words.append(rest.pop(0))
    return replace(flag, words=tuple(words))


def _list_kept_flags(line: SplitLine, args: Sequence[str], *, is_run_folder: bool) -> list[str]:
    """Return the typed options of ``LATER_COMMAND_OPTIONS`` that the recipe defines as its own flags."""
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


def _check_recipe_argument(ctx: Any, line: SplitLine) -> None:
    """Raise a usage error if a run is given in place of the recipe, or further arguments follow it."""
    if _is_local_run(line.arguments[0]):
        refuse_usage(
            ctx,
            f"{line.arguments[0]} is a run, not a recipe. `tokenmill resume RUN` continues it. {REPEATING}",
        )
    if len(line.arguments) > 1:
        refuse_usage(
            ctx,
            f"An input needs a flag, such as --data or --model. Put one before {line.arguments[1]!r}.",
        )


def _check_output_option(ctx: Any, line: SplitLine) -> None:
    """Raise a usage error for a wrong use of ``--output``, and take its ``--keep-columns`` flag."""
    if line.output_file and any(find_standard_name(flag.name) == "output-format" for flag in line.flags):
        refuse_usage(ctx, "The extension of --output FILE sets its format. Omit --output-format.")
    if line.output_file:  # without it, --keep-columns may be a recipe's own flag
        line.take_keep_columns()
    if line.log_file:
        refuse_usage(
            ctx,
            f"--output names the run folder, but {line.log_file} looks like a log file of sbatch. "
            "Omit it, since `tokenmill logs RUN` shows the logs, or name the folder with --run-dir.",
        )


class RecipeCommand(TokenmillCommand):
    """A command that takes a recipe, or a run folder, together with the recipe's flags."""

    def read_line(self, ctx: Any, args: list[str]) -> CommandLine:
        """Split the recipe's flags from the command's own words, and reject common mistakes.

        For ``RECIPE --help``, print the recipe's help and exit.
        """
        options: list[Any] = [param for param in self.get_params(ctx) if not is_argument(param)]
        takes_value = {
            name: not option.is_flag for option in options for name in option.opts + option.secondary_opts
        }
        for name, param in find_other_names(self.full_name, self.params).items():
            takes_value[name] = is_argument(param) or not param.is_flag
        takes_value.setdefault("--dry-run", False)  # plan has no such option, but it is never a recipe's flag
        line, own_line = self._split(ctx, args, takes_value)
        # If the recipe defines a flag with the name of a command option, split again without that option.
        if recipe_flags := _list_kept_flags(line, args, is_run_folder=self.name == "resume"):
            takes_value = {name: value for name, value in takes_value.items() if name not in recipe_flags}
            line, own_line = self._split(ctx, args, takes_value)
        ctx.meta["line"] = line
        line.own_words = own_line.words()
        line.typed = ("tokenmill", str(self.name), *args)

        if self.name == "resume" and line.job_name:
            refuse_usage(ctx, "Only `run` takes --job-name, which names the run folder. Omit it.")
        names_recipe = bool(line.arguments) and self.name not in ("resume", "submit")
        if names_recipe and own_line.has(*ctx.help_option_names):
            with show_errors(debug=False):
                print_recipe_help(line.arguments[0], str(self.name))
            raise typer.Exit
        if names_recipe:
            _check_recipe_argument(ctx, line)
        _check_output_option(ctx, line)
        return own_line

    def list_repeated(self, ctx: Any, line: CommandLine) -> list[str]:
        """Return the options and the recipe's flags that take one value and were given several."""
        return [*ctx.meta["line"].repeated, *line.list_repeated()]

    def _split(
        self, ctx: Any, args: list[str], takes_value: dict[str, bool]
    ) -> tuple[SplitLine, CommandLine]:
        """Split the words. ``takes_value`` says for each of the command's own options if it needs a value."""
        switches = tuple(name for name in takes_value if not takes_value[name])
        line = SplitLine(own_options=tuple(takes_value), switches=switches)
        return line, CommandLine(self.full_name, self.get_params(ctx), list(args), line.take)

    def invoke(self, ctx: Any) -> Any:
        """Run the command, with its split line available from ``current_line``."""
        token = _LINE.set(ctx.meta["line"])
        try:
            return super().invoke(ctx)
        finally:
            _LINE.reset(token)


def recipe_command(function: Callable[..., None]) -> Callable[..., None]:
    """Register a command that takes the flags of its recipe."""
    return command(function, command_class=RecipeCommand)
