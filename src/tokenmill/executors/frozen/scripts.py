"""The Python code that the command of a script job starts, found by reading its words."""

import contextlib
import itertools
import os
import re
from collections.abc import Sequence
from pathlib import Path

__all__: list[str] = []

_MAX_SHELL_SCRIPT_BYTES = 1 << 20
_SHELLS = ("bash", "sh", "zsh")
_WORD = re.compile(r"""[^\s;&|()<>'"`\\]+""")


def read_shell_scripts(command: Sequence[str], folder: str) -> dict[str, str]:
    """Return the text of each shell script that a command names, by its path."""
    texts = {}
    for word in command:
        path = Path(folder, word)
        with contextlib.suppress(OSError, ValueError):  # most words are no files
            if not path.is_file() or path.stat().st_size > _MAX_SHELL_SCRIPT_BYTES:
                continue
            text = path.read_text(encoding="utf-8")
            if path.suffix.lstrip(".") in _SHELLS or re.match(r"#!.*sh\b", text):
                texts[str(path)] = text
    return texts


def list_words(command: Sequence[str], folder: str) -> list[str]:
    """Return the words of a command, followed by those of its shell scripts and of ``bash -c``."""
    texts = list(read_shell_scripts(command, folder).values())
    if os.path.basename(command[0]) in _SHELLS:
        texts += [text for option, text in itertools.pairwise(command) if re.fullmatch(r"-[a-z]*c", option)]
    return [*command, *_WORD.findall(re.sub(r"(^|\s)#.*", " ", "\n".join(texts)))]


def find_main_modules(command: Sequence[str], folder: str) -> list[tuple[str, str]]:
    """Return each script and each module after ``-m``: the folder where its imports begin, and its name."""
    found = []
    for before, word in itertools.pairwise(["", *list_words(command, folder)]):
        if word.endswith(".py") and os.path.isfile(os.path.join(folder, word)):
            found.append(os.path.split(os.path.realpath(os.path.join(folder, word))))
        elif before in {"-m", "--module"} and re.fullmatch(r"[\w.]+", word):
            found.append((folder, f"{word}.__main__"))
    return list(dict.fromkeys(found))
