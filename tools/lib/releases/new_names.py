"""The rule that a name enters ``__all__`` only if the manual names it."""

import ast
import re
from collections.abc import Mapping
from pathlib import Path

from tools.lib.manual_pages import list_written_pages
from tools.lib.releases.history import name_module

from tokenmill.moved import current_name


def find_undocumented(root: Path, released: Mapping[str, str]) -> list[str]:
    """Return the dotted names that a checkout newly lists, and that no page has as code with their module.

    Args:
        root: the checkout.
        released: the text of the last release's modules, by their paths from src.
    """
    files = [*root.glob("src/**/*.py"), *root.glob("src/**/*.pyi")]
    sources = {file.relative_to(root / "src").as_posix(): file.read_text("utf-8") for file in files}
    promised = _list_names({path: text for path, text in released.items() if sources.get(path) != text})
    # A module that has moved may still list a name which it only imports.
    parts = [name.rpartition(".") for name in promised]
    promised |= {
        *map(current_name, promised),
        *(f"{current_name(module)}.{name}" for module, _, name in parts),
    }
    listed = _list_names({path: text for path, text in sources.items() if released.get(path) != text})
    # A name on a generated page is no decision to promise it.
    pages = [_read_code(page) for page in (*root.glob("README.md"), *list_written_pages(root / "docs"))]
    return sorted(name for name in listed - promised if not any(_is_named(name, page) for page in pages))


def _list_names(sources: Mapping[str, str]) -> set[str]:
    names = set()
    for path, text in sources.items():
        module = name_module(path)
        for node in ast.parse(text).body:
            match node:
                case (
                    ast.Assign([ast.Name("__all__")])
                    | ast.AnnAssign(ast.Name("__all__"))
                    | ast.AugAssign(ast.Name("__all__"))
                ):
                    constants = [item for item in ast.walk(node) if isinstance(item, ast.Constant)]
                    names |= {f"{module}.{item.value!s}" for item in constants}
    return names


def _read_code(page: Path) -> set[str]:
    """Return the plain and dotted names in a page's code blocks and backticks."""
    code = re.findall(r"```.*?```|`[^`]+`", page.read_text("utf-8"), re.DOTALL)
    return set(re.findall(r"\w+(?:\.\w+)*", " ".join(code)))


def _is_named(dotted: str, words: set[str]) -> bool:
    module, _, name = dotted.rpartition(".")
    return {module, name} <= words or any(f"{word}.".startswith(f"{dotted}.") for word in words)
