"""Build and check a user's custom ``nn.Module`` as a whole model, for ``whole.model`` and its trials.

Models are built on the meta device, where the initial values that a constructor sets are lost. To get these
values, the whole module is built once more on the CPU, from a seed that depends only on the run's seed.
"""

import contextlib
import functools
import json
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.modules.module import register_module_parameter_registration_hook

from tokenmill.config.custom import blaming
from tokenmill.errors import ConfigError
from tokenmill.models.layers.named import module_options
from tokenmill.models.transformer_config import TransformerConfig
from tokenmill.models.whole.kinds import OwnModule
from tokenmill.models.whole.tensors import list_places
from tokenmill.parallel.parts import Shape


def build_on_meta(kind: OwnModule, config: TransformerConfig, seed: int = 0) -> nn.Module:
    """Build a module with its parameters on the meta device, and its buffers computed from ``seed``.

    Raises:
        ConfigError: the constructor fails, or the module lacks a required part.
    """
    module = None
    # A constructor that reads its parameters' values fails on the meta device, so it is tried again on the
    # CPU. A real error shows up there too.
    hook: Any = _move_to_meta  # torch uses its result, although the annotation says None
    with register_module_parameter_registration_hook(hook), contextlib.suppress(ConfigError):
        module = _construct(kind, config, seed=seed)
    if module is None:
        module = _construct(kind, config, seed=seed)
    _check_parts(kind, config, module)
    _check_tensors(kind, module)
    return module


def _move_to_meta(module: nn.Module, name: str, value: nn.Parameter) -> nn.Parameter | None:
    """Replace a parameter that is being registered with a copy on the meta device. This is a torch hook."""
    if value.is_meta:  # it is being tied, and must stay the same object
        return None
    # The same parameter may be registered again, by code that has kept the original.
    if not hasattr(value, "on_meta"):
        copy = nn.Parameter(value.detach().to("meta"), value.requires_grad)
        vars(copy)["had_hooks"] = _has_hooks(value)
        vars(value)["on_meta"] = copy
    on_meta: nn.Parameter = vars(value)["on_meta"]
    return on_meta


def _has_hooks(value: nn.Parameter) -> bool:
    hooks = value._backward_hooks or getattr(value, "_post_accumulate_grad_hooks", None)
    return bool(hooks or getattr(value, "had_hooks", False))


def _construct(kind: OwnModule, config: TransformerConfig, *, seed: int) -> nn.Module:
    options = module_options(kind.cls, json.loads(kind.options))
    with torch.random.fork_rng(devices=[]), torch.device("cpu"), torch.inference_mode(mode=False):
        torch.default_generator.manual_seed(seed)
        with blaming(kind.cls, "its constructor", ConfigError):
            module: nn.Module = kind.cls(config, **options)
    return module


def _check_parts(kind: OwnModule, config: TransformerConfig, module: nn.Module) -> None:
    """Raise ConfigError unless the module has ``embed``, ``head`` and ``layers`` of the config's sizes."""

    def refuse(name: str, expected: str, got: str, fix: str) -> ConfigError:
        what = f"{kind.title} needs `self.{name}` as in docs/reference/custom-models.md"
        return ConfigError(what, where=kind.source, expected=expected, got=got, fix=fix)

    embed = getattr(module, "embed", None)
    embedding_weight = getattr(embed, "weight", None)
    if (
        not isinstance(embedding_weight, nn.Parameter)
        or embedding_weight.dim() != 2
        or len(embedding_weight) != config.vocab_size
    ):
        fix = "self.embed = nn.Embedding(config.vocab_size, config.hidden_size)"
        raise refuse("embed", f"a module whose weight has {config.vocab_size} rows", _describe(embed), fix)
    head = getattr(module, "head", None)
    if type(head) is not nn.Linear or head.weight.shape != (config.vocab_size, config.hidden_size):
        fix = "self.head = nn.Linear(config.hidden_size, config.vocab_size, bias=False)"
        raise refuse("head", f"nn.Linear({config.hidden_size}, {config.vocab_size})", _describe(head), fix)
    layers = getattr(module, "layers", None)
    if not isinstance(layers, nn.ModuleList | nn.Sequential) or len(layers) != config.num_layers:
        fix = "self.layers = nn.ModuleList(Block(config) for _ in range(config.num_layers))"
        raise refuse("layers", f"an nn.ModuleList of {config.num_layers} blocks", _describe(layers), fix)


def _check_tensors(kind: OwnModule, module: nn.Module) -> None:
    """Reject settings of tensors that would be lost when tokenmill replaces them with its own tensors."""

    def refuse(what: str, name: str, fix: str) -> ConfigError:
        return ConfigError(f"{kind.title} {what}", where=kind.source, got=name, fix=fix)

    for name, value in module.named_parameters(remove_duplicate=False):
        if name in ("embed.weight", "head.weight") and not value.requires_grad:
            rule = f"optimizer.rules: [{{names: '^{name}', frozen: true}}]"
            raise refuse(
                "freezes its embedding or its head", name, f"freeze it in the training config: {rule}"
            )
        if _has_hooks(value):
            raise refuse("has a hook on a parameter", name, "register the hook on an activation, in forward")
    for name, buffer in module.named_buffers():
        if buffer.is_meta:
            raise refuse("makes a buffer from a parameter", name, "make both from the same plain tensor")


def check_constants(kind: OwnModule, config: TransformerConfig) -> None:
    """Raise ConfigError for a tensor that checkpoints do not store although it is random or trainable.

    Random tensors are found by building the module with two different seeds.
    """
    with_first_seed = _list_constants(build_on_meta(kind, config, 0))
    with_second_seed = _list_constants(build_on_meta(kind, config, 1)) if with_first_seed else {}
    for name, value in with_second_seed.items():
        if value.requires_grad:
            raise ConfigError(
                f"{kind.title} has a tensor that requires a gradient but is not a parameter",
                where=kind.source,
                got=name,
                fix="make nn.Parameter the outermost call, as in nn.Parameter(0.5 * torch.ones(size))",
            )
        if name not in with_first_seed or not _are_equal(value, with_first_seed[name]):
            raise ConfigError(
                f"{kind.title} has a random buffer or attribute that checkpoints do not store",
                where=kind.source,
                got=f"{name} ({value.dtype})",
                fix="use register_buffer without persistent=False, with a float32 or int64 tensor",
            )


def _are_equal(first: Tensor, second: Tensor) -> bool:
    if first.layout == torch.strided:
        return first.nan_to_num().equal(second.nan_to_num())
    first = first.to_sparse().coalesce()
    second = second.to_sparse().coalesce()
    return first.indices().equal(second.indices()) and _are_equal(first.values(), second.values())


def _list_constants(module: nn.Module) -> dict[str, Tensor]:
    """Return the buffers that are not stored, and the tensors in plain attributes."""
    constants = {place.path: place.value for place in list_places(module) if not place.is_stored}
    for path, submodule in module.named_modules():
        # A pre-hook may recompute an attribute for each call, as that of weight_norm does.
        if submodule._forward_pre_hooks:
            continue
        for name, value in vars(submodule).items():
            if isinstance(value, Tensor) and not value.is_meta:
                constants[f"{path}.{name}".lstrip(".")] = value
    return constants


def _describe(part: object) -> str:
    if part is None:
        return "no such attribute"
    if isinstance(part, nn.ModuleList | nn.Sequential):
        return f"{len(part)} blocks"
    return repr(part)[:100] if isinstance(part, nn.Linear | nn.Embedding) else f"a {type(part).__name__}"


@functools.lru_cache(maxsize=1)  # the parameters are initialised one after another from the same module
def build_on_cpu(kind: OwnModule, config: TransformerConfig, seed: int) -> nn.Module:
    """Build a module on the CPU, with the initial values that its constructor samples from ``seed``."""
    return _construct(kind, config, seed=seed)


@dataclass(frozen=True)
class Constructed:
    """An initialiser that gives a parameter or a buffer the values that the model's constructor sets."""

    kind: OwnModule
    config: TransformerConfig
    path: str
    """The name of the tensor in the custom module."""
    name_in_layer: str
    """The tensor's name in a checkpoint.

    ``draw_box`` leaves this name out of the seed, so that all tensors come from the same call of the
    constructor.
    """

    def __call__(self, shape: Shape, generator: torch.Generator) -> Tensor:
        """Return the whole tensor."""
        whole = build_on_cpu(self.kind, self.config, generator.initial_seed())
        owner, _, attribute = self.path.rpartition(".")
        value: Tensor = getattr(whole.get_submodule(owner), attribute)
        return value.detach().reshape(shape)
