"""``tokenmill cancel``."""

from typing import Annotated

import typer

from tokenmill.api.placement import PlacementOptions, load_placement, make_executor
from tokenmill.cli.command import (
    Output,
    RunArgument,
    command,
)
from tokenmill.executors.run_state import read_run
from tokenmill.operations.cancel import cancel as cancel_run
from tokenmill.operations.cancel import cancel_shard

__all__: list[str] = []


@command
def cancel(
    run_dir: RunArgument,
    job: Annotated[
        str, typer.Argument(metavar="[JOB[/SHARD]]", help="Only this job, or one of its shards.")
    ] = "",
    *,
    placement: PlacementOptions,
    output: Output,
) -> None:
    """Stop running and queued tasks; ``run`` and ``resume`` continue where they stopped."""
    read_run(run_dir)
    if "/" in job:
        sentence = cancel_shard(run_dir, job)
        output.show(sentence, lambda: print(sentence))
        return
    placement = load_placement(run_dir, placement)
    # the site's file may be in the home of a colleague, and is not needed
    executor = None if placement.executor == "slurm" else make_executor(placement)
    ended = cancel_run(run_dir, executor, job or None)
    output.show(ended, lambda: print("cancelled:", ", ".join(ended) or "nothing was left to do"))
