"""The job that compiles blocklists of domains, URLs and words into one file for the URL filter.

``url_lists`` describes the compiled format, and the file names by which the source lists are recognised.
"""

import re
from array import array
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import chain, islice

import numpy as np

from tokenmill.config.values import added
from tokenmill.data.block_inputs import pieces_of
from tokenmill.data.list_entries import read_entries
from tokenmill.data.url_lists import HASHED, MAX_COUNTED, WORDS, kind_of, name_hash, write_list
from tokenmill.errors import ConfigError, InputError
from tokenmill.run_folder.jobs.job import Piece, Task
from tokenmill.run_folder.jobs.ports import Ports, ports, role
from tokenmill.run_folder.reporting.units import counted
from tokenmill.storage.paths import is_description

FILE_NAME = "urls.list"
_EXTRA_FILES = re.compile(r"(?i)(.*/)?(readme|licen[cs]e|cc-by|.*usage|.*expressions?)([.-][^/]*)?")
"""Matches the files that come with the lists of the University of Toulouse, and list no domains or URLs."""
_MAX_SHOWN = 5


@dataclass(frozen=True, kw_only=True)
class CompileUrlsConfig:
    """Blocklist compilation options."""

    input: str = ""
    """Name of the input with the lists; may be empty if the job has only one input."""
    categories: tuple[str, ...] = ()
    """The category folders whose ``domains`` and ``urls`` lists are used. Empty means all."""
    skip_invalid: bool = added(False)
    """Skip entries that can never match and files of unknown names with a warning, instead of failing."""


@role("tables")
@ports(lambda config: Ports(needs=(config.input,), gives=("lists",)))
def run_compile(config: CompileUrlsConfig, task: Task) -> None:
    """Compile all input files into one blocklist. The job runs as one shard (``mode: whole``).

    Raises:
        InputError: a file has no recognised name, or a category is missing.
        ConfigError: an entry can never match.
    """
    entries: dict[str, array[int]] = {kind: array("Q") for kind in HASHED}
    words: dict[str, set[str]] = {kind: set() for kind in WORDS}
    countable_lists = []
    files = _choose_files(config, task)
    for kind, piece in files:
        pages: list[str] = []
        lines = _read_file(kind, piece, config, task, pages)
        # Hits are counted per entry only for short lists. One entry more than the limit shows that a list is
        # too long.
        first_entries = list(islice(lines, MAX_COUNTED + 1))
        if not first_entries and not pages:
            task.warn(f"The list {piece.name} has no entries.")
        if kind in HASHED:
            entries[kind].extend(map(name_hash, chain(first_entries, lines)))
            countable_lists.append((kind, first_entries))
            entries["urls"].extend(map(name_hash, pages))
            countable_lists.append(("urls", pages[: MAX_COUNTED + 1]))
        else:
            words[kind].update(first_entries, lines)
    hashes = {kind: np.unique(np.frombuffer(values, np.uint64)) for kind, values in entries.items()}
    with task.output(f"lists/{FILE_NAME}") as output:
        write_list(output, hashes, words, _choose_counted(countable_lists))
    for kind in HASHED:
        task.counters.add(f"urls/{kind}", len(hashes[kind]))
    task.counters.add("urls/files", len(files))


def _choose_files(config: CompileUrlsConfig, task: Task) -> list[tuple[str, Piece]]:
    """Return the kind and the file of each wanted list."""
    files = []
    unknown = []
    categories = set[str]()
    for piece in pieces_of(task, config.input):
        kind, category = kind_of(piece.name)
        if kind in HASHED and category:
            categories.add(category)
        if not kind and not is_description(piece.name) and not _EXTRA_FILES.fullmatch(piece.name):
            unknown.append(piece.name)
        if kind and (kind in WORDS or not config.categories or category in config.categories):
            files.append((kind, piece))
    if not files:
        raise InputError(
            "the input contains no blocklist file",
            where=task.job.name,
            expected="domains, urls, hard_words, soft_words, substrings or NAME.txt",
            fix="rename the files accordingly, or choose other categories",
        )
    if missing := sorted(set(config.categories) - categories):
        raise InputError(
            "a requested category is not among the blocklists",
            where=f"{task.job.name}, categories",
            expected=" ".join(sorted(categories)),
            got=" ".join(missing),
        )
    if unknown and not config.skip_invalid:
        raise InputError(
            "some files are not named like a blocklist, so their entries would block nothing",
            where=task.job.name,
            expected=f"domains, urls, {', '.join(WORDS)} or NAME.txt",
            got=f"{counted(len(unknown), 'file')}, such as {', '.join(unknown[:_MAX_SHOWN])}",
            fix=f"rename them, or continue without them: --set jobs.{task.job.name}.config.skip_invalid=true",
        )
    if unknown:
        task.warn(
            f"Files that are not named like a blocklist were not read ({len(unknown):,}), such as "
            f"{', '.join(unknown[:_MAX_SHOWN])}. Valid names are domains, urls, {', '.join(WORDS)} and "
            "NAME.txt.",
        )
    return files


def _read_file(
    kind: str, piece: Piece, config: CompileUrlsConfig, task: Task, pages: list[str]
) -> Iterator[str]:
    """Yield the normalized entries of one list file.

    A file named ``urls.txt`` may mix domains and pages. Its domains are yielded, and its pages are appended
    to ``pages``.
    """
    has_pages = piece.name.removesuffix(".gz").rpartition("/")[2] == "urls.txt"
    invalid_locations = []

    def on_invalid(error: ConfigError) -> None:
        if not config.skip_invalid:
            skip = "--set jobs.JOB.config.skip_invalid=true discards such entries, so they block nothing"
            error.fill(error.fix, f"{error.fix}; {skip}")
            raise error
        invalid_locations.append(error.where)

    yield from read_entries(kind, piece.url, on_invalid, pages.append if has_pages else None)
    if invalid_locations:
        task.counters.add("urls/invalid", len(invalid_locations))
        count = len(invalid_locations)
        first_location = invalid_locations[0]
        task.warn(f"Entries that can never match were skipped ({count:,}), the first in {first_location}.")


def _choose_counted(lists: list[tuple[str, list[str]]]) -> dict[str, list[str]]:
    """Choose the entries whose hits are counted individually, by kind.

    Whole files are taken, the shortest first, up to ``MAX_COUNTED`` entries of each kind.
    """
    counted: dict[str, list[str]] = {kind: [] for kind in HASHED}
    for kind, entries in sorted(lists, key=lambda pair: len(pair[1])):
        if len(counted[kind]) + len(entries) <= MAX_COUNTED:
            counted[kind] += entries
    return counted
