"""``tokenmill gc``."""

from collections.abc import Iterable
from dataclasses import asdict
from typing import Annotated

import typer

from tokenmill import recipes
from tokenmill.api.options import print_warning
from tokenmill.api.placement import PlacementOptions, load_placement, make_idle_executor
from tokenmill.cli.command import Output, RunArgument, command
from tokenmill.executors.control.trust import confirm_run
from tokenmill.executors.quota.intermediates import with_release
from tokenmill.executors.quota.release import ReleasedPort, release_ports
from tokenmill.executors.quota.removal import LeftFile, collect_left
from tokenmill.executors.record.files import locate_run_file
from tokenmill.executors.record.repeating import use_repeated_modules
from tokenmill.executors.run_state import folders_of, read_run
from tokenmill.html import units
from tokenmill.operations.gc import gc as collect
from tokenmill.operations.gc import totals
from tokenmill.operations.tables import print_table

__all__: list[str] = []

_MAX_SHOWN = 5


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
    executor = make_idle_executor(load_placement(run_dir, placement))
    with collect_left() as left:
        if release:  # first: under a full quota it makes room for the archives
            confirm_run(run_dir)  # the entries are imported
            with use_repeated_modules(run_dir):
                jobs = with_release(recipes.recipe_of_run(run["recipe"], locate_run_file(run_dir))).jobs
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
    value["left"] = [asdict(file) for file in left.values()]
    quiet = "\n".join(orphan.url for orphan in orphans)
    output.show(value, lambda: print_table(["what", "files", "bytes"], rows), quiet=quiet)
    _warn_of_left(left.values())


def _warn_of_left(files: Iterable[LeftFile]) -> None:
    by_reason: dict[str, list[str]] = {}
    for file in files:
        by_reason.setdefault(file.reason, []).append(file.url)
    for reason, urls in by_reason.items():
        print_warning(f"warning: {units.counted(len(urls), 'file')} not removed: {reason}")
        for url in urls[:_MAX_SHOWN]:
            print_warning(f"  {url}")
        if len(urls) > _MAX_SHOWN:
            print_warning(f"  and {len(urls) - _MAX_SHOWN:,} more, which --json lists")
