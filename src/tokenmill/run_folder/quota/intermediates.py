"""Select the intermediate results that ``--release`` deletes, and find the jobs that read them.

To *release* an output port is to delete its files once the jobs that read it are complete. Only these outputs
of tokenmill's built-in data jobs count as intermediate:

- rejected documents;
- documents from which a later job makes new documents, so that the final documents stay;
- working files of deduplication and statistics, if a job reads them.

Tokens, tokenizers, indexes, models, checkpoints and generated text are final results, whichever job reads
them.
"""

from collections.abc import Sequence
from dataclasses import replace
from typing import Any

from tokenmill.config import values
from tokenmill.run_folder.jobs.job import Job, Recipe
from tokenmill.run_folder.jobs.ports import check_port, ports_of

_WORKING_PORTS = (
    *("signatures", "pairs", "clusters", "leaving", "hashes", "spans", "suffixes", "repeats", "filters"),
    *("ngrams", "matches", "wanted", "bands", "tallies"),
)
"""The ports that hold working files of deduplication and statistics."""


def with_release(recipe: Recipe) -> Recipe:
    """Return the recipe with each job's intermediate output ports added to its ``release``.

    Raises:
        ConfigError: ``keep`` or ``release`` names a port that its job does not have.
    """
    data_jobs = [job for job in recipe.jobs if job.kind.is_built_in and job.kind.stage == "data"]
    loaded = {job.name: _load(job) for job in data_jobs}
    # For each job that writes documents, the port of the documents that it rejects.
    rejected_ports = {job.name: "" for job in data_jobs if job.kind.role == "concatenation"}
    for name, (config, _) in loaded.items():
        if hasattr(config, "writer"):
            rejected_ports[name] = config.writer.rejected_port

    def is_intermediate(job: Job, port: str) -> bool:
        readers = [other.name for other in recipe.jobs if _reads(other, job.name, port)]
        writes_documents = job.name in rejected_ports
        if not writes_documents:
            return port in _WORKING_PORTS and bool(readers)
        has_reader_that_writes_documents = any(name in rejected_ports for name in readers)
        return port == rejected_ports[job.name] or has_reader_that_writes_documents

    def add_intermediate_ports(job: Job) -> Job:
        ports = loaded[job.name][1] if job.name in loaded else ()
        release = [*job.release, *(port for port in ports if is_intermediate(job, port))]
        return replace(job, release=tuple(dict.fromkeys(release)))

    return replace(recipe, jobs=tuple(map(add_intermediate_ports, recipe.jobs)))


def _load(job: Job) -> tuple[Any, tuple[str, ...]]:
    """Return a job's config and declared output ports, after checking its ``keep`` and ``release``."""
    function, config_type = values.load_entry(job.entry, where=f"job {job.name}")
    config = values.build(config_type, job.config, where=f"job {job.name}, config")
    declared = ports_of(function, config)
    if declared is None:
        return config, ()
    for key, ports in (("keep", job.keep), ("release", job.release)):
        for port in ports:
            check_port(port, declared.gives, values.Place("the recipe", ("jobs", job.name, key)))
    return config, tuple(filter(None, declared.gives))


def _reads(job: Job, parent: str, port: str) -> bool:
    return any(reference in (parent, f"{parent}.{port}") for reference in job.inputs.values())


def _readers_of(jobs: Sequence[Job], parent: str, port: str) -> tuple[str, ...]:
    """Return the names of the jobs that read a port, or that run ``after`` its job and so might."""
    return tuple(job.name for job in jobs if _reads(job, parent, port) or parent in job.after)


def releases(jobs: Sequence[Job]) -> dict[tuple[str, str], tuple[str, ...]]:
    """Return the jobs that must be complete before an output is deleted for space, by (job, port).

    If a port has no such jobs, each of its files is removed as soon as its shard is committed.
    """
    return {
        (job.name, port): _readers_of(jobs, job.name, port)
        for job in jobs
        for port in job.release
        if port not in job.keep
    }
