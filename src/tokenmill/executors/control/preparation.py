"""The changes that a driver makes to the run folder before its first poll."""

from collections.abc import Collection, Mapping

from tokenmill import storage
from tokenmill.executors.waiting.episodes import forget_refusals
from tokenmill.run_folder.changes import is_outdated, warn_of_changes
from tokenmill.run_folder.files.paths import is_job, locate_job_folder, split_job_url
from tokenmill.run_folder.graph import DIAGNOSTIC_OPTIONS, Node, write_run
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

__all__ = ["prepare_run"]


def prepare_run(
    recipe: Recipe,
    run_url: str,
    nodes: Mapping[str, Node],
    *,
    retry_failed: bool,
    is_successor: bool,
    kept: Collection[str] = (),
) -> None:
    """Record the run, and clear the cancellations and failures that no longer apply."""
    changed = {name for name, node in nodes.items() if _may_now_succeed(node)}
    # A trainer has failed with the array that samples for it, so a changed array gives it another try.
    served_anew = [
        node.job.partner
        for node in nodes.values()
        if node.job.kind.role == "sampler" and not is_job(node.folder.url)
    ]
    record_choices(
        run_url, recipe.choices
    )  # first, or a new run that is interrupted would pass for an old one
    write_run(recipe, run_url, nodes, kept)
    if not is_successor and not find_original(run_url):  # a repetition leaves its original as it is
        register_reader(run_url, [*list_input_urls(recipe), *_list_earlier_inputs(recipe, run_url)])
        hold_for_jobs(JobFolder(node.folder.url) for node in nodes.values())
    inherit_removals(run_url, list_earlier_runs(recipe))
    if not is_successor:
        renew_publications(run_url, nodes)
    restore_released(nodes)
    if not is_successor:
        forget_refusals(run_url)
    folders = [node.folder for node in nodes.values()]
    pin_inputs(run_url, folders, retry_failed=retry_failed, is_successor=is_successor)
    verified = recipe.contents.verified if recipe.contents else ()
    uncompared = recipe.contents.uncompared if recipe.contents else ()
    for name, node in nodes.items():
        if not is_successor:
            # A repeated command with --stop-at-step has nothing to do, and so needs no allocation.
            if not 0 < node.job.stop_at_step <= node.folder.read_stopped_step():
                storage.remove(node.folder.at("cancelled.json"))
            node.folder.reset_idle_launches()
            warn_of_changes(node.folder, verified, uncompared)
        has_changed = name in changed or name in served_anew
        if retry_failed or has_changed or is_outdated(node.folder):  # outdated: inputs were fixed
            node.folder.clear_quarantine()


def _list_earlier_inputs(recipe: Recipe, run_url: str) -> list[str]:
    """Return the jobs that the run has read with any options, in the other runs that it reads now."""
    runs = {split_job_url(result.folder).run_url for result in recipe.results.values()}
    names: set[str] = set()
    for folder in list_job_folders(run_url) if runs else ():
        with skip_if_damaged(folder.url):
            parts = (part for source in folder.sources.values() for part in source.parts)
            names.update(split_job_url(part.folder).folder_name for part in parts if part.folder)
    return [locate_job_folder(url, name) for url in sorted(runs) for name in sorted(names)]


def _may_now_succeed(node: Node) -> bool:
    """Return whether a job keeps its folder, but has other values for options that decide about failures."""
    if not is_job(node.folder.url):
        return False
    before, now = node.folder.job, node.job
    if before.tolerance != now.tolerance:
        return True
    return any(before.config.get(key) != now.config.get(key) for key in DIAGNOSTIC_OPTIONS)
