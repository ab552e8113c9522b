"""Notes on the other runs and published data sets that a removal concerns.

A removal changes only one run. ``removal.listing`` uses this module to tell the user which upstream runs,
downstream runs and published data sets may also hold the documents, and what to do about each.
"""

import re
import shlex
from collections import defaultdict
from collections.abc import Iterator, Sequence

from tokenmill import storage
from tokenmill.data.publishing.destination import Destination
from tokenmill.data.removal.scan import ScanResult
from tokenmill.run_folder.files.paths import find_run
from tokenmill.run_folder.files.places import resolve_links
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.run_folder.lineage import is_training
from tokenmill.run_folder.reading import folders_of, list_job_folders, read_first_paths
from tokenmill.run_folder.republishing import PUBLISHING_ROLES, list_publications

_KINDS = {
    "signatures": re.compile(r".*/(signatures|index)/[^/]+\.table"),
    "tokens": re.compile(r".*\.(tokens|textindex|idx)"),
    "documents": re.compile(r"(?!.*/metrics/[^/]+$).*\.((jsonl|ndjson)(\.gz|\.zst)?|parquet|arrow)"),
}
"""Patterns that classify a file by its URL. Other files, such as a tokenizer, hold no documents."""


def _list_read_runs(folder: JobFolder) -> set[tuple[str, str]]:
    """Return a (kind of file, run folder) pair for everything that a job reads from other runs."""
    names = [name for name, source in folder.sources.items() if not source.folder]
    urls = (url for name in names if folder.num_shards() is not None for url in folder.planned_files(name))
    read_runs = {
        (kind, find_run(url)) for url in urls for kind, pattern in _KINDS.items() if pattern.fullmatch(url)
    }
    return {(kind, resolve_links(run_url)) for kind, run_url in read_runs if run_url}


def _compares_with_earlier(folder: JobFolder) -> bool:
    return folder.job.kind.is_built_in_for("dedup_tables") and "wanted" in folder.job.inputs


def describe_sources(findings: ScanResult) -> Iterator[str]:
    """Yield notes on the runs whose documents this run reads, or whose corpus it continues."""
    # A job that only compares with an earlier run's documents passes none of them on.
    readers = (folder for folder in findings.files.jobs.values() if not _compares_with_earlier(folder))
    read_runs = {source for folder in readers for source in _list_read_runs(folder)}
    runs = {run_url for kind, run_url in read_runs if kind != "signatures"} - {
        resolve_links(findings.files.url)
    }
    if runs:
        yield (
            "This run reads documents or tokens of other runs, which were not searched. "
            f"Repeat this removal on each: {', '.join(sorted(runs))}"
        )
    if waiting := ", ".join(findings.earlier.waiting_runs):
        yield (
            "Copies on other sites may remain, if this run has dropped them as duplicates of earlier pages. "
            f"To find them, run the same removal on {waiting}, and then on this run again."
        )


def describe_readers(findings: ScanResult, readers: Sequence[JobFolder]) -> Iterator[str]:
    """Yield notes on what to do in the runs that read this run's documents or tokens, or continue it."""
    this_run = resolve_links(findings.files.url)
    # The runs that read this one, by what they do: "publishing", "training", or else the kind of file read.
    runs = defaultdict(set)
    for folder in readers:
        kinds_read = [kind for kind, run_url in _list_read_runs(folder) if run_url == this_run]
        for kind in kinds_read:
            if folder.job.kind.role in PUBLISHING_ROLES:
                runs["publishing"].add(folder.run_url)
            # Publishing again renews this job. Its rows may have no id that a repeated removal could match.
            if _is_renewed_by_publishing(folder):
                continue
            is_training_on_tokens = kind == "tokens" and is_training(folder)
            runs["training" if is_training_on_tokens else kind].add(folder.run_url)
    if findings.hits:
        for run_url in sorted({this_run, *runs["publishing"]}):
            yield from _describe_publications(run_url)
    if runs["signatures"]:
        yield (
            "These runs continue this one, and may hold the same pages or their duplicates. "
            f"Repeat this removal on each, after this one: {', '.join(sorted(runs['signatures']))}"
        )
    copiers = runs["documents"] | runs["tokens"]
    if findings.hits and copiers:
        yield (
            "These runs have read this one's documents or tokens, and may hold copies. "
            f"Repeat this removal on each: {', '.join(sorted(copiers))}"
        )
    if any(findings.files.files[path].kind == "tokens" for path in findings.hits):
        for run_url in sorted(runs["training"]):
            yield (
                f"{run_url} trains on this run's tokens, and keeps no copy of them. To resume or extend a "
                "training job whose shards were cut by the removal: "
                f"tokenmill remove {shlex.quote(run_url)} --continue-training"
            )


def _is_renewed_by_publishing(folder: JobFolder) -> bool:
    """Return whether a job prepares a published data set, and is computed again when its run is resumed."""
    if folder.job.kind.role not in PUBLISHING_ROLES:
        return False
    current = folders_of(folder.run_url).values()
    is_current = any(other.folder_name == folder.folder_name for other in current)
    return is_current and bool(list_publications(current))


def _describe_publications(run_url: str) -> Iterator[str]:
    """Yield notes on the data sets that a run has published, with how to publish them again."""
    current = list_publications(folders_of(run_url).values())
    publications = list_publications(list_job_folders(run_url))
    first_paths = read_first_paths(run_url)
    for url in sorted(publications):
        former_url = first_paths.get(url, url)
        if former_url not in publications and storage.exists(former_url):
            yield (
                f"The data set at {former_url}, from before {run_url} was moved or copied, "
                "may hold the documents too."
            )
        command = f"tokenmill resume {shlex.quote(run_url)}"
        if url not in current:
            command = f"repeat the command that published it from {run_url}"
        yield f"The data set at {url} may hold the documents. To publish it again without them: {command}"
        if storage.is_hub(url):
            yield (
                "The Hub keeps the old files in the repository's history. After publishing, erase it: "
                f'huggingface_hub.super_squash_history("{Destination(url).name}", repo_type="dataset")'
            )
