"""Check whether models can be merged, and compute the share of each checkpoint.

The merge job (``average``) calls these functions both at planning time, when its inputs may not exist yet,
and when it runs. They therefore do not import torch.
"""

import math
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

from tokenmill.config.differences import flatten, join_keys
from tokenmill.config.values import plain
from tokenmill.errors import ConfigError, InputError
from tokenmill.executors.planning.estimate import InputOrigin
from tokenmill.models.continued import without_origin
from tokenmill.models.origins import KnownModel, config_at, model_at
from tokenmill.run_folder.files.checkpoint_index import INDEX_NAME
from tokenmill.run_folder.jobs.ports import is_built_in

_MAY_DIFFER_PREFIXES = (
    *("rope_", "window_rope_theta", "query_growth", "sliding_window", "full_layers", "norm_eps"),
    *("experts.capacity_factor", "experts.bias_rate", "experts.balance_loss", "experts.z_loss"),
    *("transformers.config", "transformers.version"),
)
"""Prefixes of the options in which merged models may differ, except for ``rope_dim``.

A context extension or a training run can change them without changing the meaning of the weights.
"""
_INIT_OPTIONS = ("init", "init_std")
"""Initialisation options, which say nothing about a trained model and which an export drops."""
_MODEL_PORTS = ("", "checkpoint", "checkpoints", "ema", "initial", "reward_model")
_KEEP_OPTION = "keep_checkpoints_every_steps"
_MAX_SHOWN = 3
_MAX_VALUE_CHARS = 40


def compare_models(main: KnownModel, other: KnownModel, *, is_chosen: bool) -> list[str]:
    """Compare a model with ``main``, whose configuration the merge gets, and return any warnings.

    If a model's config is only partly known, only the options that both models state are compared.

    Args:
        main: the main model.
        other: the model that is merged into it.
        is_chosen: whether ``config_from`` names ``main``. Otherwise no option may differ.

    Raises:
        InputError: the models differ in their shapes, the meaning of their weights, or their vocabularies.
    """
    main_options = _list_options(main)
    other_options = _list_options(other)
    if main_options.get("transformers.config") != other_options.get("transformers.config"):
        # Most sizes of a transformers model are hidden in that config text, so compare the model type and the
        # parameter count instead. Counting builds the model, so it is done only in this case.
        for options, config in ((main_options, main.config), (other_options, other.config)):
            if config and config.transformers:
                options.update(model_type=config.transformers.model_type, parameters=config.num_parameters)

    if main.config and other.config:
        compared = list(main_options | other_options)
    else:
        compared = [key for key in main_options if key in other_options]
    different = [key for key in compared if main_options.get(key) != other_options.get(key)]
    incompatible = [key for key in different if key == "rope_dim" or not key.startswith(_MAY_DIFFER_PREFIXES)]
    if incompatible or (different and not is_chosen):
        shown = (incompatible or different)[:_MAX_SHOWN]
        if incompatible:
            fix = "merge models that descend from one model, with the same added tokens"
        else:
            fix = (
                "name the input whose configuration the result gets: --set jobs.JOB.config.config_from=INPUT"
            )
        raise InputError(
            "checkpoints of different models cannot be averaged",
            where=other.where,
            expected=f"{_show(main_options, shown)}, as in {main.where}",
            got=_show(other_options, shown),
            fix=fix,
        )

    _compare_vocabularies(main, other)
    if not different:
        return []
    main_text = _show(main_options, different)
    other_text = _show(other_options, different)
    return [f"the merged model gets {main_text}; {other.where} has {other_text}"]


def _list_options(model: KnownModel) -> dict[str, Any]:
    """Return a model's options by dotted key, without its origin and its initialisation options."""
    config = model.config
    options = {
        join_keys(keys): value for keys, value in flatten(without_origin(plain(config or model.sizes)))
    }
    # These options only say whether some tensors are weights or carried, which the job makes equal.
    options.pop("num_mtp_layers", None)
    options.pop("transformers.omits_unused", None)
    return {key: value for key, value in options.items() if key not in _INIT_OPTIONS}


def _show(options: Mapping[str, Any], keys: Sequence[str]) -> str:
    """Format the options ``keys`` with their values for a message. A long value is left out."""
    values = {key: str(options.get(key)) for key in keys}
    return ", ".join(
        f"{key} {text}" if len(text) <= _MAX_VALUE_CHARS else f"its own {key}" for key, text in values.items()
    )


def _compare_vocabularies(main: KnownModel, other: KnownModel) -> None:
    main_tokenizer = main.tokenizer
    other_tokenizer = other.tokenizer
    if (
        main_tokenizer
        and other_tokenizer
        and main_tokenizer.differs(other_tokenizer)
        and not main_tokenizer.has_same_ids(other_tokenizer)
    ):
        raise InputError(
            "checkpoints with different tokenizers cannot be averaged",
            where=other.where,
            expected=str(main_tokenizer),
            got=str(other_tokenizer),
            fix="merge models in which each id is the same token; add new tokens before their runs diverge",
        )


def predict_model(origin: InputOrigin) -> KnownModel | None:
    """Predict the model that the merge job will find in an input, or return None if it is unknown yet."""
    model = model_at(origin)
    if model is None:
        return None
    if model.config:
        model = replace(model, sizes=plain(config_at(origin)))
    # A pretraining checkpoint records only the digest of the tokenizer file, not that of its vocabulary.
    if model.tokenizer and origin.role.name == "pretraining":
        model = replace(model, tokenizer=replace(model.tokenizer, load=None, find_vocabulary_sha256=None))
    return replace(model, where=origin.name or model.where)


def predict_count(origin: InputOrigin, name: str, last: int) -> int | None:
    """Predict how many checkpoints a merge will take from an input, or return None if it is unknown yet.

    Raises:
        InputError: the input has too few checkpoints, or is not a checkpoint at all.
    """
    if files := origin.files():  # the input exists already
        num_indexes = sum(url.rpartition("/")[2] == INDEX_NAME for url in files)
        return count_stored(num_indexes, name, last)
    if not is_built_in(origin.entry):  # a custom job may output a single model
        return 1 if last == 1 else None
    if origin.port not in _MODEL_PORTS:
        raise InputError(
            "an input of a merge is not a checkpoint",
            where=f"input {name}",
            got=origin.name,
            fix="use the output `checkpoint` or `checkpoints` of a training job",
        )
    if origin.port != "checkpoints":  # the other named outputs hold one model
        return 1 if origin.port else None
    return _predict_kept_checkpoints(origin, name, last)


def _predict_kept_checkpoints(origin: InputOrigin, name: str, last: int) -> int | None:
    """Like ``predict_count``, for the output ``checkpoints`` of a training job that has not run yet."""
    keep_every_steps = origin.option(_KEEP_OPTION, 0)
    fix = f"--set {origin.option_key(_KEEP_OPTION)}=STEPS"
    if not keep_every_steps:
        return _count_taken(0, name, last, fix)  # raises, since the job keeps no checkpoints
    num_steps = origin.option("num_steps", 0)
    may_choose_steps = not num_steps or origin.role.config_at or "size" in origin.inputs
    if may_choose_steps:
        return last or None
    count = _count_taken(math.ceil(num_steps / keep_every_steps), name, last, fix)
    if origin.option("start", "") == "state":
        # A run that branches from a checkpoint lacks the earlier steps, so ``count`` is only an upper bound.
        return last or None
    return count


def count_stored(num_found: int, name: str, last: int) -> int:
    """Return how many of an input's existing checkpoints are merged.

    An input with a single model counts as 1, whatever ``last`` is.
    """
    return 1 if num_found == 1 else _count_taken(num_found, name, last)


def check_last_applies(counts: Sequence[int], name: str, last: int) -> None:
    """Raise InputError, naming the input ``name``, if no input has as many checkpoints as ``last``."""
    _count_taken(max(counts), name, last)


def _count_taken(num_found: int, name: str, last: int, fix: str = "") -> int:
    """Return how many of an input's checkpoints are merged. Raises InputError if there are too few."""
    if num_found < max(1, last):
        fix = fix or f"use a model, or the output `checkpoints` of a training job that has {_KEEP_OPTION}"
        raise InputError(
            "too few checkpoints to average",
            where=f"input {name}",
            expected=f"at least {max(1, last)}",
            got=str(num_found),
            fix=fix + (f"; or --set jobs.JOB.config.last={num_found}" if num_found else ""),
        )
    return last or num_found


def compute_shares(weights: Sequence[float], counts: Sequence[int], steps: Sequence[int] = ()) -> list[float]:
    """Return the share of each checkpoint, given the number of checkpoints in each input.

    >>> compute_shares([3, 1], [2, 1]), compute_shares([2, 1, 1], [2, 1])
    ([0.375, 0.375, 0.25], [0.5, 0.25, 0.25])

    Raises:
        ConfigError: there is neither a weight for each input nor one for each checkpoint.
    """
    weights = weights or [1.0] * sum(counts)
    has_weight_per_input = len(weights) == len(counts) > 1
    if has_weight_per_input:
        weights = [
            weight / count for weight, count in zip(weights, counts, strict=True) for _ in range(count)
        ]
    if len(weights) != sum(counts):
        expected = f"{sum(counts)}, for the steps {', '.join(map(str, steps))}" if steps else str(sum(counts))
        raise ConfigError(
            "the number of weights does not match the number of checkpoints",
            where="weights",
            expected=expected + (f"; or {len(counts)}, one for each input" if len(counts) > 1 else ""),
            got=str(len(weights)),
            fix="--set jobs.JOB.config.weights=[] weights all checkpoints equally",
        )
    return [weight / sum(weights) for weight in weights]
