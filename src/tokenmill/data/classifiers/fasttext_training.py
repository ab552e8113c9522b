"""Trains fastText classifiers deterministically and writes them in fastText's format.

fastText's training threads race, so two runs differ, and some builds of its package cannot train at all. This
is the same algorithm in one thread: mean of the feature rows, softmax, and SGD with a learning rate that
decays to zero.

Joulin et al. 2016, "Bag of Tricks for Efficient Text Classification", arXiv 1607.01759, section 2.
"""

import struct
from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass

import numpy as np
import numpy.typing as npt

from tokenmill.base.jit import compiled
from tokenmill.base.jit.arrays import copy_into
from tokenmill.data.classifiers import fasttext_kernel as kernel
from tokenmill.data.classifiers.fasttext_model import LABEL_PREFIX
from tokenmill.data.document import ByteSink

END = b"</s>"
_MAGIC = 793712314
_VERSION = 12
_SUPERVISED = 3  # fastText's code for the model type of a classifier
LOSSES = {"hs": 1, "ns": 2, "softmax": 3, "ova": 4}


@dataclass(frozen=True, kw_only=True)
class ModelShape:
    """The sizes and n-gram settings of a fastText classifier."""

    dim: int = 32
    """Embedding size."""
    num_buckets: int = 500_000
    """Number of hash buckets for n-grams."""
    max_chain: int = 2
    """Maximum length of a word n-gram."""
    min_letters: int = 0
    """Minimum length of a character n-gram."""
    max_letters: int = 0
    """Maximum length of a character n-gram. 0 turns character n-grams off."""


def tokens_of(text: str) -> list[bytes]:
    """Split a text into words as fastText does, leaving out ``</s>`` and anything like a label."""
    words = text.encode("utf-8", "replace").replace(b"\0", b" ").split()
    prefix = LABEL_PREFIX.encode()
    return [word for word in words if word != END and not word.startswith(prefix)]


def vocabulary(texts: Iterable[str], min_count: int) -> list[tuple[bytes, int]]:
    """Return the words that occur at least ``min_count`` times, with their counts.

    The most frequent word comes first. The end token ``</s>`` is kept whatever its count.
    """
    counts: Counter[bytes] = Counter()
    for text in texts:
        counts.update(tokens_of(text))
        counts[END] += 1
    kept = [(word, count) for word, count in counts.items() if count >= min_count or word == END]
    return sorted(kept, key=lambda item: (-item[1], item[0]))


@dataclass(frozen=True, kw_only=True)
class FastTextWeights:
    """Parameters of a classifier."""

    shape: ModelShape
    words: Sequence[tuple[bytes, int]]
    """Words and their counts."""
    labels: Sequence[tuple[str, int]]
    """Labels without prefix and their counts, most frequent first."""
    rows: kernel.Floats
    """[words + buckets, dim]: vectors of the features."""
    outputs: kernel.Floats
    """[labels, dim]: vectors of the labels."""

    def write(self, sink: ByteSink, loss: str = "softmax") -> None:
        """Write the model in fastText's format. ``loss`` is a key of ``LOSSES``."""
        shape = self.shape
        sink.write(struct.pack("<ii", _MAGIC, _VERSION))
        # The order is that of ``fasttext_model._Settings``. The literals are settings that matter only in
        # training.
        settings = [shape.dim, 5, 1, 1, 5, shape.max_chain, LOSSES[loss], _SUPERVISED]
        ngrams = [shape.num_buckets, shape.min_letters, shape.max_letters]
        sink.write(struct.pack("<12id", *settings, *ngrams, 100, 1e-4))
        total = sum(count for _, count in self.words)
        num_words = len(self.words)
        num_labels = len(self.labels)
        # The dictionary: its sizes, where -1 means unpruned, and then each entry with a NUL, its count and
        # its type (0 for a word, 1 for a label).
        sink.write(struct.pack("<iiiqq", num_words + num_labels, num_words, num_labels, total, -1))
        sink.write(b"".join(word + struct.pack("<bqb", 0, count, 0) for word, count in self.words))
        for label, count in self.labels:
            sink.write((LABEL_PREFIX + label).encode() + struct.pack("<bqb", 0, count, 1))
        for matrix in (self.rows, self.outputs):
            sink.write(struct.pack("<?qq", False, *matrix.shape))
            sink.write(np.ascontiguousarray(matrix, "<f4").tobytes())


class Features:
    """Maps texts to the row indices of their features, given the vocabulary ``words``."""

    def __init__(self, words: Sequence[tuple[bytes, int]], shape: ModelShape) -> None:
        text = b"".join(word for word, _ in words)
        lengths = np.array([len(word) for word, _ in words], np.int32)
        starts = np.cumsum(lengths, dtype=np.int64) - lengths
        file = np.frombuffer(text, np.uint8)
        slots = np.full(1 << (2 * len(words)).bit_length(), -1, np.int32)
        kernel.fill_slots(file, starts, lengths, slots)
        self._words = kernel.Dictionary(
            file=file,
            starts=starts,
            lengths=lengths,
            slots=slots,
            kept=np.zeros(1, np.int64),
            kept_bits=np.zeros(0, np.uint8),
            label_prefix=np.frombuffer(LABEL_PREFIX.encode(), np.uint8),
        )
        self._shape = kernel.Shape(
            num_words=len(words),
            num_buckets=max(shape.num_buckets, 1),
            is_pruned=False,
            min_letters=shape.min_letters,
            max_letters=shape.max_letters,
            max_chain=shape.max_chain,
        )

    def rows(self, text: str) -> npt.NDArray[np.int64]:
        """Return the row indices of a text's features, in order."""
        data = np.frombuffer(b" ".join([*tokens_of(text), END]), np.uint8)
        return kernel.feature_rows(data, self._words, self._shape)


@compiled
def train_epoch(
    rows: kernel.Floats,
    outputs: kernel.Floats,
    features: kernel.Longs,
    ends: kernel.Longs,
    labels: kernel.Longs,
    rates: kernel.Doubles,
) -> float:
    """Train for one epoch over E examples, and return the mean loss in nats.

    The loss of each example is measured before its update.

    Args:
        rows: [R, dim] feature vectors, updated in place.
        outputs: [L, dim] label vectors, updated in place.
        features: the row indices of all examples, concatenated.
        ends: [E] the end of each example in ``features``.
        labels: [E] the label index of each example.
        rates: [E] the learning rate for each example.
    """
    dim = rows.shape[1]
    mean = np.empty(dim, np.float32)
    gradient = np.empty(dim, np.float32)
    scores = np.empty(len(outputs), np.float32)
    loss = 0.0
    start = 0
    for example in range(len(ends)):
        example_rows = features[start : ends[example]]
        start = ends[example]
        # Forward pass: average the feature rows, and take the softmax of the label scores.
        mean[:] = 0
        gradient[:] = 0
        for row in example_rows:
            mean += rows[row]
        mean /= np.float32(len(example_rows))
        for label in range(len(outputs)):
            scores[label] = (outputs[label] * mean).sum()
        copy_into(scores, np.exp(scores - scores.max()))
        scores /= scores.sum()
        loss -= np.log(scores[labels[example]] + 1e-10)
        # Backward pass: update the label vectors, and then the feature rows.
        for label in range(len(outputs)):
            target = 1.0 if label == labels[example] else 0.0
            step = np.float32(rates[example] * (target - scores[label]))
            gradient += step * outputs[label]
            weights = outputs[label]  # a view, since assigning to a row compiles slowly; see copy_into
            weights += step * mean
        gradient /= np.float32(len(example_rows))
        for row in example_rows:
            weights = rows[row]
            weights += gradient
    return loss / len(ends)
