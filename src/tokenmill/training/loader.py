"""The data loader for pretraining, in which a batch is a pure function of its global sample indices.

    index ──► the mixture picks a stream and a window (``streams.py``) ──► inputs and labels

A stream holds the tokens of one data source, and a window is one training sequence of a stream. ``Learner``
requests the batches. Worker threads prefetch them without affecting their content.
"""

import functools
from collections.abc import Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass, replace

import numpy as np
import torch
from torch import Tensor

from tokenmill.errors import InputError
from tokenmill.kernels.cross_entropy import IGNORED
from tokenmill.tokens.mixture import USUAL_ORDER, OrderOptions, StagedMixture
from tokenmill.training.schedules.mixture import Share, mixture_stages
from tokenmill.training.streams import DocumentStream, Stream, Window


@dataclass(frozen=True, kw_only=True)
class MTPTargets:
    """The inputs and labels of one depth of multi-token prediction (see ``mtp_loss``)."""

    next_ids: Tensor
    """[B, S] int64: the token that the depth reads at each position."""
    labels: Tensor
    """[B, S] int64: the token that follows it, or ``IGNORED``."""
    scored: Tensor | None = None
    """The flat indices of the valid labels, if the output layer should skip the other positions."""


@dataclass(frozen=True, kw_only=True)
class Batch:
    """Input sequences and their labels."""

    inputs: Tensor
    """[B, S] int64 token ids."""
    labels: Tensor
    """[B, S] int64: the next token's id at each position, or ``IGNORED`` where the label is masked."""
    documents: Tensor | None = None
    """[B, S] int64 on the CPU: for each input token, the number of its document within the sequence.

    None if attention is not restricted to documents.
    """
    mtp_targets: tuple[MTPTargets, ...] = ()
    """The targets of each depth of multi-token prediction. ``ParallelModel.local`` adds them."""
    is_padding: bool = False
    """Whether the microbatch only keeps this rank in step with the others. All its labels are masked."""

    @property
    def num_valid(self) -> int:
        """Number of unmasked labels."""
        return int((self.labels != IGNORED).sum())


def document_lengths(documents: Tensor) -> list[int]:
    """Return the length in tokens of each document in ``Batch.documents``, row by row."""
    return [length for row in documents for length in row.unique_consecutive(return_counts=True)[1].tolist()]


class Loader:
    """Loads batches from a weighted mixture of token streams.

    Args:
        streams: the streams by name, all with the same seq_len.
        weights: each stream's share of the samples, or a schedule of shares (``schedules.mixture``).
        seed: seed of the run.
        num_workers: number of prefetching threads. 0 disables prefetching.
        seq_len: tokens per sample, needed for scheduled weights.
        mask_documents: whether to fill ``Batch.documents``. Every stream must then be a ``DocumentStream``.
        order: further options that affect the order of the samples.

    Raises:
        ConfigError: the weights do not fit the streams.
        InputError: a stream is shorter than one window.
    """

    def __init__(
        self,
        streams: Mapping[str, Stream],
        *,
        weights: Mapping[str, Share],
        seed: int,
        num_workers: int = 0,
        seq_len: int = 1,
        mask_documents: bool = False,
        order: OrderOptions = USUAL_ORDER,
    ) -> None:
        stages = mixture_stages(weights, seq_len=seq_len)
        self._build_mixture = functools.partial(StagedMixture, stages=stages, seed=seed, order=order)
        self._mask_documents = mask_documents
        self.offsets: Mapping[str, int] = {}
        self._prefetched: dict[tuple[int, ...], Future[Batch]] = {}
        self._workers = ThreadPoolExecutor(num_workers, "loader") if num_workers else None
        self.use(streams)

    def use(self, streams: Mapping[str, Stream]) -> None:
        """Switch to these streams and discard the prefetched batches.

        Raises the same errors as the constructor.
        """
        self.expect([])  # cancels all prefetches
        self._streams = dict(streams)
        for name, stream in self._streams.items():
            if len(stream) == 0:
                raise InputError(
                    "the data has too few tokens for a single sequence",
                    where=name,
                    expected="seq_len + 1 tokens (in one file, with packing: chunks)",
                    got=f"{stream.num_tokens} tokens",
                    fix="add more documents, or use shorter sequences: --set jobs.JOB.config.seq_len=LENGTH",
                )
        sizes = {name: len(stream) for name, stream in self._streams.items()}
        self._mixture = self._build_mixture(sizes=sizes, offsets=self.offsets)

    def set_offsets(self, offsets: Mapping[str, int]) -> None:
        """Shift the read position in each stream by an offset (see ``samples.positions``)."""
        if offsets != self.offsets:
            self.offsets = dict(offsets)
            self.use(self._streams)

    def expect(self, requests: Sequence[Sequence[int]]) -> None:
        """Start to prefetch the batches with these sample indices, and cancel all other prefetches.

        Does nothing if the loader has no workers.
        """
        if self._workers is None:
            return
        wanted = [tuple(indices) for indices in requests]
        for stale in set(self._prefetched) - set(wanted):
            self._prefetched.pop(stale).cancel()
        for indices in wanted:
            if indices not in self._prefetched:
                self._prefetched[indices] = self._workers.submit(self._load, indices)

    def batch(self, indices: Sequence[int]) -> Batch:
        """Return the batch of the samples with these global indices, in the given order."""
        future = self._prefetched.pop(tuple(indices), None) if self._prefetched else None
        return self._load(indices) if future is None else future.result()

    def read(self, windows: Sequence[tuple[Stream, int]]) -> Batch:
        """Read a batch of windows, each given as a stream and an index into that stream."""
        batch = stack([stream.window(index) for stream, index in windows])
        if not self._mask_documents:
            return batch
        # Mark the first token of each document. The running sum of the marks then numbers the documents.
        is_start = np.zeros(batch.inputs.shape, np.int64)
        for row, (stream, index) in zip(is_start, windows, strict=True):
            assert isinstance(stream, DocumentStream)
            row[stream.starts(index)] = 1
        return replace(batch, documents=torch.from_numpy(is_start.cumsum(axis=1)))

    def close(self) -> None:
        """Stop the prefetching threads."""
        self._prefetched.clear()
        if self._workers is not None:
            self._workers.shutdown(cancel_futures=True)

    def _load(self, indices: Sequence[int]) -> Batch:
        samples = [self._mixture.locate(index) for index in indices]
        return self.read([(self._streams[sample.source], sample.position) for sample in samples])


def stack(windows: Sequence[Window]) -> Batch:
    """Stack windows, each a pair of inputs and labels, into a batch."""
    inputs, labels = zip(*windows, strict=True)
    return Batch(inputs=torch.from_numpy(np.stack(inputs)), labels=torch.from_numpy(np.stack(labels)))
