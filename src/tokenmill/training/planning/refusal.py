"""Explain why a training job's batch or layout does not fit its ranks, and suggest options that do.

``tokenmill plan`` and the checks before submission use this to report the error before the job starts. They
also warn if the ranks would spend much of their time on padding.
"""

from tokenmill.errors import ConfigError
from tokenmill.run_folder.reporting.units import counted
from tokenmill.training.parallel_config import ParallelConfig, check
from tokenmill.training.planning.spec import TrainingSpec
from tokenmill.training.schedules.batch import BatchSchedule
from tokenmill.training.schedules.microbatches import count_passes, padding_share, select_efficient_sizes

_MAX_QUIET_PADDING_SHARE = 0.2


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


def describe_padding(spec: TrainingSpec, num_ranks: int, prefix: str) -> tuple[str, ...]:
    """Return a warning if much of a valid layout's work is padding, at the last batch size.

    ``prefix`` precedes the name of an option in the suggested ``--set``.
    """
    parallel = spec.parallel
    if _error(parallel, spec.batches, spec.microbatch_size, num_ranks) is not None:
        return ()
    dp = parallel.mesh(num_ranks).dp
    batch_size = spec.batches.stages[-1].batch_size
    share = padding_share(parallel, batch_size, spec.microbatch_size, dp=dp)
    if share <= _MAX_QUIET_PADDING_SHARE:
        return ()
    advice = f"A batch of {round(batch_size / (1 - share))} would take no longer"
    size = _choose_microbatch_size(spec, dp)
    if padding_share(parallel, batch_size, size, dp=dp) < share:
        advice = f"To reduce it: --set {prefix}.microbatch_size={size}"
    microbatches = f"{batch_size // spec.microbatch_size} microbatches on {counted(dp, 'replica')}"
    return (f"{share:.0%} of the work is padding ({microbatches}). {advice}",)


def _choose_microbatch_size(spec: TrainingSpec, dp: int) -> int:
    """Return the largest microbatch size, up to the job's own, that divides and needs little padding."""
    batch_sizes = [stage.batch_size for stage in spec.batches.stages]
    sizes = range(1, spec.microbatch_size + 1)
    return max(select_efficient_sizes(spec.parallel, batch_sizes, sizes, dp=dp))


def _error(
    parallel: ParallelConfig, batches: BatchSchedule, microbatch_size: int, num_ranks: int
) -> ConfigError | None:
    """Return the error if the layout does not suit the ranks, or the microbatch size the batches, or None."""
    try:
        dp = parallel.mesh(num_ranks).dp
        batches.check_division(microbatch_size=microbatch_size)
        for stage in batches.stages:
            parallel.schedule(count_passes(parallel, stage.batch_size, microbatch_size, dp=dp))
    except ConfigError as error:
        return error
    return None


def _find_overrides(spec: TrainingSpec, num_ranks: int, key: str) -> list[str]:
    """Return overrides of the ranks and the microbatch size that make the layout valid, or [] if none do."""
    parallel = spec.parallel

    # Use the most ranks that the layout can fill.
    usable_ranks = num_ranks - num_ranks % parallel.rank_multiple
    if not usable_ranks:
        return []
    overrides = [f"resources.tasks={usable_ranks}"] if usable_ranks != num_ranks else []
    if _error(parallel, spec.batches, spec.microbatch_size, usable_ranks) is None:
        return overrides

    size = _choose_microbatch_size(spec, parallel.mesh(usable_ranks).dp)
    if _error(parallel, spec.batches, size, usable_ranks) is None:
        return [*overrides, f"{key}.microbatch_size={size}"]
    return []
