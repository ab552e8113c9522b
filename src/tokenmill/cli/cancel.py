"""``tokenmill cancel``: stop a run, one of its jobs, or a single shard.

The work is done by ``operations.cancel``.
"""

from typing import Annotated

import typer

from tokenmill.api.options import Output
from tokenmill.api.placement import PlacementOptions
from tokenmill.cli.command import RunArgument, command
from tokenmill.cli.queue import observing_executor
from tokenmill.operations.cancel import cancel as cancel_run
from tokenmill.operations.cancel import cancel_shard
from tokenmill.run_folder.reading import read_run


@command
def cancel(
    run_dir: RunArgument,
    job: Annotated[
        str, typer.Argument(metavar="[JOB[/SHARD]]", help="Cancel only this job, or one of its shards.")
    ] = "",
    *,
    placement: PlacementOptions,
    output: Output,
) -> None:
    """Stop the running and queued tasks of a run.

    Finished work is kept, and `tokenmill resume` continues the run.
    """
    read_run(run_dir)  # raises if the folder is not a run
    if "/" in job:
        sentence = cancel_shard(run_dir, job)
        output.show(sentence, lambda: print(sentence))
        return
    executor = observing_executor(run_dir, placement)
    cancelled_jobs = cancel_run(run_dir, executor, job or None)
    output.show(
        cancelled_jobs, lambda: print("cancelled:", ", ".join(cancelled_jobs) or "nothing was left to do")
    )
