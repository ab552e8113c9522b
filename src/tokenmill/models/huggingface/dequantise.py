"""Dequantise Hugging Face weights as they are read.

``convert.HfModel`` wraps the weight files in ``DequantisedWeights`` if ``config.json`` has a
``quantization_config``. A quantised weight is stored as several tensors: the packed values, their scales,
zero points and so on. For each quantisation method, ``METHODS`` lists which tensors make up one weight and
the function that unpacks them.

Sources of the formats: GPTQModel (nn_modules/qlinear), AutoAWQ (utils/packing_utils.py), bitsandbytes
(functional.py, QuantState), compressed-tensors (compressors), transformers (quantizers).
"""

import json
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from types import MappingProxyType
from typing import Any

import torch
from torch import Tensor

from tokenmill.errors import FormatError
from tokenmill.models.huggingface.weight_files import WeightSource
from tokenmill.models.stored import QuantizationMethod, check_quantization_method

Parts = Mapping[str, Tensor]
"""The tensors that make up one quantised weight, by the suffix of their names."""
Options = Mapping[str, Any]
"""Content of ``quantization_config``."""
_ACTIVATION_SCALES = (".input_scale", ".activation_scale", ".k_scale", ".v_scale")
"""Suffixes of activation scales, which are ignored."""
_WORD_BITS = 32
# The range of GPTQ's bit widths.
_MIN_BITS = 2
_MAX_BITS = 8


@dataclass(frozen=True, kw_only=True)
class _Method:
    """Storage format of a quantised weight."""

    mark: str
    """Suffix of the tensor whose presence shows that a weight is stored in this format."""
    others: tuple[str, ...]
    """Suffixes of the other tensors that may belong to the weight."""
    unpack: Callable[[Parts, Options], Tensor]
    """The function that computes the float32 weight from its tensors."""
    weight: str = ".weight"
    """Suffix of the weight's name after unpacking."""


class DequantisedWeights:
    """A view of quantised weights that presents the tensors of the unquantised model.

    Raises:
        FormatError: the quantisation method is unknown.
    """

    def __init__(self, weights: WeightSource, options: Options, *, where: str) -> None:
        self._weights = weights
        self._options = options
        self._where = where
        check_quantization_method(options, where=where)
        name = str(options["quant_method"])
        stored_names = set(weights.names)
        # The storage format and the stored tensors of each quantised weight. The first format that matches
        # wins.
        self._packed: dict[str, tuple[_Method, dict[str, str]]] = {}
        for method in METHODS[name]:
            marker_names = [stored for stored in weights.names if stored.endswith(method.mark)]
            for marker_name in marker_names:
                module = marker_name.removesuffix(method.mark)
                candidates = {suffix: f"{module}{suffix}" for suffix in (method.mark, *method.others)}
                parts = {suffix: part for suffix, part in candidates.items() if part in stored_names}
                self._packed.setdefault(f"{module}{method.weight}", (method, parts))

        # The view lists each quantised weight once, in place of the tensors that make it up.
        part_names = {part for _, parts in self._packed.values() for part in parts.values()}
        unquantised_names = [
            stored
            for stored in weights.names
            if stored not in part_names and not stored.endswith(_ACTIVATION_SCALES)
        ]
        self.names = [*unquantised_names, *self._packed]

    def read(self, name: str) -> Tensor:
        """Return the tensor ``name``, dequantised to float32 if it is stored quantised.

        Raises:
            FormatError: the weight is damaged, or its variant of the format is not supported.
        """
        if name not in self._packed:
            return self._weights.read(name)
        method, parts = self._packed[name]
        try:
            return method.unpack(
                {suffix: self._weights.read(part) for suffix, part in parts.items()}, self._options
            )
        except (LookupError, RuntimeError, ValueError) as error:
            reason = f"the tensor or option {error} is missing" if isinstance(error, KeyError) else str(error)
            raise FormatError(
                "a quantized weight cannot be unpacked", where=f"{self._where}, {name}", got=reason[:300]
            ) from error


# Eight-bit formats with scales


def _scaled(parts: Parts, options: Options) -> Tensor:
    """Dequantise 8-bit values that have one scale per tensor, row or block."""
    values = parts[".weight"].float()
    scale = parts[".weight_scale_inv" if ".weight_scale_inv" in parts else ".weight_scale"].float()
    if ".weight_zero_point" in parts:
        values = values - _broadcast(parts[".weight_zero_point"].float(), values.shape, _block_size(options))
    return values * _broadcast(scale, values.shape, _block_size(options))


def _block_size(options: Options) -> Sequence[int]:
    """Return the rows and columns of a block that shares a scale, or () if there are no such blocks."""
    groups = [group.get("weights") or {} for group in options.get("config_groups", {}).values()]
    size = options.get("weight_block_size") or next((group.get("block_structure") for group in groups), None)
    return tuple(map(int, size)) if size else ()


def _broadcast(scale: Tensor, shape: torch.Size, block: Sequence[int]) -> Tensor:
    """Expand scales so that they broadcast over the values."""
    if scale.numel() == 1:
        return scale.reshape(1, 1)
    if scale.shape[0] == shape[0]:
        return scale.reshape(shape[0], -1)
    rows = scale.repeat_interleave(block[0], 0)[: shape[0]]
    return rows.repeat_interleave(block[1], 1)[:, : shape[1]]


# Formats that pack several values into each 32-bit word


def _unpack_words(packed: Tensor, bits: int, axis: int) -> Tensor:
    """Unpack the ``bits``-wide values of a matrix of 32-bit words along ``axis``, lowest bits first."""
    if _WORD_BITS % bits:
        raise ValueError(f"{bits}-bit values are not supported, since they do not divide a 32-bit word")
    shifts = torch.arange(0, _WORD_BITS, bits, dtype=torch.int32)
    shape = [1, 1, 1]
    shape[axis + 1] = -1
    values = (packed.unsqueeze(axis + 1) >> shifts.reshape(shape)) & ((1 << bits) - 1)
    return values.flatten(axis, axis + 1)


def _unpack_stream(packed: Tensor, bits: int) -> Tensor:
    """Unpack ``bits``-wide values along the first axis, where a value may span two 32-bit words."""
    bit_offsets = torch.arange(len(packed) * _WORD_BITS // bits) * bits
    # Append a padding word, so that every value has a next word. None of its bits reach the result.
    words = torch.cat([packed, packed[:1]]).long() & 0xFFFFFFFF
    word_indices = bit_offsets // _WORD_BITS
    shifts = (bit_offsets % _WORD_BITS).view(-1, *[1] * (packed.ndim - 1))
    word_pairs = words[word_indices] | (words[word_indices + 1] << _WORD_BITS)
    return (word_pairs >> shifts) & ((1 << bits) - 1)


def _gptq(parts: Parts, options: Options) -> Tensor:
    """Dequantise a GPTQ weight, which is stored transposed with scales and zero points for each group."""
    bits = int(options["bits"])
    if not _MIN_BITS <= bits <= _MAX_BITS:
        raise ValueError(f"GPTQ with {bits} bits, but only {_MIN_BITS} to {_MAX_BITS} bits are supported")
    values = _unpack_stream(parts[".qweight"], bits)
    scales = parts[".scales"].float()
    zeros = _unpack_stream(parts[".qzeros"].t(), bits).t()[:, : scales.shape[1]]
    # As in transformers, the older key wins if a config has both.
    version = str(options.get("checkpoint_format") or options.get("format") or "gptq").lower()
    if version not in ("gptq", "gptq_v2"):
        raise ValueError(f"the GPTQ format is {version}, but only gptq and gptq_v2 are supported")
    if version == "gptq":
        zeros = zeros + 1  # version 1 of the format stores zero - 1
    group_indices = parts.get(".g_idx")
    if group_indices is None:
        group_indices = torch.arange(len(values)) // (len(values) // len(scales))
    group_indices = group_indices.long()
    return ((values - zeros[group_indices]) * scales[group_indices]).T.contiguous()


_AWQ_ORDER = (0, 4, 1, 5, 2, 6, 3, 7)
"""The position within an AWQ word of each of its eight consecutive values."""


def _awq(parts: Parts, options: Options) -> Tensor:
    """Dequantise a 4-bit AWQ weight in the GEMM layout."""
    bits = int(options.get("bits", options.get("w_bit", 4)))
    if bits != 4 or str(options.get("version", "gemm")).lower() != "gemm":
        raise ValueError(
            f"AWQ version {options.get('version')} with {bits} bits; only gemm with 4 bits is supported"
        )
    scales = parts[".scales"].float()

    def in_order(packed: Tensor) -> Tensor:
        values = _unpack_words(packed, bits, 1)
        return values.view(len(values), -1, 8)[:, :, list(_AWQ_ORDER)].reshape(values.shape)

    values = in_order(parts[".qweight"])
    zeros = in_order(parts[".qzeros"])
    group_size = len(values) // len(scales)
    return (
        (values - zeros.repeat_interleave(group_size, 0)) * scales.repeat_interleave(group_size, 0)
    ).T.contiguous()


def _compressed(parts: Parts, options: Options) -> Tensor:
    """Dequantise the packed format of compressed-tensors.

    Signed values are packed into words along each row, with a scale for each group of columns.
    """
    widths = {int((group.get("weights") or {})["num_bits"]) for group in options["config_groups"].values()}
    if len(widths) != 1 or ".weight_g_idx" in parts:
        raise ValueError(
            f"reordered columns (weight_g_idx) and mixed bit widths are not supported ({sorted(widths)} bits)"
        )
    bits = widths.pop()
    num_rows, num_columns = parts[".weight_shape"].tolist()
    # The values are stored unsigned, with an offset of half their range.
    values = _unpack_words(parts[".weight_packed"], bits, 1)[:, :num_columns] - (1 << (bits - 1))
    scales = parts[".weight_scale"].float()
    group_size = -(-num_columns // scales.shape[1])
    if ".weight_zero_point" in parts:
        zeros = _unpack_words(parts[".weight_zero_point"], bits, 0)[:num_rows] - (1 << (bits - 1))
        values = values - zeros.repeat_interleave(group_size, 1)[:, :num_columns]
    return values * scales.repeat_interleave(group_size, 1)[:, :num_columns]


# bitsandbytes

_QUANT_STATE_PREFIX = ".weight.quant_state.bitsandbytes__"
_MAX_INT8 = 127


def _four_bits(parts: Parts, _: Options) -> Tensor:
    """Dequantise NF4 or FP4: indices into a table of 16 values, high nibble first, scaled per block."""
    [raw_state] = [value for name, value in parts.items() if name.startswith(_QUANT_STATE_PREFIX)]
    state = json.loads(bytes(raw_state.tolist()))
    packed = parts[".weight"].flatten().view(torch.uint8)
    codes = torch.stack([packed >> 4, packed & 15], dim=1).flatten()
    scales = parts[".weight.absmax"]
    if ".weight.nested_absmax" in parts:  # double quantisation
        nested_scales = parts[".weight.nested_absmax"].repeat_interleave(int(state["nested_blocksize"]))
        table = parts[".weight.nested_quant_map"]
        scales = table[scales.long()] * nested_scales[: len(scales)] + float(state["nested_offset"])
    scale_per_value = scales.float().repeat_interleave(int(state["blocksize"]))[: len(codes)]
    values = parts[".weight.quant_map"].float()[codes.long()] * scale_per_value
    shape = torch.Size(state["shape"])
    return values[: shape.numel()].view(shape)


def _rows_of_int8(parts: Parts, _: Options) -> Tensor:
    """Dequantise bitsandbytes' int8 format, in which ``SCB`` holds the scale of each row."""
    return parts[".weight"].float() * (parts[".SCB"].float() / _MAX_INT8)[:, None]


# MXFP4 (OCP Microscaling Formats, version 1.0, section 5.2), in which gpt-oss stores its experts

_FP4 = (0.0, 0.5, 1.0, 1.5, 2.0, 3.0, 4.0, 6.0)


def _mxfp4(parts: Parts, _: Options) -> Tensor:
    """Dequantise MXFP4 weights, whose packed shape is [experts, rows, blocks, 16].

    A block has 32 values and one exponent. Each byte holds two values, the low nibble first.
    """
    packed = parts["_blocks"]
    exponents = parts["_scales"].int() - 127  # E8M0 has a bias of 127
    table = torch.tensor([*_FP4, *(-value for value in _FP4)])
    values = table[torch.stack([packed & 15, packed >> 4], dim=-1).flatten(-2).long()]
    matrices = torch.ldexp(values, exponents[..., None]).flatten(-2)
    return matrices.transpose(1, 2).contiguous()


_EIGHT_BIT_SUFFIXES = (".weight", ".weight_zero_point")
METHODS: Mapping[str, tuple[_Method, ...]] = MappingProxyType(
    {
        QuantizationMethod.FP8: (
            _Method(mark=".weight_scale_inv", others=_EIGHT_BIT_SUFFIXES, unpack=_scaled),
            _Method(mark=".weight_scale", others=_EIGHT_BIT_SUFFIXES, unpack=_scaled),
        ),
        QuantizationMethod.COMPRESSED_TENSORS: (
            _Method(
                mark=".weight_packed",
                others=(".weight_scale", ".weight_shape", ".weight_zero_point", ".weight_g_idx"),
                unpack=_compressed,
            ),
            _Method(mark=".weight_scale", others=_EIGHT_BIT_SUFFIXES, unpack=_scaled),
        ),
        QuantizationMethod.GPTQ: (
            _Method(mark=".qweight", others=(".qzeros", ".scales", ".g_idx"), unpack=_gptq),
        ),
        QuantizationMethod.AWQ: (_Method(mark=".qweight", others=(".qzeros", ".scales"), unpack=_awq),),
        QuantizationMethod.MXFP4: (_Method(mark="_blocks", others=("_scales",), unpack=_mxfp4, weight=""),),
        QuantizationMethod.BITSANDBYTES: (
            _Method(
                mark=".weight.absmax",
                others=(
                    ".weight",
                    ".weight.quant_map",
                    ".weight.nested_absmax",
                    ".weight.nested_quant_map",
                    f"{_QUANT_STATE_PREFIX}nf4",
                    f"{_QUANT_STATE_PREFIX}fp4",
                ),
                unpack=_four_bits,
            ),
            _Method(mark=".SCB", others=(".weight", ".weight_format"), unpack=_rows_of_int8),
        ),
    }
)
"""The storage formats of each ``quant_method`` that a ``quantization_config`` may name."""
