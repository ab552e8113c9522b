"""The smoke test of ``tokenmill map``: run the command for a few items, in a simulated job array.

Items that outlast the test's time limit are interrupted and restarted, as on a cluster.
"""

import os
import time
from collections.abc import Callable, Collection, Sequence
from dataclasses import replace

from tokenmill.executors.sites.site import Site
from tokenmill.run_folder.jobs.job import Recipe
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.smoke.commands import nodes
from tokenmill.smoke.commands.progress import compare_outputs, quote_restart
from tokenmill.smoke.commands.start import read_log
from tokenmill.smoke.report import SmokeReport

MAX_ITEM_SECONDS = 30.0
"""Default duration of each start."""
_MAX_TASKS = 3
_MAX_CHECKED_ITEMS = 5000
"""Number of first items that are checked as paths, which is slow on a shared file system."""


def choose_items(items: Sequence[Sequence[str]]) -> list[Sequence[str]]:
    """Return the first, the middle and the last item, since the ends of a list are often special.

    An item whose file is missing replaces the middle one, since it is the most likely to fail.

    >>> choose_items([[f"item-{number}"] for number in range(100)]), choose_items([["a"]])
    ([['item-0'], ['item-50'], ['item-99']], [['a']])
    """
    indices = {0, len(items) // 2, len(items) - 1}
    missing = _find_missing_path(items[:_MAX_CHECKED_ITEMS])
    if missing is not None and missing not in indices:
        indices = {0, missing, len(items) - 1}
    return [item for index, item in enumerate(items) if index in indices]


def _find_missing_path(items: Sequence[Sequence[str]]) -> int | None:
    """Return the index of the first item with a missing file, in a column that has mostly existing paths."""
    for column in zip(*items, strict=False):
        missing = [index for index, value in enumerate(column) if not os.path.exists(value)]
        if 0 < len(missing) < len(column) / 2:
            return missing[0]
    return None


def run_items(
    recipe: Recipe,
    run_url: str,
    site: Site,
    seconds: float,
    announce: Callable[[str], object],
    withheld: Collection[str],
) -> JobFolder:
    """Run a map that has one item in each shard, with one restart if necessary. Return the job's folder.

    ``withheld`` names the variables of this process that the items do not get.
    """
    job = recipe.jobs[0]
    num_tasks = min(job.resources.tasks or _MAX_TASKS, _MAX_TASKS, job.config["num_items"])
    resources = replace(job.resources, tasks=num_tasks, cpus=1)
    recipe = replace(recipe, jobs=(replace(job, resources=resources),))
    cluster = nodes.SimulatedNodes(recipe, run_url, site, num_nodes=1, withheld=withheld)
    for stage in ("starting the items", "the time limit has come; restarting the unfinished items"):
        announce(f"{stage}, for at most {seconds:g} s")
        with cluster.start_job() as simulated_job:
            deadline = time.monotonic() + seconds
            while simulated_job.is_running and time.monotonic() < deadline:
                time.sleep(nodes.POLL_SECONDS)
            if not simulated_job.is_running:
                break
            simulated_job.terminate()  # the worker first sends the signal that the map asks for
    return cluster.folder


def report_restart(report: SmokeReport, folder: JobFolder, shard: int, command: str) -> None:
    """Report whether the item of a shard has continued, if the time limit has interrupted it."""
    attempts = sorted(folder.read_shard_attempts(shard), key=lambda record: record.sequence)
    if len(attempts) < 2:
        return
    logs = [read_log(folder.log_url(shard, record.attempt)) for record in attempts[:2]]
    before, after = map(_select_output, logs)
    report.shown.append(f"`{command}` was interrupted, and started again\n{quote_restart(before, after)}")
    comparison = compare_outputs(before, after)
    if comparison.verdict == "continued":
        report.shown.append(f"it CONTINUED: {comparison.evidence}")
    elif comparison.verdict == "started over":
        report.warnings.append(
            f"`{command}` STARTED OVER, so --time must cover a whole item: {comparison.evidence}"
        )
    else:
        report.warnings.append(f"the test CANNOT SHOW whether `{command}` continued: {comparison.evidence}")


def _select_output(log: str) -> str:
    """Return the part of an attempt's log between the worker's first line and its lines about the end."""
    lines = log.splitlines()[1:]
    return "\n".join(line for line in lines if not line.startswith(("outcome: ", "item ")))
