"""Add advice to the error of a diverged training run: commands to inspect the data and to skip it."""

import contextlib
import shlex
from collections.abc import Iterator, Sequence

from tokenmill.errors import DivergenceError
from tokenmill.run_folder.jobs.job import Task
from tokenmill.training.optimization.guard import INSPECT_DATA
from tokenmill.training.samples.skipping import SkippedData, format_ranges


@contextlib.contextmanager
def advising_on_data(
    task: Task, skipped: SkippedData, refused: Sequence[tuple[int, range]]
) -> Iterator[None]:
    """If the block raises ``DivergenceError``, add commands to show and skip the offending batches.

    The commands name samples and not steps, because a rerun without the rollbacks meets these batches at
    other steps.

    Args:
        task: this rank's task.
        skipped: the data that the run already skips.
        refused: the step and the samples of each batch that the guard has refused (``Learner.refused``). It
            grows while the block runs.
    """
    try:
        yield
    except DivergenceError as error:
        if refused:
            step, samples = refused[-1]
            run = task.run_url or "RUN"
            show = f"tokenmill samples {shlex.quote(run)} {step} --job {shlex.quote(task.job.name)}"
            ranges = format_ranges([*skipped.samples, *(batch for _, batch in refused)])
            error.fill(
                INSPECT_DATA,
                f"{INSPECT_DATA}: `{show} --first-sample {samples.start} --loss`, and continue without it: "
                f"add `--set jobs.JOB.config.skip_samples={ranges}` to the command tokenmill run",
            )
        raise
