"""Refuse the overrides of a command that would have no effect.

These are options of ``benchmarks`` when nothing is scored, a batch size when batches are packed, and epochs
or a warm-up share when a number of steps takes precedence. Steps that are typed later replace such an
override, so ``--epochs 3 --steps 10`` only gets a note.
"""

import math
from collections.abc import Mapping, Sequence
from typing import Any

from tokenmill.config import values as config_values
from tokenmill.config import yaml_values
from tokenmill.config.differences import flatten
from tokenmill.config.yaml_values import Override
from tokenmill.errors import ConfigError

_EPOCHS_FIX = (
    "remove it, and set the length with --steps N; or, in a new run, count epochs by adding --steps 0"
)
_SHARED_BENCHMARK_OPTIONS = ("judge", "trained_prompt", "max_new_tokens")
"""Options of ``benchmarks`` whose flags also apply to the training and validation rows."""
_WARMUP_FIX = "remove it, and set the warm-up with --warmup-steps N"


def check_unused_values(values: yaml_values.Values, overrides: Sequence[Override]) -> list[str]:
    """Return a note for each override that later steps replace.

    ``values`` is the recipe file with all the overrides applied.

    Raises:
        ConfigError: an override has no effect, and no later one is the reason.
    """
    _refuse_unused_benchmark_options(values.mapping.get("benchmarks"), overrides)
    written = dict(flatten(values.mapping, ()))
    notes = []
    for index, override in enumerate(overrides):
        _refuse_unused_batch_size(written, override, overrides[index + 1 :])
        steps_path = find_prevailing_steps(written, override)
        if steps_path is None:
            continue
        steps = f"{'.'.join(steps_path)} is {written[steps_path]}"
        if not is_set_by(overrides[index + 1 :], steps_path):
            fix = _WARMUP_FIX if override.path[-1] == "warmup_share" else _EPOCHS_FIX
            raise ConfigError(f"{override.key} would have no effect, since {steps}", fix=fix)
        notes.append(f"{override.key} is replaced by a later option: {steps}")
    return notes


def _refuse_unused_batch_size(
    written: Mapping[config_values.Path, Any], override: Override, later: Sequence[Override]
) -> None:
    *config, name = override.path
    if name != "batch_size" or written.get(override.path) == "auto":
        return
    for path in ((*config, "batch_tokens"), (*config, "batch_sequences")):
        value = written.get(path)
        if isinstance(value, int) and value and not is_set_by(later, path):
            key = ".".join(path)
            raise ConfigError(
                f"{override.key} would have no effect, since {key} is {value}",
                fix=f"remove it; or, in a new run, count examples by adding --set {key}=0",
            )


def _refuse_unused_benchmark_options(benchmarks: object, overrides: Sequence[Override]) -> None:
    if not isinstance(benchmarks, Mapping) or benchmarks.get("suite") or benchmarks.get("tasks"):
        return
    if any(override.path[:2] == ("sweep", "benchmarks") for override in overrides):
        return
    # A later override may turn off the benchmarks that an earlier one has configured.
    for override in reversed(overrides):
        if override.path in (("benchmarks", "suite"), ("benchmarks", "tasks")):
            return
        section, *keys = override.path
        if section == "benchmarks" and keys and keys[0] not in _SHARED_BENCHMARK_OPTIONS:
            raise ConfigError(
                f"{override.key} would have no effect, since no benchmark is scored",
                fix="remove it, or choose benchmarks with --suite NAME",
            )


def find_prevailing_steps(
    written: Mapping[config_values.Path, Any], override: Override
) -> config_values.Path | None:
    """Return the path of the number of steps that takes precedence over an override, if there is one.

    ``written`` holds the values of the recipe file by their paths.
    """
    *config, name = override.path
    if name in ("num_epochs", "num_passes"):
        # Continued pretraining calls its epochs num_passes. GRPO's option of that name has no `trainer`.
        path = (*config, "trainer", "num_steps") if name == "num_passes" else (*config, "num_steps")
        steps = written.get(path)
        return path if isinstance(steps, int) and steps else None  # a reference may resolve to 0
    if name != "warmup_share":
        return None
    path = (*config, "num_warmup_steps")
    if written.get(path) is not None:
        return path
    # In continued pretraining, the warm-up steps of a short run may have been computed from this share.
    path = (*config, "trainer", "schedule", "warmup_steps")
    steps = written.get((*config, "trainer", "num_steps"))
    is_computed = isinstance(steps, int) and written.get(path) == count_short_warmup(steps, override.value)
    return None if is_computed or written.get(path) is None else path


def is_set_by(overrides: Sequence[Override], path: config_values.Path) -> bool:
    """Return whether an override sets the value at ``path``, directly or as part of a mapping."""
    return any(keys == path for override in overrides for keys, _ in flatten(override.value, override.path))


def count_short_warmup(num_steps: int, share: object) -> int:
    """Return the number of warm-up steps for a continued pretraining run of only a few steps.

    This is ``share`` of the steps, or one step if no valid share is given, and at most half of the steps.
    """
    wanted = 1
    if isinstance(share, int | float) and 0 <= share <= 1:  # the job's config refuses other values
        wanted = math.ceil(share * num_steps)
    return min(num_steps // 2, wanted)
