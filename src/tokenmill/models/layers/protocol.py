"""The base classes of token mixers, feed-forwards and norms, which custom layers derive from.

A layer is a frozen dataclass of options, whose ``build`` method makes a torch module. A custom layer needs to
implement only ``build``, and docs/reference/custom-models.md has an example. Class variables declare what the
module supports.

The planner calls the other methods to estimate parameters, memory and FLOPs. By default, they measure the
module on the meta device. The built-in mixers override them with formulas, so that planning needs no torch,
which this module does not import either.

Shape letters: B batch, S positions, H hidden_size.
"""

import importlib
import sys
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, ClassVar, TypeAlias

from tokenmill.config.custom import name_of, source_of
from tokenmill.errors import ConfigError
from tokenmill.models.layers.sizes import ForwardCosts, LocalMicrobatch, ParameterShard, SavedBytes

if TYPE_CHECKING:
    from torch import Tensor, nn

    from tokenmill.parallel.layout import Layout


ModelConfig: TypeAlias = Any
"""A ``TransformerConfig``. Importing that class here would create an import cycle."""
PassContext: TypeAlias = Any
"""A ``ForwardContext``. Importing that class here would create an import cycle."""
_SHORT_LEN = 16
"""The sequence length at which costs per token are measured."""
_ABILITIES = {
    "tensor_parallel": ("tensor parallelism", "use tp=1"),
    "context_parallel": ("context parallelism", "--set jobs.JOB.config.parallel.cp=1"),
    "masks_documents": ("document masks", "--set jobs.JOB.config.mask_documents=false"),
}
"""For each class variable that declares a feature, the feature's name and how to run without it."""


def load_with_torch(module: str) -> Any:
    """Import a module of ``tokenmill.models`` on demand, because it imports torch, which takes seconds."""
    name = f"tokenmill.models.{module}"
    return sys.modules.get(name) or importlib.import_module(name)  # torch.compile cannot trace an import


@dataclass(frozen=True, kw_only=True)
class Layer:
    """A part of a transformer block, whose torch module maps [B, S, H] to [B, S, H]."""

    tensor_parallel: ClassVar[bool] = False
    """Whether ``build`` shards the parameters over ``layout.tp``, and supports sequence parallelism."""
    context_parallel: ClassVar[bool] = True
    """Whether the module is correct when each rank of ``layout.cp`` has only some chunks of a sequence."""

    @property
    def title(self) -> str:
        """The layer's name in messages."""
        return name_of(self)

    def build(self, config: ModelConfig, layer: int, layout: "Layout") -> "nn.Module":
        """Build this rank's torch module for the block with the index ``layer``.

        The parameters must have the same shapes in all blocks.
        """
        raise NotImplementedError("a layer needs a method build(self, config, layer, layout)")

    def instantiate(self, config: ModelConfig, layer: int, layout: "Layout") -> "nn.Module":
        """Call ``build``, and add the checks and initial values that a custom module gets."""
        module: nn.Module = load_with_torch("layers.custom").instantiate(self, config, layer, layout)
        return module

    def check_layout(self, *, tp: int = 1, cp: int = 1) -> None:
        """Raise ConfigError if the layer cannot run with these tensor and context parallel sizes."""
        if tp > 1:
            self.require("tensor_parallel")
        if cp > 1:
            self.require("context_parallel")

    def require(self, ability: str) -> None:
        """Raise ConfigError unless the class variable ``ability`` is true."""
        feature, fix = _ABILITIES[ability]
        if not getattr(self, ability):
            raise ConfigError(
                f"{self.title} does not support {feature}",
                where=source_of(type(self)),
                expected=f"a module that supports it, and `{ability} = True` in the layer's class",
                fix=fix,
            )

    def parameter_shards(self, config: ModelConfig, layer: int, tp: int) -> Iterable[ParameterShard]:
        """Return the first of ``tp`` tensor parallel ranks' parameter shards, named as in the module."""
        shards: Iterable[ParameterShard] = load_with_torch("layers.measure").list_shards(self, config, tp)
        return shards

    def count_parameters(self, config: ModelConfig, layer: int) -> int:
        """Count the parameters of the unsharded layer."""
        return sum(shard.size for shard in self.parameter_shards(config, layer, 1))

    def count_active(self, config: ModelConfig, layer: int) -> int:
        """Count the weights of matrices that multiply each token."""
        shards = self.parameter_shards(config, layer, 1)
        num_matrix_weights = sum(shard.size for shard in shards if len(shard.shape) > 1)
        # An active weight takes two FLOPs per token, so the measured FLOPs limit their number.
        return min(num_matrix_weights, self._measure(config).flops // (2 * _SHORT_LEN))

    def other_flops(self, config: ModelConfig, layer: int, seq_len: int) -> float:
        """Count the FLOPs per trained token, forward and backward, in excess of six per active weight."""
        length = max(seq_len, 1)
        forward_flops = self._measure(config, seq_len=length).flops / length
        return max(0.0, 3 * forward_flops - 6 * self.count_active(config, layer))

    def saved_bytes(self, config: ModelConfig, load: LocalMicrobatch) -> SavedBytes:
        """Count the activation bytes that a microbatch saves for the backward pass."""
        is_norm = isinstance(self, Norm)
        tokens = load.stream if is_norm else load.tokens
        costs = self._measure(config, load.batch, tokens // load.batch, load.short)
        # Each tensor parallel rank saves the whole input. The other activations are assumed to be sharded.
        num_shards = 1 if is_norm else load.mesh.tp
        input_bytes = tokens * config.hidden_size * load.short

        def on_one_rank(num_bytes: int) -> int:
            return int(min(num_bytes, input_bytes) + max(0, num_bytes - input_bytes) // num_shards)

        return SavedBytes(whole=on_one_rank(costs.saved), products=on_one_rank(costs.products))

    def activation_width(self, config: ModelConfig) -> int:
        """Count the values per token of the widest activation."""
        return self._measure(config).largest // _SHORT_LEN

    def inference_width(self, config: ModelConfig, value_bytes: int) -> int:
        """Count the values per token, of ``value_bytes`` each, that a pass without gradients holds."""
        return 3 * self.activation_width(config)

    def _measure(
        self, config: ModelConfig, batch: int = 1, seq_len: int = _SHORT_LEN, value_bytes: int = 4
    ) -> ForwardCosts:
        measure = load_with_torch("layers.measure").measure
        costs: ForwardCosts = measure(self, config, batch, seq_len, value_bytes)
        return costs


@dataclass(frozen=True, kw_only=True)
class FeedForward(Layer):
    """A layer that replaces the MLP. It must treat each token independently."""


@dataclass(frozen=True, kw_only=True)
class Norm(Layer):
    """A norm of the residual stream. It must treat each token independently.

    The model's final norm is built with ``layer=num_layers``.
    """


@dataclass(frozen=True, kw_only=True)
class Mixer(Layer):
    """A causal layer that replaces attention."""

    context_parallel: ClassVar[bool] = False
    masks_documents: ClassVar[bool] = False
    """Whether ``forward`` takes ``positions`` [B, S], the position of each token in its document.

    No information may flow into a token at position 0, or past it, from earlier tokens.
    """
    keeps_state: ClassVar[bool] = False
    """Whether ``forward`` takes ``state``, a dict in which it stores new tensors [B, …] for the next call.

    The dict is empty at the start of a sequence. Without a state, decoding runs the module over the whole
    sequence again.
    """
    is_quantisable: ClassVar[bool] = False
    """Whether all large matrices are ``ColumnLinear`` or ``RowLinear``, and so may be quantised."""
    module_name: ClassVar[str] = "mixer"
    """The module's name within a block, and so in checkpoints."""
    pre_norm_name: ClassVar[str] = "attention_norm"
    """The name of the norm before the mixer."""
    lora_layers: ClassVar[tuple[str, ...]] = ()
    """The model's linear layers that get LoRA adapters by default. Empty means all of them."""
    refused_by_peft: ClassVar[Mapping[str, str]] = {}
    """The mixer's linear layers on which PEFT refuses an adapter, each with its published name."""

    def mix(self, module: "nn.Module", x_bsh: "Tensor", call: PassContext, layer: int) -> "Tensor":
        """Run the module in a forward pass, with the documents or the cached sequences of that pass."""
        mixed: Tensor = load_with_torch("layers.custom").mix(self, module, x_bsh, call, layer)
        return mixed

    @property
    def min_chunk_len(self) -> int:
        """The minimum number of consecutive tokens that a context parallel rank must have."""
        return 1

    @property
    def shared_heads(self) -> Mapping[str, int]:
        """The number of heads in each group of parameters that tensor parallel ranks may share.

        The keys are the group names in ``Placement.sums``. Ranks share a head if there are more ranks than
        heads.
        """
        return {}

    def state_values(self, config: ModelConfig, seq_len: int) -> int:
        """Count the values that decoding keeps for a sequence of up to ``seq_len`` tokens."""
        if not self.keeps_state:
            return int(seq_len * config.hidden_size)
        return int(load_with_torch("layers.measure").count_state(self, config, max(seq_len, 1)))

    def gradient_bytes(self, config: ModelConfig, load: LocalMicrobatch) -> int:
        """Count the temporary bytes that the mixer's backward pass needs.

        The default is 0, which suits a mixer that needs no more than three times its widest activation.
        """
        return 0

    def forward_work(self, config: ModelConfig, layer: int, load: LocalMicrobatch) -> tuple[float, float]:
        """Return a rank's forward FLOPs outside the weight matmuls, and the values that it moves."""
        flops = self.other_flops(config, layer, load.seq_len) / 3 * load.tokens / load.mesh.tp
        return flops, self.saved_bytes(config, load).whole / load.short

    def context_bytes(self, config: ModelConfig, load: LocalMicrobatch) -> float:
        """Count the bytes that a context parallel rank sends for both passes of a microbatch."""
        return 0.0


@dataclass(frozen=True, kw_only=True)
class BuiltInMixer(Mixer):
    """A mixer that ships with tokenmill. It supports all layouts, and skips custom layers' checks."""

    tensor_parallel: ClassVar[bool] = True
    context_parallel: ClassVar[bool] = True
    masks_documents: ClassVar[bool] = True
    keeps_state: ClassVar[bool] = True

    def instantiate(self, config: ModelConfig, layer: int, layout: "Layout") -> "nn.Module":
        """Build the module, without the checks that a custom module gets."""
        return self.build(config, layer, layout)

    def mix(self, module: "nn.Module", x_bsh: "Tensor", call: PassContext, layer: int) -> "Tensor":
        """Give the module all cached sequences at once, which lets it batch their decoding."""
        mixed: Tensor = module(x_bsh, call.sequences(layer, x_bsh.shape[1]), call.document_positions)
        return mixed
