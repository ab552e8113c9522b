"""Job that compiles blocklists of domains, URLs and words into one file for the URL filter."""

from array import array
from dataclasses import dataclass

import numpy as np

from tokenmill.data.pipeline import pieces_of
from tokenmill.data.url_lists import HASHED, WORDS, kind_of, name_hash, plain_url, read_lines, write_list
from tokenmill.errors import InputError
from tokenmill.executors.job import Task
from tokenmill.executors.ports import Ports, ports

__all__ = ["CompileUrlsConfig", "run_compile"]

FILE_NAME = "urls.list"


@dataclass(frozen=True, kw_only=True)
class CompileUrlsConfig:
    """Blocklist compilation options."""

    input: str = ""
    """Name of the input with the lists; may be empty if the job has only one input."""
    categories: tuple[str, ...] = ()
    """Folders to take ``domains`` and ``urls`` from; empty: all."""


@ports(lambda config: Ports(needs=(config.input,), gives=("lists",)))
def run_compile(config: CompileUrlsConfig, task: Task) -> None:
    """Entry: compile all input files into one list (sharding mode whole).

    Raises:
        InputError: no file has a recognised name, or a category is missing.
    """
    entries: dict[str, array[int]] = {kind: array("Q") for kind in HASHED}
    words: dict[str, set[str]] = {kind: set() for kind in WORDS}
    num_files, categories = 0, set[str]()
    for piece in pieces_of(task, config.input):
        kind, category = kind_of(piece.name)
        categories |= {category} if kind in HASHED and category else set()
        if not kind or (kind in HASHED and config.categories and category not in config.categories):
            continue
        num_files += 1
        lines = read_lines(piece.url)
        if kind in HASHED:
            entries[kind].extend(name_hash(plain_url(line) if kind == "urls" else line) for line in lines)
        else:
            words[kind].update(lines)
    if not num_files:
        raise InputError(
            "no list among the files",
            where=task.job.name,
            expected="domains, urls, hard_words, soft_words, substrings or NAME.txt",
            fix="rename the files accordingly, or choose other categories",
        )
    if missing := sorted(set(config.categories) - categories):
        raise InputError(
            "no such category among the lists",
            where=f"{task.job.name}, categories",
            expected=" ".join(sorted(categories)),
            got=" ".join(missing),
        )
    hashes = {kind: np.unique(np.frombuffer(values, np.uint64)) for kind, values in entries.items()}
    with task.output(f"lists/{FILE_NAME}") as output:
        write_list(output, hashes, words)
    for kind in HASHED:
        task.counters.add(f"urls/{kind}", len(hashes[kind]))
    task.counters.add("urls/files", num_files)
