"""Bring the run folder up to date before a driver's first poll.

``run_recipe`` calls ``prepare_run`` while it holds the driver lock. A successor is a driver that continues a
run without the user, usually as a cluster job. It skips the steps that follow from a user's command, such as
lifting a cancellation.
"""

from collections.abc import Mapping

from tokenmill import storage
from tokenmill.executors.control.polling import DriverScope
from tokenmill.executors.waiting.episodes import forget_refusals
from tokenmill.run_folder.changes import is_outdated
from tokenmill.run_folder.files.paths import is_job, locate_job_folder, split_job_url
from tokenmill.run_folder.graph import DIAGNOSTIC_OPTIONS, Node, list_consents, write_run
from tokenmill.run_folder.holds import hold_for_jobs
from tokenmill.run_folder.jobs.job import Recipe
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.run_folder.lineage import register_reader
from tokenmill.run_folder.pins import pin_inputs
from tokenmill.run_folder.reading import find_original, list_job_folders, skip_if_damaged
from tokenmill.run_folder.record.stored import record_choices
from tokenmill.run_folder.removals import inherit_removals, list_earlier_runs, list_input_urls
from tokenmill.run_folder.republishing import renew_publications
from tokenmill.run_folder.restore import restore_released


def prepare_run(
    recipe: Recipe,
    run_url: str,
    nodes: Mapping[str, Node],
    *,
    retry_failed: bool,
    is_successor: bool,
    scope: DriverScope | None = None,
) -> None:
    """Record the run, and clear the cancellations and failures that no longer apply."""
    scope = scope or DriverScope()

    # 1. Find the jobs that deserve another try. This reads the records that step 2 overwrites.
    changed = {name for name, node in nodes.items() if _may_now_succeed(node)}
    # A trainer fails together with its sampler job, so a new sampler gives the trainer another try.
    trainers_with_new_sampler = [
        node.job.partner
        for node in nodes.values()
        if node.job.kind.role == "sampler" and not is_job(node.folder.url)
    ]

    # 2. Record the run. Its choices come first: without them, an interrupted new run would not know which
    # defaults it started with.
    record_choices(run_url, recipe.choices)
    write_run(recipe, run_url, nodes, scope.kept_jobs)

    # 3. Protect the inputs in other runs from deletion. A repetition leaves the original run unchanged.
    if scope.protects_inputs and not is_successor and not find_original(run_url):
        register_reader(run_url, [*list_input_urls(recipe), *_list_earlier_inputs(recipe, run_url)])
        hold_for_jobs(JobFolder(node.folder.url) for node in nodes.values())

    # 4. Mark the results that must be computed again, because documents were removed from the corpus, or
    # because outputs that were deleted for space are needed again.
    inherit_removals(run_url, list_earlier_runs(recipe))
    if not is_successor:
        renew_publications(run_url, nodes)
    restore_released(nodes)

    # 5. Forget the scheduler's earlier refusals, and record the listings of the inputs.
    if not is_successor:
        forget_refusals(run_url)
    folders = [node.folder for node in nodes.values()]
    pin_inputs(run_url, folders, recipe.contents, retry_failed=retry_failed, is_successor=is_successor)

    # 6. Clear the cancellations and quarantined shards that no longer apply.
    for name, node in nodes.items():
        if not is_successor:
            # A job that has reached its --stop-at-step stays cancelled, so that it needs no allocation.
            stopped_step = node.folder.read_stopped_step()
            has_reached_stop_step = 0 < node.job.stop_at_step <= stopped_step
            keeps_cancellation = scope.keeps_cancellations and not stopped_step
            if not (has_reached_stop_step or keeps_cancellation):
                storage.remove(node.folder.at("cancelled.json"))
            node.folder.reset_idle_launches()
        has_changed = name in changed or name in trainers_with_new_sampler
        if retry_failed or has_changed or is_outdated(node.folder):  # outdated: its inputs have changed
            node.folder.clear_quarantine()


def _list_earlier_inputs(recipe: Recipe, run_url: str) -> list[str]:
    """Return the folders in other runs that this run may have read earlier, under any options.

    Only the runs that the recipe reads now are considered.
    """
    input_runs = {split_job_url(result.folder).run_url for result in recipe.results.values()}
    if not input_runs:
        return []
    folder_names: set[str] = set()
    for folder in list_job_folders(run_url):
        with skip_if_damaged(folder.url):
            parts = (part for source in folder.sources.values() for part in source.parts)
            folder_names.update(split_job_url(part.folder).folder_name for part in parts if part.folder)
    return [locate_job_folder(url, name) for url in sorted(input_runs) for name in sorted(folder_names)]


def _may_now_succeed(node: Node) -> bool:
    """Return whether an existing job has new values for options that decide whether it fails."""
    if not is_job(node.folder.url):
        return False
    recorded_job = node.folder.job
    requested_job = node.job
    if recorded_job.tolerance != requested_job.tolerance:
        return True
    entry = requested_job.entry
    if list_consents(entry, recorded_job.config) != list_consents(entry, requested_job.config):
        return True
    return any(recorded_job.config.get(key) != requested_job.config.get(key) for key in DIAGNOSTIC_OPTIONS)
