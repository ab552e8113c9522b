"""Predict the length limit of a job that prepares examples with ``max_tokens: auto``.

The beginning of its local files is tokenized. The job may find longer rows, so the prediction is a lower
bound. The job that trains plans again when it starts.
"""

import contextlib
import logging
import tempfile
from dataclasses import replace

from tokenmill import storage
from tokenmill.alignment.prepare import try_rows
from tokenmill.alignment.preparing.config import PrepareConfig
from tokenmill.alignment.preparing.lengths import USUAL_TOKENS, RowLengths, choose_context
from tokenmill.errors import TokenmillError
from tokenmill.executors.planning.estimate import InputOrigin
from tokenmill.models.origins import model_at
from tokenmill.run_folder.jobs.job import Job, Piece, Shard, Task
from tokenmill.run_folder.jobs.plan import make_whole_pieces
from tokenmill.run_folder.ledger import input_files
from tokenmill.run_folder.listing.locations import is_local_input
from tokenmill.tokens.origins import tokenizer_at
from tokenmill.tokens.tokenizer import Tokenizer

_MAX_FILES = 8
_MAX_BYTES = 2_000_000
"""Bytes that are read of each file."""
_MAX_TOKENS = 500_000
"""Tokens after which no further row is read."""


def predict_lengths(preparer: InputOrigin) -> RowLengths | None:
    """Return the lengths of the first rows of a job that has yet to run, or None for a custom job."""
    config = preparer.build_options()
    if not isinstance(config, PrepareConfig):
        return None
    model = model_at(preparer.inputs.get("context_from"))
    lengths = config.start_lengths(choose_context(model.sizes, model.seq_len) if model else 0)
    with contextlib.suppress(TokenmillError, OSError):  # the job reports bad rows in full
        pieces = _list_first_pieces(preparer.inputs.get("rows"))
        if not any(_may_have_long_row(piece, USUAL_TOKENS[config.kind]) for piece in pieces):
            return lengths
        tokenizer = tokenizer_at(preparer.inputs.get("tokenizer"))
        if tokenizer and tokenizer.load:
            _measure(Job(name=preparer.job, entry=preparer.entry), config, pieces, tokenizer.load(), lengths)
    return lengths


def _list_first_pieces(rows: InputOrigin | None) -> tuple[Piece, ...]:
    """Return the beginnings of an input's first files, if they are local."""
    source = rows.source if rows else None
    if source is None or not source.paths or not all(map(is_local_input, source.paths)):
        return ()
    pieces = make_whole_pieces(input_files(source, "rows")[:_MAX_FILES])
    return tuple(replace(piece, end=min(piece.end, _MAX_BYTES)) for piece in pieces)


def _may_have_long_row(piece: Piece, num_tokens: int) -> bool:
    """Return False if a piece has only lines with fewer bytes than ``num_tokens``, as most data does."""
    if not piece.name.endswith(".jsonl"):
        return True
    with storage.open_input(piece.url) as file:
        return any(len(line) > num_tokens for line in file.read(_MAX_BYTES).splitlines())


def _measure(
    job: Job, config: PrepareConfig, pieces: tuple[Piece, ...], tokenizer: Tokenizer, lengths: RowLengths
) -> None:
    """Add the first rows of ``pieces`` to ``lengths``."""
    config = replace(
        config,
        heldout_share=0.0,
        num_heldout_rows=0,
        use_validation_split=False,
        source_weights=None,
        max_total_tokens=min(config.max_total_tokens or _MAX_TOKENS, _MAX_TOKENS),
    )
    shard = Shard(index=0, inputs={"rows": pieces, "heldout_rows": ()})
    silent = logging.Logger("rows", logging.CRITICAL)
    with tempfile.TemporaryDirectory(prefix="tokenmill-rows-") as folder:
        task = Task(job=job, shard=shard, num_shards=1, attempt="check", job_url=folder, log=silent)
        try_rows(config, task, tokenizer, lengths)
