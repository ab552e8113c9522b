"""The examples of docs/reference/api.md print what the page shows, and its names are exported."""

import ast
import importlib
import inspect
import pkgutil
import re
from pathlib import Path
from types import ModuleType

import pytest

PAGE = (Path(__file__).parents[1] / "docs/reference/api.md").read_text("utf-8")
# The blocks before this heading are notebooks, which tests/api/test_notebook.py runs.
PROGRAM = "\n".join(re.findall(r"```python\n(.*?)```", PAGE.split("\n## Functions\n")[1], re.DOTALL))
TABLE = re.findall(r"(?m)^\|.*\| `(tokenmill[\w.]+)` \| (.*) \|$", PAGE)
IMPORTS = re.findall(r"(?m)^from (tokenmill[\w.]+) import (.*)$", PROGRAM)


def test_api_reference_examples_print_the_documented_output(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    exec(compile(PROGRAM, "examples of docs/reference/api.md", "exec"), {"__name__": "examples"})
    shown = re.findall(r"(?m)^print\(.*\)  # (.*)$", PROGRAM)
    assert len(shown) > 5
    assert capsys.readouterr().out.splitlines() == shown


def test_every_dotted_name_in_api_reference_is_importable() -> None:
    names = set(re.findall(r"\btokenmill(?:\.\w+)+", PAGE))
    assert len(names) > 15
    for name in names:
        pkgutil.resolve_name(name)


def list_exported(module: ModuleType) -> set[str]:
    """Return the names in a module's ``__all__``, and those that it does not merely import."""
    imports = [node for node in ast.parse(inspect.getsource(module)).body if isinstance(node, ast.ImportFrom)]
    imported = {alias.name for node in imports for alias in node.names if not alias.asname}
    return (vars(module).keys() - imported) | set(getattr(module, "__all__", ()))


def test_every_name_in_api_reference_is_exported_by_its_module() -> None:
    assert len(TABLE) > 15
    listed = [(module, re.findall(r"`(\w+)`", cell)) for module, cell in TABLE]
    for name, names in [*listed, *((module, names.split(", ")) for module, names in IMPORTS)]:
        module = importlib.import_module(name)
        assert module.__name__ == name, "the page names a module that has moved"
        assert set(names) <= list_exported(module), name
