"""The config of Gated DeltaNet, with its parameter shapes, memory and FLOPs for the planner.

The torch module is in ``models.delta_net``, and this module does not import torch. "The rule" is the gated
delta rule, the recurrence that updates each head's state. In the estimates, ``load.short`` is the bytes per
value in the compute dtype, and ``load.exact`` the bytes per value that stays in at least float32.
"""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, ClassVar

from tokenmill.config.values import check_range
from tokenmill.errors import ConfigError
from tokenmill.kernels import DELTA_CHUNK
from tokenmill.models.layers.protocol import ModelConfig, load_with_torch
from tokenmill.models.layers.recurrent import RecurrentMixer
from tokenmill.models.layers.sizes import (
    LocalMicrobatch,
    ParameterShard,
    SavedBytes,
    gated_bytes,
    linear_shards,
    norm_bytes,
)
from tokenmill.parallel.mesh import Mesh
from tokenmill.parallel.parts import DimSlice, RankOf, Ranks, equal_part, shared_part

if TYPE_CHECKING:
    from torch import nn

    from tokenmill.parallel.layout import Layout


EXACT_IN_DELTA_NET = ("a_log", "dt_bias")
"""Parameters that stay in at least float32."""


@dataclass(frozen=True, kw_only=True)
class DeltaNetConfig(RecurrentMixer):
    """The sizes of a Gated DeltaNet layer. Invalid sizes raise ConfigError."""

    module_name: ClassVar[str] = "delta_net"
    is_quantisable: ClassVar[bool] = True

    num_heads: int
    """Number of value heads, N. Each has its own recurrent state."""
    num_key_heads: int
    """Number of query and key heads, G. It must divide ``num_heads``."""
    key_dim: int = 128
    """Width of a query or key head, K."""
    value_dim: int = 128
    """Width of a value head, V."""
    conv_size: int = 4
    """Kernel size of the causal convolution."""

    def __post_init__(self) -> None:
        check_range(vars(self), above=0)
        if self.num_heads % self.num_key_heads:
            raise ConfigError(
                "Gated DeltaNet's number of value heads is not a multiple of its number of key heads",
                where="delta_net.num_key_heads",
                expected=f"a divisor of num_heads={self.num_heads}",
                got=str(self.num_key_heads),
            )

    @property
    def inner_size(self) -> int:
        """Width of all value heads."""
        return self.num_heads * self.value_dim

    @property
    def num_channels(self) -> int:
        """Width of queries, keys and values together."""
        return 2 * self.num_key_heads * self.key_dim + self.inner_size

    @property
    def num_state_values(self) -> int:
        """Number of values that a layer keeps per sequence: the state and the convolutions' last inputs."""
        return self.inner_size * self.key_dim + self.num_channels * self.conv_size

    def num_matrix_parameters(self, hidden_size: int) -> int:
        """Count a layer's parameters in the matrices that multiply each token."""
        return hidden_size * (self.num_channels + 2 * self.inner_size + 2 * self.num_heads)

    def num_parameters(self, hidden_size: int) -> int:
        """Count all parameters of one layer."""
        vectors = self.num_channels * self.conv_size + 2 * self.num_heads + self.value_dim
        return self.num_matrix_parameters(hidden_size) + vectors

    def scan_flops(self) -> float:
        """Count the recurrence's FLOPs per trained token, forward and backward.

        Each value of the state takes 21 FLOPs. The forward pass needs one to decay it, and two each to read
        it for the key, to add to it and to read it for the query. With the backward pass, the total is three
        times that.
        """
        return 21.0 * self.inner_size * self.key_dim

    @property
    def title(self) -> str:
        """The mixer's name in messages."""
        return "Gated DeltaNet"

    def build(self, config: ModelConfig, layer: int, layout: "Layout") -> "nn.Module":
        """Build this rank's Gated DeltaNet module."""
        make = load_with_torch("delta_net").GatedDeltaNet
        module: nn.Module = make(config.hidden_size, self, config.norm_eps, layout)
        return module

    @property
    def shared_heads(self) -> Mapping[str, int]:
        """The number of key heads, which tensor parallel ranks share if there are more ranks than heads."""
        return {"delta_net": self.num_key_heads}

    def parameter_shards(self, config: ModelConfig, layer: int, tp: int) -> Iterator[ParameterShard]:
        """Yield the parameter shards that the first of ``tp`` tensor parallel ranks holds."""
        width = config.hidden_size
        key_channels, value_channels, num_heads = (part.length for part in delta_net_parts(self, RankOf(tp)))
        for name in EXACT_IN_DELTA_NET:
            yield ParameterShard(name=name, shape=(num_heads,), is_exact=True)
        num_rows = {
            "query": key_channels,
            "key": key_channels,
            "value": value_channels,
            "z": value_channels,
            "a": num_heads,
            "b": num_heads,
        }
        for name, rows in num_rows.items():
            yield from linear_shards(name, rows, width)
        for name, channels in (
            ("conv_q", key_channels),
            ("conv_k", key_channels),
            ("conv_v", value_channels),
        ):
            yield ParameterShard(name=f"{name}.weight", shape=(channels, 1, self.conv_size))
        yield ParameterShard(name="norm.weight", shape=(self.value_dim,))
        yield from linear_shards("output", width, value_channels)

    def saved_bytes(self, config: ModelConfig, load: LocalMicrobatch) -> SavedBytes:
        """Count the activation bytes that Gated DeltaNet saves for the backward pass.

        These belong to its input, the convolutions, the delta rule's inputs, the norm and the gate.
        """
        tokens = load.tokens
        key_channels, value_channels, num_heads = (
            part.length for part in delta_net_parts(self, RankOf(load.mesh.tp))
        )
        conv_channels = 2 * key_channels + value_channels
        state_width = _rule_width(self, load.mesh)
        state_bytes = load.batch * num_heads * self.key_dim * state_width * load.exact
        total_bytes = tokens * (config.hidden_size + 3 * conv_channels) * load.short
        total_bytes += 4 * tokens * num_heads * load.exact + state_bytes
        # Fused convolutions save only their inputs. In 16 bits, fla-core also saves each chunk's inverse.
        if load.is_fused:
            inverse_width = num_heads * DELTA_CHUNK if load.short < load.exact else 0
            total_bytes += tokens * (inverse_width - conv_channels) * load.short
        # Context parallelism adds wider values, the reads of the initial state, and all chunks' affine maps.
        if load.mesh.cp > 1:
            total_bytes += tokens * num_heads * self.key_dim * (load.short + load.exact)
            total_bytes += 2 * load.mesh.cp * load.num_context_chunks * state_bytes

        # Count the results of the matmuls, in the projections and within the delta rule.
        chunk_length = min(DELTA_CHUNK, load.length // load.num_context_chunks)
        rule_values_per_head = 2 * chunk_length + 3 * state_width + self.key_dim * state_width // chunk_length
        projection_width = conv_channels + 2 * num_heads - value_channels + config.hidden_size
        matmul_bytes = tokens * projection_width * load.short
        matmul_bytes += tokens * num_heads * rule_values_per_head * load.exact

        norm = norm_bytes(self.value_dim, tokens * num_heads, load)
        gate = gated_bytes(value_channels, tokens, load)
        return SavedBytes(whole=total_bytes, products=matmul_bytes) + (norm + gate)

    def forward_work(self, config: ModelConfig, layer: int, load: LocalMicrobatch) -> tuple[float, float]:
        """Return no FLOPs, and the number of values that a forward pass reads and writes.

        The delta rule's small matmuls are counted as the number of values that take the same time to move. On
        a GPU, 16-bit dtypes are assumed to use fla-core, with factors from the step that tools.bench.gpu_step
        traces. Otherwise the rule is unfused, runs in float32, and is recomputed in the backward pass.
        """
        if load.is_fused and load.short < load.exact:
            rule = 0.45 * self.num_heads * self.key_dim * _rule_width(self, load.mesh)
            return 0.0, load.tokens * (4.0 * self.num_channels + 6.0 * self.inner_size + rule) / load.mesh.tp
        return 0.0, load.tokens * 6.0 * rule_values(self, load.mesh) * load.exact / load.short

    def gradient_bytes(self, config: ModelConfig, load: LocalMicrobatch) -> int:
        """Count the bytes that the delta rule recomputes in its backward pass."""
        return load.tokens * rule_values(self, load.mesh) * load.exact

    def context_bytes(self, config: ModelConfig, load: LocalMicrobatch) -> float:
        """Count the bytes of the chunks' affine state maps, which context parallel ranks all-gather."""
        maps = load.batch * self.num_heads / load.mesh.tp * self.key_dim * (self.key_dim + self.value_dim)
        return 2.0 * (load.mesh.cp - 1) * load.num_context_chunks * maps * load.exact

    def inference_width(self, config: ModelConfig, value_bytes: int) -> int:
        """Count the values per token that inference holds for the delta rule, which runs in float32."""
        return 3 * self.num_channels + 80 * self.num_heads * max(self.key_dim, self.value_dim) // value_bytes


def delta_net_parts(config: DeltaNetConfig, ranks: Ranks) -> tuple[DimSlice, DimSlice, DimSlice]:
    """Return a tensor parallel rank's slices of the key channels, value channels and value heads.

    Raises:
        ConfigError: the heads cannot be sharded over the ranks.
    """
    what = "delta_net.num_key_heads"
    keys = shared_part(config.num_key_heads, ranks, unit=config.key_dim, what=what, sums="delta_net")
    values, heads = (
        equal_part(config.num_heads, ranks, unit=unit, what="delta_net.num_heads")
        for unit in (config.value_dim, 1)
    )
    return keys, values, heads


def rule_values(net: DeltaNetConfig, mesh: Mesh) -> int:
    """Count the values per token that the backward pass of the chunked delta rule computes again."""
    width = _rule_width(net, mesh)
    values_per_head = 8 * net.key_dim + 5 * width + 6 * DELTA_CHUNK + 2 * net.key_dim * width // DELTA_CHUNK
    return net.num_heads // mesh.tp * values_per_head


def _rule_width(net: DeltaNetConfig, mesh: Mesh) -> int:
    """Count the columns of a head's state. Context parallelism adds columns for the initial state."""
    return net.value_dim + (net.key_dim if mesh.cp > 1 else 0)
