"""Encode the Python values that ranks exchange as JSON, with a tag for each type that JSON lacks.

``collectives.gather_objects`` uses this encoding instead of pickle. Neither gloo nor NCCL authenticates a
peer, and a pickle runs whatever code its sender chooses. Decoding a message imports nothing, and fills the
fields of a dataclass without calling its constructor.

>>> encode_message({"shape": (2, 3)})
b'{"dict":[["shape"],[{"tuple":[2,3]}]]}'
>>> decode_message(_)
{'shape': (2, 3)}
"""

import base64
import dataclasses
import enum
import json
import sys
from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path
from typing import Any

import numpy as np
import torch

_SCALARS = frozenset({type(None), bool, int, float, str})
_COLLECTIONS: dict[str, Any] = {"size": torch.Size, "tuple": tuple, "set": set, "frozenset": frozenset}
_DTYPES = {str(dtype): dtype for dtype in vars(torch).values() if type(dtype) is torch.dtype}
_MIN_PACKED_FLOATS = 16
"""Lists of at least this many floats are sent as raw bytes, since formatting floats as text is slow."""


def encode_message(value: Any) -> bytes:
    """Encode a value as a message. Raises TypeError if a part of it has an unsupported type."""
    return json.dumps(_encode(value), separators=(",", ":")).encode()


def decode_message(message: bytes) -> Any:
    """Decode a message, with its tensors on the CPU. Raises ValueError if the message is malformed."""
    try:
        return json.loads(message, object_hook=_decode)
    except (ValueError, TypeError, LookupError, AttributeError, RuntimeError, SyntaxError) as error:
        raise ValueError(f"a malformed message ({type(error).__name__}: {error!s:.200})") from error


def _encode(value: Any) -> Any:
    value_type = type(value)
    if value_type in _SCALARS:
        return value
    if _is_record(value_type):
        fields = [getattr(value, name) for name in _field_names(value_type)]
        return {"record": [value_type.__module__, value_type.__qualname__, _encode_items(fields)]}
    if isinstance(value, list):
        return _encode_items(value)
    if isinstance(value, Mapping):
        tag = "counter" if isinstance(value, Counter) else "dict"
        return {tag: [_encode_items(value), _encode_items(value.values())]}
    for tag, collection in _COLLECTIONS.items():
        if isinstance(value, collection):
            return {tag: _encode_items(value)}
    return _encode_leaf(value)


def _encode_items(values: Iterable[Any]) -> Any:
    """Encode a collection's items as a list. A long list of floats is packed into bytes instead."""
    items = list(values)
    kinds = set(map(type, items))
    if kinds == {float} and len(items) >= _MIN_PACKED_FLOATS:
        return {"floats": _encode_array(np.array(items))}
    if kinds <= _SCALARS:
        return items
    return [_encode(item) for item in items]


def _encode_leaf(value: Any) -> Any:
    """Encode a value that contains no other values, such as an array, bytes, a path or an enum member."""
    match value:
        case np.ndarray() | np.generic() | torch.Tensor():
            return _encode_array(value)
        case torch.dtype():
            return {"dtype": str(value)}
        case bytes() | bytearray():
            return {"bytes": base64.b64encode(value).decode()}
        case Path():
            return {"path": str(value)}
        case enum.Enum():
            return {"enum": [type(value).__module__, type(value).__qualname__, value.name]}
        case str() | int() | float():  # a subclass arrives as its base
            return value
    raise TypeError(
        f"ranks cannot exchange a {type(value).__qualname__}: convert it to numbers, strings, bytes, arrays "
        "or tensors, or to lists, tuples, sets, dicts or dataclasses of those"
    )


def _encode_array(value: Any) -> Any:
    if isinstance(value, torch.Tensor):
        flat = torch.empty(value.numel(), dtype=value.dtype, device="cpu").copy_(value.detach().reshape(-1))
        return {"tensor": [str(value.dtype), value.shape, _encode_array(flat.view(torch.uint8).numpy())]}
    if value.dtype.hasobject or value.dtype.names:
        raise TypeError(f"ranks cannot exchange an array of dtype {value.dtype}: convert it with tolist()")
    tag = "array" if isinstance(value, np.ndarray) else "number"
    return {tag: [value.dtype.str, value.shape, _encode_leaf(value.tobytes())]}


def _is_record(kind: type) -> bool:
    """Return whether a class is a named tuple or a dataclass, and has no ``__del__`` that could run code."""
    is_named_tuple = issubclass(kind, tuple) and hasattr(kind, "_fields")
    return (is_named_tuple or dataclasses.is_dataclass(kind)) and not hasattr(kind, "__del__")


def _field_names(kind: Any) -> list[str]:
    if dataclasses.is_dataclass(kind):
        return [field.name for field in dataclasses.fields(kind)]
    return list(kind._fields)


def _find_class(module: str, name: str) -> Any:
    """Look up a class in a module that is already loaded.

    This uses ``vars``, since ``getattr`` could make a lazy module import another module.
    """
    found: Any = sys.modules[module]
    for part in name.split("."):
        found = vars(found)[part]
    if not isinstance(found, type):
        raise TypeError(f"{module}.{name} is not a class")
    return found


def _build_record(module: str, name: str, values: list[Any]) -> Any:
    """Build a dataclass or a named tuple from its field values, without calling its constructor."""
    kind = _find_class(module, name)
    if not _is_record(kind):
        raise TypeError(f"{module}.{name} is neither a plain dataclass nor a named tuple")
    fields = dict(zip(_field_names(kind), values, strict=True))
    if issubclass(kind, tuple):
        return tuple.__new__(kind, fields.values())
    record = object.__new__(kind)
    for field, value in fields.items():
        object.__setattr__(record, field, value)
    return record


def _build_array(dtype: str, shape: list[int], data: bytes) -> Any:
    return np.frombuffer(data, dtype).reshape(shape).copy()  # frombuffer refuses arrays of objects


def _build_tensor(dtype: str, shape: list[int], data: Any) -> torch.Tensor:
    if not len(data):  # torch cannot view an empty byte tensor as another dtype
        return torch.empty(0, dtype=_DTYPES[dtype]).reshape(shape)
    return torch.from_numpy(data).view(_DTYPES[dtype]).reshape(shape)


_DECODERS: dict[str, Callable[[Any], Any]] = {
    **_COLLECTIONS,
    "dict": lambda parts: dict(zip(*parts, strict=True)),
    "counter": lambda parts: Counter(dict(zip(*parts, strict=True))),
    "record": lambda parts: _build_record(*parts),
    "enum": lambda parts: _find_class(parts[0], parts[1]).__members__[parts[2]],
    "array": lambda parts: _build_array(*parts),
    "number": lambda parts: _build_array(*parts)[()],
    "tensor": lambda parts: _build_tensor(*parts),
    "floats": np.ndarray.tolist,
    "dtype": _DTYPES.__getitem__,
    "bytes": base64.b64decode,
    "path": Path,
}


def _decode(tagged: dict[str, Any]) -> Any:
    [(tag, content)] = tagged.items()
    return _DECODERS[tag](content)
