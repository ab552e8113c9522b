"""Job that trains a fastText classifier on good and bad example documents and reports its quality.

    good ──┐
           ├──> run ──> model/model.bin          read by ``filters.classifier`` and by fastText
    bad  ──┘

A document's label is the name of its input. Some documents, chosen by a hash of their id, are held out for
the report. The model depends only on the documents and the config.
"""

import heapq
import io
import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field, replace
from typing import Self

import numpy as np
import numpy.typing as npt

from tokenmill.config.values import check_range
from tokenmill.data.classifiers import fasttext_training as training
from tokenmill.data.classifiers.fasttext_model import FastTextModel
from tokenmill.data.document import Document
from tokenmill.data.filters.sample import draw
from tokenmill.data.formats.account import Account
from tokenmill.data.readers import ReaderConfig, read_documents
from tokenmill.data.task_reading import account_of, report_reading
from tokenmill.errors import ConfigError, InputError
from tokenmill.executors.planning.estimate import EstimateRequest
from tokenmill.run_folder.jobs.job import Piece, Task
from tokenmill.run_folder.jobs.ports import Ports, ports, role

FILE_NAME = "model.bin"
_ENOUGH_BYTES = 10_000_000_000
_ENOUGH_FILES = 100
"""A label's examples are sampled from this many bytes and files, so that one task need not read a dump."""
_READ_PER_SAMPLED = 5
"""If those files have more than ``_ENOUGH_BYTES``, this many documents are read for each sampled one."""
Doubles = npt.NDArray[np.float64]


@dataclass(frozen=True, kw_only=True)
class TrainClassifierConfig:
    """Classifier training options."""

    labels: tuple[str, ...] = ("good", "bad")
    """Names of the inputs with example documents. The first is the positive class in the report."""
    reader: ReaderConfig = field(default_factory=ReaderConfig)
    """Options for reading the documents."""
    shape: training.ModelShape = field(default_factory=training.ModelShape)
    """The model's architecture. The default uses word bigrams, as published quality classifiers do."""
    min_count: int = 2
    """Minimum number of occurrences for a word to enter the dictionary."""
    epochs: int = 5
    """Passes over the documents."""
    learning_rate: float = 0.1
    """Initial learning rate, which decays linearly to zero."""
    heldout_share: float = 0.1
    """Share of the documents held out for the report."""
    most_documents: int = 200_000
    """Maximum number of documents per label. A larger input is sampled by a hash of the ids.

    If the input is over 10 GB, only the start of each file is read.
    """
    seed: int = 0
    """Seed of the initial weights and of the shuffling."""

    def __post_init__(self) -> None:
        if len(set(self.labels)) < 2 or len(set(self.labels)) != len(self.labels):
            raise ConfigError("a classifier needs two different labels", got=" ".join(self.labels))
        check_range(self, "epochs", at_least=1)
        check_range(self, "learning_rate", above=0)
        check_range(self, "heldout_share", at_least=0, below=1)

    def for_smoke_test(self, request: EstimateRequest) -> Self:
        """Return the options for few documents of each label, whose inputs are not all sampled."""
        reader = replace(self.reader, max_piece_records=self.reader.max_piece_records or 500)
        return replace(self, reader=reader, most_documents=min(self.most_documents, 500))


@role("data_model")
@ports(lambda config: Ports(needs=tuple(config.labels), gives=("model",)))
def run(config: TrainClassifierConfig, task: Task) -> None:
    """Train a fastText classifier on the example documents of each label.

    The job runs as one shard (``mode: whole``).

    Raises:
        InputError: a label has no example.
    """
    examples: list[tuple[str, int]] = []
    heldout: list[tuple[str, int]] = []
    for index, label in enumerate(config.labels):
        num_earlier_examples = len(examples)
        for document in _sample_documents(task, config, label):
            is_heldout = draw(document.id, f"heldout/{config.seed}") < config.heldout_share
            if is_heldout:
                heldout.append((document.text, index))
            else:
                examples.append((document.text, index))
        if len(examples) == num_earlier_examples:
            raise InputError("a label has no training examples", where=f"{task.job.name}, input {label}")
    weights, losses = train(config, examples)
    with task.output(f"model/{FILE_NAME}") as output:
        weights.write(output)
    task.counters.add("classifier/documents", len(examples))
    task.counters.add("classifier/heldout", len(heldout))
    task.report.series(
        "Loss of the classifier",
        x_label="epoch",
        y_label="nats per document",
        lines={"training": [[epoch + 1, loss] for epoch, loss in enumerate(losses)]},
    )
    scores, is_positive = _scores(weights, config.labels[0], heldout)
    _report(task, config, scores, is_positive)


def _sample_documents(task: Task, config: TrainClassifierConfig, label: str) -> list[Document]:
    """Return a random sample of a label's documents in their order. The first may share one source."""
    account = account_of(task, progress="count")
    seed = f"examples/{config.seed}"
    documents = _read_candidates(_sample_files(task.inputs(label), seed), config, account)
    sample = heapq.nsmallest(
        config.most_documents, enumerate(documents), key=lambda row: draw(row[1].id, seed)
    )
    report_reading(task, account)
    return [document for _, document in sorted(sample, key=lambda row: row[0])]


def _read_candidates(
    pieces: Sequence[Piece], config: TrainClassifierConfig, account: Account
) -> Iterator[Document]:
    """Yield all documents of some pieces, or the first ones of each piece if the pieces are very large."""
    num_bytes = sum(piece.end - piece.start for piece in pieces)
    if num_bytes <= _ENOUGH_BYTES or config.reader.max_piece_records:
        yield from read_documents(pieces, config.reader, account)
        return
    for piece in pieces:
        share = (piece.end - piece.start) / num_bytes
        limit = max(1, math.ceil(share * _READ_PER_SAMPLED * config.most_documents))
        yield from read_documents([piece], replace(config.reader, max_piece_records=limit), account)


def _sample_files(pieces: Sequence[Piece], seed: str) -> list[Piece]:
    """Return all pieces in their order, or a random choice of them if the input is very large."""
    chosen: list[int] = []
    num_bytes = 0
    for index in sorted(range(len(pieces)), key=lambda index: draw(str(index), seed)):
        if num_bytes >= _ENOUGH_BYTES and len(chosen) >= _ENOUGH_FILES:
            break
        chosen.append(index)
        num_bytes += pieces[index].end - pieces[index].start
    return [pieces[index] for index in sorted(chosen)]


def train(
    config: TrainClassifierConfig, examples: list[tuple[str, int]]
) -> tuple[training.FastTextWeights, list[float]]:
    """Train a fastText model on (text, label index) pairs, and return it with each epoch's mean loss."""
    shape = config.shape
    random = np.random.default_rng(config.seed)

    # Number the labels and encode the examples. fastText wants the most frequent label first.
    words = training.vocabulary((text for text, _ in examples), config.min_count)
    label_counts = np.bincount([label for _, label in examples], minlength=len(config.labels))
    labels_by_frequency = np.argsort(-label_counts, kind="stable")
    label_ids = np.argsort(labels_by_frequency)
    featuriser = training.Features(words, shape)
    encoded = [featuriser.rows(text) for text, _ in examples]
    labels = np.array([label_ids[label] for _, label in examples], np.int64)

    # Initialize the embeddings of the words and of the hashed n-grams, and the output layer.
    num_embeddings = len(words) + shape.num_buckets
    embeddings = random.uniform(-1 / shape.dim, 1 / shape.dim, (num_embeddings, shape.dim)).astype(np.float32)
    outputs = np.zeros((len(config.labels), shape.dim), np.float32)

    # Train in a new order in each epoch, with a learning rate that decays from example to example.
    losses: list[float] = []
    for epoch in range(config.epochs):
        shuffled = random.permutation(len(encoded))
        ends = np.cumsum([len(encoded[index]) for index in shuffled], dtype=np.int64)
        features = np.concatenate([encoded[index] for index in shuffled])
        progress = (epoch + np.arange(len(shuffled)) / len(shuffled)) / config.epochs
        learning_rates = config.learning_rate * (1 - progress)
        losses.append(
            training.train_epoch(embeddings, outputs, features, ends, labels[shuffled], learning_rates)
        )

    counted_labels = [(config.labels[label], int(label_counts[label])) for label in labels_by_frequency]
    weights = training.FastTextWeights(
        shape=shape, words=words, labels=counted_labels, rows=embeddings, outputs=outputs
    )
    return weights, losses


def _scores(
    weights: training.FastTextWeights, positive_label: str, heldout: list[tuple[str, int]]
) -> tuple[Doubles, npt.NDArray[np.bool_]]:
    """Return each held-out document's score for the positive label, and whether it has that label."""
    sink = io.BytesIO()
    weights.write(sink)
    model = FastTextModel(np.frombuffer(sink.getvalue(), np.uint8))
    scores = [model.scores(text).get(positive_label, 0.0) for text, _ in heldout]
    return np.array(scores, np.float64), np.array([label == 0 for _, label in heldout], np.bool_)


def _report(
    task: Task, config: TrainClassifierConfig, scores: Doubles, is_positive: npt.NDArray[np.bool_]
) -> None:
    """Report precision and recall by threshold, the area under the ROC curve, and the calibration."""
    if not is_positive.any() or is_positive.all():
        task.log.warning("the held-out documents have only one class: skipping their report")
        return
    area = roc_area(scores, is_positive)
    rows = []
    for threshold in np.linspace(0.1, 0.9, 9):
        kept = scores >= threshold
        num_true_positives = int((kept & is_positive).sum())
        false_rate = float((kept & ~is_positive).sum() / (~is_positive).sum())
        precision = num_true_positives / max(int(kept.sum()), 1)
        recall = num_true_positives / int(is_positive.sum())
        rows.append([f"{threshold:.1f}", *(f"{value:.4f}" for value in (precision, recall, false_rate))])
    task.log.info("area under the ROC curve %.4f on %d held-out documents", area, len(scores))
    task.counters.add("classifier/roc_area_max", round(area, 6))
    task.report.table(
        f"Classifier on {len(scores)} held-out documents: area under the ROC curve {area:.4f}",
        columns=[f"threshold of {config.labels[0]}", "precision", "recall", "false positive rate"],
        rows=rows,
    )

    # Compare the mean score with the true share of positives, in ten bins of scores.
    bins = np.minimum((scores * 10).astype(np.int64), 9)
    calibration = []
    for index in range(10):
        is_in_bin = bins == index
        if is_in_bin.any():
            score_range = f"{index / 10:.1f} to {index / 10 + 0.1:.1f}"
            mean_score = f"{scores[is_in_bin].mean():.3f}"
            positive_share = f"{is_positive[is_in_bin].mean():.3f}"
            calibration.append([score_range, int(is_in_bin.sum()), mean_score, positive_share])
    columns = ["score", "documents", "mean score", f"share of {config.labels[0]}"]
    task.report.table("Calibration of the classifier", columns=columns, rows=calibration)


def roc_area(scores: Doubles, truth: npt.NDArray[np.bool_]) -> float:
    """Return the area under the ROC curve: the chance that a positive outscores a negative example.

    Ties count half.

    >>> roc_area(np.array([0.9, 0.4, 0.4, 0.1]), np.array([True, True, False, False]))
    0.875
    """
    # This is the Mann-Whitney U statistic of the positives, divided by the number of pairs.
    _, inverse, counts = np.unique(scores, return_inverse=True, return_counts=True)
    ranks = np.cumsum(counts) - (counts - 1) / 2
    num_true = int(truth.sum())
    num_wins = float(ranks[inverse][truth].sum()) - num_true * (num_true + 1) / 2
    return num_wins / (num_true * (len(scores) - num_true))
