"""The words of one command, rewritten with the names that the command declares."""

import difflib
import re
import shlex
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any

from tokenmill.cli.parsing.path_values import resolve_value
from tokenmill.cli.parsing.vocabulary import (
    ARGUMENT_NAMES,
    EXAMPLES,
    OPTION_ADVICE,
    OPTION_NAMES,
    OTHER_COMMAND,
    Advice,
)

__all__: list[str] = []

_MIN_TYPO_SIMILARITY = 0.8
"""Below it, a similar name usually has another meaning, such as --model and --nodes."""
_FORMATS = {"json": ["--json"], "table": [], "text": []}


@dataclass
class _Item:
    """An option with its value, or an argument, which has no name."""

    name: str = ""
    value: str | None = None
    parameter: Any = None
    is_joined: bool = False

    def words(self) -> list[str]:
        if self.value is None:
            return [self.name]
        if self.is_joined:
            return [f"{self.name}={self.value}"]
        return [self.name, self.value] if self.name else [self.value]


def is_argument(parameter: Any) -> bool:
    """Return whether a parameter of typer is given by its position."""
    return parameter is not None and parameter.param_type_name == "argument"


def find_other_names(command: str, parameters: Sequence[Any]) -> dict[str, Any]:
    """Return the parameter for each name that a command accepts without declaring it."""
    own = _find_own_names(parameters)
    found: dict[str, Any] = {}
    for parameter in parameters:
        table = ARGUMENT_NAMES if is_argument(parameter) else OPTION_NAMES
        for key in [parameter.name] if is_argument(parameter) else parameter.opts:
            names = (*table.get(key, ()), *table.get(f"{command} {key}", ()))
            found |= {name: parameter for name in names if name not in own and name not in found}
    return found


def _find_own_names(parameters: Sequence[Any]) -> dict[str, Any]:
    options = [each for each in parameters if not is_argument(each)]
    return {name: each for each in options for name in (*each.opts, *each.secondary_opts)}


def suggest(words: Iterable[str]) -> str:
    """Return the sentence that offers a command."""
    return f"Try `{shlex.join(['tokenmill', *words])}`."


class CommandLine:
    """The words after a command's name, matched with its parameters. Unknown words are kept for typer."""

    def __init__(self, command: str, parameters: Sequence[Any], words: Sequence[str]) -> None:
        self._command = command
        self._arguments = [each for each in parameters if is_argument(each)]
        self._own = _find_own_names(parameters)
        self._known = self._own | find_other_names(command, parameters)
        self._items = list(self._read(list(words)))
        self._assign_arguments()

    def _read(self, words: list[str]) -> Iterator[_Item]:
        while words:
            word = words.pop(0)
            if word == "--":
                yield from (_Item(value=rest) for rest in words)
                return
            item = self._read_option(word, words) if _is_option(word) else _Item(value=word)
            if item.name == "--format" and item.parameter is None and item.value in _FORMATS:
                words[:0] = _FORMATS[item.value]
            else:
                yield item

    def _read_option(self, word: str, rest: list[str]) -> _Item:
        """Return an option, and take its value from the words that follow."""
        typed, equals, value = word.partition("=")
        name = typed.replace("_", "-")
        parameter = self._known.get(name)
        if parameter is None and f"-{name}" in self._known:  # -json is not -j with the value son
            return self._read_option(f"-{word}", rest)
        if parameter is None and _takes_value(self._known.get(word[:2])):  # as in -n20
            return self._read_option(f"{word[:2]}={word[2:]}", rest)
        if parameter is None and word[:2] in self._known and f"-{word[2:3]}" in self._known:  # as in -fn 20
            rest.insert(0, f"-{word[2:]}")
            return self._read_option(word[:2], rest)
        if parameter is None:
            advice = self._find_advice(name)
            has_value = bool(rest) and not _is_option(rest[0]) and not (advice and advice.is_flag)
            name = typed
        else:
            has_value = bool(rest) and _takes_value(parameter)
            if name not in self._own and not is_argument(parameter):
                name = parameter.opts[0]
        if equals:
            return _Item(name, value, parameter, is_joined=not _takes_value(parameter))
        return _Item(name, rest.pop(0) if has_value else None, parameter)

    def _assign_arguments(self) -> None:
        """Give the bare words to the arguments that no option stands for."""
        bare = [item for item in self._items if not item.name]
        for argument in self._arguments:
            count = len(bare) if argument.nargs == -1 else int(not self._find_items(argument))
            for item in bare[:count]:
                item.parameter = argument
            del bare[:count]

    def _find_items(self, parameter: Any) -> list[_Item]:
        return [item for item in self._items if item.parameter is parameter]

    def has(self, *names: str) -> bool:
        """Return whether one of these options is given."""
        return any(item.name in names for item in self._items)

    def list_repeated(self) -> list[str]:
        """Return the options that take one value and were given several."""
        repeated = []
        for option in dict.fromkeys(self._own.values()):
            values = {(item.value, item.name in option.secondary_opts) for item in self._find_items(option)}
            if len(values) > 1 and not option.multiple:
                repeated.append(option.opts[0])
        return repeated

    def resolve_paths(self) -> None:
        """Expand every path; raises what ``resolve_value`` raises."""
        finds_runs = not self.has("--endpoint")  # there, a model is a name on the server
        for item in self._items:
            if item.parameter is not None and item.value:
                item.value = resolve_value(item.parameter, item.value, finds_runs=finds_runs)

    def words(self) -> list[str]:
        """Return the words for typer: the arguments in their order, and then the options."""
        given = [item for argument in self._arguments for item in self._find_items(argument)]
        given += [item for item in self._find_items(None) if not item.name]
        values = [item.value for item in given if item.value is not None]
        named = [item for item in self._items if item.name and not is_argument(item.parameter)]
        options = [word for item in named for word in item.words()]
        return [*options, "--", *values] if any(map(_is_option, values)) else [*values, *options]

    def explain_arguments(self) -> str:
        """Return what is wrong with the arguments, if anything, with an example."""
        example = f" For example: `tokenmill {EXAMPLES.get(self._command, self._command)}`."
        for item in self._items:
            if item.value is None and _takes_value(item.parameter):
                return f"Option {item.name!r} requires an argument."
        for index, argument in enumerate(self._arguments):
            name = argument.metavar or argument.name.upper()
            items = self._find_items(argument)
            if items[1:] and argument.nargs != -1:
                return f"{items[-1].name} is given twice, but this command takes only one.{example}"
            if not items and (argument.required or any(map(self._find_items, self._arguments[index:]))):
                return f"Missing argument {name!r}.{example}"
        return ""

    def has_unknown_options(self) -> bool:
        """Return whether an option is given that the command lacks."""
        return any(item.name for item in self._find_items(None))

    def explain_options(self) -> str:
        """Return why each unknown option is refused, and the whole command without these."""
        command = self._command
        lines = []
        words: list[str] = []
        has_model_args = self.has("--model_args", "--model-args")
        for item in self._items:
            if item.parameter is not None or not item.name:
                is_backend = has_model_args and item.name == "--model"  # as in lm-eval's --model hf
                words += [] if is_backend else item.words()
                continue
            if advice := OTHER_COMMAND.get(f"{self._command} {item.name}"):
                command = advice.words
                words += [] if advice.is_flag else item.words()
            else:
                advice = self._advise(item)
                words += [word.replace("{}", item.value or "VALUE") for word in shlex.split(advice.words)]
            lines.append(f"No such option: {item.name}. {advice.reason}")
        return "\n".join([*lines, suggest([*command.split(), *words])])

    def _advise(self, item: _Item) -> Advice:
        name = item.name.replace("_", "-")
        model = re.search(r"\b(?:pretrained|model_name)=([^,]+)", item.value or "")
        if name == "--model-args" and model:
            return Advice("Name the model directly; its settings are options.", shlex.quote(model[1]))
        if advice := self._find_advice(name):
            return advice
        value = "" if item.value is None else "{}"
        names = [known.removeprefix("--") for known in self._known if known.startswith("--")]
        if near := difflib.get_close_matches(name.lstrip("-"), names, 1, _MIN_TYPO_SIMILARITY):
            return Advice(f"Did you mean --{near[0]}?", f"--{near[0]} {value}")
        # If an argument is missing, the option was a flag, and the word after it is that argument.
        lacks_argument = any(each.required and not self._find_items(each) for each in self._arguments)
        reason = f"`tokenmill {self._command} --help` lists the options."
        return Advice(reason, value if lacks_argument else "")

    def _find_advice(self, name: str) -> Advice | None:
        for (commands, names), advice in OPTION_ADVICE.items():
            if self._command in commands.split() and name in names.split():
                return advice
        return OTHER_COMMAND.get(f"{self._command} {name}")


def _is_option(word: str) -> bool:
    return word.startswith("-") and word != "-"


def _takes_value(parameter: Any) -> bool:
    return parameter is not None and not getattr(parameter, "is_flag", False)
