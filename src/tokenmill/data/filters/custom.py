"""Custom blocks: user-defined dataclasses that a recipe refers to by dotted name.

    # mine/rules.py, below a folder of PYTHONPATH         # the recipe
    @dataclass(frozen=True, kw_only=True)                 blocks:
    class Short:                                            - {kind: mine.rules.Short, min_words: 5}
        min_words: int = 5

        def judge(self, document: Document) -> bool | str | None:
            return len(document.text.split()) >= self.min_words or "too_short"

A class with ``process(documents)``, from an iterator of documents to another, may change and split them.
For a row with several text cells, a class with ``judge`` and ``rewrite_unit = "cell"`` gets each cell.
Every attempt at a shard creates a new object; state may be kept in it from one document to the next.
A finished job runs again when its command is repeated after an edit of the class's settings or code.
"""

import dataclasses
import functools
from collections.abc import Iterable, Iterator
from typing import Annotated, Any, Protocol, cast

from tokenmill.config.custom import add_kind, check_fields, import_custom
from tokenmill.config.values import ByName, Place, nearest
from tokenmill.data.document import Document
from tokenmill.data.filters.base import Block, Filter
from tokenmill.data.filters.cell_rewriting import Rewrite
from tokenmill.data.filters.custom_code import (
    call_judge,
    check_takes_one,
    convert_numpy_values,
    locate,
    read_rewrite_unit,
)
from tokenmill.errors import ConfigError, TokenmillError

_EXAMPLE = "mine.rules.Short"
_EXPECTED = {
    "judge": "judge(self, document) -> bool | str | None",
    "process": "process(self, documents) -> Iterator[Document]",
}


class Judge(Protocol):
    """A custom class that keeps or drops documents."""

    def judge(self, document: Document) -> bool | str | None:
        """Return True or None to keep the document, and False to drop it.

        To drop it with a reason, return a word or ``(False, reason)``.
        """


class Transform(Protocol):
    """A custom class that changes, splits or drops documents."""

    def process(self, documents: Iterator[Document]) -> Iterable[Document]:
        """Yield the documents to pass to the next block."""


def find_class(name: str, where: str) -> type[Any]:
    """Import a custom block's dataclass by its dotted name.

    Raises ConfigError if the class is missing or is not a valid block.
    """
    cls: type[Any] = import_custom(name, "class", where)
    _check_class(cls, name, where)
    return cls


def _check_class(cls: type[Any], name: str, where: str) -> None:
    """Reject a class that cannot be a block."""
    if "__dataclass_fields__" not in vars(cls):
        raise ConfigError(
            f"{name} is not a dataclass",
            where=where,
            fix=f"write @dataclass(frozen=True, kw_only=True) above class {cls.__name__}",
        )
    methods = [method for method in _EXPECTED if callable(getattr(cls, method, None))]
    if not methods:
        raise ConfigError(
            f"{name} has no method `judge` or `process`",
            where=where,
            expected=" or ".join(_EXPECTED.values()),
            got=", ".join(key for key, item in vars(cls).items() if callable(item) and key[0] != "_"),
        )
    check_takes_one(functools.partial(getattr(cls, methods[0]), None), where, _EXPECTED[methods[0]])
    check_fields(cls, name, where)
    _refuse_unused_process(cls, name, where)


def _refuse_unused_process(cls: type[Any], name: str, where: str) -> None:
    process = getattr(cls, "process", None)
    if hasattr(cls, "judge") and callable(process) and process not in (Block.process, Filter.process):
        raise ConfigError(
            f"{name} has both `judge` and `process`, but a block can have only one of them",
            where=where,
            fix="remove or rename one of the two methods, or split the class into two blocks",
        )


def _find(name: str, known: Iterable[str], place: Place) -> type[Any]:
    """Return the config class for a block kind that is not built in, which must be a dotted name."""
    if "." in name:
        return add_kind(cast("Any", find_class(name, str(place))), name)
    kinds = sorted(known)
    raise ConfigError(
        f"unknown kind {name!r}",
        where=str(place),
        expected=f"{', '.join(kinds)}, or a class of your own such as {_EXAMPLE}",
        fix=nearest(name, kinds),
    )


CustomBlock = Annotated[Judge | Transform, ByName(_find)]
"""A custom dataclass with ``judge`` or ``process``."""


def with_kind(config: Any) -> Any:
    """Return a custom block's object with the ``kind`` field that it would have in a recipe.

    The config of any other block is returned unchanged.

    Raises:
        ConfigError: the object's class is not a valid block.
    """
    if hasattr(config, "kind"):
        return config
    cls: Any = type(config)
    name = f"{cls.__module__}.{cls.__qualname__}"
    _check_class(cls, name, "blocks")
    settings = {item.name: getattr(config, item.name) for item in dataclasses.fields(config) if item.init}
    return add_kind(cls, name)(**settings)


def block_of(custom: Any) -> Block:
    """Wrap a custom object in a block that is named after the object's class.

    Raises:
        ConfigError: the object has neither ``judge`` nor ``process``, or has both.
    """
    name = getattr(custom, "kind", f"{type(custom).__module__}.{type(custom).__qualname__}")
    if hasattr(custom, "judge"):
        _refuse_unused_process(type(custom), name, f"block {name}")
        return CustomFilter(custom, name)
    if hasattr(custom, "process"):
        return CustomTransform(custom, name)
    raise ConfigError(f"{name} is not a block", expected=" or ".join(_EXPECTED.values()))


class CustomFilter(Filter):
    """Keeps the documents that a custom ``judge`` keeps."""

    def __init__(self, custom: Judge, name: str) -> None:
        super().__init__(name)
        self._custom = custom
        self._class = name
        self.rewrite_unit = read_rewrite_unit(custom)

    def judge(self, document: Document) -> str | None:
        """Call the custom object's ``judge``, and convert its result to None or a drop reason."""
        return call_judge(self._custom.judge, self._class, document)

    def build_cell_rewrite(self) -> Rewrite | None:
        """Return the ``judge`` of a second instance of the class, or None if it is not a dataclass."""
        if not dataclasses.is_dataclass(type(self._custom)):
            return None
        return self._judge_with_second_instance

    def _judge_with_second_instance(self, cell: Document) -> None:
        self._second_instance.judge(cell)

    @functools.cached_property
    def _second_instance(self) -> "CustomFilter":
        return CustomFilter(dataclasses.replace(cast("Any", self._custom)), self._class)


class CustomTransform(Block):
    """Passes documents through a custom ``process``."""

    rewrite_unit = "unknown"

    def __init__(self, custom: Transform, name: str) -> None:
        super().__init__(name)
        self._custom = custom
        self._class = name
        self._last: Document | None = None
        self._upstream_error: Exception | None = None

    def process(self, documents: Iterator[Document]) -> Iterator[Document]:
        """Yield the documents that the custom object's ``process`` yields.

        Raises:
            TokenmillError: the custom code raised. The error names the line and the last document that it
                got.
            ConfigError: the custom code yields something other than documents.
        """
        try:
            result = self._custom.process(self._track(documents))
            if not isinstance(result, Iterable):
                raise self._no_document(result)
            for document in result:
                if not isinstance(document, Document):
                    raise self._no_document(document)
                convert_numpy_values(document)
                yield document
        except (TokenmillError, MemoryError):
            raise
        except Exception as error:
            if error is self._upstream_error:  # an earlier block failed, so do not blame the custom code
                raise
            raise locate(error, self._class, self._last) from error

    def build_cell_rewrite(self) -> Rewrite | None:
        """Return a function that runs one column value of a row through a second instance of the class.

        The first instance cannot be used, since it may hold documents that it has yet to yield. Returns None
        if the class is not a dataclass.
        """
        custom: Any = self._custom
        if not dataclasses.is_dataclass(type(custom)):
            return None
        second_instance = functools.cache(lambda: CustomTransform(dataclasses.replace(custom), self._class))

        def rewrite(cell: Document) -> None:
            results = list(second_instance().process(iter([cell])))
            if len(results) == 1:
                cell.text = results[0].text

        return rewrite

    def _track(self, documents: Iterator[Document]) -> Iterator[Document]:
        """Pass the documents through, remembering the latest one and any error of an earlier block."""
        try:
            for self._last in documents:
                yield self._last
        except Exception as error:
            self._upstream_error = error
            raise

    def _no_document(self, result: object) -> ConfigError:
        return ConfigError(
            "the block's `process` method yielded something that is not a document",
            where=self._class,
            expected="an iterator of documents: yield each document that you want to keep",
            got=f"{repr(result)[:100]} ({type(result).__name__})",
        )
