"""Group the files of an input by the sources of a data mixture.

Tokenization and the preparation of fine-tuning data call this module. ``run_folder.source_names`` explains
entries and sources, and chooses their names. A *listed* source is one entry of the input.

The parameter ``name`` is always the key of the input in the job's ``inputs``.
"""

import functools
import re

from tokenmill.errors import InputError
from tokenmill.run_folder.files.paths import split_job_url
from tokenmill.run_folder.jobs.job import Piece, Task
from tokenmill.run_folder.jobs.sources import Source, recorded_source
from tokenmill.run_folder.ledger import JobFolder, input_files, open_job_folder
from tokenmill.run_folder.source_names import list_entries, name_entries, name_top
from tokenmill.storage.paths import is_description

_CONCATENATED = re.compile(r"documents/\d+-([^/]+)/")
"""The start of a file name that ``concatenate`` gives to the output of a job."""


def group_by_source(task: Task, name: str, *, as_listed: bool) -> dict[str, list[Piece]]:
    """Return the pieces (files or byte ranges) of the task's input ``name``, grouped by source name.

    With ``as_listed``, each entry in the input's list is a source. Otherwise the name is the one for the
    documents of a file that record no source.

    Raises:
        InputError: a file is in two entries.
    """
    source_of_url = find_listed_sources(open_job_folder(task), name) if as_listed else None
    pieces_by_source: dict[str, list[Piece]] = {}
    for piece in task.inputs(name):
        if source_of_url is not None and piece.url not in source_of_url:
            raise InputError(
                "a file is no longer in any of the listed sources",
                where=f"job {task.job.name}, input {name}",
                got=piece.url,
                fix="put the files back as they were, or choose another --run-dir",
            )
        pieces_by_source.setdefault(
            source_of_url[piece.url] if source_of_url else _name_source(piece), []
        ).append(piece)
    return pieces_by_source


def are_files_sources(task: Task, name: str) -> bool:
    """Return whether the user has arranged an input's files as several sources, whatever they record."""
    folder = open_job_folder(task)
    source = folder.sources.get(name) if folder.num_shards() is not None else None
    if source is None or source.results:  # an input that is an empty list has no source
        return False
    return _count_planned_sources(folder, name) > 1


@functools.lru_cache(maxsize=2)
def _count_planned_sources(folder: JobFolder, name: str) -> int:
    pieces = folder.list_planned_pieces(name)
    return len({piece.source_name for piece in pieces if not is_description(piece.name)})


def _name_source(piece: Piece) -> str:
    """Return the source that the plan gives to a file. It has none for the output of a job of this run."""
    if concatenated := _CONCATENATED.match(piece.name):
        return piece.source_name or concatenated[1]
    return piece.source_name or name_top(piece.name)


@functools.lru_cache(maxsize=2)  # listing the whole input is slow, and a worker's shards share the result
def find_listed_sources(folder: JobFolder, name: str, *, is_public: bool = False) -> dict[str, str]:
    """Return the source name of each file in a job's input ``name``, by the file's URL.

    Each entry of the input is a source.

    Sources with equal names are normally distinguished by their paths. With ``is_public`` they get a number
    instead, because a path may hold a password. Paths on the Hub are still used.
    """
    # Use the source names from the job's first start, so that all its shards agree after a run is renamed.
    first_source = recorded_source(folder.record.get("first_sources", folder.record["sources"])[name])
    where = f"job {folder.job.name}, input {name}"
    return name_listed_sources(
        folder.sources[name], name, where, folder.run_url, first_source, is_public=is_public
    )


def name_listed_sources(
    whole: Source,
    name: str,
    where: str,
    run_url: str = "",
    as_begun: Source | None = None,
    *,
    is_public: bool = False,
) -> dict[str, str]:
    """Return the source name of each file of an input by the file's URL, in the order of the entries.

    Args:
        whole: the input, with all its entries.
        name: the input name.
        where: the location to report in an error.
        run_url: the folder of the run that reads the input.
        as_begun: the input as it was at the job's first start. Its entries give the source names, if they
            still refer to the same jobs and ports.
        is_public: whether to keep paths out of the source names (see ``find_listed_sources``).

    Raises:
        InputError: a file is in two entries.
    """
    entries = list_entries(whole)
    first_entries = list_entries(as_begun or whole)
    naming_entries = (
        first_entries if list(map(_identify, first_entries)) == list(map(_identify, entries)) else entries
    )
    urls_by_entry = [[file.url for file in input_files(entry, name, run_url)] for entry in entries]
    source_of_url: dict[str, str] = {}
    for source_name, entry_urls in zip(
        name_entries(naming_entries, urls_by_entry, is_public=is_public), urls_by_entry, strict=True
    ):
        if shared_url := next((url for url in entry_urls if url in source_of_url), ""):
            raise InputError(
                "a file is in two of the listed sources",
                where=where,
                expected="sources that do not overlap",
                got=f"{shared_url}, in {source_of_url[shared_url]} and in {source_name}",
                fix="remove one of the two sources, or narrow it with a glob",
            )
        source_of_url |= dict.fromkeys(entry_urls, source_name)
    return source_of_url


def _identify(entry: Source) -> tuple[str, str]:
    """Return the job folder's name and the port, which identify a result even after a run is renamed."""
    return split_job_url(entry.folder).folder_name, entry.port
