"""Determines the model of a training run that starts from a checkpoint.

The model is the checkpoint's, changed by the options that the user has set:

    checkpoint's model ──┐
    options that are set ┴─ continued_model ──▶ the model to train ──check_tensors──▶ the tensors match

An option counts as set if it differs from its default, or if the user wrote the default explicitly. Such an
explicit default is called a *pin*.

Planning and the job itself call the same functions, so this module does not import torch. ``options`` is
always the training job's config as plain values.
"""

import dataclasses
from collections.abc import Iterator, Mapping
from typing import Any

from tokenmill.config.differences import find_differences
from tokenmill.config.values import build, plain
from tokenmill.errors import ConfigError
from tokenmill.models.config_checks import WHOLE_OPTIONS
from tokenmill.models.huggingface.router_losses import find_balancing
from tokenmill.models.parameter_shapes import block_pieces, end_pieces
from tokenmill.models.presets import preset
from tokenmill.models.transformer_config import TransformerConfig

REQUIRED_SIZES = frozenset(
    item.name for item in dataclasses.fields(TransformerConfig) if item.default is dataclasses.MISSING
)
"""The options that have no default, and that every ``model`` must therefore set."""
_DEFAULT_PRESET = "micro"
_PRESET_PIN = "model"
"""The key in ``explicit_defaults`` that records that the user explicitly named the default preset."""
_BALANCING_OPTIONS = ("balance_loss", "bias_rate")
_MAX_SHOWN = 4
_ORIGIN_KEYS = ("model_type", "experts.published_losses")
"""Dotted keys that record where a model came from, and change nothing that it computes."""


def model_pins(model: TransformerConfig | None, written: Mapping[str, Any]) -> set[str]:
    """Return the dotted keys of the model options that the user explicitly set to their defaults.

    A checkpoint's values must not replace these.

    Args:
        model: the ``model`` of a training config.
        written: the user's values from which that config was built.
    """
    if model is None:
        return {_PRESET_PIN} if written.get("preset") == _DEFAULT_PRESET else set()
    return set(_written_defaults(model, written.get("model") or {}, "model"))


def is_model_pin(key: str) -> bool:
    """Return whether a key in a training config's ``explicit_defaults`` comes from ``model_pins``."""
    return key.partition(".")[0] == "model"


def _written_defaults(config: Any, written: Mapping[str, Any], prefix: str) -> Iterator[str]:
    """Yield the dotted keys of a config's options that the user wrote, and that equal their defaults."""
    for item in dataclasses.fields(config):
        value = getattr(config, item.name)
        if item.name in written and dataclasses.is_dataclass(value):
            yield from _written_defaults(value, written[item.name], f"{prefix}.{item.name}")
        elif item.name in written and value == item.default:
            yield f"{prefix}.{item.name}"


def continued_model(
    start: TransformerConfig, context_len: int, options: Mapping[str, Any], *, adds_balancing: bool = True
) -> TransformerConfig:
    """Return a checkpoint's model, changed by every model option that a training config sets.

    Args:
        start: the checkpoint's model.
        context_len: the checkpoint's context length, or 0 if it is unknown.
        options: the training config.
        adds_balancing: whether a published mixture of experts gets its load balancing. A training that has
            begun keeps the balancing of its checkpoints.

    Raises:
        ConfigError: an option is unknown, or conflicts with the rest of the model.
    """
    requested_values = find_model_options(options, start.vocab_size)
    model = changed_model(start, options, asked=requested_values, context_len=context_len)
    # A training state continues with its own model.
    if model.experts is None or not adds_balancing or options.get("start") == "state":
        return model
    # A published model is balanced as in its own training, unless the user has decided otherwise.
    changes = options.get("model_changes") or {}
    set_options = {*(requested_values.get("experts") or ()), *(changes.get("experts") or ())}
    if not set_options.isdisjoint(_BALANCING_OPTIONS):
        set_options.update(_BALANCING_OPTIONS)
    balancing: dict[str, Any] = {
        option: value for option, value in find_balancing(model).items() if option not in set_options
    }
    return dataclasses.replace(model, experts=dataclasses.replace(model.experts, **balancing))


def find_model_options(options: Mapping[str, Any], default_vocab_size: int = 1) -> dict[str, Any]:
    """Return the model options that a training config sets by ``model``, or else by naming a preset."""
    pins = options.get("explicit_defaults", ())
    preset_name = options.get("preset", _DEFAULT_PRESET)
    vocab_size = options.get("vocab_size") or default_vocab_size
    if options.get("model"):
        return _find_set_options(build(TransformerConfig, options["model"], "model"), pins, "model")
    if preset_name != _DEFAULT_PRESET or _PRESET_PIN in pins:
        return _find_set_options(preset(preset_name, vocab_size), (), "model")
    return {"vocab_size": vocab_size}


def changed_model(
    model: TransformerConfig,
    options: Mapping[str, Any],
    *,
    asked: Mapping[str, Any] | None = None,
    context_len: int = 0,
) -> TransformerConfig:
    """Apply the values ``asked`` to a model, then a training config's ``model_changes`` and ``mtp_depth``.

    Raises:
        ConfigError: an option is unknown, or conflicts with the rest of the model.
    """
    changes = dict(options.get("model_changes") or {})
    if options.get("mtp_depth") is not None:
        changes["num_mtp_layers"] = options["mtp_depth"]
    if not changes and not asked:
        return model
    if changes.get("rope_theta") == "auto":
        changes["rope_theta"] = _extended_rope_theta(model, context_len, options.get("seq_len", 0))
    values = _merge(plain(model), asked or {})
    if changes.get("module") and not model.is_whole:  # a custom module keeps only the options that it can use
        usable_keys = (*REQUIRED_SIZES, *WHOLE_OPTIONS["module"])
        values = {key: value for key, value in values.items() if key in usable_keys}
    changed = build(TransformerConfig, _merge(values, changes), "model")
    if model.transformers is not None and changed != model:
        raise ConfigError(
            f"the architecture of {model.transformers.title} cannot be changed by a training config",
            where="model",
            got=", ".join(_list_changes(model, changed))[:300],
            fix="remove model, preset, vocab_size and model_changes; to change an option, edit "
            "the config.json of its folder",
        )
    return changed


def _extended_rope_theta(model: TransformerConfig, context_len: int, seq_len: int) -> float:
    """Return the RoPE base that grows the longest wavelength with the context (arXiv:2309.00071)."""
    if not 0 < context_len < seq_len:
        return model.rope_theta
    dim = model.rope_dim or model.head_dim
    return float(round(model.rope_theta * (seq_len / context_len) ** (dim / max(1, dim - 2))))


def _find_set_options(config: Any, pins: Any, prefix: str) -> dict[str, Any]:
    """Return the values of a config that differ from their defaults, or whose dotted keys are in ``pins``."""
    set_options: dict[str, Any] = {}
    for item in dataclasses.fields(config):
        value = getattr(config, item.name)
        key = f"{prefix}.{item.name}"
        if dataclasses.is_dataclass(value):
            set_options[item.name] = _find_set_options(value, pins, key)
        elif value != item.default or key in pins:
            set_options[item.name] = plain(value)
    return set_options


def _merge(base: Mapping[str, Any], changes: Mapping[str, Any]) -> dict[str, Any]:
    """Return ``base`` with ``changes`` applied, merging nested mappings."""
    merged = dict(base)
    for key, value in changes.items():
        is_nested = isinstance(value, Mapping) and isinstance(base.get(key), Mapping)
        merged[key] = _merge(base[key], value) if is_nested else value
    return merged


def describe_changes(start: TransformerConfig, model: TransformerConfig) -> str:
    """Return a sentence that lists how a model differs from its checkpoint's, or "" if it does not."""
    changes = ", ".join(_list_changes(start, model))
    return f"the config changes the checkpoint's model: {changes}" if changes else ""


def _list_changes(start: TransformerConfig, model: TransformerConfig) -> list[str]:
    return [
        f"{key} {plain(old)} -> {plain(new)}"
        for key, (old, new) in find_differences(start, model).items()
        if old != new  # 1 and 1.0 are stored differently, but give the same model
        and not key.startswith(_ORIGIN_KEYS)
    ]


def without_origin(sizes: Mapping[str, Any], prefix: str = "") -> dict[str, Any]:
    """Return a model's plain config values, without those that only record where it came from.

    The checkpoint of an imported model may lack those values, but holds the same model.

    >>> without_origin({"model_type": "mixtral", "experts": {"num_active": 2, "published_losses": {}}})
    {'experts': {'num_active': 2}}
    """
    return {
        key: without_origin(value, f"{prefix}{key}.") if isinstance(value, Mapping) else value
        for key, value in sizes.items()
        if f"{prefix}{key}" not in _ORIGIN_KEYS
    }


def check_tensors(
    start: TransformerConfig, model: TransformerConfig, *, drop_layers: bool, where: str, prefix: str
) -> None:
    """Check that a model has exactly the same tensors as the checkpoint's model.

    Args:
        start: the checkpoint's model.
        model: the model to train.
        drop_layers: whether the model may keep only the checkpoint's first blocks.
        where: the checkpoint, for the message.
        prefix: the dotted key of the training config, for the suggested fix.

    Raises:
        ConfigError: a tensor is not in the model, is missing from the checkpoint, or has another shape.
    """
    check_mtp_depth(start.num_mtp_layers, model.num_mtp_layers, where=where)
    num_kept_layers = min(start.num_layers, model.num_layers) if drop_layers else start.num_layers
    checkpoint_shapes = _tensor_shapes(start, num_kept_layers)
    model_shapes = _tensor_shapes(model, model.num_layers)
    common_names = [name for name in model_shapes if name in checkpoint_shapes]
    names_by_problem = {
        "not in the model": [name for name in checkpoint_shapes if name not in model_shapes],
        "missing": [name for name in model_shapes if name not in checkpoint_shapes],
        "of another shape": [name for name in common_names if checkpoint_shapes[name] != model_shapes[name]],
    }
    problems = [
        f"{len(names)} {problem} ({', '.join(names[:_MAX_SHOWN])})"
        for problem, names in names_by_problem.items()
        if names
    ]
    if not problems:
        return
    fix = f"remove these options from {prefix}: without model and preset, the checkpoint's model is used"
    if model.num_layers < start.num_layers and not drop_layers:
        fix += f"; to keep only its first blocks: --set {prefix}.drop_layers=true"
    raise ConfigError(
        "the checkpoint's model has different sizes than the model to train",
        where=where,
        expected=f"the same tensors after {', '.join(_list_changes(start, model))}",
        got=f"tensors: {'; '.join(problems)}",
        fix=fix,
    )


def check_mtp_depth(num_stored: int, depth: int, *, where: str) -> None:
    """Raise ConfigError if a run would train some of a checkpoint's MTP layers, and lose the others."""
    if 0 < depth < num_stored:
        raise ConfigError(
            "the model has more layers for multi-token prediction than the run would train",
            where=where,
            expected=f"mtp_depth {num_stored} or more, or 0 to keep the layers unchanged",
            got=f"mtp_depth {depth}",
            fix=f"--mtp-depth {num_stored}",
        )


def describe_new_mtp(num_stored: int, depth: int) -> str:
    """Return a sentence on the MTP layers that a run adds to its checkpoint, or "" if it adds none."""
    if depth <= num_stored:
        return ""
    if not num_stored:
        return "the model has no layers for multi-token prediction, so they are initialized randomly"
    return f"the model has only {num_stored} of {depth} MTP layers, so the others are initialized randomly"


def refuse_other_tokenizer(where: str, expected: str, got: str, prefix: str) -> ConfigError:
    """Return the error for token shards of another tokenizer than the checkpoint's."""
    return ConfigError(
        "the token shards were made with another tokenizer than the model that training starts from",
        where=where,
        expected=expected,
        got=got,
        fix="tokenize with the model's tokenizer: tokenmill run tokens --tokenizer MODEL; or, if both give "
        f"the same ids or the model is to learn the new ones: --set {prefix}.allow_other_tokenizer=true",
    )


def refuse_state_of_weights(where: str, prefix: str) -> ConfigError:
    """Return the error for ``start: state`` with a checkpoint that no pretraining run wrote."""
    return ConfigError(
        "the checkpoint has only weights and no training state, like any imported or fine-tuned model",
        where=where,
        expected="start: weights",
        got="start: state, which needs the optimizer state and data position of a pretraining run",
        fix=f"--set {prefix}.start=weights",
    )


def _tensor_shapes(model: TransformerConfig, num_layers: int) -> dict[str, tuple[int, ...]]:
    """Return the shape of each tensor of an unsharded model with its first ``num_layers`` blocks.

    MTP layers are left out, since a run may add them, or carry them along without training them.
    """
    ends = end_pieces(dataclasses.replace(model, num_mtp_layers=0), tp=1, has_embedding=True, has_head=True)
    shapes = {piece.name: tuple(piece.shape) for piece in ends if not piece.is_tied}
    for layer in range(num_layers):
        pieces = block_pieces(model, layer, tp=1, ep=1)
        shapes |= {f"blocks.{layer}.{piece.name}": tuple(piece.shape) for piece in pieces}
    return shapes
