"""Check that a job reads the same files as the earlier job whose row positions it applies.

The last job of a deduplication drops rows by their file index and position, which an earlier job has
recorded. Both jobs normally take their files from one pinned listing. The ledger still compares their plans,
since the earlier job may belong to another run, or may have listed a local input on its own.
"""

import itertools
from collections.abc import Sequence

from tokenmill import storage
from tokenmill.errors import InputChangedError
from tokenmill.run_folder.files.paths import is_job
from tokenmill.run_folder.job_records import JobRecords
from tokenmill.run_folder.jobs.plan import Plan, load_header
from tokenmill.run_folder.jobs.sources import Source
from tokenmill.run_folder.listing.input_files import InputFile
from tokenmill.storage.versions import is_same_version


def check_same_files(folder: JobRecords, name: str, files: Sequence[InputFile]) -> None:
    """Raise ``InputChangedError`` if an ancestor of a job has planned other files for the job's documents.

    Args:
        folder: the job that is being planned.
        name: one of the job's inputs.
        files: the files of that input.
    """
    source = folder.sources[name]
    if not source.paths or name not in ("documents", folder.job.sharding.over):
        return
    for ancestor, ancestor_input in _find_nearest_readers(folder, source)[:1]:
        planned = Plan(load_header(ancestor.at("plan.jsonl")), ()).list_files(ancestor_input)
        for piece, file in itertools.zip_longest(planned, files):
            is_same_name = piece and file and piece.name == file.name
            if not (is_same_name and is_same_version(piece.version or str(piece.num_bytes), file.version)):
                raise InputChangedError(
                    f"the input has changed since the job {ancestor.job.name} read it",
                    where=f"job {folder.job.name}, input {name}",
                    expected=f"the {len(planned):,} files of {ancestor.url}",
                    got=f"{len(files):,} files, which differ at {(file or piece).url}",
                    fix="restore the earlier files, or run both jobs on the current ones: "
                    "tokenmill resume RUN --use-new-inputs",
                )


def _find_nearest_readers(folder: JobRecords, source: Source) -> list[tuple[JobRecords, str]]:
    """Return the nearest ancestors that read ``source``, with their name for it, those of this run first.

    Only a deduplication is followed into other runs. Other jobs may well use a result from older files, such
    as a tokenizer.
    """
    crosses_runs = folder.job.kind.role == "dedup_filter"
    generation = [folder]
    while generation:
        results = (result for job in generation for given in job.sources.values() for result in given.results)
        parents = [JobRecords(url) for url in sorted({result.folder for result in results}) if is_job(url)]
        generation = [parent for parent in parents if crosses_runs or parent.run_url == folder.run_url]
        readers = [
            (parent, name)
            for parent in generation
            for name, given in parent.sources.items()
            if given == source and storage.exists(parent.at("plan.jsonl"))
        ]
        if readers:
            return sorted(readers, key=lambda reader: reader[0].run_url != folder.run_url)
    return []
