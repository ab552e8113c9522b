"""Base classes of token mixers, feed-forwards and norms. Imports no torch.

docs/reference/custom-models.md has an example.

A layer is a frozen dataclass of options whose ``build`` makes a torch module. Only ``build`` must be written.
Class variables state what the module supports, and the other methods have defaults that are measured on the
meta device. tokenmill's own mixers override all of these with formulas, so that their plans need no torch.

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

__all__ = ["FeedForward", "Layer", "Mixer", "Norm"]

ModelConfig: TypeAlias = Any
"""A ``TransformerConfig``, whose module imports this one."""
PassContext: TypeAlias = Any
"""A ``ForwardContext``, whose module does so too."""
_SHORT_LEN = 16
"""Positions at which costs per token are measured."""
_ABILITIES = {
    "tensor_parallel": ("tensor parallelism", "use tp=1"),
    "context_parallel": ("context parallelism", "--set jobs.JOB.config.parallel.cp=1"),
    "masks_documents": ("document masks", "--set jobs.JOB.config.mask_documents=false"),
}
"""Class variable -> its meaning, and the way to do without it."""


def load_with_torch(module: str) -> Any:
    """Import a module of ``tokenmill.models`` that imports torch, which takes seconds."""
    name = f"tokenmill.models.{module}"
    return sys.modules.get(name) or importlib.import_module(name)  # torch.compile cannot trace an import


@dataclass(frozen=True, kw_only=True)
class Layer:
    """A part of a block, whose module maps [B, S, H] to [B, S, H]."""

    tensor_parallel: ClassVar[bool] = False
    """``build`` divides the parameters among the ranks ``layout.tp``, with sequence parallelism too."""
    context_parallel: ClassVar[bool] = True
    """The module is right on the chunks of a sequence that a rank of ``layout.cp`` has."""

    @property
    def title(self) -> str:
        """Its name in messages."""
        return name_of(self)

    def build(self, config: ModelConfig, layer: int, layout: "Layout") -> "nn.Module":
        """Make this rank's module for the block ``layer``; its parameters have the same shapes in all."""
        raise NotImplementedError("a layer needs a method build(self, config, layer, layout)")

    def instantiate(self, config: ModelConfig, layer: int, layout: "Layout") -> "nn.Module":
        """Call ``build``, and add the checks and initial values that a custom module gets."""
        module: nn.Module = load_with_torch("layers.custom").instantiate(self, config, layer, layout)
        return module

    def check_layout(self, *, tp: int = 1, cp: int = 1) -> None:
        """Raise ConfigError if the layer cannot run on so many tensor and context parallel ranks."""
        if tp > 1:
            self.require("tensor_parallel")
        if cp > 1:
            self.require("context_parallel")

    def require(self, ability: str) -> None:
        """Raise ConfigError unless the class variable ``ability`` is true."""
        meaning, fix = _ABILITIES[ability]
        if not getattr(self, ability):
            raise ConfigError(
                f"{self.title} does not support {meaning}",
                where=source_of(type(self)),
                expected=f"a module that does, and `{ability} = True` in its class",
                fix=fix,
            )

    def parameter_shards(self, config: ModelConfig, layer: int, tp: int) -> Iterable[ParameterShard]:
        """Return the parameters of the first of ``tp`` ranks, named as in the module."""
        shards: Iterable[ParameterShard] = load_with_torch("layers.measure").list_shards(self, config, tp)
        return shards

    def count_parameters(self, config: ModelConfig, layer: int) -> int:
        """Count the parameters of the whole layer."""
        return sum(shard.size for shard in self.parameter_shards(config, layer, 1))

    def count_active(self, config: ModelConfig, layer: int) -> int:
        """Count the weights of matrices that multiply each token."""
        matrices = sum(each.size for each in self.parameter_shards(config, layer, 1) if len(each.shape) > 1)
        return min(matrices, self._measure(config).flops // (2 * _SHORT_LEN))

    def other_flops(self, config: ModelConfig, layer: int, seq_len: int) -> float:
        """Count the FLOPs per trained token, forward and backward, beyond six for each active weight."""
        length = max(seq_len, 1)
        forward = self._measure(config, seq_len=length).flops / length
        return max(0.0, 3 * forward - 6 * self.count_active(config, layer))

    def saved_bytes(self, config: ModelConfig, load: LocalMicrobatch) -> SavedBytes:
        """Count what a microbatch saves for the backward pass."""
        tokens = load.stream if isinstance(self, Norm) else load.tokens
        found = self._measure(config, load.batch, tokens // load.batch, load.short)
        # Tensor parallel ranks each save the whole input, and are assumed to divide the rest.
        parts = 1 if isinstance(self, Norm) else load.mesh.tp
        hidden = tokens * config.hidden_size * load.short
        whole, products = (
            min(each, hidden) + max(0, each - hidden) // parts for each in (found.saved, found.products)
        )
        return SavedBytes(whole=whole, products=products)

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
        found: ForwardCosts = measure(self, config, batch, seq_len, value_bytes)
        return found


@dataclass(frozen=True, kw_only=True)
class FeedForward(Layer):
    """A layer in the place of the MLP; it treats each token by itself."""


@dataclass(frozen=True, kw_only=True)
class Norm(Layer):
    """A norm of the residual stream; it treats each token by itself. The last has ``layer=num_layers``."""


@dataclass(frozen=True, kw_only=True)
class Mixer(Layer):
    """A causal layer in the place of attention."""

    context_parallel: ClassVar[bool] = False
    masks_documents: ClassVar[bool] = False
    """``forward`` takes ``positions``: [B, S], each token's in its document. Nothing passes a position 0."""
    keeps_state: ClassVar[bool] = False
    """``forward`` takes ``state``, a dict that is empty at the start of a sequence, and puts new tensors
    [B, …] into it for the next call. Otherwise decoding runs the module over the whole sequence again."""
    is_quantisable: ClassVar[bool] = False
    """All its large matrices are ``ColumnLinear`` or ``RowLinear``, and may be quantised."""
    module_name: ClassVar[str] = "mixer"
    """Its name in a block, and so in checkpoints."""
    pre_norm_name: ClassVar[str] = "attention_norm"
    """The name of the norm before it."""
    lora_layers: ClassVar[tuple[str, ...]] = ()
    """The layers of its model that get LoRA adapters by default; empty: all."""
    refused_by_peft: ClassVar[Mapping[str, str]] = {}
    """Its layers on which PEFT refuses an adapter -> their published names."""

    def mix(self, module: "nn.Module", x_bsh: "Tensor", call: PassContext, layer: int) -> "Tensor":
        """Run the module in a forward pass, with the documents or the cached sequences of that pass."""
        mixed: Tensor = load_with_torch("layers.custom").mix(self, module, x_bsh, call, layer)
        return mixed

    @property
    def min_chunk_len(self) -> int:
        """Fewest consecutive tokens that a context parallel rank must have."""
        return 1

    @property
    def shared_heads(self) -> Mapping[str, int]:
        """Name of a group in ``Placement.sums`` -> number of heads, which ranks share if they are fewer."""
        return {}

    def state_values(self, config: ModelConfig, seq_len: int) -> int:
        """Count the values that decoding keeps for a sequence of up to ``seq_len`` tokens."""
        if not self.keeps_state:
            return int(seq_len * config.hidden_size)
        return int(load_with_torch("layers.measure").count_state(self, config, max(seq_len, 1)))

    def gradient_bytes(self, config: ModelConfig, load: LocalMicrobatch) -> int:
        """Count the temporaries of the backward pass, if they exceed three of the widest activations."""
        return 0

    def forward_work(self, config: ModelConfig, layer: int, load: LocalMicrobatch) -> tuple[float, float]:
        """Return a rank's FLOPs beside those of matrices, and the values that it reads and writes."""
        flops = self.other_flops(config, layer, load.seq_len) / 3 * load.tokens / load.mesh.tp
        return flops, self.saved_bytes(config, load).whole / load.short

    def context_bytes(self, config: ModelConfig, load: LocalMicrobatch) -> float:
        """Count the bytes that a context parallel rank sends for both passes of a microbatch."""
        return 0.0


@dataclass(frozen=True, kw_only=True)
class BuiltInMixer(Mixer):
    """A mixer of tokenmill, which supports all layouts and has tests in the place of checks at run time."""

    tensor_parallel: ClassVar[bool] = True
    context_parallel: ClassVar[bool] = True
    masks_documents: ClassVar[bool] = True
    keeps_state: ClassVar[bool] = True

    def instantiate(self, config: ModelConfig, layer: int, layout: "Layout") -> "nn.Module":
        """Call ``build``."""
        return self.build(config, layer, layout)

    def mix(self, module: "nn.Module", x_bsh: "Tensor", call: PassContext, layer: int) -> "Tensor":
        """Give the module all cached sequences at once, which lets it batch their decoding."""
        mixed: Tensor = module(x_bsh, call.sequences(layer, x_bsh.shape[1]), call.document_positions)
        return mixed
