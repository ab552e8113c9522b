"""Rewrite a command's words into the names that the command declares, and explain what is left unknown.

``CommandLine`` runs before typer. It accepts aliases and other programs' options, using the tables in
``vocabulary`` and ``equivalents``. Its ``explain_*`` methods build usage errors, with a corrected command
where possible.
"""

import json
import os
import re
import shlex
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from tokenmill.api.arguments import DRY_RUN
from tokenmill.cli.parsing.equivalents import CONTRADICTIONS, DTYPE_NAMES, FILE_NAME, find_equivalents
from tokenmill.cli.parsing.path_values import find_run, resolve_value
from tokenmill.cli.parsing.vocabulary import (
    ADAPTER_ADVICE,
    ARGUMENT_NAMES,
    BRANCHING,
    EXAMPLES,
    OPTION_ADVICE,
    OPTION_NAMES,
    OTHER_COMMAND,
    STEP_ADVICE,
    STEP_OPTION,
    Advice,
)
from tokenmill.config.typos import correct_typo
from tokenmill.errors import ConfigError

_FORMATS = {"json": ["--json"], "table": [], "text": []}
"""The words that replace ``--format VALUE`` in a command that has no ``--format`` option."""
_KEY_NAME = r"(?:api.?keys?|(?:hf.|hub.|use.auth.)?token)"
_SECRET_OPTION = re.compile(rf"--?{_KEY_NAME}")
_SECRET_SETTING = re.compile(rf"((?:^|[,=]){_KEY_NAME}=)[^,]*")
"""Matches an API key or token within lm-eval's --model_args."""
_BACKENDS = ("hf", "huggingface", "vllm", "sglang")
"""Values of lm-eval's --model that name a backend. The model itself is then in --model_args."""
_STEP = re.compile(r"(?:step|checkpoint)?[-_]?0*(\d+)")
"""Matches a step as other programs write it, such as 20 or checkpoint-0020. Group 1 is the number."""
_CONFIG_KEYS = {"context": "seq_len"}
"""Maps a parameter to its name in the config that validates it, where the two differ."""


@dataclass
class _Item:
    """One parsed part of a command line: an option with its value, or an argument with an empty name."""

    name: str = ""
    value: str | None = None
    parameter: Any = None
    """The typer parameter that this item sets, or None if the command has no such parameter."""
    is_joined: bool = False
    """Whether the name and the value are written as one word, NAME=VALUE."""
    typed: str = ""
    """The option's name as the user wrote it."""

    def words(self) -> list[str]:
        if self.value is None:
            return [self.name]
        if self.is_joined:
            return [f"{self.name}={self.value}"]
        return [self.name, self.value] if self.name else [self.value]


def is_argument(parameter: Any) -> bool:
    """Return whether a typer parameter is a positional argument."""
    return parameter is not None and parameter.param_type_name == "argument"


def find_other_names(command: str, parameters: Sequence[Any]) -> dict[str, Any]:
    """Return the parameter for each alias that a command accepts without declaring it."""
    declared = _find_declared_options(parameters)
    aliases: dict[str, Any] = {}
    for parameter in parameters:
        table = ARGUMENT_NAMES if is_argument(parameter) else OPTION_NAMES
        keys = [parameter.name] if is_argument(parameter) else parameter.opts
        for key in keys:
            names = (*table.get(key, ()), *table.get(f"{command} {key}", ()))
            aliases |= {name: parameter for name in names if name not in declared and name not in aliases}
    return aliases


def _find_declared_options(parameters: Sequence[Any]) -> dict[str, Any]:
    """Return the parameter for each option name that a command declares."""
    options = [parameter for parameter in parameters if not is_argument(parameter)]
    return {name: option for option in options for name in (*option.opts, *option.secondary_opts)}


def suggest(words: Iterable[str]) -> str:
    """Return the sentence "Try `tokenmill …`.", with any API key or token replaced by KEY.

    The suggested command must do what the user has typed.
    """
    shown_words = ["tokenmill"]
    next_is_key = False
    for word in words:
        name, equals, _ = word.partition("=")
        if _SECRET_OPTION.fullmatch(name):
            shown_words += [name, "KEY"]
            next_is_key = not equals
        elif next_is_key:
            next_is_key = False
        elif not _is_further_key(word, shown_words):
            shown_words.append(_SECRET_SETTING.sub(r"\1KEY", word))
    return f"Try `{shlex.join(shown_words)}`."


def _is_further_key(word: str, before: Sequence[str]) -> bool:
    """Return whether a word must be another API key, since vLLM's --api-key takes several.

    That is so if it follows a key in a ``serve`` command whose model was already given. ``before`` holds the
    preceding words, starting with "tokenmill".
    """
    if _is_option(word) or before[-1] != "KEY" or before[1] != "serve":
        return False
    has_positional_model = not _is_option(before[2])
    return has_positional_model or any(name in before for name in ARGUMENT_NAMES["model"])


class CommandLine:
    """The words after a command's name, matched with its parameters. Unknown words are kept for typer.

    Before each option or argument, the hook ``take`` is called with the remaining words. It may rewrite the
    first ones, or remove words that are not for the command and return True.
    """

    def __init__(
        self,
        command: str,
        parameters: Sequence[Any],
        words: Sequence[str],
        take: Callable[[list[str]], bool] = lambda _: False,
    ) -> None:
        self._take = take
        self._has_words = bool(words)
        self._command = command
        self._arguments = [parameter for parameter in parameters if is_argument(parameter)]
        self._declared_options = _find_declared_options(parameters)
        self._accepted_options = self._declared_options | find_other_names(command, parameters)
        self._notes: dict[str, str] = {}  # for each dropped option, the reason why it is not needed
        self._items = list(self._read(list(words)))
        self._drop_backend()
        self._separate_steps()
        self._assign_arguments()

    def _read(self, words: list[str]) -> Iterator[_Item]:
        """Parse the words into items, consuming the list ``words``."""
        while words:
            if self._take(words):
                continue
            word = words.pop(0)
            if word == "--":
                yield from (_Item(value=rest) for rest in words)
                return
            typed_name = word.partition("=")[0]

            # Another program's option is replaced with our words, which are parsed in its place.
            rewritten = self._rewrite(word, words)
            if rewritten is not None:
                for item in self._read(rewritten):
                    item.typed = typed_name
                    yield item
                continue

            item = self._read_option(word, words) if _is_option(word) else _Item(value=word)
            if item.name and typed_name.replace("_", "-") in self._accepted_options:
                item.typed = typed_name
            if item.value and item.parameter is not None and item.parameter.name == "dtype":
                item.value = DTYPE_NAMES.get(item.value.lower(), item.value)
            if item.name == "--format" and item.parameter is None and item.value in _FORMATS:
                words[:0] = _FORMATS[item.value]
            else:
                yield item

    def _rewrite(self, word: str, rest: list[str]) -> list[str] | None:
        """Return our words for another program's option, or None. Its value is removed from ``rest``."""
        typed, equals, joined_value = word.partition("=")
        for equivalent in find_equivalents(self._command, typed.replace("_", "-")):
            next_word = rest[0] if rest and not equals else ""
            # A flag takes the next word only if that is "true" or "false".
            takes_next = bool(next_word) and (equivalent.value or next_word.lower() in ("true", "false"))
            value = next_word if takes_next else joined_value
            words = equivalent.rewrite(DTYPE_NAMES.get(value, value) if typed == "--dtype" else value)
            if words is None:
                continue
            if takes_next:
                rest.pop(0)
            if equivalent.note:
                self._notes[typed] = equivalent.note
            return words
        return None

    def _drop_backend(self) -> None:
        """Remove lm-eval's ``--model hf`` and the like, if ``--pretrained`` names the model."""
        if not self.has("--pretrained"):
            return
        for item in list(self._items):
            if item.name in ("--model", "-m") and item.value in _BACKENDS:
                self._items.remove(item)
                self._notes[f"{item.name} {item.value}"] = "The model runs in tokenmill's own engine."

    def _separate_steps(self) -> None:
        """Treat ``--checkpoint 20`` as an unknown option that names a step, unless a model has that name."""
        for item in self._items:
            is_step = item.name == "--checkpoint" and _STEP.fullmatch(item.value or "")
            if is_step and _is_model(item.parameter) and not os.path.lexists(find_run(item.value or "")):
                item.parameter = None

    def _read_option(self, word: str, rest: list[str]) -> _Item:
        """Parse one option, removing its value from ``rest`` if it has one."""
        typed, equals, value = word.partition("=")
        name = typed.replace("_", "-")
        parameter = self._accepted_options.get(name)
        accepted = self._accepted_options
        short_name = word[:2]
        # A long option with one dash: -json means --json, not -j with the value "son".
        if parameter is None and f"-{name}" in accepted:
            return self._read_option(f"-{word}", rest)
        # A short option with its value attached, as in -n20.
        if parameter is None and _takes_value(accepted.get(short_name)):
            return self._read_option(f"{short_name}={word[2:]}", rest)
        # Several short options in one word, as in -fn 20.
        if parameter is None and short_name in accepted and f"-{word[2:3]}" in accepted:
            rest.insert(0, f"-{word[2:]}")
            return self._read_option(short_name, rest)
        if parameter is None:
            # An unknown option is assumed to take the next word, unless its advice says that it is a flag.
            advice = self._find_advice(name)
            has_value = bool(rest) and not _is_option(rest[0]) and not (advice and advice.is_flag)
            name = typed
        else:
            has_value = bool(rest) and _takes_value(parameter)
            is_alias = name not in self._declared_options
            if is_alias and not is_argument(parameter):
                name = parameter.opts[0]
        if equals:
            return _Item(name, value, parameter, is_joined=not _takes_value(parameter))
        return _Item(name, rest.pop(0) if has_value else None, parameter)

    def _assign_arguments(self) -> None:
        """Assign the positional words to the arguments that were not given through an option."""
        unassigned = [item for item in self._items if not item.name]
        for argument in self._arguments:
            num_missing = 0 if self._find_items(argument) else 1
            count = len(unassigned) if argument.nargs == -1 else num_missing
            for item in unassigned[:count]:
                item.parameter = argument
            del unassigned[:count]

    def _find_items(self, parameter: Any) -> list[_Item]:
        """Return the items that set a parameter. With None, return those that match no parameter."""
        return [item for item in self._items if item.parameter is parameter]

    def has(self, *names: str) -> bool:
        """Return whether one of these options is given."""
        return any(item.name in names for item in self._items)

    def list_notes(self) -> list[str]:
        """Return a line for each needless or ambiguous option, and for a folder that is named like a file."""
        notes = [f"note: {name} is not needed. {reason}" for name, reason in self._notes.items()]
        if any((item.typed, item.name) == ("-n", "--max-new-tokens") for item in self._items):
            notes.append("note: -n is --max-new-tokens, as in llama.cpp, and not the number of answers")
        return notes + [f"warning: {item.value} will be a folder" for item in self._find_misnamed_folders()]

    def _find_misnamed_folders(self) -> Iterator[_Item]:
        """Yield the items that must name a folder, but whose value has a file extension."""
        for item in self._items:
            names = () if item.parameter is None else item.parameter.opts
            is_folder = "folder" in names or "--run-dir" in names
            path = item.value or ""
            if is_folder and re.fullmatch(FILE_NAME, path) and not os.path.isdir(path):
                yield item

    def explain_dry_run(self) -> str:
        """Return the error text if ``--executor dry-run`` is given to a command without a dry run, or ""."""
        # A command that has a dry run has rewritten this value by now.
        if any((item.name, item.value) == ("--executor", DRY_RUN) for item in self._items):
            return (
                f"`{self._command}` has no dry run, so nothing was done. "
                f"To run the command, remove --executor {DRY_RUN}."
            )
        return ""

    def explain_smoke_test(self) -> str:
        """Return the error text if ``--smoke-test`` is given to a command that has only a dry run, or ""."""
        has_only_dry_run = (
            "--dry-run" in self._declared_options and "--smoke-test" not in self._declared_options
        )
        if has_only_dry_run and self.has("--smoke-test"):
            return (
                f"`{self._command}` has no smoke test, so nothing was done. Check it with --dry-run, or "
                "test a recipe with `tokenmill run RECIPE --smoke-test`."
            )
        return ""

    def explain_conflicts(self) -> str:
        """Return the error text if known options conflict or are misused, or ""."""
        if "--api-key" in self._declared_options:
            # If a shell variable before --api-key is unset, --api-key becomes another option's value, and
            # the key would be printed.
            for item in self._items:
                if item.name and _SECRET_OPTION.fullmatch((item.value or "").partition("=")[0]):
                    return f"Option {item.name!r} requires an argument."
        if self.has("--smoke-test") and self.has("--dry-run"):
            return "--smoke-test runs the command at a tiny size, and --dry-run runs nothing. Remove one."
        for dropped_option, other in CONTRADICTIONS:
            if dropped_option in self._notes and self.has(other):
                return f"{dropped_option} and {other} contradict each other. Remove one of the two."
        for item in self._find_misnamed_folders():
            if item.typed and item.typed.replace("_", "-") not in self._declared_options:
                words = [os.path.splitext(word)[0] if word == item.value else word for word in self.words()]
                command = suggest([*self._command.split(), *words])
                return f"{item.typed} names a folder here, but {item.value} looks like a file. {command}"
        return self._explain_extra_argument()

    def _explain_extra_argument(self) -> str:
        """Return the error text for a surplus positional word that has a known explanation, or ""."""
        has_extra = any(not item.name for item in self._find_items(None))
        if has_extra and self.has("--api-key"):  # typer would print the word, which may be a second key
            example = suggest(["serve", "MODEL", "--api-key", "KEY"])
            return f"A server takes one model, one name and one key. {example}"
        if has_extra and self._command == "resume" and self.has("--run-dir"):
            return f"`resume` continues a run in its own folder. {BRANCHING}"
        if has_extra and self._command == "report":
            return (
                "`report` takes one run. `tokenmill ui RUN OTHER` compares the curves of several runs, "
                "and `tokenmill evaluate RUN OTHER --tasks NAME` compares their models."
            )
        if has_extra and self._command == "chat" and not self.has("--model"):
            return f"`generate` answers a single prompt. {suggest(['generate', '--chat', *self.words()])}"
        return ""

    def find_typed_name(self, parameter: Any) -> str:
        """Return the option name with which a parameter was last given, or "" if it was not given by name."""
        return next((item.typed for item in reversed(self._find_items(parameter))), "")

    def rename_option(self, error: ConfigError) -> None:
        """If an error is about one of the given options, make it name the option as the user typed it."""
        location = error.where.removeprefix(f"tokenmill {self._command}").lstrip(":, ")
        for item in reversed(self._items):
            option = item.parameter
            if not item.typed or option is None or is_argument(option):
                continue
            if location in (option.name, _CONFIG_KEYS.get(option.name), *option.opts):
                error.relocate(item.typed)
                # The fix may use an alias, but not another program's option, which takes other values.
                if item.typed.replace("_", "-") in self._accepted_options:
                    error.fill(error.fix, re.sub(rf"{option.opts[0]}(?![\w-])", item.typed, error.fix))
                return
            was_rewritten_to_set = option.name == "overrides" and item.typed != "--set"
            if not was_rewritten_to_set:
                continue
            overridden_key = str(item.value).split("=")[0]
            if overridden_key in location or "--set" in location.split(", "):
                error.relocate(item.typed)
                return

    def list_repeated(self) -> list[str]:
        """Return the options that take one value and were given several."""
        repeated = []
        for option in dict.fromkeys(self._declared_options.values()):
            # A flag's negative form, such as --no-FLAG, counts as another value.
            values = {(item.value, item.name in option.secondary_opts) for item in self._find_items(option)}
            if len(values) > 1 and not option.multiple:
                repeated.append(option.opts[0])
        return repeated

    def resolve_paths(self) -> None:
        """Expand the paths in all values. Raises the errors of ``resolve_value``."""
        finds_runs = not self.has("--endpoint")  # with an endpoint, a model is a name on that server
        for item in self._items:
            if item.parameter is not None and item.value:
                item.value = resolve_value(item.parameter, item.value, finds_runs=finds_runs)

    def words(self) -> list[str]:
        """Return the words for typer: the arguments in their order, and then the options."""
        positional_items = [item for argument in self._arguments for item in self._find_items(argument)]
        positional_items += [item for item in self._find_items(None) if not item.name]
        values = [item.value for item in positional_items if item.value is not None]
        option_items = [item for item in self._items if item.name and not is_argument(item.parameter)]
        options = [word for item in option_items for word in item.words()]
        # If an argument looks like an option, the arguments go last, after "--".
        return [*options, "--", *values] if any(map(_is_option, values)) else [*values, *options]

    def explain_arguments(self) -> str:
        """Return the error text for a missing or repeated argument or a missing value, or ""."""
        for item in self._items:
            if item.value is None and _takes_value(item.parameter):
                return f"Option {item.name!r} requires an argument."
        for index, argument in enumerate(self._arguments):
            items = self._find_items(argument)
            if len(items) > 1 and argument.nargs != -1:
                return f"{items[-1].name} is given twice, but this command takes only one. Remove one."
            if items:
                continue
            # An optional argument is needed too if a later one is given, since typer matches by position.
            has_later_argument = any(map(self._find_items, self._arguments[index:]))
            if argument.required or has_later_argument:
                name = argument.metavar or argument.name.upper()
                if self._has_words:  # an example would drop the typed words, and add others
                    return f"Missing argument {name!r}. Add it to the command."
                return f"Missing argument {name!r}. For example: `tokenmill {EXAMPLES[self._command]}`."
        return ""

    def has_unknown_options(self) -> bool:
        """Return whether an option is given that the command lacks."""
        return any(item.name for item in self._find_items(None))

    def explain_options(self) -> str:
        """Return why each unknown option is refused, and a corrected command if one does what was typed."""
        command = self._command
        lines = []
        corrected_words: list[str] = []
        model_suffix, suffix_option = self._find_model_suffix()
        adapter = "" if model_suffix else self._find_adapter()
        # The corrected command is suggested only if it still does what was typed. That is in doubt if a word
        # is left over, since it may be the value of an option that was taken for a flag.
        keeps_meaning = all(item.name for item in self._find_items(None))
        for item in self._items:
            # The model's name takes over what an unknown option said: a step, a revision or an adapter.
            if (model_suffix or adapter) and _is_model(item.parameter) and item.value:
                model = adapter or re.sub(r"@\d+$", "", item.value).rstrip("/") + model_suffix
                corrected_words += replace(item, value=model).words()
                continue
            is_unknown_option = item.parameter is None and bool(item.name)
            if not is_unknown_option:
                corrected_words += item.words()
                continue

            # Replace the unknown option with what its advice suggests, which may be another command.
            if advice := OTHER_COMMAND.get(f"{self._command} {item.name}"):
                command = advice.words
                corrected_words += [] if advice.is_flag else item.words()
            else:
                advice = self._advise(item)
                value = item.value or "VALUE"
                corrected_words += [word.replace("{}", value) for word in shlex.split(advice.words)]
            if advice is ADAPTER_ADVICE and adapter:
                if command == "serve" and item.value != adapter:  # vLLM's NAME=PATH also names the model
                    corrected_words += ["--served-model-name", str(item.value).partition("=")[0]]
            elif not (advice.words or advice.is_needless or item is suffix_option):
                keeps_meaning = False

            has_equivalent = find_equivalents(self._command, item.name.replace("_", "-"))
            problem = "Unsupported value of" if has_equivalent else "No such option:"
            lines.append(f"{problem} {item.name}. {advice.reason}")
        if keeps_meaning:
            lines.append(suggest([*command.split(), *corrected_words]))
        return "\n".join(lines)

    def _find_adapter(self) -> str:
        """Return the one adapter that an unknown option names, if its base is the model that was typed."""
        adapters = [item.value for item in self._find_items(None) if self._advise(item) is ADAPTER_ADVICE]
        models = [item.value for item in self._items if _is_model(item.parameter)]
        if len(adapters) != 1 or len(models) != 1:
            return ""
        folder = re.sub(r"^[\w.-]+=", "", adapters[0] or "")  # vLLM takes NAME=PATH
        try:
            base = json.loads(Path(folder, "adapter_config.json").read_bytes())["base_model_name_or_path"]
            return folder if os.path.realpath(base) == os.path.realpath(str(models[0])) else ""
        except (OSError, ValueError, LookupError, TypeError):
            return ""

    def _find_model_suffix(self) -> tuple[str, _Item | None]:
        """Return the ``@STEP`` or ``@REVISION`` suffix that an unknown option means, and that option.

        The suggested command needs the suffix, because the bare name would be a different model.
        """
        if not any(map(_is_model, self._arguments)):
            return "", None
        for item in self._find_items(None):
            if item.name == "--revision":
                return f"@{item.value or 'REVISION'}", item
            if self._find_advice(item.name.replace("_", "-")) == STEP_ADVICE:
                step = _STEP.fullmatch(item.value or "")
                return f"@{step[1] if step else 'STEP'}", item
        return "", None

    def _advise(self, item: _Item) -> Advice:
        """Return the advice for an unknown option, such as a table entry or a typo correction."""
        name = item.name.replace("_", "-")
        if advice := self._find_advice(name):
            return advice
        if find_equivalents(self._command, name):
            return Advice("tokenmill has no equivalent for this value.")
        value_placeholder = "" if item.value is None else "{}"
        names = [known for known in self._accepted_options if known.startswith("--")]
        if nearest_name := correct_typo(name, names):
            return Advice(f"Did you mean {nearest_name}?", f"{nearest_name} {value_placeholder}")
        return Advice(f"`tokenmill {self._command} --help` lists the options.")

    def _find_advice(self, name: str) -> Advice | None:
        for (commands, names), advice in OPTION_ADVICE.items():
            if self._command in commands.split() and name in names.split():
                return advice
        if re.fullmatch(STEP_OPTION, name) and any(map(_is_model, self._arguments)):
            return STEP_ADVICE
        return OTHER_COMMAND.get(f"{self._command} {name}")


def _is_model(parameter: Any) -> bool:
    return is_argument(parameter) and parameter.name in ("model", "models")


def _is_option(word: str) -> bool:
    return word.startswith("-") and word != "-"


def _takes_value(parameter: Any) -> bool:
    return parameter is not None and not getattr(parameter, "is_flag", False)
