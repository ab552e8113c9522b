"""Trace the jobs and input files that produced a set of documents, from the records of their runs.

The data set card and the training summary are written from this history. The trace starts at one job and
follows its inputs upstream, also into other runs. It distinguishes the jobs that the documents passed through
from those that only supplied a side input, such as a model.

A card is public, so inputs are named by ``public_name``, which leaves out local parent folders, buckets and
the queries of URLs.
"""

import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from tokenmill import storage
from tokenmill.run_folder.files.paths import find_run, split_job_url
from tokenmill.run_folder.jobs.job import Job
from tokenmill.run_folder.jobs.kinds import JobKind
from tokenmill.run_folder.jobs.plan import load_header
from tokenmill.run_folder.jobs.sizes import measured_input
from tokenmill.run_folder.jobs.sources import Source
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.run_folder.listing.crawl import SCHEME
from tokenmill.run_folder.listing.locations import read_pin
from tokenmill.run_folder.listing.options import split_options
from tokenmill.run_folder.reading import read_run


@dataclass(kw_only=True)
class PastJob:
    """A complete upstream job that contributed to the documents."""

    name: str
    recipe: str
    version: str
    entry: str
    config: Mapping[str, Any]
    counters: Mapping[str, float]
    inputs: Mapping[str, str]
    """The public name of each input that no job wrote. It is ``none`` for an input that was not given."""
    port: str = ""
    """The output through which the documents left this job. Empty if the job only supplied a side input."""
    kind: JobKind = field(default_factory=JobKind)


@dataclass(frozen=True, kw_only=True)
class Origin:
    """A set of input files from which the documents were first read."""

    name: str
    num_files: int
    num_bytes: int
    """Total size of the files according to the job's plan. It is an estimate for very many remote files."""


@dataclass(kw_only=True)
class History:
    """The upstream jobs and input files of a set of documents."""

    steps: dict[str, PastJob] = field(default_factory=dict)
    """The jobs by the URL of their folder, upstream jobs first."""
    origins: list[Origin] = field(default_factory=list)
    lost: list[str] = field(default_factory=list)
    """Names of the upstream jobs whose run was moved or deleted."""
    has_removals: bool = False
    """Whether documents were removed on request, although the counters in ``steps`` still include them."""


def read_history(folder: JobFolder) -> History:
    """Return the history of the documents that a job has read."""
    history = History()
    _follow(folder, measured_input(folder.job), history, has_documents=True)
    # Removals show in the counters of the jobs that the documents passed through, or of this job.
    counters = [step.counters for step in history.steps.values() if step.port]
    counters.append((folder.manifest() or {}).get("counters", {}))
    history.has_removals = any(
        job_counters.keys() & {"removed_documents", "read/skipped/removed"} for job_counters in counters
    )
    return history


def read_result_history(folder: JobFolder, port: str) -> History:
    """Return the history of the documents that a job has written, that job included."""
    history = History()
    _visit(folder, port or "all", history)
    return history


def _follow(folder: JobFolder, name: str, history: History, *, has_documents: bool) -> None:
    """Add the jobs behind the input ``name`` to the history, and its files if they hold the documents."""
    source = folder.sources[name]
    paths_label = name_paths(source, folder.run_url) if has_documents else ""
    if paths_label:
        # Count the planned files of this input, except those that lie in the runs of its upstream jobs.
        planned_files = load_header(folder.at("plan.jsonl"))["files"][name]
        upstream_runs = {JobFolder(result.folder).run_url for result in source.results}
        sizes = [size for url, _, size in planned_files if find_run(url) not in upstream_runs]
        history.origins.append(Origin(name=paths_label, num_files=len(sizes), num_bytes=sum(sizes)))
    for result in source.results:
        document_port = (result.port or "all") if has_documents else ""
        _visit(JobFolder(result.folder), document_port, history)


def _visit(folder: JobFolder, port: str, history: History) -> None:
    """Add a job to the history, after the jobs that it depends on.

    ``port`` is the output that carried the documents, or empty if the job supplied a side input.
    """
    known = history.steps.get(folder.url)
    # Visit a job a second time only if it was first seen as a side input and now carries the documents.
    if known and (known.port or not port):
        return
    manifest = folder.manifest()
    if manifest is None:
        history.lost.append(split_job_url(folder.url).job)
        return
    job = folder.job
    sources = folder.sources
    document_inputs = list_documents_inputs(job)
    # Follow the inputs with the documents first, and then the side inputs.
    for name in sorted(sources, key=lambda name: name not in document_inputs):
        _follow(folder, name, history, has_documents=bool(port) and name in document_inputs)
    inputs = {
        name: name_paths(sources[name], folder.run_url) if name in sources else "none" for name in job.inputs
    }
    history.steps[folder.url] = PastJob(
        name=job.name,
        recipe=read_run(folder.run_url)["name"],
        version=manifest["tokenmill"],
        entry=job.entry,
        config=job.config,
        counters=manifest["counters"],
        inputs={name: label for name, label in inputs.items() if label},
        port=port,
        kind=job.kind,
    )


def list_documents_inputs(job: Job) -> list[str]:
    """Return the names of the inputs from which a job reads its documents.

    The input that a job's reader names need not be the job's first input, nor the input that it is sharded
    over.
    """
    if job.kind.role == "concatenation":
        return list(job.config["inputs"])
    reader = job.config.get("reader")
    name = reader.get("input") if isinstance(reader, Mapping) else ""
    return [str(name) if name in job.inputs else measured_input(job)]


def name_paths(source: Source, run_url: str) -> str:
    """Return the public names of an input's paths, joined by commas.

    Parts of the input that refer to a job's output are left out, so the result may be empty.
    """
    names = []
    paths = (text for part in (source, *source.parts) for text in part.paths)
    for text in paths:
        # For an input from the Hub, name the commit whose files the run has recorded.
        recorded_files = read_pin(run_url, text) if storage.is_hub(text) else []
        commit = re.search(r"@([0-9a-f]{40})/", recorded_files[0].url) if recorded_files else None
        names.append(public_name(text) + (f" at commit {commit[1]}" if commit else ""))
    return ", ".join(dict.fromkeys(names))


def public_name(text: str) -> str:
    """Shorten an input's path or URL to a name that is safe to publish.

    >>> public_name("/home/ann/news/*.warc.gz"), public_name("https://a.example/b.jsonl?key=secret#first=1")
    ('news/*.warc.gz', 'https://a.example/b.jsonl#first=1')
    """
    if text.startswith(SCHEME) or storage.is_hub(text):
        return text
    location = split_options(text)[0]
    options = text.removeprefix(location)
    if storage.is_web(location):
        # Remove the query and any ``user:password@``.
        return re.sub(r"//[^/]*@", "//", location.partition("?")[0]) + options
    if "/crawl-data/" in location:
        return location.rpartition("/crawl-data/")[2] + options
    # Keep the last part of the path. For a glob, keep everything from the folder above the first ``*``.
    before_star, star, after_star = location.rstrip("/").partition("*")
    num_kept_parts = 2 if star else 1
    kept_parts = before_star.split("/")[-num_kept_parts:]
    return "/".join(kept_parts) + star + after_star + options
