"""Read the docstrings of config classes and their fields, for the schemas and ``tokenmill fields``.

Python discards the docstrings of fields, so this module parses the source of the class.
"""

import ast
import dataclasses
import functools
import inspect
import textwrap
from typing import Any


@functools.cache
def read_declarations(cls: type[Any]) -> dict[str, tuple[ast.AnnAssign, str]]:
    """Return the declaration and the docstring of each dataclass field, including inherited fields.

    A subclass's declaration wins. If it has no docstring, the field keeps the inherited docstring.
    """
    declarations: dict[str, tuple[ast.AnnAssign, str]] = {}
    for owner in filter(dataclasses.is_dataclass, reversed(cls.__mro__)):  # base classes first
        statements = _read_body(owner)
        # A field's docstring is the statement that follows its declaration.
        for statement, next_statement in zip(statements, [*statements[1:], None], strict=False):
            if isinstance(statement, ast.AnnAssign) and isinstance(statement.target, ast.Name):
                name = statement.target.id
                inherited_docstring = declarations[name][1] if name in declarations else ""
                declarations[name] = (statement, _read_docstring(next_statement) or inherited_docstring)
    return declarations


def summarize(owner: Any) -> str:
    """Return the first paragraph of the docstring of ``owner``, on one line.

    Returns an empty string if the docstring is only the signature that ``dataclass`` generates.
    """
    summary = " ".join((inspect.getdoc(owner) or "").split("\n\n")[0].split())
    return "" if summary.startswith(f"{owner.__name__}(") else summary


@functools.cache
def _read_body(cls: type[Any]) -> list[ast.stmt]:
    node = ast.parse(textwrap.dedent(inspect.getsource(cls))).body[0]
    return node.body if isinstance(node, ast.ClassDef) else []


def _read_docstring(statement: ast.stmt | None) -> str:
    match statement:
        case ast.Expr(ast.Constant(str(text))):
            return " ".join(text.split())
    return ""
