"""``tokenmill gc``."""

import os
import shlex
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass
from typing import Annotated, Any

import typer

from tokenmill import recipes, storage
from tokenmill.api.options import print_warning
from tokenmill.api.placement import PlacementOptions, load_placement, make_idle_executor
from tokenmill.cli.command import Output, command
from tokenmill.errors import TokenmillError
from tokenmill.executors.control.trust import confirm_run
from tokenmill.executors.launch import Executor
from tokenmill.executors.quota.intermediates import with_release
from tokenmill.executors.quota.release import ReleasedPort, release_ports
from tokenmill.executors.quota.removal import LeftFile, collect_left
from tokenmill.executors.record.files import has_manifest, is_run, locate_run_file
from tokenmill.executors.record.repeating import use_repeated_modules
from tokenmill.executors.run_state import folders_of, read_run
from tokenmill.html import units
from tokenmill.operations.gc import gc as collect
from tokenmill.operations.gc import totals
from tokenmill.operations.idle import refuse_live
from tokenmill.operations.runs import disk
from tokenmill.operations.runs.listing import find_runs
from tokenmill.operations.tables import print_table

__all__: list[str] = []

_MAX_SHOWN = 5


@dataclass(frozen=True, kw_only=True)
class _Request:
    """The options that apply to each run."""

    dry_run: bool
    release: bool
    superseded: bool
    placement: PlacementOptions


@command
def gc(
    run_dir: Annotated[str, typer.Argument(help="Folder of a run, or of many.")],
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Only list what would be removed.")] = False,
    *,
    release: Annotated[
        bool,
        typer.Option(
            "--release",
            help="Also remove intermediate results and imported models whose readers are complete.",
        ),
    ] = False,
    superseded: Annotated[
        bool,
        typer.Option("--superseded", help="Also delete the results of earlier options and inputs, for good."),
    ] = False,
    placement: PlacementOptions,
    output: Output,
) -> None:
    """Remove files left by dead attempts, fold the records and logs of finished shards, and show sizes."""
    request = _Request(dry_run=dry_run, release=release, superseded=superseded, placement=placement)
    urls = [] if is_run(storage.absolute(run_dir)) else find_runs([run_dir], print_warning)
    with collect_left() as left:
        results, failures = _collect_runs(urls, request) if urls else ([_collect_run(run_dir, request)], {})
    value = results[0] if not urls else {"dry_run": dry_run, "runs": results, "failures": failures}
    value["left"] = [asdict(file) for file in left.values()]
    caches = {} if output.quiet else disk.measure_caches()
    value["caches"] = caches
    quiet = "\n".join(orphan["url"] for result in results for orphan in result["orphans"])
    output.show(value, lambda: _print_results(results, caches, request, run_dir), quiet=quiet)
    _warn_of_left(left.values())
    if failures:
        raise typer.Exit(1)


def _collect_runs(urls: Sequence[str], request: _Request) -> tuple[list[dict[str, Any]], dict[str, str]]:
    """Return the result of each run, and by their URLs the errors of those that were passed over."""
    results = []
    failures = {}
    for url in urls:
        try:
            results.append(_collect_run(url, request))
        except TokenmillError as error:
            failures[url] = str(error)
            print_warning(f"warning: {url} is passed over: {error}")
    return results, failures


def _collect_run(run_dir: str, request: _Request) -> dict[str, Any]:
    """Remove what is asked for in one run, and return that as plain values."""
    run = read_run(run_dir)
    dry_run = request.dry_run
    released: list[ReleasedPort] = []
    executor = make_idle_executor(load_placement(run_dir, request.placement))
    if request.release:  # first: under a full quota it makes room for the archives
        confirm_run(run_dir)  # the entries are imported
        with use_repeated_modules(run_dir):
            jobs = with_release(recipes.recipe_of_run(run["recipe"], locate_run_file(run_dir))).jobs
            released = release_ports(run_dir, disk.with_released_imports(jobs, run_dir), dry_run=dry_run)
        for each in () if dry_run else released:
            folders_of(run_dir)[each.job].upgrade()
    orphans = collect(run_dir, executor, dry_run=dry_run)
    counts = {f"{each.job}.{each.port}": (each.num_files, each.num_bytes) for each in released}
    counts |= totals(orphans)
    earlier = _collect_superseded(run_dir, request, executor)
    if request.superseded:
        for url, use in earlier.items():
            counts[f"superseded {url.rpartition('/')[2]}"] = (use.num_files, use.num_bytes - use.shared_bytes)
    use = disk.measure_folders([storage.absolute(run_dir)])
    return {
        "run": run_dir,
        "dry_run": dry_run,
        "files": sum(num_files for num_files, _ in counts.values()),
        "bytes": sum(num_bytes for _, num_bytes in counts.values()),
        "kinds": counts,
        "released": [asdict(each) for each in released],
        "orphans": [asdict(orphan) for orphan in orphans],
        "superseded": [{"url": url, **asdict(each)} for url, each in earlier.items()],
        "size": asdict(use) if storage.is_local(run_dir) else None,
    }


def _collect_superseded(run_dir: str, request: _Request, executor: Executor) -> dict[str, disk.DiskUse]:
    """Return the size of each superseded job by its folder, and remove these if that is asked for."""
    if not storage.is_local(run_dir):
        if request.superseded:
            print_warning(f"warning: --superseded removes nothing on an object store: {run_dir}")
        return {}
    folders = disk.find_superseded(run_dir)
    sizes = {folder.url: disk.measure_folders([folder.url]) for folder in folders}
    if request.superseded and not all(has_manifest(each.url) for each in folders_of(run_dir).values()):
        print_warning(f"warning: the superseded results of {run_dir} stay until the run is complete")
    if request.superseded and folders and not request.dry_run:
        confirm_run(run_dir)
        refuse_live(run_dir, folders, executor)
        for folder in reversed(folders):
            disk.remove_job(folder)
    return sizes


def _print_results(
    results: Sequence[Mapping[str, Any]], caches: Mapping[str, int], request: _Request, run_dir: str
) -> None:
    removed = "would be removed" if request.dry_run else "removed"
    if [result["run"] for result in results] == [run_dir]:
        counts = results[0]["kinds"].items()
        rows = [(kind, str(num_files), units.size(size)) for kind, (num_files, size) in counts]
        rows.append((removed, str(results[0]["files"]), units.size(results[0]["bytes"])))
        print_table(["what", "files", "bytes"], rows)
    else:
        rows = [
            (_label(each["run"]), units.size(each["bytes"]), _size_label(each["size"])) for each in results
        ]
        print_table(["run", removed, "size now"], rows)
    use = disk.measure_folders(storage.absolute(result["run"]) for result in results)
    if use.num_files:
        print(f"on disk now: {_size_label(asdict(use))}")
    earlier = [each for result in results for each in result["superseded"]]
    size = units.size(sum(each["num_bytes"] - each["shared_bytes"] for each in earlier))
    if earlier and request.superseded:
        print(f"superseded results ({size}) come back only if their options and input files are run again")
    elif earlier:
        fix = f"tokenmill gc {shlex.quote(run_dir)} --superseded"
        print(f"superseded results take {size}; to delete them for good: {fix}")
    for folder, num_bytes in caches.items():
        print(f"cache, which gc leaves alone: {units.size(num_bytes)} in {folder}")


def _label(url: str) -> str:
    return url.removeprefix(os.path.join(os.getcwd(), ""))


def _size_label(use: Mapping[str, int] | None) -> str:
    if use is None:
        return "unknown"
    shared = f" ({units.size(use['shared_bytes'])} shared)" if use["shared_bytes"] else ""
    return units.size(use["num_bytes"]) + shared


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
