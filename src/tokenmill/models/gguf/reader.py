"""Load a model from a GGUF file, the format of llama.cpp (ggml repository, docs/gguf.md).

Inference and the import of checkpoints use ``GgufModel``. It dequantises weights of any block format to
float32. Matrices in a format that ``gguf.blocks`` supports can also stay packed (quantised), as panels: the
weight layout of ``kernels.cpu.panels``.

``gguf.table`` maps the tensor names to parameters, and ``gguf.config`` turns the metadata into a config.
"""

import logging
import math
from collections.abc import Collection, Iterator
from typing import Any

import numpy as np
import torch
from torch import Tensor

from tokenmill.errors import FormatError
from tokenmill.kernels.cpu.panels import PanelWeight
from tokenmill.models.gguf.blocks import BLOCK_FORMATS, block_panels
from tokenmill.models.gguf.config import (
    FACTORS,
    LONGROPE_FACTORS,
    Metadata,
    read_sizes,
    with_factors,
    with_longrope,
)
from tokenmill.models.gguf.file import GgufFile, PackedTensor, parts_of
from tokenmill.models.gguf.table import ARCHITECTURES, from_file, in_head_order, splits_blocks, tensor_table
from tokenmill.models.huggingface.convert import assemble_parameters, check_names, shapes_of
from tokenmill.models.huggingface.weight_files import LocalCopies

_log = logging.getLogger("tokenmill.models")

_KV_HALVES = ("attn_k_b", "attn_v_b")
"""The two tensors into which newer GGUF files split ``attn_kv_b``."""


class GgufModel:
    """A GGUF model on a local disk, in an object store or on the Hugging Face Hub.

    Args:
        url: the GGUF file, or any part of a model that is split into several files.

    Raises:
        InputError: there is no such file.
        FormatError: the file is not in the GGUF format, or its architecture is unknown.
        MissingExtraError: the ``gguf`` package is not installed.

    Attributes:
        metadata: the file's metadata as plain values.
        config: the model's config.
        seq_len: the context length in the file's metadata, in tokens.
    """

    def __init__(self, url: str) -> None:
        self._url = url
        self._copies = LocalCopies()
        files = [GgufFile(self._copies.path_of(part), where=part) for part in parts_of(url)]
        self._files = files
        self._packed = {name: tensor for file in files for name, tensor in file.tensors.items()}
        self.metadata = files[0].metadata  # only the first part has the model's metadata
        metadata = Metadata(self.metadata, where=url)
        self._architecture = ARCHITECTURES[metadata.architecture]
        shapes = {name: tensor.shape for name, tensor in self._packed.items()}
        self.config = read_sizes(metadata, shapes, where=url)
        # RoPE factors are stored as tensors, but belong in the config and not among the weights.
        if FACTORS in self._packed:
            factors = self._dequantise(FACTORS, self._packed.pop(FACTORS))
            self.config = with_factors(self.config, factors, where=url)
        if factor_names := [name for name in LONGROPE_FACTORS if name in self._packed]:
            check_names(factor_names, LONGROPE_FACTORS, where=url)
            longrope_factors = [self._dequantise(name, self._packed.pop(name)) for name in factor_names]
            self.config = with_longrope(self.config, metadata, longrope_factors)
        self.seq_len = int(metadata.number("context_length"))
        mtp_blocks = range(self.config.num_layers, int(metadata.number("block_count")))
        if mtp_prefixes := tuple(f"blk.{layer}." for layer in mtp_blocks):
            self._packed = {
                name: tensor for name, tensor in self._packed.items() if not name.startswith(mtp_prefixes)
            }
            _log.warning("%s: the multi-token prediction (MTP) blocks are not loaded", url)

    def packed_names(self, parameters: Collection[str]) -> list[str]:
        """Return the names of the GGUF tensors that can be used without dequantising them.

        ``parameters`` names the matrices that the caller accepts in quantised form. A tensor that holds any
        other parameter is left out.
        """
        shapes = shapes_of(self.config)
        names = []
        for name, parts in tensor_table(self.config, self._architecture).items():
            tensor = self._packed.get(name)
            if tensor is None or not self._may_stay_packed(name):
                continue
            if all(part.name in parameters and shapes[part.name][1:] == tensor.shape[1:] for part in parts):
                names.append(name)
        return names

    def panels(self, names: Collection[str]) -> Iterator[tuple[str, PanelWeight]]:
        """Yield the name and still quantised weight of each parameter in the GGUF tensors ``names``.

        The names must come from ``packed_names``.

        Raises:
            FormatError: a tensor has the wrong shape.
        """
        table = tensor_table(self.config, self._architecture)
        shapes = shapes_of(self.config)
        for name in names:
            tensor = self._packed[name]
            # A row consists of whole blocks, so rows of bytes can be reordered and split like rows of floats.
            rows = torch.tensor(tensor.data).view(tensor.shape[0], -1)
            rows = in_head_order(name, rows, self.config)
            sizes = {part.name: (shapes[part.name][0], rows.shape[1]) for part in table[name]}
            parts = assemble_parameters({name: table[name]}, sizes, {name: rows}.__getitem__, where=self._url)
            for parameter, stored in parts:
                yield parameter, block_panels(stored.numpy(), tensor.kind, tensor.shape[1])
            self._release()

    def packed_bytes(self) -> int:
        """Return the size of the weights in bytes, if supported block formats stay quantised.

        All other tensors are counted as float32.
        """
        return sum(
            tensor.data.nbytes if self._may_stay_packed(name) else 4 * math.prod(tensor.shape)
            for name, tensor in self._packed.items()
        )

    def _may_stay_packed(self, name: str) -> bool:
        """Return whether a tensor has a supported block format whose blocks survive ``in_head_order``."""
        kind = self._packed[name].kind
        return kind in BLOCK_FORMATS and not splits_blocks(name, BLOCK_FORMATS[kind][0].span, self.config)

    def _release(self) -> None:
        for file in self._files:
            file.release_pages()

    def tensors(self, skipped: Collection[str] = ()) -> Iterator[tuple[str, Tensor]]:
        """Yield the name and float32 value of each parameter, one at a time.

        Args:
            skipped: names of GGUF tensors to leave out.

        Raises:
            FormatError: a tensor is missing or unexpected, or has the wrong shape or an unknown format.
        """
        table = tensor_table(self.config, self._architecture)
        # In the check of the names, the two halves of ``attn_kv_b`` count as that one tensor.
        names = {
            name.replace(half, "attn_kv_b") for name in self._packed for half in _KV_HALVES if half in name
        }
        names |= {name for name in self._packed if not any(half in name for half in _KV_HALVES)}
        check_names(names, table, where=self._url)
        table = {name: parts for name, parts in table.items() if name not in skipped}
        yield from assemble_parameters(table, shapes_of(self.config), self._read, where=self._url)

    def _read(self, name: str) -> Tensor:
        """Return a GGUF tensor in tokenmill's convention, but with the file's row order for RoPE."""
        if name in self._packed:
            value = torch.from_numpy(self._dequantise(name, self._packed[name]))
            self._release()
            return from_file(name, value, self._architecture, self.config)
        # The file has split ``attn_kv_b``, so join its two halves.
        keys, values = (self._read(name.replace("attn_kv_b", half)) for half in _KV_HALVES)
        return torch.cat([keys.transpose(1, 2), values], dim=1).flatten(0, 1)

    def _dequantise(self, name: str, packed: PackedTensor) -> "np.ndarray[Any, Any]":
        """Return the values of a tensor in float32, or raise FormatError for an unknown block format."""
        try:
            return packed.unpacked()
        except (NotImplementedError, ValueError) as error:
            raise FormatError(
                "the tensor's block format cannot be unpacked", where=f"{self._url}, {name}", got=str(error)
            ) from error
