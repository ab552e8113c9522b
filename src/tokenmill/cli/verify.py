"""``tokenmill verify``."""

import shlex
from dataclasses import asdict
from typing import Annotated

import typer

from tokenmill.api.placement import PlacementOptions, load_placement, make_idle_executor
from tokenmill.cli.command import Output, RunArgument, command
from tokenmill.html import units
from tokenmill.operations.progress import verify_progress
from tokenmill.operations.verify import repair as withdraw
from tokenmill.operations.verify import verify as verify_run

__all__: list[str] = []


@command
def verify(
    run_dir: RunArgument,
    job: Annotated[str, typer.Argument(metavar="[JOB]", help="Only this job.")] = "",
    repair: Annotated[
        bool, typer.Option("--repair", help="Withdraw damaged shards, so that `resume` redoes them.")
    ] = False,
    *,
    placement: PlacementOptions,
    output: Output,
) -> None:
    """Read every committed file and compare it with its record; exit code 1 if one is not intact."""
    result = verify_run(run_dir, job, verify_progress(silent=output.quiet or output.json))
    damages = result.damages
    withdrawn: list[str] = []
    num_unreadable = sum(damage.is_unreadable for damage in damages)
    if repair and len(damages) > num_unreadable:
        withdrawn = withdraw(run_dir, damages, make_idle_executor(load_placement(run_dir, placement)))
        withdrawn.append(f"`tokenmill resume {shlex.quote(run_dir)}` makes it again")
    lines = [f"{one.job}{'' if one.shard is None else f'/{one.shard}'} {one.file}" for one in damages]
    messages = [f"{line} {one.problem}" for line, one in zip(lines, damages, strict=True)] + withdrawn
    released = f"; {result.num_released} more are released" if result.num_released else ""
    found = f"{len(damages) - num_unreadable} damaged"
    if num_unreadable:
        found += f", {num_unreadable} unreadable"
        messages.append(
            "unreadable files may be intact, so --repair leaves them: check permissions and storage. "
            "To have one made again, remove it and repair"
        )
    messages.append(
        f"{units.counted(result.num_files, 'file')}, {units.size(result.num_bytes)}, {found}{released}"
    )
    value = {"run": run_dir, **asdict(result), "withdrawn": withdrawn}
    output.show(value, lambda: print(*messages, sep="\n"), quiet="\n".join(lines))
    if num_unreadable or (damages and not repair):
        raise typer.Exit(1)
