"""Support for the first-step check in alignment jobs.

The check (``training.first_step``) repeats a job's first step in *plain mode*, without fused kernels, and
compares the results. Plain mode needs more memory. This module predicts whether it fits, and shortens the
examples if it does not.
"""

import functools
from dataclasses import replace

from tokenmill.alignment.configs import ModelOptions
from tokenmill.alignment.examples import Answer, Example
from tokenmill.alignment.planning.fit import Fit
from tokenmill.alignment.planning.memory import peaks_of
from tokenmill.config import values
from tokenmill.kernels.checking.verdicts import is_check_due
from tokenmill.parallel.collectives import World
from tokenmill.run_folder.jobs.job import Task
from tokenmill.training.first_step.job import JobCheck
from tokenmill.training.planning.fitting import MAX_SHARE


def open_checks(options: ModelOptions, task: Task, world: World, fit: Fit | None) -> JobCheck | None:
    """Return the first-step check of a job whose options are resolved, or None if no check is due.

    This is a collective: all ranks must call it.
    """
    if not (options.check_first_step and is_check_due(world.device)):
        return None
    setup = [values.plain(options.parallel), options.microbatch_tokens, options.dtype]
    return JobCheck(task, world.everyone, setup, functools.partial(_fits_plain, fit))


def _fits_plain(fit: Fit | None, divisor: int, recomputes: bool) -> bool:
    """Return whether plain mode fits into GPU memory if all lengths are divided by ``divisor``.

    ``recomputes`` turns on full activation recomputation. A job on CPUs has no memory plan, and always fits.
    """
    if fit is None:
        return True
    setup = fit.setup
    plain_setup = replace(
        setup,
        is_fused=False,
        is_plain=True,
        parallel=setup.parallel.fully_recomputed() if recomputes else setup.parallel,
        work=replace(setup.work, max_new_tokens=-(-setup.work.max_new_tokens // divisor)),
        max_tokens=-(-setup.max_tokens // divisor),
        microbatch_tokens=-(-setup.microbatch_tokens // divisor),
    )
    # Plain mode may always use as much memory as the job's own predicted peak.
    limit = max(MAX_SHARE * fit.limit_bytes, fit.peak.total)
    return all(peak.total <= limit for phase, peak in peaks_of(plain_setup).items() if phase != "sampling")


def shorten(example: Example, divisor: int) -> Example:
    """Shorten an example by the factor ``divisor``, keeping the prompt's end and each answer's start.

    All tokens of a shortened answer are scored.
    """
    if divisor == 1:
        return example
    answers = [Answer(answer.ids[: max(1, len(answer.ids) // divisor)]) for answer in example.answers]
    return Example(example.prompt[-max(1, len(example.prompt) // divisor) :], answers)
