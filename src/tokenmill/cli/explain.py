"""``tokenmill explain``: say why a job is waiting, or why a shard has failed.

The explanation is built by ``operations.explain``.
"""

from dataclasses import asdict
from typing import Annotated

import typer

from tokenmill.api.options import Output
from tokenmill.api.placement import PlacementOptions
from tokenmill.cli.command import RunArgument, command
from tokenmill.cli.queue import observing_executor
from tokenmill.operations.explain import explain as explain_target
from tokenmill.operations.explain import explain_run
from tokenmill.run_folder.reading import read_run


@command
def explain(
    run_dir: RunArgument,
    target: Annotated[
        str,
        typer.Argument(
            metavar="[JOB[/SHARD]]",
            help="The job or shard to explain. The default is the jobs that hold up the run.",
        ),
    ] = "",
    *,
    placement: PlacementOptions,
    output: Output,
) -> None:
    """Explain why a job is waiting, or why a shard has failed.

    With --quiet, only the state is printed.
    """
    read_run(run_dir)  # raises if the folder is not a run
    executor = observing_executor(run_dir, placement)
    result = explain_target(run_dir, target, executor) if target else explain_run(run_dir, executor)
    output.show(asdict(result), lambda: print(*result.sentences, sep="\n"), quiet=result.state)
