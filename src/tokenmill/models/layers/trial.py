"""Try a model's custom layers on the CPU, to find their mistakes before a job is queued.

The plan of a training job calls ``try_layers``. Each layer is built as training builds it, and runs on a few
tokens. The trial tests the features that the layer's class declares. It also tests the rules that every layer
must follow, so that other rank counts, recomputation and resumed runs give the same results.

The first block that uses the layer runs at the model's hidden size. Then all blocks run, because ``build``
may treat each block differently. For a large model, that second step uses a smaller hidden size.
``block_trial`` has the checks of a single block.
"""

import re
from collections.abc import Mapping, Sequence

import torch
from torch import Tensor, nn

from tokenmill.config.custom import source_of
from tokenmill.errors import ConfigError, TokenmillError
from tokenmill.models.layers.block_trial import (
    SHORT_LENGTH,
    WHOLE_MODEL_FIX,
    BlockTrial,
    BrokenRuleError,
    check_blocks_apart,
)
from tokenmill.models.layers.custom import build_plain
from tokenmill.models.layers.measure import build_on_meta, list_blocks
from tokenmill.models.layers.protocol import Layer
from tokenmill.models.layers.trial_checks import list_narrow_models, list_unregistered
from tokenmill.models.parameter_shapes import OUTSIDE_WIDTH
from tokenmill.models.transformer_config import TransformerConfig
from tokenmill.parallel.layout import Layout

MAX_TRIED_PARAMETERS = 1 << 27
"""The size of the largest layer that is run on real values.

With gradients and a copy, such a layer takes 1.5 GiB on the login host.
"""
MAX_TRIED_LENGTH = 512
"""The longest sequence on which a mixer's causality is checked. The check takes seconds at most."""
_MAX_QUICK_PARAMETERS = 1 << 21
"""A layer with more parameters than this, over all blocks, is tried in a narrower model to save time."""
_MAX_TOTAL_PARAMETERS = 1 << 26
"""The maximum number of parameters of the blocks that are tried together."""
_MAX_NARROW_SIZE = 8
"""Largest dim that is assumed not to grow with the width of a model, as a convolution's kernel does not."""
_ANY_LENGTH = (
    "check that the layer accepts sequences of any length, which generation needs; "
    f"the test input has {SHORT_LENGTH} tokens"
)


def try_layers(config: TransformerConfig, seq_len: int = SHORT_LENGTH) -> tuple[str, ...]:
    """Try each custom layer of a model in every block, and return warnings.

    ``seq_len`` is the training sequence length.

    Raises:
        ConfigError: a layer fails, or breaks a rule of the protocol. The error names its file and line.
    """
    warnings: list[str] = []
    for kind in config.custom_layers:
        _check_structure(kind, config)
        warnings += _mup_warnings(kind, config)
        try:
            with torch.random.fork_rng(devices=[]):
                warnings += _try_layer(kind, config, min(seq_len, MAX_TRIED_LENGTH))
        except TokenmillError as error:  # in a trial, any error means a faulty layer, so it is a ConfigError
            fix = error.fix or ("" if isinstance(error, ConfigError) else _ANY_LENGTH)
            raise ConfigError(
                error.what, where=error.where, expected=error.expected, got=error.got, fix=fix
            ) from error
    return tuple(warnings)


def _try_layer(kind: Layer, config: TransformerConfig, seq_len: int) -> list[str]:
    """Try the first block at the model's width, then all blocks at the smallest width that works."""
    blocks = list_blocks(kind, config)
    num_parameters = kind.count_parameters(config, blocks[0])
    if num_parameters <= MAX_TRIED_PARAMETERS:
        BlockTrial(kind, config, blocks[0], seq_len).run_as_built()
    is_large = num_parameters * len(blocks) > _MAX_QUICK_PARAMETERS
    narrow_models = list_narrow_models(config) if is_large else ()
    for narrow in narrow_models:
        try:
            if kind.count_parameters(narrow, blocks[0]) * len(blocks) <= _MAX_TOTAL_PARAMETERS:
                return _try_blocks(kind, narrow, blocks, seq_len)
        except BrokenRuleError:
            raise
        except TokenmillError:  # the layer may not support this width, and a real fault shows again below
            continue
    if num_parameters > MAX_TRIED_PARAMETERS:
        return [
            f"only the shapes of {kind.title} were checked, since it has {num_parameters:,} parameters; "
            "run `tokenmill plan` once with a smaller hidden_size to check its results"
        ]
    # No narrower model was used, so try as many blocks at full width as the limit allows, but at least two.
    tried = blocks[: max(2, _MAX_TOTAL_PARAMETERS // max(num_parameters, 1))]
    warnings = _try_blocks(kind, config, tried, seq_len)
    if tried != blocks:
        warnings.append(
            f"{kind.title} was checked only up to block {tried[-1]}, since it fails or stays large with a "
            "smaller hidden_size; run `tokenmill plan` once on a narrower model to check the other blocks"
        )
    return warnings


def _try_blocks(kind: Layer, config: TransformerConfig, blocks: Sequence[int], seq_len: int) -> list[str]:
    """Run all checks on the given blocks, and return a warning if parameters get no gradient."""
    trials = [BlockTrial(kind, config, layer, seq_len) for layer in blocks]
    check_blocks_apart(trials)
    idle = set.intersection(*(trial.run() for trial in trials))
    # Check again with the random weights that ``run`` has set, in case the initial ones hid a fault.
    try:
        check_blocks_apart(trials)
    except TokenmillError as error:
        if isinstance(error, BrokenRuleError):  # other errors are due to the random weights
            raise
    # This is only a warning, because other inputs may use these parameters.
    return [f"{kind.title} has parameters that get no gradient: {', '.join(sorted(idle))}"] if idle else []


def _check_structure(kind: Layer, config: TransformerConfig) -> None:
    """Check on the meta device that all blocks have separate, registered parameters of equal shapes."""
    blocks = list_blocks(kind, config)
    with torch.device("meta"):
        modules = {layer: build_plain(kind, config, layer, Layout.alone()) for layer in blocks}
    _check_own_parameters(kind, modules, build_on_meta(kind, config))
    first_shapes = _shapes(modules[blocks[0]])
    for layer, module in modules.items():
        _check_names(kind, module)
        if (block_shapes := _shapes(module)) != first_shapes:
            raise ConfigError(
                f"the parameters of {kind.title} differ from block to block",
                where=source_of(kind.build),
                expected=f"{first_shapes}, as in block {blocks[0]}",
                got=f"{block_shapes} in block {layer}",
            )


def _check_own_parameters(kind: Layer, modules: Mapping[int, nn.Module], rebuilt: nn.Module) -> None:
    """Refuse a parameter that two blocks share, or that two builds of the same block share."""
    owners: dict[Tensor, str] = {}
    labelled_modules = [(f"block {layer}", module) for layer, module in modules.items()]
    for label, module in [*labelled_modules, ("a second model", rebuilt)]:
        for name, value in module.named_parameters():
            if owners.setdefault(value, label) != label:
                raise ConfigError(
                    f"{kind.title} shares a module or a parameter between blocks",
                    where=source_of(kind.build),
                    expected="new parameters from each call of build",
                    got=f"the same {name} in {owners[value]} and in {label}",
                    fix=f"create modules and parameters inside build; to share weights, {WHOLE_MODEL_FIX}",
                )


def _check_names(kind: Layer, module: nn.Module) -> None:
    """Refuse a tensor that the module has not registered, or has registered twice."""
    is_torch_class = type(module).__module__.startswith("torch.")
    where = source_of(kind.build) if is_torch_class else source_of(type(module))
    if names := list_unregistered(module):
        raise ConfigError(
            f"{kind.title} has a tensor that is neither a parameter nor a buffer",
            where=where,
            got=names[0],
            fix=f"self.register_buffer({names[0]!r}, …), which moves it to the device with the model",
        )
    all_names = dict(module.named_parameters(remove_duplicate=False)).keys()
    if second_names := all_names - _shapes(module).keys():
        raise ConfigError(
            f"{kind.title} has a parameter under two names",
            where=where,
            got=min(second_names),
            fix="keep the parameter in one module, and call that module twice",
        )


def _mup_warnings(kind: Layer, config: TransformerConfig) -> list[str]:
    """Warn of parameters that muP treats as hidden matrices although they are not, as in convolutions."""
    if config.width_factor == 1:
        return []
    names = []
    for name, shape in _shapes(build_on_meta(kind, config)).items():
        is_scaled_by_mup = len(shape) > 1 and not re.search(OUTSIDE_WIDTH, name)
        num_wide_dims = sum(size > _MAX_NARROW_SIZE for size in shape)
        if is_scaled_by_mup and num_wide_dims < 2:
            names.append(name)
    if not names:
        return []
    return [
        f"muP divides the learning rate of {', '.join(names)} in {kind.title} by {config.width_factor:g}, "
        "which is right only for parameters with two dims that grow with the width; to undo the division, "
        f"give them learning_rate_factor: {config.width_factor:g} in optimizer.rules"
    ]


def _shapes(module: nn.Module) -> dict[str, list[int]]:
    return {name: list(value.shape) for name, value in module.named_parameters()}
