"""Pack weights into the quantised formats of a Hugging Face export.

``convert.stream_hf_files`` takes one of these formats. ``dequantise`` and other libraries read the result.

``Nf4`` is the format of bitsandbytes (arXiv:2305.14314, sections 3 and 3.2), with blocks of 64 values whose
scales are quantised too. ``Gptq`` is version 1 of AutoGPTQ's format, which packs integers and zero points
into 32-bit words.
"""

import json
import math
import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any, Protocol

import torch
from torch import Tensor
from torch.nn import functional

from tokenmill.errors import FormatError
from tokenmill.kernels.packed_products import NF4, nf4_places
from tokenmill.models.transformer_config import TransformerConfig

_BLOCK = 64
"""Number of NF4 values that share a scale."""
_SCALE_BLOCK = 256
"""Number of NF4 scales that share a second-level scale."""
_DECADES = 7
"""Number of powers of ten that ``scale_table`` covers."""
_GRID_STEPS = 65535
"""Number of steps of the grid on [-1, 1] to which bitsandbytes rounds a scale before encoding it."""
_WORD_BITS = 32


class QuantisedFormat(Protocol):
    """A quantised storage format for the weights of linear layers."""

    @property
    def options(self) -> Mapping[str, Any]:
        """The ``quantization_config`` to write into ``config.json``."""

    def pack(self, name: str, weight: Tensor) -> dict[str, Tensor]:
        """Return the tensors that store a weight of shape [out, in], by name.

        ``name`` ends with ``.weight``.
        """


def is_packed(name: str, shape: tuple[int, ...]) -> bool:
    """Return whether a tensor is quantised on export, which holds for the linear weights of blocks.

    The embedding and the output layer are not quantised.
    """
    return bool(re.search(r"\.layers\.\d+\..+\.weight$", name)) and len(shape) == 2


def check_packable(config: TransformerConfig) -> None:
    """Raise FormatError if other libraries could not load a quantised export of this model."""
    if config.is_whole:
        raise FormatError(
            "the model cannot be exported as a quantized Hugging Face folder",
            where="model",
            expected="a model of a family in docs/reference/models.md",
            fix="export it with dtype bfloat16, and quantize it with the program that serves it",
        )
    if config.num_input_parameters:  # GPT-2 stores matrices transposed, Gemma 4 has one outside its blocks
        raise FormatError(
            "the model cannot be exported as a quantized Hugging Face folder",
            where="model",
            expected="a model without learned positions and without per-layer embeddings",
            fix="export it in bfloat16, and quantize on loading: tokenmill serve MODEL --weights int8",
        )
    if config.experts is not None or config.mamba is not None:
        fix = "write a GGUF file: --set jobs.export.config.format=gguf, with dtype q8_0 or q4_0"
        if config.experts_beside_mlp:  # Gemma 4, which cannot be written as GGUF either
            fix = "export it with dtype bfloat16"
        raise FormatError(
            "the model cannot be exported as a quantized Hugging Face folder",
            where="model",
            expected="a model without experts and without Mamba-2",
            fix=fix,
        )


@dataclass(frozen=True)
class Nf4:
    """NF4 with double quantisation, byte for byte as bitsandbytes writes it on a CPU."""

    dtype: str
    """Dtype of unquantised tensors and of computation."""

    @property
    def options(self) -> Mapping[str, Any]:
        """The ``quantization_config``, as transformers writes it for NF4."""
        return {
            "quant_method": "bitsandbytes",
            "load_in_4bit": True,
            "load_in_8bit": False,
            "bnb_4bit_quant_type": "nf4",
            "bnb_4bit_use_double_quant": True,
            "bnb_4bit_compute_dtype": self.dtype,
            "bnb_4bit_quant_storage": "uint8",
        }

    def pack(self, name: str, weight: Tensor) -> dict[str, Tensor]:
        """Return the NF4 codes of a weight, its quantised scales, and the tables to decode both."""
        # Scale each block by its largest magnitude, and encode each value as the nearest NF4 level.
        blocks = _blocks(weight.to(getattr(torch, self.dtype)).float().flatten(), _BLOCK)
        scales = blocks.abs().amax(1)
        indices = nf4_places(blocks * (1 / scales.clamp(min=1e-38))[:, None]).flatten()[: weight.numel()]
        # Double quantisation: centre the scales, and encode them in 8 bits, again in blocks.
        offset = scales.mean()
        scale_blocks = _blocks(scales - offset, _SCALE_BLOCK)
        nested_scales = scale_blocks.abs().amax(1)
        table = scale_table()
        relative = scale_blocks * (1 / nested_scales.clamp(min=1e-38))[:, None]
        # Round to bitsandbytes' grid first, and then find the nearest entry of the table.
        on_grid = ((relative + 1) / 2 * _GRID_STEPS + 0.5).floor() * 2 / _GRID_STEPS - 1
        scale_codes = torch.bucketize(on_grid, (table[1:] + table[:-1]) / 2)
        state = {
            "quant_type": "nf4",
            "blocksize": _BLOCK,
            "dtype": self.dtype,
            "shape": list(weight.shape),
            "nested_blocksize": _SCALE_BLOCK,
            "nested_dtype": "float32",
            "nested_offset": offset.item(),
        }
        return {
            name: (indices[::2] << 4 | indices[1::2])[:, None],
            f"{name}.absmax": scale_codes.to(torch.uint8).flatten()[: len(scales)],
            f"{name}.quant_map": torch.tensor(NF4),
            f"{name}.nested_absmax": nested_scales,
            f"{name}.nested_quant_map": table,
            f"{name}.quant_state.bitsandbytes__nf4": torch.tensor(
                list(json.dumps(state).encode()), dtype=torch.uint8
            ),
        }


@dataclass(frozen=True)
class Gptq:
    """GPTQ weights with symmetric zero points."""

    bits: int
    """Number of bits per weight, from 2 to 8."""
    group_size: int
    """Number of columns that share a scale."""
    scales: Callable[[str], Tensor]
    """A function that returns the scales of a weight, of shape [out, groups], by the weight's name."""

    @property
    def options(self) -> Mapping[str, Any]:
        """The ``quantization_config``, as GPTQModel and AutoGPTQ write it."""
        return {
            "quant_method": "gptq",
            "checkpoint_format": "gptq",
            "bits": self.bits,
            "group_size": self.group_size,
            "desc_act": False,  # groups are contiguous, in whatever order their columns were quantised
            "sym": True,
            "lm_head": False,
        }

    def pack(self, name: str, weight: Tensor) -> dict[str, Tensor]:
        """Return the packed integers, zero points, scales and group indices of a weight."""
        zero_point = 2 ** (self.bits - 1)
        scales = self.scales(name).float()
        num_columns = weight.shape[1]
        integers = (weight.float() / scales.repeat_interleave(self.group_size, 1)).round() + zero_point
        zeros = torch.full(scales.t().shape, zero_point - 1)  # version 1 of the format stores zero - 1
        module = name.removesuffix(".weight")
        return {
            f"{module}.qweight": to_words(integers.long().t(), self.bits),
            f"{module}.qzeros": to_words(zeros.t(), self.bits).t().contiguous(),
            f"{module}.scales": scales.t().contiguous().half(),
            f"{module}.g_idx": torch.arange(num_columns, dtype=torch.int32) // self.group_size,
        }


def check_words(length: int, bits: int, *, where: str) -> None:
    """Raise FormatError unless ``length`` values of ``bits`` bits fill whole 32-bit words."""
    if length * bits % _WORD_BITS:
        raise FormatError(
            "a matrix's size does not fit GPTQ's packing into 32-bit words",
            where=where,
            expected=f"rows and columns in multiples of {_WORD_BITS // math.gcd(bits, _WORD_BITS)}",
            got=f"{length}, at {bits} bits",
            fix="quantize to 4 or 8 bits",
        )


def to_words(values: Tensor, bits: int) -> Tensor:
    """Pack integers of ``bits`` bits along the first dim into int32 words, lowest bits first.

    The shape [32·n, M] becomes [bits·n, M].

    Raises:
        FormatError: the values do not fill whole words.
    """
    check_words(len(values), bits, where="GPTQ")
    words = torch.zeros(len(values) * bits // _WORD_BITS, values.shape[1], dtype=torch.int64)
    offsets = torch.arange(len(values)) * bits
    for shift in range(_WORD_BITS):  # values with the same shift are in different words
        has_shift = offsets % _WORD_BITS == shift
        word_indices = offsets[has_shift] // _WORD_BITS
        words[word_indices] |= values[has_shift] << shift
        if shift + bits > _WORD_BITS:  # the high bits spill into the next word
            words[word_indices + 1] |= values[has_shift] >> (_WORD_BITS - shift)
    return (words & 0xFFFFFFFF).to(torch.uint32).view(torch.int32)


def _blocks(values: Tensor, size: int) -> Tensor:
    """Reshape a vector to [blocks, size], padding the last block with zeros."""
    return functional.pad(values, (0, -len(values) % size)).view(-1, size)


def scale_table() -> Tensor:
    """Return the 256 values that a quantised scale can take (arXiv:2110.02861, section 2.1).

    Between 10⁻⁷ and 1 each decade has twice as many values as the one below it.
    """
    values = [0.0, 1.0]
    for decade in range(_DECADES):
        edges = torch.linspace(0.1, 1, 2**decade + 1)
        middles = (edges[:-1] + edges[1:]) / 2.0
        scale = 10 ** (decade + 1 - _DECADES)
        values += [*(scale * middles).tolist(), *(-scale * middles).tolist()]
    return torch.tensor(sorted(values))
