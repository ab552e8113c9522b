"""``tokenmill gc``."""

from dataclasses import asdict
from typing import Annotated

import typer

from tokenmill.cli.command import Output, RunArgument, command
from tokenmill.cli.placement import PlacementOptions, load_placement, make_executor
from tokenmill.executors.run_state import read_run
from tokenmill.html import units
from tokenmill.operations.gc import gc as collect
from tokenmill.operations.gc import totals
from tokenmill.operations.tables import print_table


@command
def gc(
    run_dir: RunArgument,
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Only list what would be removed.")] = False,
    *,
    placement: PlacementOptions,
    output: Output,
) -> None:
    """Remove files left by dead attempts; never one that a commit record refers to."""
    read_run(run_dir)
    orphans = collect(run_dir, make_executor(load_placement(run_dir, placement)), dry_run=dry_run)
    num_bytes = sum(orphan.num_bytes for orphan in orphans)
    rows = [(kind, str(files), units.size(size)) for kind, (files, size) in totals(orphans).items()]
    rows.append(("would be removed" if dry_run else "removed", str(len(orphans)), units.size(num_bytes)))
    value = {"run": run_dir, "dry_run": dry_run, "files": len(orphans), "bytes": num_bytes}
    value["orphans"] = [asdict(orphan) for orphan in orphans]
    quiet = "\n".join(orphan.url for orphan in orphans)
    output.show(value, lambda: print_table(["what", "files", "bytes"], rows), quiet=quiet)
