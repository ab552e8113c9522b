"""The names of a run's files are spelled in one module."""

import ast
import re
from pathlib import Path

import pytest

import tokenmill
from tokenmill.storage import names

NAMES = re.compile(
    "|".join(name.replace(".", r"\\?\.") for name in ("run.json", "job.yaml", "manifest.json"))
)


def spells_a_name(source: str) -> bool:
    if not NAMES.search(source):
        return False
    nodes = list(ast.walk(ast.parse(source)))
    docstrings = {node.value for node in nodes if isinstance(node, ast.Expr)}
    constants = [node for node in nodes if isinstance(node, ast.Constant) and node not in docstrings]
    return any(NAMES.search(str(node.value)) for node in constants)


@pytest.mark.not_quick
def test_only_one_module_spells_the_names() -> None:
    sources = Path(tokenmill.__file__).parent.rglob("*.py")
    assert [path for path in sources if spells_a_name(path.read_text("utf-8"))] == [Path(names.__file__)]


def test_a_name_counts_inside_an_f_string_but_not_in_a_docstring() -> None:
    assert spells_a_name('url = f"{run}/run.json"')
    assert not spells_a_name('"""Content of run.json."""')
