"""Store the tokenizer's files in each checkpoint, so that a copy of its folder is a complete model.

Pretraining and fine-tuning look up the files once at their start, and ``Checkpointer`` writes them with every
save.
"""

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

_TOKENIZER_FILE_NAMES = {TOKENIZER_NAME, *COMPANIONS} - {"config.json"}
"""Names of the tokenizer files that a checkpoint includes.

``config.json`` is left out, since with it a checkpoint would be mistaken for a Hugging Face folder.
"""


def find_tokenizer_files(task: Task, sha256: str) -> dict[str, bytes]:
    """Find the tokenizer with this SHA-256 digest, and return its files by name.

    Token shards identify their tokenizer only by that digest, so it is searched for in the job's inputs and
    in the jobs that led to them. Returns {} if it is not found, and on all ranks but rank 0.
    """
    if task.rank:
        return {}
    try:
        for urls in _list_candidates(task):
            files = read_tokenizer_files(urls)
            if files and hashlib.sha256(files[TOKENIZER_NAME]).hexdigest() == sha256:
                return files
    except (TokenmillError, OSError) as error:
        task.log.warning("the checkpoints will be saved without their tokenizer: %s", error)
        return {}
    task.log.info("no input or earlier job has the tokenizer, so checkpoints will be saved without it")
    return {}


def _list_candidates(task: Task) -> Iterator[list[str]]:
    """Yield lists of file URLs that may hold the job's tokenizer, in the order in which to try them."""
    yield [piece.url for piece in task.inputs("tokenizer")]
    # The tokenizer of the jobs that led to this one.
    if path := find_inherited_tokenizer(JobFolder(task.job_url)):
        folder = path.rpartition("/")[0] if path.endswith(".json") else path
        yield [storage.join(folder, name) for name in storage.list_names(folder)]
    # The checkpoint from which this job branches.
    if task.job.branched_from:
        folder = locate_branch_point(task.run_url, task.job.branched_from)
        yield [storage.join(folder, name) for name in storage.list_names(folder)]
    for name in task.shard.inputs:  # token files from other tools come with their tokenizer in one input
        if name in (RESUME_INPUT, "checkpoint") or name.startswith("tokens"):
            yield [piece.url for piece in task.inputs(name)]


def read_tokenizer_files(urls: list[str]) -> dict[str, bytes]:
    """Read the tokenizer files among these URLs, by name. Returns {} if there is no tokenizer.json."""
    url_by_name = {plain_name(url): url for url in urls}
    if TOKENIZER_NAME not in url_by_name:
        return {}
    return {
        name: storage.read_bytes(url_by_name[name])
        for name in sorted(_TOKENIZER_FILE_NAMES & url_by_name.keys())
    }


def write_tokenizer_files(folder_url: str, files: Mapping[str, bytes]) -> list[dict[str, Any]]:
    """Write tokenizer files into a checkpoint's folder, and return their entries for ``write_index``."""
    for name, data in files.items():
        storage.write_atomic(storage.join(folder_url, name), data)
    return [
        {"file": name, "sha256": hashlib.sha256(data).hexdigest(), "tensors": {}}
        for name, data in files.items()
    ]
