"""The config of Mamba-2, with its parameter shapes, memory and FLOPs for the planner.

The torch module is in ``models.mamba``, and this module does not import torch. In the estimates,
``load.short`` is the bytes per value in the compute dtype, and ``load.exact`` the bytes per value that stays
in at least float32.
"""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, ClassVar

from tokenmill.config.values import check_range
from tokenmill.errors import ConfigError
from tokenmill.kernels import SSD_CHUNK as CHUNK
from tokenmill.models.layers.protocol import ModelConfig, load_with_torch
from tokenmill.models.layers.recurrent import RecurrentMixer
from tokenmill.models.layers.sizes import (
    LocalMicrobatch,
    ParameterShard,
    SavedBytes,
    linear_shards,
)
from tokenmill.parallel.parts import RankOf, equal_part, group_part

if TYPE_CHECKING:
    from torch import nn

    from tokenmill.parallel.layout import Layout


EXACT_IN_MAMBA = ("a_log", "d", "dt_bias")
"""Parameters that stay in at least float32."""


@dataclass(frozen=True, kw_only=True)
class MambaConfig(RecurrentMixer):
    """The sizes of a Mamba-2 layer. Invalid sizes raise ConfigError."""

    module_name: ClassVar[str] = "mamba"
    pre_norm_name: ClassVar[str] = "mamba_norm"
    lora_layers: ClassVar[tuple[str, ...]] = ("z", "x", "b", "c", "dt")  # the parts of in_proj
    refused_by_peft: ClassVar[Mapping[str, str]] = {"output": "out_proj"}  # fused kernels would bypass it

    num_heads: int
    """Number of heads, N."""
    head_dim: int = 64
    """Width of a head, P."""
    state_size: int = 128
    """Width of a head's state, D."""
    num_groups: int = 1
    """Number of groups of heads that share b and c, G. It must divide ``num_heads``."""
    conv_size: int = 4
    """Kernel size of the causal convolution."""
    min_dt: float = 1e-3
    """Smallest initial time step."""
    max_dt: float = 0.1
    """Largest initial time step."""

    def __post_init__(self) -> None:
        check_range(vars(self), above=0)
        if self.num_heads % self.num_groups:
            raise ConfigError(
                "Mamba's number of heads is not a multiple of its number of groups",
                where="num_groups",
                expected=f"a divisor of num_heads={self.num_heads}",
                got=str(self.num_groups),
            )
        if self.min_dt > self.max_dt:
            raise ConfigError(
                "Mamba's smallest time step is larger than its largest time step",
                where="min_dt",
                expected=f"at most max_dt={self.max_dt}",
                got=str(self.min_dt),
            )

    @property
    def inner_size(self) -> int:
        """Width of all heads, F."""
        return self.num_heads * self.head_dim

    @property
    def num_state_values(self) -> int:
        """Number of values that a layer keeps per sequence: the state and the convolutions' last inputs."""
        channels = self.inner_size + 2 * self.num_groups * self.state_size
        return self.inner_size * self.state_size + channels * self.conv_size

    def num_matrix_parameters(self, hidden_size: int) -> int:
        """Count a layer's parameters in the matrices that multiply each token."""
        bc_rows = 2 * self.num_groups * self.state_size
        return hidden_size * (3 * self.inner_size + bc_rows + self.num_heads)

    def num_parameters(self, hidden_size: int) -> int:
        """Count all parameters of one layer."""
        channels = self.inner_size + 2 * self.num_groups * self.state_size
        vectors = channels * (self.conv_size + 1) + 3 * self.num_heads + self.inner_size
        return self.num_matrix_parameters(hidden_size) + vectors

    def scan_flops(self) -> float:
        """Count the recurrence's FLOPs per trained token, forward and backward.

        Each value of the state takes 18 FLOPs. The forward pass needs two each to decay it, to add to it and
        to read it. With the backward pass, the total is three times that. The chunked scan does more FLOPs
        than this, as matmuls.
        """
        return 18.0 * self.inner_size * self.state_size

    @property
    def title(self) -> str:
        """The mixer's name in messages."""
        return "Mamba-2"

    def build(self, config: ModelConfig, layer: int, layout: "Layout") -> "nn.Module":
        """Build this rank's Mamba-2 module."""
        module: nn.Module = load_with_torch("mamba").Mamba(config.hidden_size, self, config.norm_eps, layout)
        return module

    @property
    def shared_heads(self) -> Mapping[str, int]:
        """The number of groups of heads that share b and c, under the key ``mamba``.

        If there are more tensor parallel ranks than groups, several ranks hold the same group.
        """
        return {"mamba": self.num_groups}

    def parameter_shards(self, config: ModelConfig, layer: int, tp: int) -> Iterator[ParameterShard]:
        """Yield the parameter shards that the first of ``tp`` tensor parallel ranks holds."""
        hidden_size = config.hidden_size
        ranks = RankOf(tp)
        bc_rows = group_part(self.num_groups, self.state_size, ranks).length
        num_heads = equal_part(self.num_heads, ranks, what="num_heads of Mamba").length
        inner_size = num_heads * self.head_dim
        yield ParameterShard(name="norm", shape=(inner_size,))
        for name in EXACT_IN_MAMBA:
            yield ParameterShard(name=name, shape=(num_heads,), is_exact=True)
        for name, rows in (
            ("z", inner_size),
            ("x", inner_size),
            ("b", bc_rows),
            ("c", bc_rows),
            ("dt", num_heads),
        ):
            yield from linear_shards(name, rows, hidden_size)
        for name, channels in (("conv_x", inner_size), ("conv_b", bc_rows), ("conv_c", bc_rows)):
            yield ParameterShard(name=f"{name}.weight", shape=(channels, 1, self.conv_size))
            yield ParameterShard(name=f"{name}.bias", shape=(channels,))
        yield from linear_shards("output", hidden_size, inner_size)

    def saved_bytes(self, config: ModelConfig, load: LocalMicrobatch) -> SavedBytes:
        """Count the activation bytes that Mamba-2 saves for the backward pass.

        Without the fused kernels, this includes the intermediate values of the scan.
        """
        tp = load.mesh.tp
        tokens = load.tokens
        # This rank's share of the sizes. ``bc_width`` is the width of b, and also of c.
        inner_size = self.inner_size // tp
        num_heads = self.num_heads // tp
        num_groups = group_part(self.num_groups, 1, RankOf(tp)).length
        bc_width = num_groups * self.state_size
        norm_spans_ranks = self.num_groups < tp
        projection_width = 2 * inner_size + 2 * bc_width + num_heads + config.hidden_size
        projection_bytes = tokens * projection_width * load.short
        state_bytes = load.batch * num_heads * self.head_dim * self.state_size * load.exact

        if load.is_fused:
            # The multiples of ``inner_size`` are x before and after its convolution, y, z, and the gated
            # values before and after their norm.
            num_inner_tensors = 6 if self.num_groups == tp else 7
            values_per_token = config.hidden_size + num_inner_tensors * inner_size + 4 * bc_width
            if norm_spans_ranks:  # such a norm keeps its inputs in float32
                values_per_token += inner_size * (load.exact - load.short) // load.short
            if load.short < load.exact:  # fla-core keeps Δ x, and B and C for every head
                values_per_token += inner_size + 2 * num_heads * self.state_size - 2 * bc_width
            bytes_per_token = values_per_token * load.short + 3 * num_heads * load.exact
            return SavedBytes(whole=tokens * bytes_per_token + state_bytes, products=projection_bytes)

        # Count the activations before and after the unfused scan.
        outside_scan_bytes = tokens * (config.hidden_size + 8 * inner_size + 4 * bc_width) * load.short
        outside_scan_bytes += tokens * num_heads * load.exact
        norm_value_bytes = load.exact if load.is_cpu or norm_spans_ranks else load.short
        outside_scan_bytes += tokens * inner_size * norm_value_bytes  # the norm's input

        # Count the scan itself, which pads each piece of the sequence to whole chunks.
        num_pieces = load.num_context_chunks
        num_chunks = num_pieces * -(-load.length // num_pieces // CHUNK)
        padded_tokens = load.batch * num_chunks * CHUNK
        scores_per_token = CHUNK * (3 * num_heads + num_groups)
        scan_values = padded_tokens * (scores_per_token + 4 * inner_size + 4 * bc_width + 4 * num_heads)
        scan_bytes = scan_values * load.exact + 2 * num_chunks * state_bytes
        scan_matmul_values = padded_tokens * (CHUNK * num_groups + 2 * inner_size)
        scan_matmul_values += num_chunks * state_bytes // load.exact
        return SavedBytes(
            whole=outside_scan_bytes + scan_bytes, products=projection_bytes + scan_matmul_values * load.exact
        )

    def forward_work(self, config: ModelConfig, layer: int, load: LocalMicrobatch) -> tuple[float, float]:
        """Return no FLOPs, and the number of values that a forward pass reads and writes.

        The scan's small matmuls are counted as the number of values that take the same time to move. The
        factors come from the step that tools.bench.gpu_step traces, and 16-bit dtypes are assumed to use
        fla-core.
        """
        if not load.is_fused:
            return 0.0, load.tokens * (20.0 * self.inner_size + 4 * 64 * self.num_heads) / load.mesh.tp
        per_head = 20.0 * self.head_dim + 0.3 * self.head_dim * self.state_size
        slowdown = 1 if load.short < load.exact else 2
        return 0.0, load.tokens * self.num_heads * per_head * slowdown / load.mesh.tp

    def inference_width(self, config: ModelConfig, value_bytes: int) -> int:
        """Count the values per token that inference holds for the scan."""
        return 20 * self.inner_size
