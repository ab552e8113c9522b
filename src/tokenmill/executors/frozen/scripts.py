"""Find the Python scripts and the config files that the command of a script job refers to.

``frozen.modules`` and ``frozen.script_code`` use this module to decide which files to freeze and compare.
Nothing is executed. The command, its shell scripts and any ``bash -c`` text are split into words, and each
word that is the path of an existing file is classified by its suffix and by the option before it.
"""

import contextlib
import importlib.util
import itertools
import os
import re
from collections.abc import Sequence
from dataclasses import dataclass
from importlib.machinery import all_suffixes
from pathlib import Path

from tokenmill.base.environment import variable
from tokenmill.executors.frozen.archives import MAX_DATA_BYTES

_MAX_SHELL_SCRIPT_BYTES = 1 << 20
_SHELLS = ("bash", "sh", "zsh")
_WORD = re.compile(r"""[^\s;&|()<>'"`\\]+""")
"""Matches a word of shell code, which ends at white space, a quote or an operator."""
_REDIRECTED = re.compile(rf"""(?:>|\btee(?: -a)? )[ \t"']*({_WORD.pattern})""")
"""Matches the target of a shell redirection or of ``tee``."""
CONFIG_SUFFIXES = (
    ".yaml",
    ".yml",
    ".json",
    ".json5",
    ".jsonnet",
    ".toml",
    ".ini",
    ".cfg",
    ".conf",
    ".gin",
    ".args",
)
_NAMED_SUFFIXES = frozenset([*CONFIG_SUFFIXES, *(f".{shell}" for shell in _SHELLS)])
_CONFIG_WORD = re.compile(r"conf|cfg", re.IGNORECASE)
_OUTPUT_WORD = re.compile(
    r"(?<![a-z])(out|output|outfile|save|dump|log|logfile|dest)(?![a-z])", re.IGNORECASE
)
_RESULT_WORD = re.compile(
    r"^-o$|(?<![a-z])(out|output|result|log|checkpoint|ckpt|metric|score|pred|prediction|report|stat|summary)s?"
    r"(?![a-z])",
    re.IGNORECASE,
)
_INPUT_WORD = re.compile(
    r"^-i$|conf|cfg|(?<![a-z])(in|input|data|dataset|corpus|h?param|setting|from|source|src|prompt)s?(?![a-z])"
    r"|(?<![a-z])(train|val|valid|validation|eval|test)([-_](file|path|set)s?$|$|\.(csv|tsv|jsonl?|txt|parquet)$)",
    re.IGNORECASE,
)


@dataclass(frozen=True, kw_only=True)
class NamedFile:
    """A small file that a command refers to, and that may be a config.

    The option's name matters only when the file's timestamps do not show who has written it.
    """

    path: str
    option: str
    """The option that precedes the file, such as ``--config``. A redirection counts as ``--output``."""

    @property
    def is_named_as_output(self) -> bool:
        """Whether the file follows an option such as ``--output`` or ``--save``."""
        return bool(_OUTPUT_WORD.search(self.option)) and not _CONFIG_WORD.search(self.option)

    @property
    def is_named_as_input(self) -> bool:
        """Whether the file is a shell script, or its name or option suggests that it is a config."""
        if _OUTPUT_WORD.search(self.option):
            return False
        name = os.path.basename(self.path)
        is_shell_script = name.rpartition(".")[2] in _SHELLS
        return is_shell_script or bool(_CONFIG_WORD.search(f"{self.option} {name}"))

    def is_named_as_result(self, folder: str) -> bool:
        """Return whether the option suggests an output, or else the path below the working ``folder`` does.

        That holds for ``--results a.json`` and ``out/a.json``, but not for ``--params out/a.json``.
        """
        if self.is_named_as_output:
            return True
        if _CONFIG_WORD.search(self.option) or (self.is_named_as_data and self.option):
            return False
        return any(map(_RESULT_WORD.search, [self.option, os.path.relpath(self.path, folder)]))

    @property
    def is_named_as_data(self) -> bool:
        """Whether the option, or the name of a file without one, suggests an input, as ``--data`` does."""
        name = self.option or os.path.basename(self.path)
        return bool(_INPUT_WORD.search(name)) and not (_RESULT_WORD.search(name) or _OUTPUT_WORD.search(name))

    @property
    def may_be_output(self) -> bool:
        """Whether the command is more likely than the user to write the file. Results are usually JSON."""
        is_named_as_config = _CONFIG_WORD.search(f"{self.option} {os.path.basename(self.path)}")
        return self.is_named_as_output or (self.path.endswith(".json") and not is_named_as_config)


def read_shell_scripts(command: Sequence[str], folder: str) -> dict[str, str]:
    """Return the text of each shell script that a command names, by its path."""
    texts = {}
    for word in command:
        path = Path(folder, word)
        with contextlib.suppress(OSError, ValueError):  # most words are not files
            if not path.is_file() or path.stat().st_size > _MAX_SHELL_SCRIPT_BYTES:
                continue
            text = path.read_text(encoding="utf-8")
            if path.suffix.lstrip(".") in _SHELLS or re.match(r"#!.*sh\b", text):
                texts[str(path)] = text
    return texts


def list_words(command: Sequence[str], folder: str) -> list[str]:
    """Return the words of a command, followed by the words of its shell scripts and ``bash -c`` text."""
    return [*command, *_WORD.findall(_read_shell_code(command, folder))]


def _read_shell_code(command: Sequence[str], folder: str) -> str:
    """Return the text of a command's shell scripts and of ``bash -c``, without comments."""
    texts = list(read_shell_scripts(command, folder).values())
    if os.path.basename(command[0]) in _SHELLS:
        texts += [text for option, text in itertools.pairwise(command) if re.fullmatch(r"-[a-z]*c", option)]
    return re.sub(r"(^|\s)#.*", " ", "\n".join(texts))


def find_main_modules(command: Sequence[str], folder: str) -> list[tuple[str, str]]:
    """Return the Python scripts and ``-m`` modules that a command runs, as (import folder, name) pairs."""
    found = []
    for previous_word, word in itertools.pairwise(["", *list_words(command, folder)]):
        path = os.path.join(folder, word)
        if "=" in word and not os.path.isfile(path):  # as in --config=small.py
            path = os.path.join(folder, word.rpartition("=")[2])
        if word.endswith(".py") and os.path.isfile(path):
            found.append(os.path.split(os.path.realpath(path)))
        elif previous_word in {"-m", "--module"} and re.fullmatch(r"[\w.]+", word):
            found.append((folder, f"{word}.__main__"))
    return list(dict.fromkeys(found))


def find_module_file(name: str) -> str | None:
    """Return the file that ``python -m NAME`` would run in the current folder, without importing anything.

    Returns None if there is no such module, and "" for a module without Python source.
    """
    top_name, *inner_names = name.split(".")
    if not top_name or "/" in name:
        return None
    folders = [os.getcwd(), *filter(None, variable("PYTHONPATH").split(os.pathsep))]
    stems = [Path(folder, top_name) for folder in folders]
    installed = importlib.util.find_spec(top_name)
    if installed and installed.submodule_search_locations:
        stems += map(Path, installed.submodule_search_locations)
    for stem in stems:
        module = stem.joinpath(*inner_names)
        for base, suffix in itertools.product((module / "__main__", module), all_suffixes()):
            if os.path.isfile(f"{base}{suffix}"):
                return f"{base}{suffix}" if suffix == ".py" else ""
    is_plain_module = installed and not installed.submodule_search_locations and not inner_names
    return "" if is_plain_module else None


def find_named_files(command: Sequence[str], folder: str) -> dict[str, NamedFile]:
    """Return the shell scripts and the small configs that a command names, by their absolute paths.

    The forms are ``--config x.yaml``, ``--config=x.yaml``, ``key=x.yaml,y.yaml`` and argparse's ``@file``.
    A config in Python is among the results of ``find_main_modules``. A Python file is listed here only as an
    output, as in ``--output model.py``.
    """
    redirected = _REDIRECTED.findall(_read_shell_code(command, folder))
    first_script = [os.path.join(*main) for main in find_main_modules(command, folder)[:1]]  # none or one
    candidates = [NamedFile(path=path, option="") for path in read_shell_scripts(command, folder)]
    for option, name in _list_arguments(command, folder):
        path = os.path.join(folder, name.removeprefix("@"))
        file = NamedFile(path=path, option="--output" if name in redirected else option)
        suffix = os.path.splitext(name)[1]
        if suffix == ".py":
            is_main_script = os.path.realpath(path) in first_script and name not in redirected
            is_listed = file.is_named_as_output and not is_main_script
        else:
            is_listed = bool(suffix in _NAMED_SUFFIXES or name.startswith("@") or _CONFIG_WORD.search(option))
        if is_listed and _is_small_file(path):
            candidates.append(file)

    # If a file is named twice, its use as an output wins: one line of a script may write what the next reads.
    files: dict[str, NamedFile] = {}
    for file in candidates:
        path = os.path.normpath(file.path)
        if path not in files or file.is_named_as_output:
            files[path] = NamedFile(path=path, option=file.option)
    return files


def list_output_paths(command: Sequence[str], folder: str) -> list[str]:
    """Return the values that follow an option such as ``--output_dir`` or ``--save`` in a command."""
    named = (NamedFile(path=value, option=option) for option, value in _list_arguments(command, folder))
    return [file.path for file in named if file.is_named_as_output]


def list_data_paths(command: Sequence[str], folder: str) -> list[str]:
    """Return the absolute paths that a command names, apart from its code, its configs and its outputs.

    In shell code, only the values of long options and of ``key=value`` count, and not those of ``mkdir -p``.
    The paths need not exist.
    """
    named_files = find_named_files(command, folder)
    outputs = list_output_paths(command, folder)
    paths = []
    for option, value in _list_arguments(command, folder):
        path = os.path.normpath(os.path.join(folder, value))
        is_argument = value in command or len(option) > len("-p")
        is_other = value in outputs or path in named_files or value.endswith(".py")
        holds_folder = f"{folder}/".startswith(os.path.join(path, ""))
        if is_argument and path.isprintable() and not (is_other or holds_folder):
            paths.append(path)
    return paths


def list_input_paths(command: Sequence[str], folder: str) -> list[str]:
    """Return those of ``list_data_paths`` that are named as inputs, as in ``--data rows.csv``."""
    data_paths = list_data_paths(command, folder)
    named = [
        NamedFile(path=os.path.normpath(os.path.join(folder, value)), option=option)
        for option, value in _list_arguments(command, folder)
    ]
    return [file.path for file in named if file.path in data_paths and file.is_named_as_data]


def _list_arguments(command: Sequence[str], folder: str) -> list[tuple[str, str]]:
    """Return each word of a command and of its shell code as (option, value), where the option may be "".

    The option is the key in ``key=value``, or else the previous word if that starts with "-". A value with
    commas gives one pair for each of its parts.
    """
    arguments = []
    for previous_word, word in itertools.pairwise(["", *list_words(command, folder)]):
        key, _, values = word.rpartition("=")
        option = key or (previous_word if previous_word.startswith("-") else "")
        arguments += [(option, value) for value in values.split(",")]
    return arguments


def _is_small_file(path: str) -> bool:
    return path.isprintable() and os.path.isfile(path) and os.path.getsize(path) <= MAX_DATA_BYTES
