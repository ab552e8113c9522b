"""The tokenizer that a checkpoint carries, so that a copy of its folder is a whole model."""

import hashlib
from collections.abc import Iterator, Mapping
from typing import Any

from tokenmill import storage
from tokenmill.errors import TokenmillError
from tokenmill.run_folder.files.paths import locate_branch_point
from tokenmill.run_folder.jobs.job import Task
from tokenmill.run_folder.jobs.ports import RESUME_INPUT
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.run_folder.originals import find_inherited_tokenizer
from tokenmill.tokens.files import plain_name
from tokenmill.tokens.special import COMPANIONS, TOKENIZER_NAME

__all__: list[str] = []

_NAMES = {TOKENIZER_NAME, *COMPANIONS} - {"config.json"}
"""With a config.json beside its weights, a checkpoint would pass for a Hugging Face folder."""


def find_tokenizer_files(task: Task, sha256: str) -> dict[str, bytes]:
    """Return the files of the tokenizer with a digest, by name; none but on rank 0, or if it is not found.

    Token shards name their tokenizer only by that digest, so it is searched among all that led to the job.
    """
    if task.rank:
        return {}
    try:
        for urls in _list_candidates(task):
            files = read_tokenizer_files(urls)
            if files and hashlib.sha256(files[TOKENIZER_NAME]).hexdigest() == sha256:
                return files
    except (TokenmillError, OSError) as error:
        task.log.warning("the checkpoints will lack their tokenizer: %s", error)
        return {}
    task.log.info("the tokenizer is in no input or earlier job, so the checkpoints will lack it")
    return {}


def _list_candidates(task: Task) -> Iterator[list[str]]:
    yield [piece.url for piece in task.inputs("tokenizer")]
    if path := find_inherited_tokenizer(JobFolder(task.job_url)):
        folder = path.rpartition("/")[0] if path.endswith(".json") else path
        yield [storage.join(folder, name) for name in storage.list_names(folder)]
    if task.job.branched_from:
        folder = locate_branch_point(task.run_url, task.job.branched_from)
        yield [storage.join(folder, name) for name in storage.list_names(folder)]
    for name in task.shard.inputs:  # foreign token files come with their tokenizer in one input
        if name in (RESUME_INPUT, "checkpoint") or name.startswith("tokens"):
            yield [piece.url for piece in task.inputs(name)]


def read_tokenizer_files(urls: list[str]) -> dict[str, bytes]:
    """Return the content of those of some files that make up a tokenizer; none without a tokenizer.json."""
    named = {plain_name(url): url for url in urls}
    if TOKENIZER_NAME not in named:
        return {}
    return {name: storage.read_bytes(named[name]) for name in sorted(_NAMES & named.keys())}


def write_tokenizer_files(folder_url: str, files: Mapping[str, bytes]) -> list[dict[str, Any]]:
    """Write files into a checkpoint's folder; return their entries for ``write_index``, as for shards."""
    for name, data in files.items():
        storage.write_atomic(storage.join(folder_url, name), data)
    return [
        {"file": name, "sha256": hashlib.sha256(data).hexdigest(), "tensors": {}}
        for name, data in files.items()
    ]
