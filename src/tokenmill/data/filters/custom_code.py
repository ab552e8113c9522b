"""Call a user's function or class that judges documents, and explain its errors.

The blocks in ``call`` and ``custom`` share this code.
"""

import contextlib
import inspect
import re
from collections.abc import Callable
from typing import Any

import numpy as np
import orjson

from tokenmill.config.custom import blame
from tokenmill.data.document import Document
from tokenmill.data.filters.cell_rewriting import RewriteUnit
from tokenmill.data.filters.regex import MAX_REASON_CHARS, check_reason
from tokenmill.errors import ConfigError, TokenmillError

_NO_REASON = "not_kept"
"""The drop reason when custom code drops a document without giving one."""


def check_takes_one(function: Callable[..., Any], where: str, expected: str) -> None:
    """Raise ConfigError unless the function can be called with one argument.

    ``expected`` is the signature that the error shows.
    """
    try:
        inspect.signature(function).bind(None)
    except TypeError as error:
        what = "an iterator of documents" if expected.startswith("process") else "one document"
        raise ConfigError(
            f"{expected.partition('(')[0]} must take {what}", where=where, expected=expected, got=str(error)
        ) from error


def read_rewrite_unit(custom: object) -> RewriteUnit:
    """Return "cell" if custom code asks to get each text column of a row alone, and else "unknown"."""
    return "cell" if getattr(custom, "rewrite_unit", None) == "cell" else "unknown"


def call_judge(judge: Callable[[Document], Any], name: str, document: Document) -> str | None:
    """Call custom code on a document, and return the reason to drop it, or None to keep it.

    Args:
        judge: returns True or None to keep the document, and False or a one-word reason to drop it. It may
            also return datatrove's pair of a boolean and a reason. NumPy's booleans are accepted too.
        name: the dotted name of the custom code, for messages.
        document: the document, which ``judge`` may modify.

    Raises:
        TokenmillError: the custom code raised. The error names the line and the document.
        ConfigError: the custom code returned anything else.
    """
    try:
        verdict = judge(document)
    except (TokenmillError, MemoryError):
        raise
    except Exception as error:
        raise locate(error, name, document) from error
    convert_numpy_values(document)
    match verdict:
        case None:
            return None
        case bool() | np.bool_():
            return None if verdict else _NO_REASON
        case tuple([bool() | np.bool_() as keeps, str() | None as reason]):
            # datatrove allows any text as a reason, but here the reason names a counter and must be one word.
            return None if keeps else re.sub("[^A-Za-z0-9_]", "_", reason or _NO_REASON)[:MAX_REASON_CHARS]
    if not isinstance(verdict, str):
        raise ConfigError(
            "the block's `judge` returned neither a boolean nor a drop reason",
            where=f"{name} on {document.id}",
            expected="True, False, None, a reason word or (False, reason)",
            got=f"{verdict!r} ({type(verdict).__name__})",
        )
    check_reason(verdict, name)
    return verdict


def convert_numpy_values(document: Document) -> None:
    """Replace the NumPy values that custom code has left in a document's metadata with Python's own.

    Later blocks, such as ``where``, then see the same values as a later job that reads the written document.
    """
    metadata = document.metadata
    if _is_json(metadata) or not isinstance(metadata, dict):
        return
    for key, value in metadata.items():
        if not _is_json(value):
            with contextlib.suppress(orjson.JSONEncodeError):  # the writer reports any other wrong value
                data = orjson.dumps(value, default=_convert_rare_value, option=orjson.OPT_SERIALIZE_NUMPY)
                metadata[key] = orjson.loads(data)


def _is_json(value: object) -> bool:
    try:
        orjson.dumps(value)
    except orjson.JSONEncodeError:
        return False
    return True


def _convert_rare_value(value: object) -> object:
    """Convert a NumPy value that orjson cannot write itself, such as an array with gaps in its memory."""
    if isinstance(value, np.floating):
        return float(value)
    if isinstance(value, np.ndarray | np.generic):
        return value.tolist()
    raise TypeError(type(value).__name__)


def locate(error: Exception, name: str, document: Document | None) -> TokenmillError:
    """Wrap an exception from custom code in an error that names the code, its line and the document."""
    return blame(error, name, "" if document is None else f"document {document.id}")
