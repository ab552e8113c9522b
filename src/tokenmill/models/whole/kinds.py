"""The config classes of the two kinds of whole model: ``OwnModule`` and ``TransformersModel``.

A whole model is a custom ``nn.Module`` or a model that the transformers library runs, instead of a model
built from tokenmill's blocks. This module does not import torch.

The planner treats each block of a whole model as a ``Mixer`` without norms and without an MLP, whose costs
come from a trace (``TracedBlock``). Inference engines and packing treat a model that does not use tokenmill's
attention as a recurrent model.
"""

import functools
import inspect
import json
import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, ClassVar

from tokenmill.config.custom import name_of, source_of
from tokenmill.config.values import added
from tokenmill.errors import ConfigError
from tokenmill.models.layers.protocol import Mixer, ModelConfig, load_with_torch
from tokenmill.models.layers.sizes import ForwardCosts, LocalMicrobatch, ParameterShard

if TYPE_CHECKING:
    from torch import nn


REMOTE_PACKAGE = "transformers_modules"
"""The parent package of a model's remote code, named as in transformers."""
_AXES = {"tp": "tensor", "pp": "pipeline", "cp": "context", "ep": "expert"}


@dataclass(frozen=True, kw_only=True)
class WholeKind(Mixer):
    """The base class of ``OwnModule`` and ``TransformersModel``.

    Both describe a model that runs its own ``forward`` instead of being built from tokenmill's blocks.
    """

    keeps_state: ClassVar[bool] = True

    @property
    def takes_attention(self) -> bool:
        """Whether the model mixes tokens only through tokenmill's attention.

        Such a model can use packing and the paged KV cache.
        """
        raise NotImplementedError

    def build_whole(self, config: ModelConfig) -> "nn.Module":
        """Build the torch module, with its parameters on the meta device and real values in its constants."""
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
                    fix=f"use {axis}=1; for training, you can shard the model over the ranks with "
                    "--set jobs.JOB.config.parallel.sharding=parameters",
                )

    def require(self, ability: str) -> None:
        """Raise ConfigError because document masks are not supported.

        This is called only for a model that does not use tokenmill's attention.
        """
        raise ConfigError(
            f"{self.title} does not support document masks",
            where="mask_documents",
            expected="a model that mixes tokens only through tokenmill's attention",
            fix="--set jobs.JOB.config.mask_documents=false",
        )

    def state_values(self, config: ModelConfig, seq_len: int) -> int:
        """Count one block's share of the fixed-size state that decoding keeps for a sequence."""
        num_fixed_values, _ = load_with_torch("whole.trace").count_state(config)
        return -(-int(num_fixed_values) // int(config.num_layers))


@dataclass(frozen=True, kw_only=True)
class OwnModule(WholeKind):
    """A custom subclass of ``nn.Module``, with the arguments of its constructor."""

    cls: type[Any]
    options: str
    """The constructor's arguments as JSON text, so that the object is hashable."""

    @property
    def title(self) -> str:
        """The dotted name of the class."""
        return name_of(self.cls)

    @property
    def takes_attention(self) -> bool:
        """Whether the module's ``forward`` has the argument ``attend``."""
        return "attend" in arguments_of(self.cls)

    @property
    def source(self) -> str:
        """The file and the line of the class."""
        return source_of(self.cls)

    def build_whole(self, config: ModelConfig) -> "nn.Module":
        """Call the constructor, and check that the module has ``embed``, ``layers`` and ``head``."""
        module: nn.Module = load_with_torch("whole.own").build_on_meta(self, config)
        return module


@dataclass(frozen=True, kw_only=True)
class TransformersModel(WholeKind):
    """A model that the transformers library runs. Importing a model sets these values."""

    config: str
    """The content of the model's ``config.json``."""
    version: str = ""
    """The version of transformers with which the model was imported."""
    vocab_size: int = 0
    """The number of rows of the output layer before any tokens were added."""
    is_tied: bool = False
    """Whether the published model uses its embedding as the output layer."""
    names: str = ""
    """A digest of the model's tensor names, which a later version of transformers may change."""
    blocks: tuple[str, ...] = ()
    """The paths of the module lists that hold the model's blocks."""
    unused: tuple[str, ...] = ()
    """The modules that text does not reach, such as image encoders. They are kept, but never trained."""
    omits_unused: bool = added(False)
    """Whether the model is built without the tensors of those modules, which its checkpoint carries."""
    attention: bool = False
    """Whether the model gives the same results with tokenmill's attention, packing and KV cache."""
    cache: str = ""
    """The way the model decodes with its own cache, if it cannot use tokenmill's attention.

    With ``counts``, the cache tracks the position. With ``takes_positions``, the model must be given the
    positions. If empty, the model reads the whole sequence again for each token.
    """
    code: str = ""
    """The model's remote code, as a JSON object that maps file names to their text."""

    def __post_init__(self) -> None:
        for name in ("blocks", "unused"):
            object.__setattr__(self, name, tuple(getattr(self, name)))

    @property
    def model_type(self) -> str:
        """The ``model_type`` in the model's ``config.json``."""
        return _read_model_type(self.config)

    @property
    def encoders(self) -> tuple[str, ...]:
        """The names of the model's encoders for messages, such as "the vision encoder"."""
        kinds = [kind for kind in ("vision", "audio") if f'"{kind}_config": {{' in self.config]
        return tuple(f"the {kind} encoder" for kind in kinds)

    @property
    def title(self) -> str:
        """The model's name as the subject of a message."""
        return f"{self.model_type}, which runs through transformers,"

    @property
    def takes_attention(self) -> bool:
        """Whether the import found that tokenmill's attention can replace the model's own."""
        return self.attention

    def describe(self) -> str:
        """Return the message that reports how the model runs."""
        decoding = "sequences are not packed, and are decoded one at a time"
        if self.attention:
            decoding = "it uses tokenmill's attention"
        elif not self.cache:
            decoding += " without a cache"
        return (
            f"{self.model_type} runs through transformers {self.version}; {decoding} "
            "(docs/reference/custom-models.md)"
        )

    def build_whole(self, config: ModelConfig) -> "nn.Module":
        """Build the model with transformers."""
        module: nn.Module = load_with_torch("whole.published").TransformersModule(config, self)
        return module


@dataclass(frozen=True, kw_only=True)
class TracedBlock(Mixer):
    """One block of a custom ``nn.Module`` or of a model that transformers runs.

    The planner gets the block's costs from a trace of the model.
    """

    layer: int | None
    """The block's index. With None, each cost is the maximum over all blocks."""

    def parameter_shards(self, config: ModelConfig, layer: int, tp: int) -> tuple[ParameterShard, ...]:
        """Return the parameters of the block."""
        shards: tuple[ParameterShard, ...] = load_with_torch("whole.trace").list_shapes(config).blocks[layer]
        return shards

    def check_layout(self, *, tp: int = 1, cp: int = 1) -> None:
        """Accept any layout, because ``WholeKind.check_layout`` checks it for the whole model."""

    def count_active(self, config: ModelConfig, layer: int) -> int:
        """Count the weights that multiply each token. A block that is called twice counts twice."""
        return int(load_with_torch("whole.trace").count_active(config, layer))

    def gradient_bytes(self, config: ModelConfig, load: LocalMicrobatch) -> int:
        """Estimate the backward pass's temporary bytes as three times the largest activation.

        That activation may grow with the square of the sequence length.
        """
        return 3 * load.short * self.measure_load(config, load).largest

    def measure_load(self, config: ModelConfig, load: LocalMicrobatch) -> ForwardCosts:
        """Return the block's measured forward costs for one microbatch."""
        return self._measure(config, load.batch, load.length, load.short)

    def _measure(
        self, config: ModelConfig, batch: int = 1, seq_len: int = 16, value_bytes: int = 4
    ) -> ForwardCosts:
        measure = load_with_torch("whole.trace").measure
        costs: ForwardCosts = measure(config, self.layer, batch, seq_len, value_bytes)
        return costs


OUTSIDE_BLOCKS = -1
"""The block index for the costs of everything that a model computes outside its blocks."""


def remote_module(content: Mapping[str, Any]) -> str:
    """Return the module name by which a user allows a model's remote code."""
    # Turn the model type into an identifier: replace other characters, and prefix a leading digit, with "_".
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
