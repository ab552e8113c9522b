"""Publish a data set again after ``tokenmill remove`` has deleted some of its documents.

A removal changes documents in place, so no job's identity changes and the publishing jobs would still count
as complete. The driver therefore calls ``renew_publications`` before it starts jobs, which discards their
outdated work.
"""

import functools
import logging
from collections.abc import Iterable, Mapping

from tokenmill import storage
from tokenmill.errors import InputError
from tokenmill.run_folder.files.marks import mark_url, refuse_released, released_ports
from tokenmill.run_folder.files.removal import Remover
from tokenmill.run_folder.graph import Node
from tokenmill.run_folder.ledger import JobFolder, input_files
from tokenmill.run_folder.lineage import list_parents
from tokenmill.run_folder.published import STATE, list_samples, read_digests, read_state
from tokenmill.run_folder.reading import has_published, read_first_paths
from tokenmill.run_folder.removals import read_records
from tokenmill.storage.names import MANIFEST_JSON

PUBLISHING_ROLES = ("dataset_survey", "dataset", "publication")
_log = logging.getLogger("tokenmill.driver")


def renew_publications(run_url: str, nodes: Mapping[str, Node]) -> None:
    """Reset the jobs that publish a data set if documents were removed since they ran.

    It is safe to interrupt this function.
    """
    if all(node.job.kind.role != "publication" for node in nodes.values()):
        return
    folders = [node.folder for node in nodes.values() if node.job.kind.role in PUBLISHING_ROLES]
    runs = {run_url, *(parent.run_url for folder in folders for parent in list_parents(folder))}
    # A removal is identified by its start time.
    removal_times = {record["started_at"] for url in runs for record in read_records(url)}
    outdated = [folder for folder in folders if not removal_times <= set(read_state(folder)["removals"])]
    # Check all inputs first, so that nothing is discarded that could not be made again.
    for folder in outdated:
        _check_inputs(folder)
    for folder in reversed(outdated):
        state = read_state(folder)
        if folder.num_shards() is not None:
            _log.warning(
                "running job %s again, since documents were removed after it started", folder.job.name
            )
            _discard_work(folder, state)
        storage.write_atomic(folder.at(STATE), storage.dump_json(state | {"removals": sorted(removal_times)}))


def _check_inputs(folder: JobFolder) -> None:
    """Raise ``InputError`` if an input from outside a job's run is missing or was deleted for space."""
    for name, source in folder.sources.items():
        if source.folder:  # the run itself can compute it again
            continue
        input_files(source, name, folder.run_url)  # raises if the input is missing
        for result in source.results:
            refuse_released(result.folder, result.port, f"{folder.url}, input {name}")


def list_publications(folders: Iterable[JobFolder]) -> dict[str, JobFolder]:
    """Return the publishing jobs among ``folders`` that have started, by their current destination.

    If several jobs publish to the same destination, the last one is returned.
    """
    started = [
        folder for folder in folders if folder.job.kind.role == "publication" and folder.launch_order()
    ]
    publications = {}
    for folder in started:
        is_own_data_set = functools.partial(has_published, folder.run_url)
        destination = folder.relocator.locate_destination(folder.job.config["folder"], is_own_data_set)
        publications[destination] = folder
    return publications


def check_moved_destination(job_url: str, destination: str) -> None:
    """Raise ``InputError`` if moving the run has pointed a job's destination at a different data set.

    The option ``overwrite`` does not allow this, since the user gave it for the original destination.
    """
    run_url = JobFolder(job_url).run_url
    original_destination = read_first_paths(run_url).get(destination, destination)
    if (
        original_destination != destination
        and list_samples(destination)
        and not has_published(run_url, destination)
    ):
        raise InputError(
            "the run was moved or copied, and the folder that it would now publish to holds another data set",
            where=destination,
            expected=f"an empty folder, or what the run has published to {original_destination}",
            fix="move that data set away, or name another folder: --set jobs.JOB.config.folder=FOLDER. "
            "To write into it, publish from a new --run-dir",
        )


def list_former_outputs(folder: JobFolder) -> list[str]:
    """Return the SHA-256 of each file that a job had published before documents were removed."""
    return read_state(folder)["outputs"]


def _discard_work(folder: JobFolder, state: dict[str, list[str]]) -> None:
    """Delete a job's outputs, commits and plan, after saving the outputs' checksums in ``state``."""
    outputs = [output for commit in folder.commits() for output in commit["outputs"]]
    state["outputs"] = sorted(read_digests(folder))
    storage.write_atomic(folder.at(STATE), storage.dump_json(state))
    folder.withdraw(MANIFEST_JSON)
    Remover(folder.url).remove_all(output["path"] for output in outputs)
    folder.drop_commits(folder.done())
    for port in released_ports(folder.url):
        storage.remove(mark_url(folder.url, port))
    folder.clear_quarantine()
    folder.withdraw("plan.jsonl")
