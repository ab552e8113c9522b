"""The configs of mixture-of-experts layers and of latent attention, which ``TransformerConfig`` holds.

This module does not import torch, so that planning can use it.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Literal

from tokenmill.config.values import added, check_range
from tokenmill.errors import ConfigError


@dataclass(frozen=True, kw_only=True)
class ExpertsConfig:
    """Options of the mixture-of-experts layers. Invalid values raise ConfigError."""

    num_experts: int
    """Number of experts in each layer, E."""
    num_active: int
    """Number of experts that each token is routed to, k."""
    intermediate_size: int
    """Hidden width of each expert's MLP."""
    shared_intermediate_size: int = 0
    """Hidden width of the shared expert, which processes every token. 0 means no shared expert."""
    score: Literal["softmax", "sigmoid"] = "softmax"
    """Function that turns router logits into gates."""
    normalise_gates: bool = True
    """Whether each token's gates are normalised to sum to one."""
    gate_scale: float = 1.0
    """Factor by which all gates are multiplied."""
    bias_rate: float = 0.0
    """Amount by which the load-balancing bias changes in each step.

    The bias affects the choice of experts, but not the gates.
    """
    balance_loss: float = 0.0
    """Weight of the per-sequence load-balancing loss, per token."""
    z_loss: float = 0.0
    """Weight of the router's z-loss, the squared log-sum-exp of a token's router logits."""
    num_groups: int = 1
    """Number of groups of consecutive experts, as in DeepSeek-V3 (arXiv:2412.19437, section 2.1.2)."""
    num_active_groups: int = 1
    """Number of groups from which a token's experts are chosen.

    Groups are ranked by the summed scores of their two best experts.
    """
    has_biases: bool = False
    """Whether the router and the experts have biases, as in gpt-oss."""
    swiglu_limit: float = 0.0
    """The limit l of gpt-oss's clamped activation. 0 means plain SwiGLU.

    The activation is g σ(1.702 g) (u + 1), with the gate g clamped to at most l and the value u to ±l.
    """
    activation: Literal["silu", "gelu_tanh"] = added("silu")
    """Activation of the routed experts."""
    has_gate_scales: bool = added(False)
    """Whether each expert has a learned factor for its gates, as in Gemma 4."""
    capacity_factor: float | None = None
    """Maximum tokens of a sequence that an expert accepts, as a multiple of an even share.

    Later tokens are dropped. None means no limit.
    """
    has_shared_gate: bool = added(False)
    """Whether the shared expert's output is multiplied by a learned sigmoid gate, as in Qwen3.5."""
    published_losses: Mapping[str, float] | None = added(None, compare=False)
    """The weights of the router's losses in the model's original config.json, by their keys there.

    Continued pretraining converts them to ``balance_loss`` and ``z_loss``. An export writes them back.
    """

    def __post_init__(self) -> None:
        check_range(self, "num_experts", "num_active", "intermediate_size", at_least=1)
        check_range(self, "num_groups", "num_active_groups", at_least=1)
        check_range(self, "shared_intermediate_size", at_least=0)
        check_range(self, "bias_rate", "balance_loss", "z_loss", "swiglu_limit", at_least=0)
        if self.activation not in ("silu", "gelu_tanh"):
            raise ConfigError(
                "unknown value of activation",
                where="activation",
                expected="silu, gelu_tanh",
                got=self.activation,
            )
        if self.num_active > self.num_experts:
            raise ConfigError(
                "a token would be routed to more experts than there are",
                where="num_active",
                expected=f"at most num_experts={self.num_experts}",
                got=str(self.num_active),
            )
        if self.num_experts % self.num_groups or self.num_active_groups > self.num_groups:
            raise ConfigError(
                "invalid expert groups",
                where="num_groups",
                expected=f"a divisor of num_experts={self.num_experts}, and num_active_groups at most that",
                got=f"num_groups {self.num_groups}, num_active_groups {self.num_active_groups}",
            )
        if self.has_shared_gate and not self.shared_intermediate_size:
            raise ConfigError(
                "has_shared_gate is set, but the layer has no shared expert",
                where="has_shared_gate",
                expected="false, or a positive shared_intermediate_size",
                got="true",
            )
        check_range(self, "capacity_factor", above=0)

    def num_parameters(self, hidden_size: int) -> int:
        """Return the number of parameters of one mixture-of-experts layer."""
        total_width = self.num_experts * self.intermediate_size + self.shared_intermediate_size
        # An expert has three matrices (gate, up and down), and each router score has one weight vector.
        count = hidden_size * (3 * total_width + self._num_scores())
        if self.has_biases:
            count += self.num_experts * (2 * self.intermediate_size + hidden_size + 1)
        if self.has_gate_scales:
            count += self.num_experts
        return count

    def num_active_parameters(self, hidden_size: int) -> int:
        """Return the number of one layer's matrix parameters that each token is multiplied by."""
        active_width = self.num_active * self.intermediate_size + self.shared_intermediate_size
        return hidden_size * (3 * active_width + self._num_scores())

    def _num_scores(self) -> int:
        """Return the number of scores per token: one for each expert, and one for a shared gate."""
        return self.num_experts + 1 if self.has_shared_gate else self.num_experts


@dataclass(frozen=True, kw_only=True)
class LatentConfig:
    """Sizes of multi-head latent attention; invalid ones raise ConfigError."""

    rank: int
    """Width of the latent vector of keys and values."""
    value_dim: int
    """Width of a head's values."""
    query_rank: int = 0
    """Width of the latent vector of queries. 0 means that they are projected from the residual stream."""

    def __post_init__(self) -> None:
        check_range(self, "rank", "value_dim", at_least=1)
        check_range(self, "query_rank", at_least=0)

    def num_matrix_parameters(self, hidden_size: int, num_heads: int, *, own: int, turning: int) -> int:
        """Return the number of parameters in the matrices of one latent attention layer.

        Each head has ``own`` dims without RoPE, and ``turning`` dims with RoPE.
        """
        query_width = num_heads * (own + turning)
        query_parameters = (
            self.query_rank * (hidden_size + query_width) if self.query_rank else hidden_size * query_width
        )
        kv_parameters = hidden_size * (self.rank + turning) + self.rank * num_heads * (own + self.value_dim)
        return query_parameters + kv_parameters + num_heads * self.value_dim * hidden_size
