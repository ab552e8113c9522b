"""Check the types of the values in a Hugging Face ``config.json`` before they are used.

The modules that read a config call these checks, so that a damaged file gives a ``FormatError`` instead of a
traceback.
"""

import contextlib
import math
import reprlib
from collections.abc import Iterator, Mapping
from dataclasses import fields
from typing import Any

from tokenmill.errors import FormatError
from tokenmill.models.huggingface.family import SIZES, Family
from tokenmill.models.transformer_config import TransformerConfig

_MAX_SIZE = 2**31 - 1
MAX_LAYERS = 4096
"""The maximum number of blocks. A larger count means a damaged file, and could take hours to build."""
_LAYER_COUNTS = ("num_hidden_layers", "num_nextn_predict_layers")
_FIELD_TYPES = {field.name: field.type for field in fields(TransformerConfig)}
_OTHER_TYPES: Mapping[str, type] = {
    **dict.fromkeys(
        ("num_nextn_predict_layers", "num_local_experts", "num_experts", "n_routed_experts"), int
    ),
    **dict.fromkeys(("num_experts_per_tok", "moe_intermediate_size"), int),
}
_FIX = "use the unmodified file that the model's authors published"


def check_types(content: Mapping[str, Any], family: Family, where: str) -> None:
    """Raise ``FormatError`` if a config's sizes, numbers or flags have the wrong type or range."""
    types = {key: _FIELD_TYPES[names[0]] for key, names in {**SIZES, **family.keys}.items()}
    for key, kind in {**types, **_OTHER_TYPES}.items():
        if key not in content:
            continue
        value = content[key]
        location = f"{where}, {family.renamed.get(key) or key}"
        limit = MAX_LAYERS if key in _LAYER_COUNTS else _MAX_SIZE
        if kind is int and not (type(value) is int and value <= limit):
            raise _invalid(location, f"a whole number up to {limit:,}", value)
        if kind is float and not (isinstance(value, int | float) and math.isfinite(value)):
            raise _invalid(location, "a finite number", value)
        if kind is bool and value not in (True, False):
            raise _invalid(location, "true or false", value)


def check_layout(content: Mapping[str, Any], where: str) -> None:
    """Raise ``FormatError`` if ``model_type`` or ``text_config`` has the wrong type.

    These two keys decide how the rest of the config is read.
    """
    if isinstance(content.get("model_type"), list | dict):
        raise _invalid(f"{where}, model_type", "a name", content["model_type"])
    if not isinstance(content.get("text_config"), dict | None):
        raise _invalid(f"{where}, text_config", "a JSON object", content["text_config"])


def _invalid(where: str, expected: str, value: Any) -> FormatError:
    got = reprlib.repr(value)
    return FormatError(
        "the model config has an invalid value", where=where, expected=expected, got=got, fix=_FIX
    )


@contextlib.contextmanager
def reading_values(where: str) -> Iterator[None]:
    """Return a context that turns errors from missing or invalid config values into ``FormatError``."""
    try:
        yield
    except KeyError as error:
        raise FormatError(
            "the model config is missing a required key", where=where, expected=str(error.args[0])
        ) from error
    except (ValueError, TypeError, AttributeError, IndexError, ArithmeticError) as error:
        raise FormatError(
            "the model config has an invalid value", where=where, got=str(error), fix=_FIX
        ) from error
