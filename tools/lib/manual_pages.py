"""The pages of the manual that are written and not generated, and their shell variables."""

import re
import shlex
from pathlib import Path
from string import Template

GENERATED_NOTICE = "<!-- Generated from the source code: change the docstrings and help texts there. -->"
"""The last line of a page that ``tools/reference`` writes."""


def list_written_pages(docs: Path) -> list[Path]:
    """Return the pages below a folder in the order of their paths, without the generated ones."""
    pages = sorted(docs.rglob("*.md"))
    return [page for page in pages if not page.read_text("utf-8").rstrip().endswith(GENERATED_NOTICE)]


def expand_variables(commands: list[str]) -> list[str]:
    """Return a page's commands with the values of the lines ``NAME=VALUE`` before them, and without those."""
    values: dict[str, str] = {}
    expanded = []
    for command in commands:
        if match := re.fullmatch(r"([A-Z_]+)=(\S+)\s*(?:\s#.*)?", command):
            values[match[1]] = shlex.join(shlex.split(match[2]))
        else:
            expanded.append(Template(command).safe_substitute(values))
    return expanded
