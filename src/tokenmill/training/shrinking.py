"""Shrink the model and the length of a pretraining job, for ``TrainerConfig.for_smoke_test``."""

from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Any

from tokenmill.config.values import plain
from tokenmill.executors.planning.estimate import EstimateRequest, InputOrigin
from tokenmill.executors.planning.shrinking import NUM_SMOKE_STEPS
from tokenmill.models.continued import changed_model, find_model_options, is_model_pin
from tokenmill.models.presets import PRESETS
from tokenmill.models.shrinking import SIZE_OPTIONS, shrink_model
from tokenmill.models.transformer_config import TransformerConfig

_SET_OPTIONS = (
    "seq_len",
    "batch_size",
    "microbatch_size",
    "num_steps",
    "heldout_sequences",
    "last_heldout_sequences",
    "bigram_init_steps",
    "device",
    "num_threads",
)
"""The options that the input ``size`` must not choose in a smoke test, even if they have their defaults."""


@dataclass(frozen=True, kw_only=True)
class ModelChoice:
    """The options of a ``TrainerConfig`` that choose its model."""

    preset: str
    model: TransformerConfig | None = None
    vocab_size: int = 0
    model_changes: Mapping[str, Any] | None
    explicit_defaults: tuple[str, ...]


def count_smoke_steps(continued: InputOrigin | None) -> int:
    """Return the last step of a smoke test's job, given the job whose state it continues, if any."""
    return NUM_SMOKE_STEPS * (_count_earlier_jobs(continued) + 1)


def _count_earlier_jobs(start: InputOrigin | None) -> int:
    """Count the pretraining jobs whose steps a job with ``start: state`` continues."""
    if start is None or start.role.name != "pretraining":
        return 0
    if start.option("start", "weights") != "state":
        return 1
    return 1 + _count_earlier_jobs(start.inputs.get("checkpoint"))


def choose_tiny_model(
    real: ModelChoice, options: Mapping[str, Any], default_preset: str, request: EstimateRequest
) -> ModelChoice:
    """Return the choice of a tiny model. ``options`` is the real job's whole config, as plain values."""
    if "checkpoint" in request.origins:
        tiny = _follow_tiny_checkpoint(real, options, default_preset)
    else:
        tiny = _shrink_new_model(real, options)
    if "size" in request.origins:
        return replace(tiny, explicit_defaults=tuple(sorted({*tiny.explicit_defaults, *_SET_OPTIONS})))
    return tiny


def _shrink_new_model(real: ModelChoice, options: Mapping[str, Any]) -> ModelChoice:
    """Return the job's model with tiny sizes. The vocabulary is chosen as in the real job."""
    real_model = changed_model(real.model or PRESETS[real.preset], options)
    tiny_values = plain(shrink_model(real_model))
    sizes = {name: value for name, value in tiny_values.items() if name in SIZE_OPTIONS}
    return replace(real, model_changes={**(real.model_changes or {}), **sizes})


def _follow_tiny_checkpoint(
    real: ModelChoice, options: Mapping[str, Any], default_preset: str
) -> ModelChoice:
    """Return the choice with which a job takes its sizes from its checkpoint, and keeps other options."""
    changes = {**find_model_options(options), **(real.model_changes or {})}
    kept = {name: value for name, value in changes.items() if name not in (*SIZE_OPTIONS, "vocab_size")}
    return ModelChoice(
        preset=default_preset,
        model_changes=kept or None,
        explicit_defaults=tuple(key for key in real.explicit_defaults if not is_model_pin(key)),
    )
