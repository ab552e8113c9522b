"""Start those jobs of a run again whose finished work does not fit the work that is left.

``migrations.revisions`` has the rules. This module reads what they need from the job folders, requires the
user's consent, and discards the work. The driver calls it before it records the run.
"""

import logging
from collections.abc import Iterable, Mapping
from dataclasses import replace

from tokenmill.errors import VersionError
from tokenmill.migrations.revisions import KEY_ROLES, REVISION, JobWork, find_restarts
from tokenmill.run_folder.files.marks import released_ports
from tokenmill.run_folder.files.paths import is_job
from tokenmill.run_folder.graph import Node
from tokenmill.run_folder.jobs.job import Job
from tokenmill.run_folder.jobs.sources import Source
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.run_folder.lineage import open_writers
from tokenmill.run_folder.listing.file_types import find_type
from tokenmill.run_folder.restore import jobs_to_do, needed_again

_OTHER_DATA_OPTIONS = ("earlier", "earlier_input", "index")
"""The options of a deduplication that name inputs about earlier documents, rather than about its own."""
_log = logging.getLogger("tokenmill.driver")


def restart_mismatched_jobs(nodes: Mapping[str, Node], *, has_consent: bool) -> None:
    """Discard the finished shards that would give a wrong result together with new ones.

    It is safe to interrupt this function.

    Raises:
        VersionError: jobs must start again, and the user has not agreed or they are not allowed to.
    """
    folders = {node.folder.url: node.folder for node in nodes.values()}
    jobs = _describe_jobs(nodes)
    restarts = find_restarts(jobs)
    if restarts and not has_consent:
        raise VersionError(
            "some jobs must start again, since their stored work does not fit the work that is left",
            where=next(iter(folders.values())).run_url,
            got="; ".join(f"job {jobs[url].name}: {reason}" for url, reason in restarts.items()),
            fix="to discard their finished shards, add --use-new-inputs (in Python: use_new_inputs=True)",
        )
    # A job without finished shards has nothing to lose, but its plan names the files that are discarded.
    for url, folder in folders.items():
        reads_restarted_job = url in jobs and not restarts.keys().isdisjoint(jobs[url].parents)
        if reads_restarted_job and not jobs[url].has_work and folder.num_shards() is not None:
            folder.discard_work()
    # The last job goes first, so that the cause of the restarts remains until all others are discarded.
    for url, reason in reversed(restarts.items()):
        _log.warning("job %s starts again: %s", jobs[url].name, reason)
        folders[url].discard_work()


def warn_of_replaced_versions(nodes: Mapping[str, Node]) -> None:
    """Name the jobs whose finished work was done by another version of a block than their config shows."""
    for name, node in nodes.items():
        for kind, version in node.folder.read_replaced_versions().items():
            _log.warning(
                "version %s of the block %s wrote the finished shards of job %s. To apply the newest rules "
                "to all documents, choose another --run-dir",
                version,
                kind,
                name,
            )


def _describe_jobs(nodes: Mapping[str, Node]) -> dict[str, JobWork]:
    """Describe a run's jobs, and the jobs of other runs whose keys they read, by the URLs of their folders.

    The result is empty if all of them have the current revision, as in most runs.
    """
    urls = {node.folder.url for node in nodes.values()}
    definitions = [(node.folder, node.job, node.sources) for node in nodes.values()]
    table_writers = {}
    for folder, job, sources in definitions:  # the list grows by the jobs of other runs
        writers = _list_table_writers(job, sources, nodes.values())
        table_writers[folder.url] = tuple(writer.url for writer in writers)
        for writer in writers:
            if writer.url not in urls:
                urls.add(writer.url)
                definitions.append((writer, writer.job, writer.sources))
    if all(folder.revision >= REVISION for folder, _, _ in definitions):
        return {}

    jobs = {
        folder.url: JobWork(
            name=job.name,
            role=job.kind.role if job.kind.is_built_in else "",
            revision=folder.revision,
            is_own_data_job=False,
            has_work=folder.has_work() or bool(job.branched_from),
            table_writers=table_writers[folder.url],
            reads_documents="reader" in job.config,
        )
        for folder, job, _ in definitions
    }
    pending = jobs_to_do(nodes)
    recomputed = needed_again(nodes)
    for name, node in nodes.items():
        kind = node.job.kind
        parents = [source for source in node.sources.values() if source.folder in jobs]
        jobs[node.folder.url] = replace(
            jobs[node.folder.url],
            is_own_data_job=not (kind.is_custom_code or kind.is_training),
            is_pending=name in pending,
            is_recomputed=name in recomputed,
            parents=tuple(source.folder for source in parents),
            released_parents=tuple(source.folder for source in parents if _is_released(source)),
            text_writer=_find_text_writer(node, nodes),
            formats=_list_indexed_formats(node),
        )
    return jobs


def _list_table_writers(job: Job, sources: Mapping[str, Source], nodes: Iterable[Node]) -> list[JobFolder]:
    """Return the jobs that write the keys or tables of a deduplication job's own data."""
    if not job.kind.is_built_in_for(*KEY_ROLES, "dedup_filter"):
        return []
    other_inputs = [job.config.get(option) for option in _OTHER_DATA_OPTIONS]
    urls = [url for name, source in sources.items() if name not in other_inputs for url in source.urls]
    # A job of this run may have no folder yet.
    planned_jobs = {node.folder.url: node.job for node in nodes}
    writers = []
    for writer in open_writers(urls):
        writer_job = planned_jobs.get(writer.url)
        if writer_job is None and is_job(writer.url):
            writer_job = writer.job
        if writer_job is not None and writer_job.kind.role in KEY_ROLES:
            writers.append(writer)
    return writers


def _is_released(source: Source) -> bool:
    """Return whether files of a job's output were deleted to save space. No port stands for all ports."""
    ports = released_ports(source.folder)
    return source.port in ports if source.port else bool(ports)


def _find_text_writer(node: Node, nodes: Mapping[str, Node]) -> str:
    """Return the folder of the run's built-in job whose stored texts a job reads, or an empty string."""
    reader = node.job.config.get("reader")
    if not isinstance(reader, Mapping):
        return ""
    if reader.get("text_key", "text") != "text" or reader.get("more_text_keys"):
        return ""
    reference = node.job.inputs.get(reader.get("input") or next(iter(node.job.inputs), ""), "")
    name, _, port = reference.partition(".")
    writer = nodes.get(name)
    if writer is None or not port or writer.job.kind.is_custom_code:
        return ""
    return writer.folder.url if writer.job.kind.find_content(port) == "documents" else ""


def _list_indexed_formats(node: Node) -> frozenset[str]:
    """Return the formats of the files that a job has planned for a text index. Other jobs give none."""
    if node.job.kind.role != "text_index" or node.folder.num_shards() is None:
        return frozenset()
    named_format = node.job.config.get("reader", {}).get("format", "auto")
    if named_format != "auto":
        return frozenset([named_format])
    urls = node.folder.planned_files(node.job.config.get("documents_input", "documents"))
    return frozenset(filter(None, (find_type(url).format for url in urls)))
