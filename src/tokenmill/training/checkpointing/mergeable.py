"""Whether models can be merged. The plan and the job ask the same functions, so these need no torch."""

import math
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

from tokenmill.checkpoint.index import INDEX_NAME
from tokenmill.config.differences import flatten, join_keys
from tokenmill.config.values import plain
from tokenmill.errors import ConfigError, InputError
from tokenmill.executors.planning.estimate import InputOrigin
from tokenmill.models.continued import without_origin
from tokenmill.models.origins import KnownModel, config_at, model_at
from tokenmill.run_folder.jobs.ports import is_built_in

__all__: list[str] = []

_FREE_OPTIONS = (
    *("rope_", "window_rope_theta", "query_growth", "sliding_window", "full_layers", "norm_eps"),
    *("experts.capacity_factor", "experts.bias_rate", "experts.balance_loss", "experts.z_loss"),
    *("transformers.config", "transformers.version"),
)
"""Prefixes of the options that a longer context or a training changes, while weights keep their meaning."""
_START_OPTIONS = ("init", "init_std")
"""Options that say nothing of a trained model, and that an export drops."""
_MODEL_PORTS = ("", "checkpoint", "checkpoints", "ema", "initial", "reward_model")
_KEEP_OPTION = "keep_checkpoints_every_steps"
_MAX_SHOWN = 3
_MAX_VALUE_CHARS = 40


def compare_models(main: KnownModel, other: KnownModel, *, is_chosen: bool) -> list[str]:
    """Return warnings about a model that is merged into ``main``, whose configuration the result gets.

    Args:
        main: as far as it is known; what either model does not state is not compared.
        other: likewise.
        is_chosen: whether ``config_from`` names ``main``; otherwise no option may differ.

    Raises:
        InputError: they differ in their shapes, in the meaning of their weights, or in their vocabularies.
    """
    ours = _list_options(main)
    theirs = _list_options(other)
    if ours.get("transformers.config") != theirs.get("transformers.config"):
        # That text hides most sizes. Counting the parameters builds the model, so it is done only here.
        for options, config in ((ours, main.config), (theirs, other.config)):
            if config and config.transformers:
                options.update(model_type=config.transformers.model_type, parameters=config.num_parameters)
    keys = ours | theirs if main.config and other.config else [key for key in ours if key in theirs]
    different = [key for key in keys if ours.get(key) != theirs.get(key)]
    fixed = [key for key in different if key == "rope_dim" or not key.startswith(_FREE_OPTIONS)]
    if fixed or (different and not is_chosen):
        shown = (fixed or different)[:_MAX_SHOWN]
        choice = "name the input whose configuration the result gets: --set jobs.JOB.config.config_from=INPUT"
        raise InputError(
            "checkpoints of different models cannot be averaged",
            where=other.where,
            expected=f"{_show(ours, shown)}, as in {main.where}",
            got=_show(theirs, shown),
            fix="merge models that descend from one model, with the same added tokens" if fixed else choice,
        )
    _compare_vocabularies(main, other)
    if not different:
        return []
    return [f"the merged model gets {_show(ours, different)}; {other.where} has {_show(theirs, different)}"]


def _list_options(model: KnownModel) -> dict[str, Any]:
    config = model.config
    options = {
        join_keys(keys): value for keys, value in flatten(without_origin(plain(config or model.sizes)))
    }
    return {key: value for key, value in options.items() if key not in _START_OPTIONS}


def _show(options: Mapping[str, Any], keys: Sequence[str]) -> str:
    values = {key: str(options.get(key)) for key in keys}
    return ", ".join(
        f"{key} {text}" if len(text) <= _MAX_VALUE_CHARS else f"its own {key}" for key, text in values.items()
    )


def _compare_vocabularies(main: KnownModel, other: KnownModel) -> None:
    ours = main.tokenizer
    theirs = other.tokenizer
    if ours and theirs and ours.differs(theirs) and not ours.has_same_ids(theirs):
        raise InputError(
            "checkpoints of different tokenizers cannot be averaged",
            where=other.where,
            expected=str(ours),
            got=str(theirs),
            fix="merge models in which each id is the same token; add new tokens before their trainings part",
        )


def predict_model(origin: InputOrigin) -> KnownModel | None:
    """Return what the job will read in the checkpoint of an input; None if it cannot be known yet."""
    model = model_at(origin)
    if model is None:
        return None
    if model.config:
        model = replace(model, sizes=plain(config_at(origin)))
    if model.tokenizer and origin.role.name == "pretraining":  # it records only the digest of the file
        model = replace(model, tokenizer=replace(model.tokenizer, load=None, find_vocabulary_sha256=None))
    return replace(model, where=origin.name or model.where)


def predict_count(origin: InputOrigin, name: str, last: int) -> int | None:
    """Return how many checkpoints a merge will take of its input ``name``; None if it cannot be known yet.

    Raises:
        InputError: the input has too few, or holds something else.
    """
    if files := origin.files():
        return count_stored(sum(each.rpartition("/")[2] == INDEX_NAME for each in files), name, last)
    if not is_built_in(origin.entry):  # it may give a single model
        return 1 if last == 1 else None
    if origin.port not in _MODEL_PORTS:
        raise InputError(
            "an input of a merge is no checkpoint",
            where=f"input {name}",
            got=origin.name,
            fix="give the output `checkpoint` or `checkpoints` of a training",
        )
    if origin.port != "checkpoints":
        return 1 if origin.port else None
    every = origin.option(_KEEP_OPTION, 0)
    fix = f"--set {origin.option_key(_KEEP_OPTION)}=STEPS"
    if not every:
        return _count_taken(0, name, last, fix)
    num_steps = origin.option("num_steps", 0)
    if not num_steps or origin.role.config_at or "size" in origin.inputs:  # the job may choose its steps
        return last or None
    count = _count_taken(math.ceil(num_steps / every), name, last, fix)
    # A later stage lacks the steps before it, so that number is only a ceiling.
    return last or None if origin.option("start", "") == "state" else count


def count_stored(num_found: int, name: str, last: int) -> int:
    """Return how many of an input's existing checkpoints are merged; ``last`` spares a single model."""
    return 1 if num_found == 1 else _count_taken(num_found, name, last)


def check_last_applies(counts: Sequence[int], name: str, last: int) -> None:
    """Raise InputError, about the input ``name``, if ``last`` asks for more than any input gives."""
    _count_taken(max(counts), name, last)


def _count_taken(num_found: int, name: str, last: int, fix: str = "") -> int:
    """Return how many of the checkpoints of an input are merged; raises InputError if there are too few."""
    if num_found < max(1, last):
        fix = fix or f"give a model, or the output checkpoints of a training that has {_KEEP_OPTION}"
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
    if len(weights) == len(counts) > 1:
        weights = [each / count for each, count in zip(weights, counts, strict=True) for _ in range(count)]
    if len(weights) != sum(counts):
        expected = f"{sum(counts)}, for the steps {', '.join(map(str, steps))}" if steps else str(sum(counts))
        raise ConfigError(
            "there are not as many weights as checkpoints",
            where="weights",
            expected=expected + (f"; or {len(counts)}, one for each input" if len(counts) > 1 else ""),
            got=str(len(weights)),
            fix="--set jobs.JOB.config.weights=[] weighs all alike",
        )
    return [weight / sum(weights) for weight in weights]
