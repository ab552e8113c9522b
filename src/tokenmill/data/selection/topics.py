"""Find the topics of a corpus by clustering its documents on their words.

The jobs in ``topic_jobs`` and the prompts for synthetic text use this model.

    documents ──sample──> words ──TF-IDF──> vectors ──spherical k-means──> topics ──> strongest words

All vectors are integers, so the topics are the same on every machine and with any number of threads.

Dhillon and Modha 2001, "Concept decompositions for large sparse text data using clustering", Machine Learning
42(1).
"""

import dataclasses
import math
import re
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from hashlib import blake2b

import numpy as np
import numpy.typing as npt
import orjson

from tokenmill.data.document import Document
from tokenmill.errors import FormatError, InputError

Vectors = npt.NDArray[np.int64]

VERSION = 1
_WORD = re.compile(r"[^\W\d_]{3,40}")
_SCALE = 1 << 12
"""The length to which vectors are normalized. It represents 1.0 in fixed-point arithmetic."""
_LABEL_WORDS = 5
_MAX_ROUNDS = 25
_CANDIDATES_PER_TOPIC = 8
"""Number of candidate documents per topic from which the initial centres are chosen."""


# fmt: off
FUNCTION_WORDS = (
    "about", "above", "after", "again", "all", "also", "although", "always", "and", "another", "any", "are",
    "around", "because", "been", "before", "being", "below", "between", "both", "but", "can", "could", "did",
    "does", "doing", "down", "during", "each", "even", "ever", "few", "for", "from", "further", "had", "has",
    "have", "having", "her", "here", "hers", "him", "his", "how", "however", "into", "its", "itself", "just",
    "like", "many", "may", "might", "more", "most", "much", "must", "never", "not", "nothing", "now", "off",
    "once", "one", "only", "other", "our", "out", "over", "own", "quite", "rather", "really", "said", "same",
    "say", "says", "shall", "she", "should", "since", "some", "something", "still", "such", "than", "that",
    "the", "their", "them", "then", "there", "these", "they", "this", "those", "through", "too", "under",
    "until", "upon", "very", "was", "were", "what", "when", "where", "whether", "which", "while", "who",
    "whom", "whose", "why", "will", "with", "within", "without", "would", "yet", "you", "your", "yours",
)
# fmt: on
"""English stop words."""


@dataclass(frozen=True, kw_only=True)
class TopicsShape:
    """Options of the topic clustering, which works best on documents in one language."""

    num_topics: int = 24
    """Number of clusters. There are fewer if there are not enough documents."""
    num_terms: int = 1024
    """Vocabulary size. The most frequent words that are not ignored are kept."""
    max_document_share: float = 0.25
    """Ignore the words that occur in more than this share of the documents."""
    min_documents: int = 3
    """Ignore the words that occur in fewer than this many documents."""
    ignored_words: tuple[str, ...] = FUNCTION_WORDS
    """Stop words to ignore. The default is a list of English function words."""
    seed: int = 1
    """Seed for the choice of the initial centres."""


@dataclass(frozen=True)
class Topics:
    """A fitted topic model with K topics and a vocabulary of V words."""

    terms: Sequence[str]
    """The words of the vocabulary. Length V."""
    weights: Vectors
    """The scaled inverse document frequency of each word. Shape [V]."""
    centres: Vectors
    """The mean direction of each topic's documents. Shape [K, V]."""
    labels: Sequence[str]
    """For each topic, its highest-weighted words joined by spaces. Length K."""
    means: Mapping[str, Sequence[float]] = field(default_factory=dict)
    """For each metadata key, the mean of its values in each topic. It is 0 if no document has a value."""

    def of(self, documents: Sequence[Document]) -> npt.NDArray[np.int64]:
        """Return the topic index of each document, or -1 if it has no word of the vocabulary."""
        vectors = _vectors(documents, self.terms, self.weights)
        nearest = (vectors @ self.centres.T).argmax(axis=1)
        return np.where(vectors.any(axis=1), nearest, -1)

    def with_means(self, documents: Sequence[Document], keys: Sequence[str]) -> "Topics":
        """Return a copy of the model with the per-topic means of the given metadata keys."""
        assigned = self.of(documents).tolist()
        totals = {key: [0.0] * len(self.labels) for key in keys}
        counts = {key: [0] * len(self.labels) for key in keys}
        for document, topic in zip(documents, assigned, strict=True):
            if topic < 0:
                continue
            for key in keys:
                value = document.metadata.get(key)
                if isinstance(value, int | float):
                    totals[key][topic] += value
                    counts[key][topic] += 1
        means = {
            key: [total / max(1, count) for total, count in zip(totals[key], counts[key], strict=True)]
            for key in keys
        }
        return dataclasses.replace(self, means=means)

    def to_json(self) -> bytes:
        """Serialise to JSON."""
        value = {
            "version": VERSION,
            "terms": list(self.terms),
            "weights": self.weights.tolist(),
            "centres": self.centres.tolist(),
            "labels": list(self.labels),
            "means": {key: list(values) for key, values in self.means.items()},
        }
        return orjson.dumps(value)

    @classmethod
    def from_json(cls, data: bytes, where: str) -> "Topics":
        """Parse the contents of a topics file. ``where`` names the file in errors.

        Raises:
            FormatError: the data is not a topics file of this version.
        """
        try:
            value = orjson.loads(data)
        except orjson.JSONDecodeError as error:
            raise FormatError("the file is not a topics file", where=where, got=str(error)) from error
        if not isinstance(value, dict) or value.get("version") != VERSION:
            raise FormatError("the file is not a topics file", where=where, expected=f"version {VERSION}")
        centres = np.array(value["centres"], np.int64).reshape(-1, len(value["terms"]))
        return cls(
            value["terms"], np.array(value["weights"], np.int64), centres, value["labels"], value["means"]
        )


def find_topics(documents: Sequence[Document], shape: TopicsShape) -> Topics:
    """Cluster documents by their words.

    Raises:
        InputError: they have no distinguishing words.
    """
    terms, weights = _terms(documents, shape)
    vectors = _vectors(documents, terms, weights)
    has_words: npt.NDArray[np.bool_] = np.asarray(vectors.any(axis=1))
    vectors_used = vectors[has_words]
    if not len(vectors_used):
        raise InputError(
            "the documents have no distinguishing words",
            expected=f"words that occur in at least {shape.min_documents} documents",
            got=f"{len(documents)} documents",
            fix="use more documents, or a smaller min_documents",
        )

    # Choose the initial centres from a pseudo-random sample of the documents.
    ids = [document.id for document, is_used in zip(documents, has_words, strict=True) if is_used]
    sample_indices = _hash_order(ids, shape.seed)[: _CANDIDATES_PER_TOPIC * shape.num_topics]
    centres = _initial_centres(vectors_used[sample_indices], shape.num_topics)
    # Run k-means until the assignments stop changing.
    assigned = np.full(len(vectors_used), -1)
    for _ in range(_MAX_ROUNDS):
        nearest = (vectors_used @ centres.T).argmax(axis=1)
        if np.array_equal(nearest, assigned):
            break
        assigned = nearest
        sums = np.zeros_like(centres)
        np.add.at(sums, assigned, vectors_used)
        kept = np.unique(assigned)  # empty clusters are dropped
        centres = _normalise(sums[kept])
    labels = [_label(centre, terms) for centre in centres]
    return Topics(terms, weights, centres, labels)


def _initial_centres(pool: Vectors, count: int) -> Vectors:
    """Choose initial centres by farthest-first traversal of the pool, starting at its first vector."""
    chosen = [0]
    best_similarity = pool @ pool[0]  # of each vector to any chosen centre
    while len(chosen) < min(count, len(pool)):
        chosen.append(int(best_similarity.argmin()))
        best_similarity = np.maximum(best_similarity, pool @ pool[chosen[-1]])
    return pool[chosen]


def _terms(documents: Sequence[Document], shape: TopicsShape) -> tuple[list[str], Vectors]:
    """Return the vocabulary, and each word's weight: 256 times its log inverse document frequency."""
    document_counts: Counter[str] = Counter()
    for document in documents:
        document_counts.update(set(_WORD.findall(document.text.lower())))
    max_count = max(shape.max_document_share * len(documents), shape.min_documents)
    ignored = frozenset(shape.ignored_words)
    candidates = [
        word
        for word, count in document_counts.items()
        if shape.min_documents <= count <= max_count and word not in ignored
    ]
    terms = sorted(candidates, key=lambda word: (-document_counts[word], word))[: shape.num_terms]
    weights = [round(256 * math.log2(1 + len(documents) / document_counts[word])) for word in terms]
    return terms, np.array(weights, np.int64)


def _vectors(documents: Sequence[Document], terms: Sequence[str], weights: Vectors) -> Vectors:
    """Return the documents' TF-IDF vectors, normalized to a length of about ``_SCALE``. Shape [D, V]."""
    columns = {term: index for index, term in enumerate(terms)}
    counts = np.zeros((len(documents), len(terms)), np.int64)
    for row, document in enumerate(documents):
        for word, count in Counter(_WORD.findall(document.text.lower())).items():
            if word in columns:
                counts[row, columns[word]] = count.bit_length()  # an integer logarithm
    return _normalise(counts * weights)


def _normalise(vectors: Vectors) -> Vectors:
    """Scale each row to a length of about ``_SCALE``, in integer arithmetic."""
    lengths = np.array([math.isqrt(int(total)) for total in (vectors * vectors).sum(axis=1)], np.int64)
    return vectors * _SCALE // np.maximum(lengths, 1)[:, None]


def _hash_order(names: Sequence[str], seed: int) -> npt.NDArray[np.int64]:
    """Return the indices of ``names`` in a pseudo-random order that depends on the seed."""
    digests = [
        blake2b(f"{seed}/{name}".encode("utf-8", "surrogatepass"), digest_size=8).digest() for name in names
    ]
    return np.array(sorted(range(len(names)), key=lambda index: (digests[index], index)), np.int64)


def _label(centre: Vectors, terms: Sequence[str]) -> str:
    """Return the words with the largest weights in a topic's centre, joined by spaces."""
    best = np.lexsort((np.arange(len(terms)), -centre))[:_LABEL_WORDS]
    return " ".join(terms[index] for index in best if centre[index] > 0)
