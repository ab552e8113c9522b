"""Find the tokenizer that made a training job's shards, so that samples can be decoded to text.

The tokenizer is seldom an input of the training job itself, so the search goes up through the jobs before it.
"""

import contextlib
from collections.abc import Iterator, Sequence

from tokenmill.errors import ConfigError, FormatError, InputError, MissingExtraError
from tokenmill.run_folder.jobs.job import Piece
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.run_folder.lineage import find_job
from tokenmill.tokens.files import load_tokenizer, plain_name
from tokenmill.tokens.special import END_TOKEN, PIECES_NAME, TOKENIZER_NAME
from tokenmill.tokens.tokenizer import Tokenizer
from tokenmill.training.samples.job_files import read_inputs


def find_tokenizer(folder: JobFolder, sha256: str) -> Tokenizer | None:
    """Return the tokenizer with this digest among the inputs of a job and of the jobs that lead to it."""
    for job, name, pieces in _walk_inputs(folder):
        is_tokenizer_input = name == job.job.config.get("tokenizer_input", "tokenizer")
        may_hold_tokenizer = is_tokenizer_input or any(
            plain_name(piece.name) in (TOKENIZER_NAME, PIECES_NAME) for piece in pieces
        )
        if not may_hold_tokenizer:
            continue
        # Another job may have an intact copy. If none has, the caller reports the missing tokenizer.
        with contextlib.suppress(ConfigError, FormatError, InputError, MissingExtraError):
            tokenizer = load_job_tokenizer(job, pieces)
            if tokenizer.sha256 == sha256:
                return tokenizer
    return None


def load_job_tokenizer(job: JobFolder, pieces: Sequence[Piece]) -> Tokenizer:
    """Load the tokenizer of an input, with the end token that its job names."""
    end_token = job.job.config.get("end_token", END_TOKEN)
    return load_tokenizer(pieces, where=job.url, end_token="" if end_token == END_TOKEN else end_token)


def _walk_inputs(folder: JobFolder) -> Iterator[tuple[JobFolder, str, list[Piece]]]:
    """Yield the inputs of a job, then those of the jobs that wrote them, in this run or another."""
    jobs = [folder]
    for job in jobs:  # breadth first: the list grows while it is walked
        for name, pieces in read_inputs(job).items():
            yield job, name, pieces
            parent = find_job(pieces[0].url, job) if pieces else None
            if parent is not None and all(parent.url != known.url for known in jobs):
                jobs.append(parent)
