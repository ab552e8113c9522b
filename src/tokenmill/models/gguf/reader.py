"""Models in GGUF files, the format of llama.cpp (ggml repository, docs/gguf.md).

Weights of any block format are dequantised to float32. ``table`` maps the tensors, ``config`` the
metadata.
"""

import re
from collections.abc import Iterator
from typing import Any

import numpy as np
import torch
from torch import Tensor

from tokenmill.errors import FormatError
from tokenmill.models.gguf.config import (
    FACTORS,
    LONGROPE_FACTORS,
    Metadata,
    read_sizes,
    with_factors,
    with_longrope,
)
from tokenmill.models.gguf.file import GgufFile, PackedTensor
from tokenmill.models.gguf.table import ARCHITECTURES, from_file, tensor_table
from tokenmill.models.huggingface.convert import assemble_parameters, check_names, shapes_of
from tokenmill.models.huggingface.weight_files import LocalCopies

_HALVES = ("attn_k_b", "attn_v_b")
"""Two tensors that newer files have in the place of ``attn_kv_b``."""


def parts_of(url: str) -> list[str]:
    """All files of a model: the one that is named, or those into which llama.cpp has split it.

    >>> parts_of("big-00002-of-00002.gguf")
    ['big-00001-of-00002.gguf', 'big-00002-of-00002.gguf']
    >>> parts_of("small.gguf")
    ['small.gguf']
    """
    match = re.fullmatch(r"(.*)-\d{5}-of-(\d{5})\.gguf", url)
    if not match:
        return [url]
    return [f"{match[1]}-{number:05d}-of-{match[2]}.gguf" for number in range(1, int(match[2]) + 1)]


class GgufModel:
    """GGUF model: local, in an object store or on the Hub.

    Args:
        url: the file, or any of several into which it is split.

    Raises:
        InputError: there is no such file.
        FormatError: it is not a GGUF file, or its architecture is unknown.
        MissingExtraError: the package gguf is not installed.

    Attributes:
        metadata: the file's metadata as plain values.
        config: model config.
        seq_len: training sequence length.
    """

    def __init__(self, url: str) -> None:
        self._url, self._copies = url, LocalCopies()
        files = [GgufFile(self._copies.path_of(part), where=part) for part in parts_of(url)]
        self._packed = {name: tensor for file in files for name, tensor in file.tensors.items()}
        self.metadata = files[0].metadata  # only the first part has them
        metadata = Metadata(self.metadata, where=url)
        self._architecture = ARCHITECTURES[metadata.architecture]
        shapes = {name: tensor.shape for name, tensor in self._packed.items()}
        self.config = read_sizes(metadata, shapes, where=url)
        if FACTORS in self._packed:
            factors = self._dequantise(FACTORS, self._packed.pop(FACTORS))
            self.config = with_factors(self.config, factors, where=url)
        if factor_names := [name for name in LONGROPE_FACTORS if name in self._packed]:
            check_names(factor_names, LONGROPE_FACTORS, where=url)
            factors_of_each = [self._dequantise(name, self._packed.pop(name)) for name in factor_names]
            self.config = with_longrope(self.config, metadata, factors_of_each)
        self.seq_len = int(metadata.number("context_length"))

    def tensors(self) -> Iterator[tuple[str, Tensor]]:
        """Name -> weight in float32, one after another.

        Raises:
            FormatError: a tensor is missing or unexpected, or has the wrong shape or an unknown format.
        """
        table, halves = tensor_table(self.config, self._architecture), _HALVES
        names = {name.replace(half, "attn_kv_b") for name in self._packed for half in halves if half in name}
        names |= {name for name in self._packed if not any(half in name for half in halves)}
        check_names(names, table, where=self._url)
        yield from assemble_parameters(table, shapes_of(self.config), self._read, where=self._url)

    def _read(self, name: str) -> Tensor:
        """A tensor in tokenmill's convention, except for the row order."""
        if name in self._packed:
            value = torch.from_numpy(self._dequantise(name, self._packed[name]))
            return from_file(name, value, self._architecture)
        keys, values = (self._read(name.replace("attn_kv_b", half)) for half in _HALVES)
        return torch.cat([keys.transpose(1, 2), values], dim=1).flatten(0, 1)

    def _dequantise(self, name: str, packed: PackedTensor) -> "np.ndarray[Any, Any]":
        """Values of a tensor in float32."""
        try:
            return packed.unpacked()
        except (NotImplementedError, ValueError) as error:
            raise FormatError(
                "a block format that cannot be unpacked", where=f"{self._url}, {name}", got=str(error)
            ) from error
