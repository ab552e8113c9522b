"""Look up the samples of a training job's steps and their documents, for ``tokenmill samples``.

The results are plain values, ready for JSON. Nothing is written.
"""

import functools
import math
import shlex
from collections.abc import Callable, Sequence
from dataclasses import asdict, dataclass
from typing import TYPE_CHECKING, Any

from tokenmill.config.values import missing_package
from tokenmill.errors import ConfigError, InputError
from tokenmill.run_folder.reading import folders_of
from tokenmill.tokens.tokenizer import Tokenizer
from tokenmill.training.samples.corpus import REMOVED, TrainedCorpus, TrainedSample
from tokenmill.training.samples.cuts import find_data_time
from tokenmill.training.samples.decoding import find_tokenizer
from tokenmill.training.samples.history import Stretch, choose_checkpoint, read_stretches
from tokenmill.training.samples.job_files import KeptCheckpoint
from tokenmill.training.samples.skipping import SkippedData, format_ranges

if TYPE_CHECKING:
    from tokenmill.training.samples.losses import SampleScorer


_Scores = Sequence[tuple[float, int]]
"""For each document of a sample: the sum of its losses, and the number of its labels."""


@dataclass(frozen=True, kw_only=True)
class SampleQuery:
    """Options that select which samples of a step are shown."""

    first_sample: int | None = None
    """The index of the batch's first sample. None means the step's batch after all rollbacks."""
    with_loss: bool = False
    """Whether to compute the loss of every sample, and put the worst first."""
    device: str = "auto"
    offset: int = 0
    limit: int = 0
    """The number of samples to show after the first ``offset``, or 0 for all."""


class SampleLookup:
    """Finds the samples of the steps of one pretraining job.

    Args:
        run_url: the run folder.
        job: name of the training job. It may be empty if the run has only one.
        load_tokenizer: returns the tokenizer that has a given digest. With None, the tokenizer is searched
            for in the jobs before the training job.
        on_progress: called with a progress line after each sample that is scored.

    Raises:
        ConfigError: there is no such job, or there are several training jobs.
        InputError: no pretraining job has started.

    Attributes:
        job: name of the training job.
        notes: remarks for the user about the steps that were described, without duplicates.
    """

    def __init__(
        self,
        run_url: str,
        job: str = "",
        *,
        load_tokenizer: Callable[[str], Tokenizer] | None = None,
        on_progress: Callable[[str], None] = lambda text: None,
    ) -> None:
        self.job, self._stretches = _find_training(run_url, job)
        self.notes: list[str] = []
        self._load_tokenizer = load_tokenizer
        self._on_progress = on_progress
        self._open = functools.cache(self._open_corpus)
        self._scorers: dict[str, SampleScorer] = {}

    def check_step(self, step: int) -> None:
        """Raise ConfigError if the job has no such step, or InputError if the step's job folder is gone."""
        num_steps = self._stretches[0].start.config["num_steps"]
        if not 1 <= step <= num_steps:
            raise ConfigError(
                "no such step", where=f"job {self.job}", expected=f"1 to {num_steps}", got=str(step)
            )
        start = self._stretches[-1].start
        if step <= start.step:
            raise InputError(
                "this step belongs to the job that wrote the starting checkpoint, whose job folder was not "
                "found",
                where=start.checkpoint,
                expected=f"a step after {start.step}",
                got=str(step),
                fix=f"tokenmill samples RUN {step}, with the run folder of that job",
            )

    def describe(self, step: int, query: SampleQuery) -> dict[str, Any]:
        """Return a step with its samples, in the form of ``tokenmill samples --json``.

        Raises the errors of ``check_step``.
        """
        self.check_step(step)
        stretch = next(stretch for stretch in self._stretches if step in stretch)
        batch = self._find_batch(stretch, step, query.first_sample)
        corpus, tokenizer = self._open(stretch, find_data_time(stretch.folder, stretch.start, step))

        # If losses are wanted, score all samples of the batch and put the worst first.
        checkpoint = self._choose_checkpoint(step) if query.with_loss else None
        scores: dict[int, _Scores] = {}
        if checkpoint:
            scores = self._score(stretch, corpus.read(batch), self._load_scorer(checkpoint, query.device))
        order = sorted(batch, key=lambda index: -_badness(scores[index])) if scores else batch

        shown = order[query.offset :][: query.limit or None]
        if len(shown) < len(batch):
            self._note(f"{len(batch) - len(shown):,} of {len(batch):,} samples of a step are not shown.")
        return {
            "step": step,
            "first_sample": batch.start,
            "num_samples": len(batch),
            "checkpoint_step": checkpoint.step if checkpoint else None,
            **_describe_loss([score for sample_scores in scores.values() for score in sample_scores]),
            "skip_option": self._format_skip_option(step, batch),
            "samples": [
                self._describe_sample(corpus, tokenizer, sample, scores.get(sample.index, ()))
                for sample in corpus.read(shown)
            ],
        }

    def _note(self, text: str) -> None:
        if text and text not in self.notes:
            self.notes.append(text)

    def _find_batch(self, stretch: Stretch, step: int, first_sample: int | None) -> range:
        """Return the sample indices to show for a step, and add notes about rollbacks and skipping."""
        final_batch = stretch.find_samples(step)  # the step's samples after all rollbacks
        spikes = [spike for other in self._stretches for spike in other.rollbacks if spike.step == step]
        # If a step was rolled back and has not been repeated yet, show the batch that caused the spike.
        is_pending = first_sample is None and step > stretch.num_done
        pending_spikes = [spike for spike in spikes if spike in stretch.rollbacks] if is_pending else []

        batch = final_batch
        if first_sample is not None:
            spike_batches = [spike.samples for spike in spikes if spike.samples.start == first_sample]
            batch = (
                spike_batches[0] if spike_batches else range(first_sample, first_sample + len(final_batch))
            )
        elif pending_spikes:
            batch = pending_spikes[-1].samples
        elif not stretch.is_certain(step):
            self._note("These may be the samples of another step: the record of a rollback is missing.")

        # Explain how the chosen batch relates to what training has read.
        for spike in spikes:
            other_samples = f"other samples, which --first-sample {spike.samples.start} shows"
            cause = "these samples" if spike.samples == batch else other_samples
            self._note(f"Step {step} caused a rollback to step {spike.back_to} with {cause}.")
        is_spike_batch = any(spike.samples == batch for spike in spikes)
        if not is_spike_batch:
            if batch != final_batch:
                self._note(
                    f"In the training run, step {step} begins with sample {final_batch.start} instead."
                )
            elif step > stretch.num_done:
                self._note(
                    f"The last recorded step is {stretch.num_done}, so these samples are only planned."
                )
        if SkippedData.parse(stretch.start.config).holds(step, batch):
            self._note(f"Step {step} is skipped by skip_steps or skip_samples, so its samples are not used.")
        return batch

    def _format_skip_option(self, step: int, batch: range) -> str:
        """Return the ``--set`` option that skips a batch, or "" if the batch is already skipped."""
        latest = self._stretches[0]
        if SkippedData.parse(latest.start.config).holds(step, batch):
            return ""
        section = latest.folder.job.kind.options_key
        ranges = format_ranges([*SkippedData.parse(latest.start.config).samples, batch])
        return "--set " + shlex.quote(f"jobs.{self.job}.{section}.skip_samples={ranges}")

    def _open_corpus(self, stretch: Stretch, data_time: float) -> tuple[TrainedCorpus, Tokenizer | None]:
        corpus = TrainedCorpus(stretch.folder, stretch.start, data_time)
        load = self._load_tokenizer or functools.partial(find_tokenizer, stretch.folder)
        tokenizer = load(corpus.tokenizer_sha256)
        if tokenizer is None:
            self._note("The tokenizer was not found, so token ids are shown; pass it with --tokenizer FILE.")
        return corpus, tokenizer

    def _choose_checkpoint(self, step: int) -> KeptCheckpoint | None:
        checkpoint = choose_checkpoint(self._stretches, step)
        if checkpoint is None:
            self._note("Losses cannot be computed, since the training job has no checkpoint.")
        elif checkpoint.step >= step:
            self._note(
                "No earlier checkpoint is kept, so losses come from the checkpoint of step "
                f"{checkpoint.step}, which may already have been trained on these samples."
            )
        return checkpoint

    def _load_scorer(self, checkpoint: KeptCheckpoint, device: str) -> "SampleScorer":
        try:
            from tokenmill.training.samples.losses import SampleScorer  # torch takes seconds to import
        except ModuleNotFoundError as error:
            raise missing_package(error.name or "", "tokenmill samples --loss") from error
        if checkpoint.url not in self._scorers:
            self._scorers.clear()  # free the old model first, since two may not fit into memory
            self._scorers[checkpoint.url] = SampleScorer(checkpoint, device)
        return self._scorers[checkpoint.url]

    def _score(
        self, stretch: Stretch, batch: Sequence[TrainedSample], scorer: "SampleScorer"
    ) -> dict[int, _Scores]:
        mask_documents = stretch.start.config.get("mask_documents", False)
        scores: dict[int, _Scores] = {}
        for sample in batch:
            scores[sample.index] = scorer.score(sample, mask_documents=mask_documents)
            self._on_progress(f"{len(scores):,} of {len(batch):,} samples are scored")
        return scores

    def _describe_sample(
        self, corpus: TrainedCorpus, tokenizer: Tokenizer | None, sample: TrainedSample, scores: _Scores
    ) -> dict[str, Any]:
        origins = corpus.find_origins(sample.spans)
        if corpus.origins.lacks_tables:
            self._note("Some documents lack id and URL, since other shards of their merge were not found.")
        elif not all(origin.source for origin in origins):
            self._note("Some tokens are from files without provenance, so their ids and URLs are unknown.")
        documents = []
        for number, (shard, start, end) in enumerate(sample.spans):
            ids = shard.read(start, end).tolist()
            text = tokenizer.decode(ids) if tokenizer else " ".join(map(str, ids))
            if origins[number].source == REMOVED:
                text = REMOVED
                self._note("Some documents were removed later; the loss treats their token ids as zeros.")
            location = {"shard": shard.url, "first_token": start, "num_tokens": len(ids)}
            loss = _describe_loss(scores[number : number + 1])
            documents.append({**asdict(origins[number]), **location, **loss, "text": text})
        identity = {"index": sample.index, "input": sample.input, "epoch": sample.epoch}
        return {**identity, **_describe_loss(scores), "documents": documents}


def _mean_loss(scores: _Scores) -> float | None:
    num_labels = sum(count for _, count in scores)
    return sum(total for total, _ in scores) / num_labels if num_labels else None


def _describe_loss(scores: _Scores) -> dict[str, Any]:
    """Return the JSON fields for the mean loss. A loss that is not finite becomes null, with a flag."""
    loss = _mean_loss(scores)
    return {"loss": loss} if loss is None or math.isfinite(loss) else {"loss": None, "is_finite": False}


def _badness(scores: _Scores) -> float:
    """Return the sort key for the worst samples: the mean loss, with NaN as the worst of all."""
    loss = _mean_loss(scores) or 0.0
    return math.inf if math.isnan(loss) else loss


def _find_training(run_url: str, job: str) -> tuple[str, list[Stretch]]:
    """Return the name and the stretches of the started pretraining job ``job``, or of the run's only one."""
    folders = folders_of(run_url, job)
    started = {name: stretches for name, folder in folders.items() if (stretches := read_stretches(folder))}
    if len(started) == 1:
        return started.popitem()

    # There is not exactly one such job. Find the most helpful error.
    if started:
        fix = f"name one: --job {shlex.quote(next(iter(started)))}"
        raise ConfigError("the run has several training jobs", where=run_url, got=", ".join(started), fix=fix)
    kinds = [folder.job.kind for folder in folders.values() if folder.num_shards() is not None]
    if any(kind.stage == "alignment" for kind in kinds):
        raise InputError(
            "samples can be shown by step only for pretraining, not for alignment jobs",
            where=f"job {job}" if job else run_url,
            fix=f"for all examples: tokenmill tokens {shlex.quote(run_url)}",
        )
    other_jobs = [name for name, folder in folders_of(run_url).items() if job and read_stretches(folder)]
    if other_jobs:
        raise ConfigError(
            "this job is not a pretraining job, or has not started",
            where="--job",
            expected=", ".join(other_jobs),
            got=job,
        )
    raise InputError(
        "no pretraining job has started",
        where=run_url,
        expected="a job that has reached its first step (a job without starts.json needs a checkpoint)",
        got=f"none among the jobs {', '.join(folders)}",
        fix=f"tokenmill status {shlex.quote(run_url)}",
    )
