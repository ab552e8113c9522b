"""Find the derived outputs that a removal of documents cannot edit, such as suffix arrays.

The removal's journal *releases* these outputs: their files are deleted, and a job that needs one computes it
again. This module also finds the deduplication tables that such a recomputation would invalidate, and refuses
a removal that would corrupt a partly finished job.
"""

from collections.abc import Callable, Set

from tokenmill import storage
from tokenmill.data.removal.files import RunFiles
from tokenmill.data.removal.scan import ScanResult
from tokenmill.errors import IdentityError
from tokenmill.run_folder.files.marks import released_ports
from tokenmill.run_folder.files.paths import has_manifest
from tokenmill.run_folder.removals import is_merge

RELEASED_PORTS = {
    "dedup_tables": ("suffixes", "ngrams", "matches"),  # these files contain the documents' text or ids
    "inspection": ("map",),  # the map shows the start of each document
    "tokens_order": ("chunks",),  # computed from the document lengths before the removal
}
"""The outputs (ports) that a removal deletes, by the role of the job that wrote them."""
DEDUP_ROLES = ("minhash", "dedup_buckets", "dedup_tables", "dedup_filter")
_TABLE_PORTS = (
    *("signatures", "pairs", "clusters", "leaving", "hashes", "spans", "suffixes", "repeats"),
    *("ngrams", "matches", "wanted", "bands"),
)
"""Outputs of deduplication jobs that refer to documents by their position."""
_BLOOM_PORTS = frozenset({"counts", "filters", "answers"})
"""Outputs of Bloom filter jobs. They are valid only for the exact files that they were made from.

Those files have different contents when they are recomputed after a removal.
"""


def _list_stored_ports(files: RunFiles, job: str) -> set[str]:
    """Return the names of a job's stored outputs, without those that are marked as deleted."""
    stored = storage.list_names(files.jobs[job].at("data"))
    return set(stored) - released_ports(files.jobs[job].url)


def list_released(findings: ScanResult) -> list[tuple[str, str]]:
    """Return the job folder and the name of each output that the removal must delete."""
    files = findings.files
    known_readers = {job for path in findings.hits for job in files.readers.get(path, ())}
    # A job's input may have been released or be outside the run. The scan has not seen such an input, so
    # the job's output may contain the documents.
    possible_readers = {
        job for path, jobs in files.readers.items() if path not in files.files for job in jobs
    }
    possible_readers |= {
        name
        for name, folder in files.jobs.items()
        if not any(source.folder for source in folder.sources.values())
    }

    outputs = []
    for job in sorted(known_readers | possible_readers):
        for port in RELEASED_PORTS.get(files.jobs[job].job.kind.role, ()):
            # Chunks are released only if the job is known to have read one of the documents.
            is_affected = job in known_readers or port != "chunks"
            if is_affected and port in _list_stored_ports(files, job):
                outputs.append((job, port))

    # An order that was computed from released chunks is released with them.
    order_jobs = {child for job, port in outputs if port == "chunks" for child in files.list_children(job)}
    return outputs + [
        (job, "order") for job in sorted(order_jobs) if "order" in _list_stored_ports(files, job)
    ]


def list_stale_tables(files: RunFiles) -> dict[str, list[tuple[str, str]]]:
    """Return, for each job, the deduplication tables that become invalid if its output is recomputed.

    Each table is a pair of a downstream job folder and a port. Jobs without such tables are left out.
    """

    def is_table_job(job: str) -> bool:
        """Return whether a job is a built-in deduplication job whose outputs are all intermediate tables."""
        ports = {*_list_stored_ports(files, job), *released_ports(files.jobs[job].url)}
        is_built_in = files.jobs[job].job.kind.is_built_in_for(*DEDUP_ROLES)
        # Bloom filters that no job of this run reads are a final result, kept for later runs.
        is_intermediate_bloom = ports <= _BLOOM_PORTS and bool(files.list_children(job))
        return is_built_in and (is_intermediate_bloom or ports <= set(_TABLE_PORTS))

    stale_tables = {}
    for job, folder in files.jobs.items():
        released_data_ports = released_ports(folder.url) - {*_TABLE_PORTS, "rejected"}
        if not released_data_ports and _BLOOM_PORTS.isdisjoint(_list_stored_ports(files, job)):
            continue
        table_jobs = set(_descend(files, job, is_table_job))
        tables = [
            (table_job, port) for table_job in table_jobs for port in _list_stored_ports(files, table_job)
        ]
        if tables:
            stale_tables[job] = sorted(tables)
    return stale_tables


def _descend(files: RunFiles, job: str, is_followed: Callable[[str], bool]) -> list[str]:
    """Return the jobs downstream of ``job``, each once, following only jobs that pass ``is_followed``."""
    visited = [job]
    for parent in visited:  # the list grows during the loop, which makes this a breadth-first search
        children = filter(is_followed, dict.fromkeys(files.list_children(parent)))
        visited += [child for child in children if child not in visited]
    return visited[1:]  # without ``job`` itself


def refuse_half_read(files: RunFiles, paths: Set[str]) -> None:
    """Raise ``IdentityError`` if a partly finished job depends on the positions of documents in ``paths``.

    Such a job has divided the files into shards, and has completed some of them. The removal would shift the
    documents across the boundaries of those shards.
    """
    for path in paths:
        for job in set(files.readers.get(path, ())).intersection(files.current):
            folder = files.jobs[job]
            is_sharded_by_position = (
                is_merge(folder.job)
                or files.files[path].kind == "examples"
                or (path.endswith((".parquet", ".arrow")) and folder.job.sharding.split_files)
            )
            # A job without a manifest, but with committed shards, is partly finished.
            if is_sharded_by_position and not has_manifest(folder.url) and folder.done():
                raise IdentityError(
                    "the removal would shift document positions in a file that a partly finished job reads",
                    where=f"job {folder.job.name}",
                    got=path,
                    fix="finish that job with `tokenmill resume RUN`, then run this command again",
                )
