"""The block ``lambda``, which filters documents with a user's function, given by its dotted name.

    # mine/rules.py                                  # the recipe
    def judge(document: Document) -> bool | str:     blocks:
        return "no_vowel" if ... else True             - {kind: lambda, function: mine.rules.judge}

The function is imported when the recipe is read, so that a wrong name stops the plan, and again in every
worker.
"""

import ast
import inspect
import textwrap
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Literal, cast

from tokenmill.config.custom import import_custom
from tokenmill.data.document import Document
from tokenmill.data.filters.base import Filter
from tokenmill.data.filters.custom_code import call_judge, check_takes_one, read_rewrite_unit
from tokenmill.errors import ConfigError

Judge = Callable[[Document], Any]


@dataclass(frozen=True, kw_only=True)
class CallConfig:
    """Settings of a custom function filter."""

    kind: Literal["lambda"] = "lambda"
    """Block type."""
    function: str
    """Dotted name of a function ``judge(document)``.

    It returns True or None to keep the document, and False to drop it. To drop it with a reason, it returns a
    word or ``(False, reason)``.
    """

    def __post_init__(self) -> None:
        """Import the function, so that a mistake raises ConfigError at planning time."""
        find_function(self.function)


class Call(Filter):
    """Keeps the documents that a custom function accepts. Reports show the function's name."""

    def __init__(self, config: CallConfig) -> None:
        super().__init__(config.function)
        self._name = config.function
        self._function = find_function(config.function)
        self.rewrite_unit = read_rewrite_unit(self._function)

    def judge(self, document: Document) -> str | None:
        """Call the custom function, and convert its result to None or a drop reason."""
        return call_judge(self._function, self._name, document)


def find_function(name: str) -> Judge:
    """Import a filter function by its dotted name.

    Raises ConfigError if the function is missing, does not take exactly one argument, or can drop nothing.
    """
    function = import_custom(name, "function", "lambda.function")
    check_takes_one(function, f"lambda.function: {name}", "judge(document) -> bool | str | None")
    if _drops_with_none(function):
        raise ConfigError(
            "the function returns only True or None, and both keep a document",
            where=f"lambda.function: {name}",
            fix="end it with `return False` to drop the other documents, or with `return True` to keep them",
        )
    return cast("Judge", function)


def _drops_with_none(function: Callable[..., Any]) -> bool:
    """Return whether a function has the form ``if good: return True``, which drops the rest in datatrove."""
    try:
        definition = ast.parse(textwrap.dedent(inspect.getsource(function))).body[0]
    except (OSError, TypeError, SyntaxError):  # it has no source of its own
        return False
    if not isinstance(definition, ast.FunctionDef) or definition.decorator_list:
        return False
    returns = [node for node in ast.walk(definition) if isinstance(node, ast.Return)]
    values = {ast.unparse(node.value) if node.value else "None" for node in returns}
    last = definition.body[-1]
    if isinstance(last, ast.If | ast.For) and not last.orelse:
        values.add("None")
    return values == {"True", "None"}
