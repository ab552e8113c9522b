"""Outputs that a removal cannot edit. They are released, so a job that needs one computes it again."""

from collections.abc import Callable, Set

from tokenmill import storage
from tokenmill.data.removal.files import RunFiles
from tokenmill.data.removal.scan import ScanResult
from tokenmill.errors import IdentityError
from tokenmill.run_folder.files.marks import released_ports
from tokenmill.run_folder.files.paths import has_manifest
from tokenmill.run_folder.removals import is_merge

__all__: list[str] = []

RELEASED_PORTS = {
    "dedup_tables": "suffixes",  # they hold the text
    "inspection": "map",  # it shows how each document begins
    "tokens_order": "chunks",  # of the former lengths
}
"""By the role of their job."""
DEDUP_ROLES = ("minhash", "dedup_buckets", "dedup_tables", "dedup_filter")
_TABLE_PORTS = ("signatures", "pairs", "clusters", "leaving", "hashes", "spans", "suffixes", "repeats")
"""They name documents by position."""
_BLOOM_PORTS = frozenset({"counts", "filters", "answers"})
"""Each fits only the very files that it was made from, and those come back otherwise after a removal."""


def _list_ports(files: RunFiles, job: str) -> set[str]:
    """Return the ports of a job that are not released."""
    stored = storage.list_names(files.jobs[job].at("data"))
    return set(stored) - released_ports(files.jobs[job].url)


def list_released(findings: ScanResult) -> list[tuple[str, str]]:
    """Return the job folder and the port of each output that has to go."""
    files = findings.files
    readers = {job for path in findings.hits for job in files.readers.get(path, ())}
    # What a job has read may itself be released, or outside the run; then nothing shows that it is clean.
    unseen = {job for path, jobs in files.readers.items() if path not in files.files for job in jobs}
    unseen |= {
        name for name, folder in files.jobs.items() if not any(s.folder for s in folder.sources.values())
    }
    found = []
    for job in sorted(readers | unseen):
        port = RELEASED_PORTS.get(files.jobs[job].job.kind.role, "")
        if port in _list_ports(files, job) and (job in readers or port != "chunks"):
            found.append((job, port))
    orders = {child for job, port in found if port == "chunks" for child in files.list_children(job)}
    return found + [(job, "order") for job in sorted(orders) if "order" in _list_ports(files, job)]


def list_stale_tables(files: RunFiles) -> dict[str, list[tuple[str, str]]]:
    """Return for each job the tables that no longer fit if its output is computed again."""

    def is_table_job(job: str) -> bool:
        ports = {*_list_ports(files, job), *released_ports(files.jobs[job].url)}
        is_built_in = files.jobs[job].job.kind.is_built_in_for(*DEDUP_ROLES)
        # Filters that no job reads are a result, for later runs.
        is_bloom = ports <= _BLOOM_PORTS and bool(files.list_children(job))
        return is_built_in and (is_bloom or ports <= set(_TABLE_PORTS))

    stale = {}
    for job, folder in files.jobs.items():
        if released_ports(folder.url) - {*_TABLE_PORTS, "rejected"} or _list_ports(files, job) & _BLOOM_PORTS:
            jobs = set(_descend(files, job, is_table_job))
            stale[job] = sorted((each, port) for each in jobs for port in _list_ports(files, each))
    return {job: tables for job, tables in stale.items() if tables}


def _descend(files: RunFiles, job: str, is_followed: Callable[[str], bool]) -> list[str]:
    """Return each descendant once, however many paths lead to it."""
    found = [job]
    for parent in found:
        children = filter(is_followed, dict.fromkeys(files.list_children(parent)))
        found += [child for child in children if child not in found]
    return found[1:]


def refuse_half_read(files: RunFiles, paths: Set[str]) -> None:
    """Refuse if a job has done some shards by a division of these files that the removal would shift."""
    for path in paths:
        for job in set(files.readers.get(path, ())).intersection(files.current):
            folder = files.jobs[job]
            is_divided = (
                is_merge(folder.job)
                or files.files[path].kind == "examples"
                or (path.endswith((".parquet", ".arrow")) and folder.job.sharding.split_files)
            )
            if is_divided and not has_manifest(folder.url) and folder.done():
                raise IdentityError(
                    "a job is half done with a file whose documents would move",
                    where=f"job {folder.job.name}",
                    got=path,
                    fix="tokenmill resume RUN, until that job is complete; then this command again",
                )
