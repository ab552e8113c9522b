"""Assign the files of an input to the sources of a data mixture, and name those sources.

Tokenization and the preparation of fine-tuning data call this module. The user gives an input as a list of
*entries*, each a path or the result of a job. A *source* of the mixture is either one such entry (a *listed*
source), or one top-level folder or file of the input. The class ``Source`` is more general: it describes
where a whole input or one entry comes from.

Three kinds of names occur here:

- The *input name* is the key of the input in the job's ``inputs``. The parameter ``name`` is always this one.
- A *file name* is a file's path within the input, such as ``wiki/part-0.jsonl``.
- A *source name*, such as ``wiki``, identifies a source in the mixture. This module chooses it.
"""

import functools
import re
from collections import Counter
from collections.abc import Sequence

from tokenmill import storage
from tokenmill.errors import InputError
from tokenmill.run_folder.files.paths import parse_latest_path, split_job_url
from tokenmill.run_folder.jobs.job import Piece, Task
from tokenmill.run_folder.jobs.sources import Source, differences, recorded_source
from tokenmill.run_folder.ledger import JobFolder, input_files, open_job_folder
from tokenmill.run_folder.listing.options import split_options

_EXTENSION = re.compile(r"(?<=.)\.[A-Za-z]\w*(\.(gz|zst|xz|bz2))?$")


def group_by_source(task: Task, name: str, *, as_listed: bool) -> dict[str, list[Piece]]:
    """Return the pieces (files or byte ranges) of the task's input ``name``, grouped by source name.

    With ``as_listed``, each entry in the input's list is a source. Otherwise each top-level folder or file
    is.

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
            source_of_url[piece.url] if source_of_url else name_top(piece.name), []
        ).append(piece)
    return pieces_by_source


def name_top(file_name: str) -> str:
    """Return a file's source name: its top-level folder, or else the file name without extensions."""
    top, slash, _ = file_name.partition("/")
    return top if slash else re.sub(r"(?<=.)\.\w+(\.(gz|zst|xz|bz2))?$", "", top, count=1)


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
        _name_entries(naming_entries, urls_by_entry, is_public=is_public), urls_by_entry, strict=True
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


def list_entries(whole: Source) -> list[Source]:
    """Return the entries of an input's list: first the results of jobs, then the paths."""
    paths = dict.fromkeys(path for part in (whole, *whole.parts) for path in part.paths)
    return [*whole.results, *(Source(paths=(path,)) for path in paths)]


def _identify(entry: Source) -> tuple[str, str]:
    """Return the job folder's name and the port, which identify a result even after a run is renamed."""
    return split_job_url(entry.folder).folder_name, entry.port


def _name_entries(entries: Sequence[Source], urls: Sequence[Sequence[str]], *, is_public: bool) -> list[str]:
    """Return a distinct source name for each entry, taken from its folder, file or run.

    ``urls`` has the URLs of each entry's files.
    """
    # Remove the query of a URL, which may hold an access key.
    paths = [
        entry.label if entry.folder else re.sub(r"\?\w[\w-]*=[^#]*", "", entry.paths[0]) for entry in entries
    ]
    # A job's result is named after its run folder, and a path after its last component.
    source_names = [
        split_job_url(entry.folder).run_url.rpartition("/")[2]
        if entry.folder
        else _name_path(path, entry_urls)
        for entry, path, entry_urls in zip(entries, paths, urls, strict=True)
    ]
    # A path outside the Hub may hold a password. Replace it with its source name and its ``#`` options.
    if is_public:
        paths = [
            path if storage.is_hub(path) else source_name + path.removeprefix(split_options(path)[0])
            for source_name, path in zip(source_names, paths, strict=True)
        ]
    # Distinguish equal source names by the parts in which their paths differ.
    for source_name, count in Counter(source_names).items():
        if count == 1:
            continue
        indices = [index for index, other in enumerate(source_names) if other == source_name]
        folders = [re.sub(r"/\*[^/]*$", "", paths[index]) for index in indices]  # without a final wildcard
        for index, difference in zip(indices, differences(folders), strict=True):
            source_names[index] = difference if source_name in difference else f"{difference}/{source_name}"

    # Replace special characters, and number the source names that are still equal.
    distinct: list[str] = []
    for source_name in source_names:
        safe_name = re.sub(r"[^\w.-]+", "-", source_name).strip("-._") or "source"
        while safe_name in distinct:
            safe_name += f"-{len(distinct) + 1}"
        distinct.append(safe_name)
    return distinct


def _name_path(path: str, urls: Sequence[str]) -> str:
    """Return the source name of a path: its last component before any wildcard, without a file's extensions.

    ``urls`` are the files that the path matches. They show whether that component is a file or a folder.
    """
    location = split_options(path)[0]
    latest = parse_latest_path(location)
    if latest and latest.port and latest.inner == "**":  # all files of a job's port: use the run's name
        location = latest.run_url
    last = re.split(r"[*?\[]", location)[0].rstrip("/-_.").rpartition("/")[2]
    return _EXTENSION.sub("", last) if urls[0].partition("?")[0].endswith(f"/{last}") else last
