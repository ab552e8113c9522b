"""The two kinds of whole model, as a config names them and as plans see them. Imports no torch.

To the planner, a block of a whole model is a ``Mixer`` without norms and without an MLP, whose costs come
from a trace. To engines and to packing, a model that does not take tokenmill's attention is a recurrent one.
"""

import functools
import inspect
import json
import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, ClassVar

from tokenmill.config.custom import name_of, source_of
from tokenmill.errors import ConfigError
from tokenmill.models.layers.protocol import Mixer, ModelConfig, load_with_torch
from tokenmill.models.layers.sizes import ForwardCosts, LocalMicrobatch, ParameterShard

if TYPE_CHECKING:
    from torch import nn

__all__: list[str] = []

REMOTE_PACKAGE = "transformers_modules"
"""The package below which remote code is imported, as in transformers."""
_AXES = {"tp": "tensor", "pp": "pipeline", "cp": "context", "ep": "expert"}


@dataclass(frozen=True, kw_only=True)
class WholeKind(Mixer):
    """The description of a whole model."""

    keeps_state: ClassVar[bool] = True

    @property
    def takes_attention(self) -> bool:
        """Whether tokens meet only in tokenmill's attention, which allows packing and the paged KV cache."""
        raise NotImplementedError

    def build_whole(self, config: ModelConfig) -> "nn.Module":
        """Build the module; its parameters are on the meta device, and its constants have their values."""
        raise NotImplementedError

    def check_layout(self, *, tp: int = 1, cp: int = 1, pp: int = 1, ep: int = 1) -> None:
        """Raise ConfigError for any parallelism but data parallelism."""
        for axis, size in {"tp": tp, "pp": pp, "cp": cp, "ep": ep}.items():
            if size > 1:
                raise ConfigError(
                    f"{self.title} does not support {_AXES[axis]} parallelism",
                    where=axis,
                    expected="1",
                    got=str(size),
                    fix=f"use {axis}=1; a training can shard the model over its ranks with "
                    "--set jobs.JOB.config.parallel.sharding=parameters",
                )

    def require(self, ability: str) -> None:
        """Raise ConfigError; only a model that does not take tokenmill's attention is asked."""
        raise ConfigError(
            f"{self.title} does not support document masks",
            where="mask_documents",
            expected="a model whose tokens meet only in tokenmill's attention",
            fix="--set jobs.JOB.config.mask_documents=false",
        )

    def state_values(self, config: ModelConfig, seq_len: int) -> int:
        """Count a block's share of the part of a sequence's state that does not grow."""
        fixed, _ = load_with_torch("whole.trace").count_state(config)
        return -(-int(fixed) // int(config.num_layers))


@dataclass(frozen=True, kw_only=True)
class OwnModule(WholeKind):
    """A custom subclass of ``nn.Module``, with the arguments of its constructor."""

    cls: type[Any]
    options: str
    """As JSON, which is hashable."""

    @property
    def title(self) -> str:
        """The dotted name of the class."""
        return name_of(self.cls)

    @property
    def takes_attention(self) -> bool:
        """Whether its ``forward`` has the argument ``attend``."""
        return "attend" in arguments_of(self.cls)

    @property
    def source(self) -> str:
        """The file and the line of the class."""
        return source_of(self.cls)

    def build_whole(self, config: ModelConfig) -> "nn.Module":
        """Call the constructor, and check that the module has what a whole model needs."""
        module: nn.Module = load_with_torch("whole.own").build_on_meta(self, config)
        return module


@dataclass(frozen=True, kw_only=True)
class TransformersModel(WholeKind):
    """A model that the library transformers runs. An import writes these values."""

    config: str
    """The content of its ``config.json``."""
    version: str = ""
    """The release of transformers that imported it."""
    vocab_size: int = 0
    """The rows of its output layer before any tokens were added."""
    is_tied: bool = False
    """Whether it was published with the embedding as its output layer."""
    names: str = ""
    """A digest of the names of its tensors, which a later release of transformers may change."""
    blocks: tuple[str, ...] = ()
    """The lists of modules whose members are its blocks."""
    unused: tuple[str, ...] = ()
    """Its parts that text does not reach, such as encoders of images. They are kept, and never trained."""
    attention: bool = False
    """Whether it gives the same results with tokenmill's attention, packing and KV cache."""
    cache: str = ""
    """Without these, how it decodes rightly from a cache of its own. counts: the cache gives the position;
    takes_positions: the model must be given it; empty: it reads the whole text for each token."""
    code: str = ""
    """Its remote code, as a JSON object from file names to their text."""

    def __post_init__(self) -> None:
        for name in ("blocks", "unused"):
            object.__setattr__(self, name, tuple(getattr(self, name)))

    @property
    def model_type(self) -> str:
        """The ``model_type`` of its ``config.json``."""
        return _read_model_type(self.config)

    @property
    def title(self) -> str:
        """Its name in messages."""
        return f"{self.model_type}, which runs through transformers,"

    @property
    def takes_attention(self) -> bool:
        """Whether the import found that tokenmill's attention can stand in for its own."""
        return self.attention

    def describe(self) -> str:
        """Return the message that reports how the model runs."""
        decoding = "sequences are not packed, and decode one at a time"
        if self.attention:
            decoding = "it takes tokenmill's attention"
        elif not self.cache:
            decoding += " without a cache"
        return (
            f"{self.model_type} runs through transformers {self.version}; {decoding} "
            "(docs/reference/custom-models.md)"
        )

    def build_whole(self, config: ModelConfig) -> "nn.Module":
        """Let transformers build it."""
        module: nn.Module = load_with_torch("whole.published").TransformersModule(config, self)
        return module


@dataclass(frozen=True, kw_only=True)
class TracedBlock(Mixer):
    """A block of a whole model, for plans."""

    layer: int | None
    """None: for each cost the block that has the most of it."""

    def parameter_shards(self, config: ModelConfig, layer: int, tp: int) -> tuple[ParameterShard, ...]:
        """Return the parameters of the block."""
        shards: tuple[ParameterShard, ...] = load_with_torch("whole.trace").list_shapes(config).blocks[layer]
        return shards

    def check_layout(self, *, tp: int = 1, cp: int = 1) -> None:
        """Accept any layout; ``WholeKind.check_layout`` has the rule."""

    def count_active(self, config: ModelConfig, layer: int) -> int:
        """Count the weights that multiply each token; those of a block that is called twice count twice."""
        return int(load_with_torch("whole.trace").count_active(config, layer))

    def gradient_bytes(self, config: ModelConfig, load: LocalMicrobatch) -> int:
        """Count three of the largest activation, which may grow with the square of the length."""
        return 3 * load.short * self.measure_load(config, load).largest

    def measure_load(self, config: ModelConfig, load: LocalMicrobatch) -> ForwardCosts:
        """Return the costs of a microbatch."""
        return self._measure(config, load.batch, load.length, load.short)

    def _measure(
        self, config: ModelConfig, batch: int = 1, seq_len: int = 16, value_bytes: int = 4
    ) -> ForwardCosts:
        measure = load_with_torch("whole.trace").measure
        found: ForwardCosts = measure(config, self.layer, batch, seq_len, value_bytes)
        return found


OUTSIDE_BLOCKS = -1
"""Stands for a block in the costs of all that a model computes before, between and after its blocks."""


def remote_module(content: Mapping[str, Any]) -> str:
    """Return the name of the package that a model's remote code becomes, by which it is allowed."""
    return f"{REMOTE_PACKAGE}.{re.sub(r'[^0-9A-Za-z_]|^(?=[0-9])', '_', str(content.get('model_type')))}"


def arguments_of(cls: type[Any]) -> frozenset[str]:
    """Return the names of the arguments of a module's ``forward``."""
    return _list_arguments(cls.forward)


@functools.lru_cache(maxsize=64)
def _list_arguments(function: Callable[..., Any]) -> frozenset[str]:
    return frozenset(inspect.signature(function).parameters)


@functools.lru_cache(maxsize=64)
def _read_model_type(config: str) -> str:
    return str(json.loads(config).get("model_type"))
