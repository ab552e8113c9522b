"""``tokenmill gc``: free disk space in runs and caches, and show their sizes.

The command can remove four kinds of data, with the help of ``operations.gc`` and ``operations.cleanup``:

- Always: *orphans*, such as the files of dead attempts and the intermediate checkpoints of finished training.
- With ``--release``: intermediate results and imported models that no job still has to read.
- With ``--superseded``: job folders from earlier options or inputs, which newer folders have replaced.
- With ``--cache``: cached data that can be computed again, such as compiled kernels.
"""

import contextlib
import functools
import os
import re
import shlex
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace
from typing import Annotated, Any

import typer

from tokenmill import recipes, storage
from tokenmill.api.options import Output, print_warning
from tokenmill.api.placement import PlacementOptions, load_placement, make_idle_executor
from tokenmill.cli.command import command
from tokenmill.errors import ConfigError, TokenmillError
from tokenmill.executors.control.trust import confirm_run
from tokenmill.executors.launch import Executor
from tokenmill.operations.cleanup.caches import free_cache, list_computed_caches
from tokenmill.operations.cleanup.imports import (
    stat_free_imports,
    stat_imported_weights,
    with_released_imports,
)
from tokenmill.operations.cleanup.needed import NeededResults, is_complete
from tokenmill.operations.cleanup.objects import find_unread_objects, remove_object
from tokenmill.operations.cleanup.superseded import find_superseded, list_earlier_jobs
from tokenmill.operations.gc import gc as collect
from tokenmill.operations.gc import totals
from tokenmill.operations.idle import refuse_live
from tokenmill.operations.repeating import use_repeated_modules
from tokenmill.operations.runs import disk
from tokenmill.operations.runs.listing import find_runs
from tokenmill.operations.tables import print_table
from tokenmill.run_folder.files.paths import is_run, locate_run_file, split_job_url
from tokenmill.run_folder.files.removal import LeftFile, collect_left
from tokenmill.run_folder.jobs.job import Job
from tokenmill.run_folder.quota.intermediates import with_release
from tokenmill.run_folder.quota.release import ReleasedPort, release_ports
from tokenmill.run_folder.reading import folders_of, read_run
from tokenmill.run_folder.removals import refuse_unfinished
from tokenmill.run_folder.reporting import units

_MAX_SHOWN = 5
_CHECKPOINT_INDEX = re.compile(r"/progress/step-(\d+)/index\.json$")


@dataclass(frozen=True, kw_only=True)
class _Request:
    """The options that apply to each run, and the sizes that are accumulated over all runs."""

    dry_run: bool
    release: bool
    superseded: bool
    placement: PlacementOptions
    needed: NeededResults
    removed: disk.DiskMeter = field(default_factory=disk.DiskMeter)
    """Size of the removed imports and superseded jobs. A hard-linked file counts with its last link."""
    kept: disk.DiskMeter = field(default_factory=disk.DiskMeter)
    """Size of the superseded jobs that are kept because ``--superseded`` was not given."""
    releasable: disk.DiskMeter = field(default_factory=disk.DiskMeter)
    """Size of the imported models that are kept because ``--release`` was not given."""


@dataclass(frozen=True, kw_only=True)
class GcOptions:
    """The options of ``tokenmill gc`` that are independent of any run."""

    cache: Annotated[
        bool,
        typer.Option(
            "--cache", help="Also delete the packed weights and compiled kernels in your cache folder."
        ),
    ] = False
    yes: Annotated[bool, typer.Option("--yes", hidden=True)] = False  # accepted as in `remove`, but unused


_NO_OPTIONS = GcOptions()


@command
def gc(
    run_dir: Annotated[str, typer.Argument(metavar="[RUN]", help="A run, or a folder of runs.")] = "",
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Only list what would be removed.")] = False,
    *,
    release: Annotated[
        bool,
        typer.Option(
            "--release",
            help="Also delete the intermediate results and imported models that no job still has to read.",
        ),
    ] = False,
    superseded: Annotated[
        bool,
        typer.Option(
            "--superseded",
            help="Also delete the results of earlier options and inputs, including trained models. The "
            "command does not ask and cannot be undone, so try --dry-run first.",
        ),
    ] = False,
    options: GcOptions = _NO_OPTIONS,
    placement: PlacementOptions,
    output: Output,
) -> None:
    """Free disk space, and show the sizes of runs and caches.

    The command deletes the files that dead attempts have left behind. For finished training jobs, it deletes
    all checkpoints except the final result and the permanent ones. It also packs the records and logs of
    finished shards into fewer files. Without a run, it looks only at the caches.

    The exit code is 1 if a run is skipped or unreadable, or if a file cannot be deleted.
    """
    if not run_dir:
        _collect_caches(options, output, dry_run=dry_run, needs_run=release or superseded)
        return
    problems: list[str] = []
    run_urls = [] if is_run(storage.absolute(run_dir)) else find_runs([run_dir], problems.append)
    for problem in problems:
        print_warning(problem)
    # Without either option, no result is deleted. Superseded jobs then count as gone, so that the hint can
    # show what --superseded would free.
    needed = NeededResults(
        run_urls or [storage.absolute(run_dir)],
        problems,
        print_warning,
        drops_superseded=superseded or not release,
    )
    request = _Request(
        dry_run=dry_run, release=release, superseded=superseded, placement=placement, needed=needed
    )
    with collect_left() as left_files:
        if run_urls:  # a folder of runs
            results, failures = _collect_runs(run_urls, request)
        else:
            results = [_collect_run(run_dir, request)]
            failures = {}
    total = _add_sizes(results)
    value = {"dry_run": dry_run, "runs": results, "failures": failures} if run_urls else results[0]
    value["left"] = [asdict(file) for file in left_files.values()]
    quiet = "\n".join(orphan["url"] for result in results for orphan in result["orphans"])
    print_runs = functools.partial(_print_results, results, total, request, run_dir)
    _show_with_caches(value, print_runs, quiet, output, frees=options.cache)
    _warn_of_left(left_files.values())
    has_kept_all_results = (release or superseded) and needed.has_failed
    if failures or has_kept_all_results:
        raise typer.Exit(1)


def _collect_caches(options: GcOptions, output: Output, *, dry_run: bool, needs_run: bool) -> None:
    """Handle ``tokenmill gc`` without a run: show the caches, and free them with ``--cache``."""
    if needs_run:
        fix = "add a run, or a folder of runs, to the command"
        raise ConfigError("--release and --superseded need a run", fix=fix, tag="unknown_flag")
    _show_with_caches({"dry_run": dry_run}, lambda: None, "", output, frees=options.cache)


def _show_with_caches(
    value: Mapping[str, Any], print_runs: Callable[[], None], quiet: str, output: Output, *, frees: bool
) -> None:
    """Show the results for the runs followed by the cache sizes, and free the caches if ``frees``."""
    computed_caches: dict[str, dict[str, Any]] = {}
    lines: list[str] = []
    # With --quiet no sizes are shown, so the caches are visited only to free them.
    if frees or not output.quiet:
        computed_caches, lines = _visit_computed_caches(frees=frees, dry_run=value["dry_run"])
    all_caches = {} if output.quiet else disk.measure_caches()
    lines += [f"cache in total: {use.describe()} in {folder}" for folder, use in all_caches.items()]
    if all_caches:
        lines.append("the totals include what --cache would free, and also downloads, which gc never deletes")

    def print_all() -> None:
        print_runs()
        print("\n".join(lines) or "the caches are empty")

    sizes = {folder: use.num_bytes for folder, use in all_caches.items()}
    output.show({**value, "caches": sizes, "computed_caches": computed_caches}, print_all, quiet=quiet)


def _visit_computed_caches(*, frees: bool, dry_run: bool) -> tuple[dict[str, dict[str, Any]], list[str]]:
    """Measure the caches that can be computed again, and empty them if ``frees`` and not ``dry_run``.

    Returns the JSON summary of each cache by its description, and the lines to print.
    """
    summaries = {}
    lines = []
    for description, folder in list_computed_caches().items():
        use = disk.measure_folders([str(folder)], None if frees else disk.MAX_MEASURED_FILES)
        freed_bytes = 0
        if frees:
            freed_bytes = use.num_bytes if dry_run else free_cache(folder)
            verb = "would be removed" if dry_run else "removed"
            lines.append(f"cached {description}: {units.size(freed_bytes)} {verb} from {folder}")
        elif use.num_bytes:
            lines.append(f"cached {description} take {use.describe()}; to free that: tokenmill gc --cache")
        summaries[description] = {"folder": str(folder), "bytes": use.num_bytes, "freed_bytes": freed_bytes}
    return summaries, lines


def _collect_runs(urls: Sequence[str], request: _Request) -> tuple[list[dict[str, Any]], dict[str, str]]:
    """Clean up several runs, and return their results and the errors of skipped runs by URL."""
    results = []
    failures = {}
    for url in urls:
        try:
            results.append(_collect_run(url, request))
        except TokenmillError as error:
            failures[url] = str(error)
            print_warning(f"warning: {url} is skipped: {error}")
    return results, failures


def _collect_run(run_dir: str, request: _Request) -> dict[str, Any]:
    """Clean up one run, and return a JSON-compatible summary of what was removed."""
    run = read_run(run_dir)
    refuse_unfinished(run_dir)
    if request.superseded and not storage.is_local(run_dir) and list_earlier_jobs(run_dir):
        raise ConfigError(
            "superseded results cannot be removed from an object store",
            where=run_dir,
            fix="omit --superseded",
        )
    dry_run = request.dry_run
    executor = make_idle_executor(load_placement(run_dir, request.placement))
    # Release first: with a full quota, this makes room for the archives that `collect` writes.
    released = _release(run_dir, run["recipe"], request) if request.release else []
    if not request.release:
        with contextlib.suppress(TokenmillError, OSError):  # only for a hint; --release reports the error
            for status in stat_free_imports(run_dir, request.needed):
                request.releasable.add(status)
    orphans = collect(run_dir, executor, dry_run=dry_run)

    # For each row of the table that is printed, the number of files and of bytes.
    counts = {f"{port.job}.{port.port}": (port.num_files, port.num_bytes) for port in released}
    counts |= totals(orphans)
    superseded_jobs = _collect_superseded(run_dir, request, executor)
    if request.superseded:
        for job in superseded_jobs:
            label = "weights of" if job["only_weights"] else "superseded"
            folder_name = split_job_url(job["url"]).folder_name
            counts[f"{label} {folder_name}"] = (job["num_files"], job["freed_bytes"])
        counts |= _collect_objects(run_dir, superseded_jobs, request)
    return {
        "run": run_dir,
        "dry_run": dry_run,
        "files": sum(num_files for num_files, _ in counts.values()),
        "bytes": sum(num_bytes for _, num_bytes in counts.values()),
        "kinds": counts,
        "released": [asdict(port) for port in released],
        "orphans": [asdict(orphan) for orphan in orphans],
        "superseded": superseded_jobs,
    }


def _add_sizes(results: Sequence[dict[str, Any]]) -> disk.DiskUse:
    """Add each run's ``size`` to its result, and return the total, counting shared files once."""
    total = disk.DiskMeter()
    for result in results:
        url = storage.absolute(result["run"])
        result["size"] = asdict(disk.measure_folders([url], also=total)) if storage.is_local(url) else None
    return total.total()


def _release(run_dir: str, recipe: Mapping[str, Any], request: _Request) -> list[ReleasedPort]:
    """Delete intermediate results and imported models, and return each output with the bytes it frees."""
    confirm_run(run_dir)  # loading the recipe imports the run's code
    with use_repeated_modules(run_dir):
        jobs = with_release(recipes.recipe_of_run(recipe, locate_run_file(run_dir))).jobs
        jobs = with_released_imports(
            _keep_results_that_others_read(jobs, run_dir, request.needed), run_dir, request.needed
        )
        imports = stat_imported_weights(run_dir)
        ports = release_ports(run_dir, jobs, dry_run=request.dry_run)
    released = []
    for port in ports:
        if not request.dry_run:
            folders_of(run_dir)[port.job].upgrade()
        files = imports.get(f"{port.job}.{port.port}", ())
        # Subtract the files that still have other hard links, since removing them frees nothing.
        shared_bytes = sum(status.st_size - request.removed.add(status) for status in files)
        released.append(replace(port, num_bytes=max(0, port.num_bytes - shared_bytes)))
    return released


def _keep_results_that_others_read(jobs: Iterable[Job], run_dir: str, needed: NeededResults) -> Iterator[Job]:
    """Yield the jobs, changed so that the results that another run may read are not deleted."""
    folders = folders_of(run_dir)
    for job in jobs:
        if job.release and needed.is_read(folders[job.name]):
            print_warning(
                f"note: the results of the job {job.name} are kept, since another run may read them"
            )
            yield replace(job, release=())
        else:
            yield job


def _collect_superseded(run_dir: str, request: _Request, executor: Executor) -> list[dict[str, Any]]:
    """Return the size of each job folder that a newer one has replaced. ``--superseded`` removes them."""
    if not storage.is_local(run_dir):
        return []
    jobs, reasons = find_superseded(run_dir, request.needed)
    if request.superseded:
        for url, reason in reasons.items():
            print_warning(f"note: {_label(url)} stays: {reason}")
    if request.superseded and not is_complete(run_dir) and list_earlier_jobs(run_dir):
        print_warning(
            f"note: the superseded results of {run_dir} are kept until the run is complete, "
            "since its jobs may continue from them"
        )
    if request.superseded and jobs and not request.dry_run:
        confirm_run(run_dir)
        refuse_live(run_dir, [job.folder for job in jobs], executor)
    meter = request.removed if request.superseded else request.kept
    sizes = []
    for job in jobs:
        use, freed = _measure_freed(job.urls, meter)
        sizes.append(
            {"url": job.folder.url, **asdict(use), "freed_bytes": freed, "only_weights": bool(job.weights)}
        )
    if request.superseded and not request.dry_run:
        for job in reversed(jobs):
            job.remove()
    return sizes


def _measure_freed(urls: Sequence[str], meter: disk.DiskMeter) -> tuple[disk.DiskUse, int]:
    """Add folders to ``meter``, and return their size and the further bytes that removing them frees."""
    freed_before = meter.total().freed_bytes
    use = disk.measure_folders(urls, also=meter)
    return use, meter.total().freed_bytes - freed_before


def _collect_objects(
    run_dir: str, superseded: Sequence[Mapping[str, Any]], request: _Request
) -> dict[str, tuple[int, int]]:
    """Remove the stored Python objects of earlier API calls that no job reads any more.

    Returns the number of files and the freed bytes of each object.
    """
    if not storage.is_local(run_dir):
        return {}
    run_url = storage.absolute(run_dir)
    # In a dry run, the superseded job folders still exist, and must not count as readers of an object.
    pretended_gone = [job["url"] for job in superseded if request.dry_run and not job["only_weights"]]
    counts = {}
    for folder in find_unread_objects(run_url, pretended_gone, request.needed):
        use, freed = _measure_freed([folder], request.removed)
        counts[f"object {os.path.basename(folder)}"] = (use.num_files, freed)
        if not request.dry_run:
            remove_object(run_url, folder)
    return counts


def _print_results(
    results: Sequence[Mapping[str, Any]],
    total: disk.DiskUse,
    request: _Request,
    run_dir: str,
) -> None:
    removed_label = "would be removed" if request.dry_run else "removed"
    # A single run gets one row for each kind of data, and a folder of runs one row for each run.
    if [result["run"] for result in results] == [run_dir]:
        counts = results[0]["kinds"].items()
        rows = [(kind, str(num_files), units.size(size)) for kind, (num_files, size) in counts]
        rows.append((removed_label, str(results[0]["files"]), units.size(results[0]["bytes"])))
        print_table(["what", "files", "bytes"], rows)
    else:
        rows = [
            (_label(result["run"]), units.size(result["bytes"]), _size_label(result["size"]))
            for result in results
        ]
        print_table(["run", removed_label, "size now"], rows)
    for result in results:
        _print_checkpoints(result, removed_label)
    if total.num_files:
        print(f"on disk now: {_size_label(asdict(total))}")
    superseded_jobs = [job for result in results for job in result["superseded"]]
    size = units.size(sum(job["freed_bytes"] for job in superseded_jobs))
    if superseded_jobs and request.superseded:
        print(f"superseded results ({size}) can be restored only by rerunning with their options and inputs")
    elif superseded_jobs:
        fix = f"tokenmill gc {shlex.quote(run_dir)} --superseded"
        print(f"superseded results take {size}; to delete them for good: {fix}")
    if num_bytes := request.releasable.total().freed_bytes:
        fix = f"tokenmill gc {shlex.quote(run_dir)} --release"
        print(f"imported models take {units.size(num_bytes)}, and can be imported again; to free that: {fix}")


def _print_checkpoints(result: Mapping[str, Any], removed: str) -> None:
    """List the removed checkpoints, since training can no longer be resumed or extended from them."""
    steps: dict[str, list[int]] = {}
    for orphan in result["orphans"]:
        if match := _CHECKPOINT_INDEX.search(orphan["url"]):
            steps.setdefault(orphan["job"], []).append(int(match[1]))
    for job, numbers in steps.items():
        listed = ", ".join(map(str, sorted(numbers)))
        name = f"{_label(result['run'])}:{job}"
        print(f"checkpoints of {name} {removed}, so `resume` cannot continue from these steps: {listed}")


def _label(url: str) -> str:
    """Return a path relative to the working folder if it is inside it, and otherwise unchanged."""
    return url.removeprefix(os.path.join(os.getcwd(), ""))


def _size_label(use: Mapping[str, int] | None) -> str:
    if use is None:
        return "unknown"
    shared = f" ({units.size(use['shared_bytes'])} shared)" if use["shared_bytes"] else ""
    return units.size(use["num_bytes"]) + shared


def _warn_of_left(files: Iterable[LeftFile]) -> None:
    """Warn about the files that could not be removed, grouped by reason."""
    by_reason: dict[str, list[str]] = {}
    for file in files:
        by_reason.setdefault(file.reason, []).append(file.url)
    for reason, urls in by_reason.items():
        print_warning(f"warning: {units.counted(len(urls), 'file')} not removed: {reason}")
        for url in urls[:_MAX_SHOWN]:
            print_warning(f"  {url}")
        if len(urls) > _MAX_SHOWN:
            print_warning(f"  and {len(urls) - _MAX_SHOWN:,} more, which --json lists")
