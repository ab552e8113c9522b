"""Build and call the torch modules of custom layers.

A model is built on the meta device, where the initial values that a constructor sets are lost. To recover
them, the whole layer is built once more on the CPU, from a seed that depends only on the run's seed and the
layer's name.

Shape letters: B batch, S positions, H hidden_size.
"""

import functools
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor, nn

from tokenmill.config.custom import blaming, source_of
from tokenmill.errors import ConfigError
from tokenmill.models.attention import ForwardContext
from tokenmill.models.layers.protocol import Layer, Mixer
from tokenmill.models.recurrent import RecurrentState
from tokenmill.models.transformer_config import TransformerConfig
from tokenmill.parallel.layout import Layout
from tokenmill.parallel.parts import Shape
from tokenmill.run_folder.files.checkpoint_index import STORED_DTYPES


def instantiate(kind: Layer, config: TransformerConfig, layer: int, layout: Layout) -> nn.Module:
    """Build a custom layer's module, with initialisers and a ``forward`` that checks its result.

    Raises:
        ConfigError: the layer does not support the layout, ``build`` fails, or a tensor cannot be sharded or
            stored in a checkpoint.
    """
    kind.check_layout(tp=layout.tp.size, cp=layout.cp.size)
    module = build_plain(kind, config, layer, layout)
    _check_tensors(kind, module)
    # Give each parameter an initialiser that reproduces its constructor's values, unless it already has one.
    for prefix, submodule in module.named_modules():
        if type(submodule).__module__.startswith("tokenmill."):  # tokenmill's constructors set no values
            continue
        initialisers = {
            name: _Constructed(kind, config, layer, f"{prefix}.{name}".lstrip("."))
            for name, _ in submodule.named_parameters(recurse=False)
        }
        vars(submodule)["draws"] = initialisers | getattr(submodule, "draws", {})
    # Record the values of the buffers, which the meta device has lost.
    if next(module.buffers(), None) is not None:
        # The seed is not the run's, because a buffer that is not stored must get the same values on every
        # load.
        on_cpu = build_on_cpu(kind, config, layer, layout, seed=layer)
        for submodule, source in zip(module.modules(), on_cpu.modules(), strict=True):
            vars(submodule)["buffer_values"] = dict(source.named_buffers(recurse=False))
    location = f"block {layer}" + (f" on rank {layout.everyone.rank}" if layout.everyone.size > 1 else "")
    module.forward = functools.partial(_checked_forward, kind, location, module.forward)
    return module


def build_plain(kind: Layer, config: TransformerConfig, layer: int, layout: Layout) -> nn.Module:
    """Return the module that the layer's ``build`` makes, or raise ConfigError if that fails."""
    with blaming(kind, f"building block {layer}", ConfigError):
        module: object = kind.build(config, layer, layout)
    if not isinstance(module, nn.Module):
        raise ConfigError(
            f"{kind.title}.build does not return a module",
            where=source_of(kind.build),
            expected="a torch.nn.Module",
            got=type(module).__name__,
        )
    return module


def _check_tensors(kind: Layer, module: nn.Module) -> None:
    """Refuse tensors that cannot be sharded over ranks, or that a checkpoint cannot store."""
    for name, value in module.state_dict(keep_vars=True).items():
        is_parameter = isinstance(value, nn.Parameter)
        if is_parameter and not value.dim():
            what = "a 0-dimensional parameter, which cannot be sharded over ranks"
            fix = "give it the shape [1], as in torch.full((1,), 0.5)"
        elif is_parameter and not value.requires_grad:
            what = "a parameter with requires_grad=False, which checkpoints would not save"
            fix = "make it a buffer with register_buffer, or freeze it in optimizer.rules"
        elif str(value.dtype).removeprefix("torch.") not in STORED_DTYPES:
            what = f"a tensor of {value.dtype}, which checkpoints cannot store"
            fix = "use float32 or int64" + ("" if is_parameter else ", or register it with persistent=False")
        else:
            continue
        raise ConfigError(f"{kind.title} has {what}", where=source_of(kind.build), got=name, fix=fix)


def build_on_cpu(
    kind: Layer, config: TransformerConfig, layer: int, layout: Layout, *, seed: int
) -> nn.Module:
    """Build a layer's module on the CPU, with the initial values that ``seed`` gives."""
    with torch.random.fork_rng(devices=[]), torch.device("cpu"):
        torch.default_generator.manual_seed(seed)
        return build_plain(kind, config, layer, layout)


@functools.lru_cache(maxsize=1)  # the parameters of a layer are initialised one after another
def _whole_module(kind: Layer, config: TransformerConfig, layer: int, seed: int) -> nn.Module:
    """Build a layer's module on the CPU without sharding, as the source of its initial values."""
    return build_on_cpu(kind, config, layer, Layout.alone(), seed=seed)


@dataclass(frozen=True)
class _Constructed:
    """Initialiser that gives a parameter the values of its module's constructor."""

    kind: Layer
    config: TransformerConfig
    layer: int
    name_in_layer: str
    """The parameter's name within the layer.

    ``draw_box`` removes it from the full name, so that all parameters of a layer get the same seed.
    """

    def __call__(self, shape: Shape, generator: torch.Generator) -> Tensor:
        whole = _whole_module(self.kind, self.config, self.layer, generator.initial_seed())
        return whole.get_parameter(self.name_in_layer).detach()


def _checked_forward(
    kind: Layer, location: str, forward: Callable[..., Any], x: Tensor, **options: Any
) -> Tensor:
    """Call a custom ``forward``, attribute its errors to the layer, and check the shape and dtype."""
    try:
        result = forward(x, **options)
    except Exception as error:
        # torch raises this error to end an activation recomputation early, so it must pass unchanged.
        if type(error).__name__ == "_StopRecomputationError":
            raise
        with blaming(kind, f"{location}, forward at {source_of(forward)}"):
            raise
    if not isinstance(result, Tensor) or (result.shape, result.dtype) != (x.shape, x.dtype):
        raise ConfigError(
            f"{kind.title} returns a wrong shape or dtype",
            where=f"{source_of(forward)}, {location}",
            expected=f"{_describe(x)}, like its input",
            got=_describe(result),
        )
    return result


def _describe(value: object) -> str:
    return f"{list(value.shape)} {value.dtype}" if isinstance(value, Tensor) else f"a {type(value).__name__}"


def mix(kind: Mixer, module: nn.Module, x_bsh: Tensor, call: ForwardContext, layer: int) -> Tensor:
    """Run a mixer's module on whole sequences, on packed documents, or on pieces of cached sequences."""
    mixed_bsh: Tensor
    if sequences := call.sequences(layer, x_bsh.shape[1]):
        pieces = torch.split(x_bsh, [length for length, _ in sequences], dim=1)
        pairs = zip(pieces, sequences, strict=True)
        return torch.cat([_continue(kind, module, piece, state) for piece, (_, state) in pairs], dim=1)
    if call.document_positions is None:
        mixed_bsh = module(x_bsh)
    else:
        kind.require("masks_documents")
        mixed_bsh = module(x_bsh, positions=call.document_positions.expand(len(x_bsh), -1))
    return mixed_bsh


def _continue(kind: Mixer, module: nn.Module, x_bsh: Tensor, state: RecurrentState) -> Tensor:
    """Run a mixer on the next piece of a cached sequence, and update the sequence's state."""
    mixed_bsh: Tensor
    if kind.keeps_state:
        mixed_bsh = module(x_bsh, state=state)
        return mixed_bsh
    # This mixer keeps no state, so store all inputs so far and run it on the whole sequence again.
    state["inputs"] = torch.cat([state["inputs"], x_bsh] if state else [x_bsh], dim=1)
    mixed_bsh = module(state["inputs"])
    return mixed_bsh[:, -x_bsh.shape[1] :]
