"""Open a training job's data as its ranks did, to map a sample index to token ids and documents.

``tokenmill samples`` and the training summary use this module. It rebuilds the same streams and mixture as
the trainer, from the job's records.
"""

import itertools
import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Protocol, runtime_checkable

from numpy.typing import NDArray

from tokenmill import storage
from tokenmill.run_folder.jobs.job import Piece
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.run_folder.starts import TrainingStart
from tokenmill.tokens.provenance import DocumentOrigin, OriginFinder
from tokenmill.tokens.ranges import map_reads
from tokenmill.tokens.shards import (
    TokenShard,
    TokenSource,
    document_at,
    document_borders,
    list_origin_tables,
    open_shards,
)
from tokenmill.training.samples.decoding import load_job_tokenizer
from tokenmill.training.samples.former import as_read_at, find_in_present
from tokenmill.training.samples.job_files import read_inputs
from tokenmill.training.samples.positions import build_mixture
from tokenmill.training.samples.sources import group_by_folder
from tokenmill.training.streams import IN_BLOCKS, ShardSpan, build_stream

REMOVED = "(removed)"
"""The placeholder for the source and text of a document that was removed after training read it."""


@dataclass(frozen=True, kw_only=True)
class TrainedSample:
    """One sequence that a training job has read."""

    index: int
    input: str
    """The name of the sample's source in the mixture."""
    epoch: int
    inputs: NDArray[Any]
    labels: NDArray[Any]
    """The labels [S]. Both they and ``inputs`` [S] are as the model gets them."""
    spans: Sequence[ShardSpan]
    """The shard range of each document in the sample.

    Concatenated, they give the inputs and the last label, without padding.
    """


@runtime_checkable
class _IndexedDocuments(Protocol):
    def find_origin(self, number: int) -> DocumentOrigin:
        """Return the origin of a document."""


class TrainedCorpus:
    """The samples of a training job, read from its shards as they were at the time ``data_time``.

    Documents that were removed from the shards after that time keep their positions, and read as zeros.

    Raises:
        InputError: a file of the job's inputs is gone.
        FormatError: such a file is damaged, or is not a token file.
    """

    def __init__(self, folder: JobFolder, start: TrainingStart, data_time: float = math.inf) -> None:
        config = start.config
        inputs = read_inputs(folder)
        sources = {name: open_input(folder, inputs, name) for name in config["mixture"]}
        in_blocks = bool(start.counters.get(IN_BLOCKS))
        self.sources = {name: as_read_at(shards, data_time) for name, shards in sources.items()}
        self.streams = {
            name: build_stream(self.sources[name], config, in_blocks=in_blocks) for name in sources
        }
        sizes = {name: len(stream) for name, stream in self.streams.items()}
        self.mixture = build_mixture(config, start.counters, sizes)
        shards = list(itertools.chain(*sources.values()))
        self._is_remote = not all(storage.is_local(shard.url) for shard in shards)
        self.tokenizer_sha256 = shards[0].tokenizer_sha256
        token_shards = [shard for shard in shards if isinstance(shard, TokenShard)]
        self.origins = OriginFinder(list_origin_tables(token_shards))

    def read(self, indices: Sequence[int]) -> list[TrainedSample]:
        """Return the samples with these global indices."""
        return map_reads(self._read_sample, indices, is_remote=self._is_remote)

    def _read_sample(self, index: int) -> TrainedSample:
        location = self.mixture.locate(index)
        stream = self.streams[location.source]
        inputs, labels = stream.window(location.position)
        spans = [part for span in stream.spans(location.position) for part in _split_by_document(*span)]
        return TrainedSample(
            index=index,
            input=location.source,
            epoch=location.epoch,
            inputs=inputs,
            labels=labels,
            spans=spans,
        )

    def find_origins(self, spans: Sequence[ShardSpan]) -> list[DocumentOrigin]:
        """Return the origin of each span's document."""
        return map_reads(self._find_origin, spans, is_remote=self._is_remote)

    def _find_origin(self, span: ShardSpan) -> DocumentOrigin:
        shard_as_read, start_as_read, _ = span
        present = find_in_present(shard_as_read, start_as_read)
        if present is None:
            return DocumentOrigin(source=REMOVED)
        shard, start = present
        if isinstance(shard, TokenShard) and shard.has_provenance:
            return self.origins.find(shard.origin_tables, document_at(shard, start))
        if isinstance(shard, _IndexedDocuments):
            return shard.find_origin(document_at(shard, start))
        return DocumentOrigin()


def _split_by_document(shard: TokenSource, start: int, end: int) -> Iterator[ShardSpan]:
    """Split a range of a shard's tokens at the borders of its documents."""
    borders = document_borders(shard, start, end).clip(start, end).tolist()
    return ((shard, low, high) for low, high in itertools.pairwise(borders) if low < high)


def list_pieces(inputs: Mapping[str, list[Piece]], name: str) -> Sequence[Piece]:
    """Return the files of a source of the mixture."""
    if name in inputs:
        return inputs[name]
    # With fitted mixture weights, each folder of an input is a source.
    input_name, _, folder_name = name.partition("/")
    return group_by_folder(inputs[input_name], input_name)[folder_name]


def open_input(folder: JobFolder, inputs: Mapping[str, list[Piece]], name: str) -> Sequence[TokenSource]:
    """Open the shards of one source of a job's mixture. Raises the errors of ``TrainedCorpus``."""
    pieces = list_pieces(inputs, name)
    if not pieces[0].name.endswith(".textindex"):
        return open_shards([piece.url for piece in pieces])
    return list(map(make_index_opener(folder, inputs, name), (piece.url for piece in pieces)))


def make_index_opener(
    folder: JobFolder, inputs: Mapping[str, list[Piece]], name: str
) -> Callable[[str], TokenSource]:
    """Return a function that opens a text index as a shard, for a source that is tokenized on the fly."""
    from tokenmill.data.text_index import TextShard  # the readers of documents are slow to import

    config = folder.job.config
    tokenizer = load_job_tokenizer(folder, inputs[config["tokenizer_input"]])
    documents = {piece.name: piece for piece in inputs[config["documents"][name]]}
    return lambda url: TextShard(url, documents, tokenizer)
