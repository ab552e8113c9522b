"""Find the training steps that have read the documents which ``tokenmill remove`` is about to remove.

The removal reports these steps, and the checkpoints that have learned from the documents. The search inverts
the data order instead of replaying it. It finds the windows (sequences) of each source that contain a
document, then the turn at which each epoch reads such a window, and then the step that covers that turn. A
turn is an index among all samples drawn from one source.
"""

import bisect
import functools
import math
from collections.abc import Iterator, Mapping, Set
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from tokenmill.errors import TokenmillError
from tokenmill.run_folder.files.paths import has_manifest
from tokenmill.run_folder.files.places import resolve_links
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.run_folder.lineage import is_training
from tokenmill.tokens.shards import TokenSource
from tokenmill.tokens.shuffling import SourceOrder, epoch_key
from tokenmill.training.samples.corpus import TrainedCorpus, list_pieces
from tokenmill.training.samples.cuts import list_data_times, list_trained_examples
from tokenmill.training.samples.former import UncutShard, find_in_former
from tokenmill.training.samples.history import Stretch, read_stretches
from tokenmill.training.samples.job_files import list_checkpoints, read_inputs
from tokenmill.training.samples.positions import find_block_size
from tokenmill.training.samples.skipping import SkippedData, format_ranges

Documents = Mapping[str, Set[int]]
"""The indices of documents within each shard, by the shard's URL with links resolved."""


@dataclass(frozen=True, kw_only=True)
class AffectedTraining:
    """A training job whose shards hold removed documents."""

    job: str
    folder: str
    is_complete: bool
    last_step: int
    steps: str
    """The steps that read a token of the documents, as in ``50,60-62``. Empty if no step did."""
    checkpoints: tuple[int, ...]
    """Steps of the checkpoints that have learned from the documents."""
    clean_checkpoints: tuple[int, ...]
    """Steps of the checkpoints that were saved before any of the documents was read."""
    problem: str = ""
    """The reason why the steps are unknown, or empty. If it is set, any step may have read the documents."""


def find_affected(folder: JobFolder, documents: Documents) -> AffectedTraining | None:
    """Return the steps and checkpoints of a job that are affected by removing ``documents``.

    Returns None if the job did not train on the files that hold the documents.
    """
    if is_training(folder) and documents.keys() & list_trained_examples(folder):
        return _describe_tuning(folder)
    stretches = [stretch for stretch in read_stretches(folder) if _reads_shards(stretch, documents)]
    if not stretches:
        return None
    steps: set[int] = set()
    problem = ""
    try:
        for stretch in stretches:
            steps.update(_find_steps(stretch, documents))
    except TokenmillError as error:  # another input of the job is gone, which must not hold up a takedown
        problem = f"{error.what}: {error.where}"
    first_affected_step = 0 if problem else min(steps, default=math.inf)
    saved = [checkpoint.step for checkpoint in list_checkpoints(folder)]
    return AffectedTraining(
        job=folder.job.name,
        folder=folder.url,
        is_complete=has_manifest(folder.url),
        last_step=max([stretches[0].num_done, *saved]),
        steps=format_ranges(range(step, step + 1) for step in steps),
        checkpoints=tuple(step for step in saved if step >= first_affected_step),
        clean_checkpoints=tuple(step for step in saved if step < first_affected_step),
        problem=problem,
    )


def _describe_tuning(folder: JobFolder) -> AffectedTraining:
    """Describe an affected fine-tuning job. All of its checkpoints count as affected."""
    saved = tuple(checkpoint.step for checkpoint in list_checkpoints(folder))
    return AffectedTraining(
        job=folder.job.name,
        folder=folder.url,
        is_complete=has_manifest(folder.url),
        last_step=max(saved, default=0),
        steps="",
        checkpoints=saved,
        clean_checkpoints=(),
        problem="a fine-tuning job does not record which examples each step read",
    )


def _reads_shards(stretch: Stretch, documents: Documents) -> bool:
    """Return whether a stretch's mixture includes a shard that holds some of the documents."""
    inputs = read_inputs(stretch.folder)
    names = stretch.start.config["mixture"] if inputs else ()
    return any(resolve_links(piece.url) in documents for name in names for piece in list_pieces(inputs, name))


def _find_steps(stretch: Stretch, documents: Documents) -> Iterator[int]:
    """Yield the steps of a stretch that read any of the documents. A step may be yielded repeatedly."""
    last_step = int(min(stretch.num_done, stretch.last_step))
    # Each earlier removal changed the order of the data, so search each range of steps with the shards as
    # they were at that time.
    times = list_data_times(stretch.folder, stretch.start)
    end_steps = [*(step for step, _ in times[1:]), last_step]
    for (after_step, data_time), end_step in zip(times, end_steps, strict=True):
        steps = range(max(after_step, stretch.start.step) + 1, min(end_step, last_step) + 1)
        if not steps:
            continue
        corpus = TrainedCorpus(stretch.folder, stretch.start, data_time)
        for name in corpus.sources:
            yield from _find_steps_of_source(
                stretch, corpus, name, steps, _find_windows(corpus, name, documents)
            )


def _find_windows(corpus: TrainedCorpus, name: str, documents: Documents) -> NDArray[np.int64]:
    """Return the indices of a source's windows that have a token of the documents among their inputs."""
    stream = corpus.streams[name]
    windows_by_shard = [np.zeros(0, np.int64)]
    for shard_index, shard in enumerate(corpus.sources[name]):
        document_indices = documents.get(resolve_links(shard.url))
        if not document_indices:
            continue
        document_starts, document_ends = _locate_documents(shard, sorted(document_indices))

        # Find the windows that may hold the documents.
        spans = zip(document_starts.tolist(), document_ends.tolist(), strict=True)
        nearby = {stream.windows_near(shard_index, start, end) for start, end in spans}
        candidates = np.unique(np.concatenate([np.arange(windows.start, windows.stop) for windows in nearby]))

        # Keep those whose inputs really overlap a document. A range of inputs does so if the first document
        # that ends after its start also starts before its end.
        candidate_indices, input_starts, input_ends = stream.locate_inputs(shard_index, candidates)
        next_documents = np.searchsorted(document_ends, input_starts, side="right")
        overlaps = np.append(document_starts, shard.num_tokens)[next_documents] < input_ends
        windows_by_shard.append(candidates[candidate_indices[overlaps]])
    return np.unique(np.concatenate(windows_by_shard))


def _locate_documents(shard: TokenSource, numbers: list[int]) -> tuple[NDArray[np.int64], NDArray[np.int64]]:
    """Return the start and end positions that some documents had in a shard when training read it.

    ``numbers`` are the documents' indices in the shard as it is now, after any earlier removals.
    """
    present = shard
    while isinstance(present, UncutShard):
        present = present.later
    borders = np.concatenate([np.zeros(1, np.int64), present.ends.astype(np.int64)])
    starts = np.array([find_in_former(shard, int(borders[number])) for number in numbers], np.int64)
    return starts, starts + np.diff(borders)[numbers]


def _find_steps_of_source(
    stretch: Stretch, corpus: TrainedCorpus, name: str, steps: range, windows: NDArray[np.int64]
) -> Iterator[int]:
    """Yield each step among ``steps`` that reads one of a source's ``windows`` and is not skipped."""
    skipped = SkippedData.parse(stretch.start.config)

    @functools.cache
    def find_turns(step: int) -> range:
        """Return the indices that a step reads among all samples drawn from this source."""
        samples = stretch.find_samples(step)
        return range(corpus.mixture.counts(samples.start)[name], corpus.mixture.counts(samples.stop)[name])

    epoch_size = len(corpus.streams[name])
    order = SourceOrder(size=epoch_size, block_size=find_block_size(stretch.start.config))
    first_epoch = find_turns(steps[0]).start // epoch_size
    end_epoch = -(-find_turns(steps[-1]).stop // epoch_size)  # rounded up
    for epoch in range(first_epoch, end_epoch):
        key = epoch_key(stretch.start.config["seed"], name, epoch)
        for turn in (epoch * epoch_size + order.find_offsets(windows, key)).tolist():
            # The first step whose turns end after this one. A rollback may have passed over the turn.
            step = steps.start + bisect.bisect_right(steps, turn, key=lambda number: find_turns(number).stop)
            is_read = step in steps and turn in find_turns(step)
            if is_read and not skipped.holds(step, stretch.find_samples(step)):
                yield step
