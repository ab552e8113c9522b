"""Convert Jupyter notebooks to scripts, in the percent format that Jupytext, VS Code and Spyder read.

The code reader converts each notebook with this module. Cell outputs are left out, because most of their
bytes are images, and they can reveal data that the code only names.
"""

import ast
import re
import textwrap
import warnings
from typing import Any

import orjson

from tokenmill.data.filters.code_languages import LANGUAGES

_NAMES = {name.lower(): name for name in LANGUAGES} | {
    "bash": "Shell",
    "matlab": "MATLAB",
    "octave": "MATLAB",
}
"""The name of each language, by the lower-case name that a notebook's metadata may have for it."""
_COMMENTS = {
    **dict.fromkeys(("C", "C#", "C++", "F#", "Go", "Groovy", "Java", "JavaScript", "Kotlin"), "//"),
    **dict.fromkeys(("Rust", "Scala", "Swift", "TypeScript"), "//"),
    **dict.fromkeys(("Haskell", "Lua", "SQL"), "--"),
    **dict.fromkeys(("Clojure", "Scheme"), ";;"),
    "MATLAB": "%",
}
"""The line comment marker of each language that does not use "#"."""
_MAGIC = re.compile(r"(?m)^([ \t]*)(%[A-Za-z]|![^=\n]|\?\w|\w+ = [!%][a-z]|[\w.]+\?\??$)")
"""Matches a line with IPython syntax: a magic, a shell command or a request for help."""
_PYTHON_CELL_MAGIC = re.compile(r"%%(time|timeit|capture|prun)\b")
"""Matches the cell magics whose cell is still Python code."""
_IMAGE = re.compile(r"data:[\w/+.-]{1,60};base64,[A-Za-z0-9+/=]+")
_WIDTH = 100
"""Markdown is wrapped at this width.

In a notebook a paragraph is one line, and a script with such long lines would be dropped as data.
"""


def convert_notebook(text: str) -> tuple[str, str]:
    r"""Convert a notebook of format 3 or 4, and return the script and its language.

    Raises:
        ValueError: the text is not a notebook.

    >>> convert_notebook('{"cells": [{"cell_type": "code", "source": ["%time\\n", "x = 1"]}]}')
    ('# %%\n# %time\nx = 1\n', 'Python')
    """
    try:
        notebook = orjson.loads(text)
        # Format 3 divides the cells into worksheets.
        sheets = [notebook] if "cells" in notebook else notebook["worksheets"]
        language = _find_language(notebook.get("metadata") or {})
        cells = [_convert_cell(cell, language) for sheet in sheets for cell in sheet["cells"]]
    except (AttributeError, KeyError, TypeError) as error:
        raise ValueError(f"not a notebook: {error!r}") from error
    return "\n".join(filter(None, cells)), language


def _find_language(metadata: Any) -> str:
    """Return a notebook's language, which is Python if its metadata names none."""
    name = (metadata.get("language_info") or {}).get("name")
    name = name or (metadata.get("kernelspec") or {}).get("language")
    name = (name or "python").lower()
    # A name may end in a version, as in "python3".
    return str(_NAMES.get(name) or _NAMES.get(name.rstrip("0123456789")) or name)


def _convert_cell(cell: Any, language: str) -> str:
    source = "".join(cell.get("source") or cell.get("input") or ()).strip("\n").rstrip()
    mark = _COMMENTS.get(language, "#")
    if not source:
        return ""
    if cell["cell_type"] != "code":
        lines = [part for line in _IMAGE.sub("", source).splitlines() for part in _wrap(line)]
        return f"{mark} %% [markdown]\n{_comment(lines, mark)}\n"
    if language == "Python":
        source = _comment_out_ipython(source)
    return f"{mark} %%\n{source}\n"


def _comment_out_ipython(source: str) -> str:
    """Turn the IPython syntax in a code cell into comments, so that the cell is plain Python."""
    # A cell magic such as %%bash means that the cell is not Python, so comment out all of it.
    if source.startswith("%%") and not _PYTHON_CELL_MAGIC.match(source):
        return _comment(source.splitlines(), "#")
    if _MAGIC.search(source) and _is_python(source):
        return source
    return _MAGIC.sub(_comment_magic, re.sub(r"\A%%", "# %%", source))


def _is_python(source: str) -> bool:
    """Return whether a cell parses as plain Python.

    If it does, a line that looks like an IPython command is really part of a string or an expression.
    """
    with warnings.catch_warnings(action="ignore"):
        try:
            ast.parse(source)
        except (SyntaxError, ValueError, RecursionError, MemoryError):
            return False
    return True


def _comment_magic(match: re.Match[str]) -> str:
    """Turn an IPython command into a comment.

    An indented command also gets ``pass``, because it may be the only statement of its block.
    """
    return f"{match[1]}pass  # {match[2]}" if match[1] else f"# {match[2]}"


def _wrap(line: str) -> list[str]:
    return textwrap.wrap(line, _WIDTH, break_long_words=False, break_on_hyphens=False) or [""]


def _comment(lines: list[str], mark: str) -> str:
    return "\n".join(f"{mark} {line}".rstrip() for line in lines)
