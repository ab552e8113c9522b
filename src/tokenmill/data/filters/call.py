"""The block ``lambda``, which filters documents with a user's function.

    # rules.py                                       # the recipe
    def judge(document: Document) -> bool | str:     blocks:
        return "no_vowel" if ... else True             - {kind: lambda, function: rules.py:judge}

The function is imported when the recipe is read, so that a wrong name stops the plan, and again in every
worker.
"""

import ast
import functools
import inspect
import textwrap
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Literal, cast

from tokenmill.base.deferred import lazy_pattern
from tokenmill.config.custom import blaming
from tokenmill.config.user_functions import load_function, locate_function
from tokenmill.config.values import added
from tokenmill.data.document import Document
from tokenmill.data.filters.base import Filter
from tokenmill.data.filters.custom_code import call_judge, check_takes_one, read_rewrite_unit
from tokenmill.errors import ConfigError

_SIGNATURE = "judge(document) -> bool | str | None"
_STORED_MODULE = lazy_pattern(r"^filter_[0-9a-f]{20}\.")
"""Matches the generated module in which a run stores a function that was passed from Python."""


@dataclass(frozen=True, kw_only=True)
class CallConfig:
    """Settings of a custom function filter."""

    kind: Literal["lambda"] = "lambda"
    """Block type."""
    function: str
    """A function ``judge(document)``, as ``FILE.py:NAME`` or by its dotted name.

    It returns True or None to keep the document, and False to drop it. To drop it with a reason, it returns a
    word or ``(False, reason)``. The name may also be that of a class or an object with a method ``judge``.
    """
    folder: str = added("")
    """Folder of the function's module, if that is not on ``PYTHONPATH``. ``FILE.py:NAME`` sets it."""

    def __post_init__(self) -> None:
        """Import the function, so that a mistake raises ConfigError at planning time."""
        if ":" in self.function or self.function.endswith(".py"):
            # The run finds, freezes and watches a module by its dotted name.
            located = locate_function(self.function, "function")
            object.__setattr__(self, "function", located["function"])
            object.__setattr__(self, "folder", located.get("folder", ""))
        _load_filter(self)


class Call(Filter):
    """Keeps the documents that a custom function accepts. Reports show the function's name."""

    def __init__(self, config: CallConfig) -> None:
        super().__init__(_STORED_MODULE.sub("", config.function))
        self._name = self.name
        custom = _load_filter(config)
        is_class = inspect.isclass(custom)
        if is_class:
            with blaming(custom, "when the object was created"):
                custom = custom()
        self._function = custom.judge if is_class or not callable(custom) else custom
        self.rewrite_unit = read_rewrite_unit(custom)

    def judge(self, document: Document) -> str | None:
        """Call the custom function, and convert its result to None or a drop reason."""
        return call_judge(self._function, self._name, document)


def _load_filter(config: CallConfig) -> Any:
    """Import a filter: a function, or a class or an object with the method ``judge``.

    Raises ConfigError if the filter is missing, does not take exactly one document, or can drop nothing.
    """
    custom: Any = load_function(config.function, config.folder, method="judge")
    where = f"lambda.function: {_STORED_MODULE.sub('', config.function)}"
    if inspect.isclass(custom):
        _refuse_required_arguments(custom, where)
        function = cast("Any", custom).judge
        is_unbound = inspect.isfunction(inspect.getattr_static(custom, "judge"))
        check_takes_one(functools.partial(function, None) if is_unbound else function, where, _SIGNATURE)
    else:
        function = custom if callable(custom) else custom.judge
        check_takes_one(function, where, _SIGNATURE)
    if _drops_with_none(function):
        raise ConfigError(
            "the function returns only True or None, and both keep a document",
            where=where,
            fix="end it with `return False` to drop the other documents, or with `return True` to keep them",
        )
    return custom


def _refuse_required_arguments(cls: type[Any], where: str) -> None:
    try:
        inspect.signature(cls).bind()
    except TypeError as error:
        raise ConfigError(
            "the filter is a class that needs arguments",
            where=where,
            got=str(error),
            fix=f"create an object in the same file, as in `keep = {cls.__name__}(...)`, and name that",
        ) from error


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
