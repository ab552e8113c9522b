"""Explain why a training job's batch or layout does not fit its ranks, and suggest options that do.

``tokenmill plan`` and the checks before submission use this to report the error before the job starts.
"""

import contextlib
import math

from tokenmill.errors import ConfigError
from tokenmill.training.parallel_config import ParallelConfig, check
from tokenmill.training.planning.spec import TrainingSpec
from tokenmill.training.schedules.batch import BatchSchedule


def layout_refusal(spec: TrainingSpec, num_ranks: int, *, key: str = "config") -> ConfigError | None:
    """Return the layout error that a training job would raise at its start, or None.

    ``key`` is the path of the trainer's options within the job, for the suggested fix.
    """
    error = _error(spec.parallel, spec.batches, spec.microbatch_size, num_ranks)
    try:
        check(spec.parallel, spec.model, seq_len=spec.batches.seq_len, num_microbatches=[])
    except ConfigError as model_error:  # the layout does not suit the model, so no number of ranks helps
        return error or model_error
    if error is None:
        return None
    options = _find_overrides(spec, num_ranks, key)
    if not options:
        return error
    fix = (
        f"add {' '.join(f'--set jobs.JOB.{option}' for option in options)} to the command. An unfinished "
        "training job that started on another number of ranks in this run folder then continues from its "
        "checkpoint"
    )
    return ConfigError(error.what, where=error.where, expected=error.expected, got=error.got, fix=fix)


def _error(
    parallel: ParallelConfig, batches: BatchSchedule, microbatch_size: int, num_ranks: int
) -> ConfigError | None:
    """Return the error if the batches cannot be divided over these ranks and microbatches, or None."""
    try:
        dp = parallel.mesh(num_ranks).dp
        batches.check_division(microbatch_size=microbatch_size, dp=dp)
        for stage in batches.stages:
            parallel.schedule(stage.batch_size // (microbatch_size * dp))
    except ConfigError as error:
        return error
    return None


def _find_overrides(spec: TrainingSpec, num_ranks: int, key: str) -> list[str]:
    """Return overrides with which the batches divide over the ranks, or [] if none are found.

    A smaller microbatch is tried before another batch size, since it does not change what the model learns.
    """
    parallel = spec.parallel
    batches = spec.batches
    microbatch_size = spec.microbatch_size

    # Use the most ranks that the layout can fill.
    usable_ranks = next((count for count in range(num_ranks, 0, -1) if _fills(parallel, count)), 0)
    if not usable_ranks:
        return []
    overrides = [f"resources.tasks={usable_ranks}"] if usable_ranks != num_ranks else []

    # Try the current microbatch size and smaller ones.
    common_divisor = math.gcd(*(stage.batch_size for stage in batches.stages))
    for size in range(min(microbatch_size, common_divisor), 0, -1):
        if _error(parallel, batches, size, usable_ranks) is None:
            return overrides if size == microbatch_size else [*overrides, f"{key}.microbatch_size={size}"]

    # Round the batch sizes.
    for multiple in (1, parallel.pp):  # some schedules take microbatches in groups of pp
        rounded = batches.rounded(microbatch_size * parallel.mesh(usable_ranks).dp * multiple)
        if _error(parallel, rounded, microbatch_size, usable_ranks) is None:
            return [*overrides, f"{key}.batch_size={rounded.argument()}"]
    return []


def _fills(parallel: ParallelConfig, num_ranks: int) -> bool:
    """Return whether a parallel layout uses exactly this number of ranks."""
    with contextlib.suppress(ConfigError):
        return parallel.mesh(num_ranks).world_size == num_ranks
    return False
