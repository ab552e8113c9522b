"""``tokenmill gc``."""

from dataclasses import asdict
from typing import Annotated

import typer

from tokenmill import recipes, storage
from tokenmill.api.placement import PlacementOptions, load_placement, make_executor
from tokenmill.cli.command import Output, RunArgument, command
from tokenmill.executors.quota.intermediates import with_release
from tokenmill.executors.quota.release import ReleasedPort, release_ports
from tokenmill.executors.run_state import folders_of, read_run
from tokenmill.html import units
from tokenmill.operations.gc import gc as collect
from tokenmill.operations.gc import totals
from tokenmill.operations.tables import print_table

__all__: list[str] = []


@command
def gc(
    run_dir: RunArgument,
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Only list what would be removed.")] = False,
    *,
    release: Annotated[
        bool, typer.Option("--release", help="Also remove intermediate results whose readers are complete.")
    ] = False,
    placement: PlacementOptions,
    output: Output,
) -> None:
    """Remove files left by dead attempts, and fold the records and logs of finished shards into few files."""
    run = read_run(run_dir)
    released: list[ReleasedPort] = []
    executor = make_executor(load_placement(run_dir, placement))
    if release:  # first: under a full quota it makes room for the archives
        jobs = with_release(recipes.recipe_of_run(run["recipe"], storage.join(run_dir, "run.json"))).jobs
        released = release_ports(run_dir, jobs, dry_run=dry_run)
        for each in () if dry_run else released:
            folders_of(run_dir)[each.job].upgrade()
    orphans = collect(run_dir, executor, dry_run=dry_run)
    counts = {f"{each.job}.{each.port}": (each.num_files, each.num_bytes) for each in released} | totals(
        orphans
    )
    num_files, num_bytes = (sum(count[index] for count in counts.values()) for index in (0, 1))
    rows = [(kind, str(files), units.size(size)) for kind, (files, size) in counts.items()]
    rows.append(("would be removed" if dry_run else "removed", str(num_files), units.size(num_bytes)))
    value = {"run": run_dir, "dry_run": dry_run, "files": num_files, "bytes": num_bytes}
    value["released"] = [asdict(each) for each in released]
    value["orphans"] = [asdict(orphan) for orphan in orphans]
    quiet = "\n".join(orphan.url for orphan in orphans)
    output.show(value, lambda: print_table(["what", "files", "bytes"], rows), quiet=quiet)
