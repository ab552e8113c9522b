"""Choose which files of a published model to read.

A model's folder often holds the same weights in several formats. The downloader and the loaders use this
module to agree on one copy, and to tell the weights from configs and tokenizer files.
"""

import re
from collections.abc import Callable, Collection, Mapping
from typing import Any

from tokenmill.errors import FormatError

WEIGHT_SUFFIXES = (".safetensors", ".gguf", ".bin")
"""Endings of weight files, in order of preference."""
LAYOUTS = (
    ("model.safetensors.index.json", "model.safetensors"),
    ("pytorch_model.bin.index.json", "pytorch_model.bin"),
)
"""The names of the index file and of the single weights file of each format, in order of preference."""
MTP_FILE = "mtp_layers.safetensors"
"""The file of an export with layers for multi-token prediction that other programs would refuse.

The index does not list it, so only tokenmill reads it.
"""
_METADATA_SUFFIXES = (".json", ".model", ".jinja", ".txt", "README.md")
_GGUF_SPLIT_SUFFIX = re.compile(r"-\d{5}-of-\d{5}(?=\.gguf$)")


def is_description(name: str) -> bool:
    """Return whether a file is a config, an index, a model card or part of a tokenizer."""
    return name.endswith(_METADATA_SUFFIXES)


def whole_name(name: str) -> str:
    """Remove the part number from the name of a split GGUF file.

    Other names are returned unchanged.

    >>> whole_name("big-00002-of-00003.gguf")
    'big.gguf'
    """
    return _GGUF_SPLIT_SUFFIX.sub("", name)


def read_weight_map(index: Any, where: str) -> Mapping[str, str]:
    """Return the file name of each tensor, given the parsed content of a weights index.

    Raises:
        FormatError: the index has no valid ``weight_map``.
    """
    table = index.get("weight_map") if isinstance(index, Mapping) else None
    if not (isinstance(table, Mapping) and all(isinstance(name, str) for name in table.values())):
        raise FormatError(
            "the index of a model's weights is damaged",
            where=where,
            expected="weight_map, with the file of each tensor",
            fix="use the original file that the model's authors published",
        )
    return table


def choose_weights(names: Collection[str], read_index: Callable[[str], Mapping[str, str]]) -> list[str]:
    """Return the files that hold one copy of a folder's weights.

    The result is empty if the folder has no weights, or only GGUF files of several models.

    Args:
        names: the files directly in the folder.
        read_index: returns tensor name -> file name, given the name of an index.

    >>> choose_weights(["consolidated.safetensors", "model.safetensors", "pytorch_model.bin"], dict)
    ['model.safetensors']
    """
    unlisted = [MTP_FILE] if MTP_FILE in names else []
    for index, single in LAYOUTS:
        if index in names:
            return sorted({*read_index(index).values(), *unlisted})
        if single in names:
            return [single, *unlisted]
    # Without a standard layout, the folder holds an adapter, a checkpoint or GGUF files.
    for suffix in WEIGHT_SUFFIXES:
        if found := sorted(name for name in names if name.endswith(suffix)):
            has_several_models = suffix == ".gguf" and len(set(map(whole_name, found))) > 1
            return [] if has_several_models else found
    return []
