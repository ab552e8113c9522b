"""Reads fastText classifiers (``.bin``, ``.ftz``) and scores texts, much faster than fastText.

The file is mapped into memory, so all processes of a node share one copy of it. Features and scores are those
of fastText (``fasttext_kernel``, ``fasttext_output``). Models with one-vs-all or negative sampling loss fall
back to the fastText package.

File format, little-endian: magic and version; thirteen settings; the dictionary (sizes, words and labels each
with count and kind, then the n-gram buckets that were kept); the input matrix, dense or product-quantised;
the output matrix. Source: github.com/facebookresearch/fastText, src/ (fasttext, dictionary, quantmatrix).
"""

import contextlib
import functools
import itertools
import mmap
import struct
import tempfile
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple, Protocol

import numpy as np
import numpy.typing as npt

from tokenmill import storage
from tokenmill.base.extras import optional
from tokenmill.config.values import Place, nearest
from tokenmill.data.classifiers import fasttext_kernel as kernel
from tokenmill.data.classifiers import fasttext_output as output
from tokenmill.data.text.mapped import map_file
from tokenmill.errors import ConfigError, InputError

LABEL_PREFIX = "__label__"
_MAGIC = 793712314
_VERSIONS = (11, 12)
# fastText's codes for two of its losses, and for the model type of a classifier.
_HIERARCHICAL = 1
_SOFTMAX = 3
_SUPERVISED = 3
_CENTROIDS = 256
_HEADER = struct.Struct("<ii12idiiiqq")
"""Magic, version, settings, sizes of the dictionary."""
_MAX_DECODED_ELEMENTS = 1 << 21  # a small quantised matrix is faster when decoded


class HasLabels(Protocol):
    """Any object with a classifier's labels: a loaded model, or only the labels read from its file."""

    @property
    def labels(self) -> Sequence[str]:
        """Names of the labels, without fastText's prefix."""


class TextModel(HasLabels, Protocol):
    """A text classifier."""

    def best(self, text: str) -> tuple[str, float]:
        """Return the top label and its score, or ``("", 0.0)`` if the text has no known feature."""

    def scores(self, text: str) -> dict[str, float]:
        """Return every label's score from 0 to 1, or an empty dict if the text has no known feature."""


class _Settings(NamedTuple):
    """Settings of a model in the order of its file."""

    dim: int
    window: int
    epochs: int
    min_count: int
    negatives: int
    max_chain: int
    loss: int
    model: int
    num_buckets: int
    min_letters: int
    max_letters: int
    update_rate: int
    threshold: float


class _UnsupportedLossError(Exception):
    """The model is valid, but the kernels do not support its loss."""


class _Cursor:
    """Sequential reader of a mapped file."""

    def __init__(self, file: kernel.Bytes) -> None:
        self.file = file
        self.offset = 0

    def unpack(self, form: str) -> tuple[Any, ...]:
        """Read the next values in a ``struct`` format. Raises ValueError if the file ends early."""
        size = struct.calcsize(form)
        try:
            values = struct.unpack_from(form, self.file.data, self.offset)
        except struct.error as error:
            raise ValueError("the file is truncated") from error
        self.offset += size
        return values

    def array(self, dtype: str, *shape: int) -> npt.NDArray[Any]:
        """Return the next array as a view of the file. Raises ValueError if the file ends early."""
        count = int(np.prod(shape))
        if min(shape) < 0 or self.offset + count * np.dtype(dtype).itemsize > len(self.file):
            raise ValueError("the file is truncated")
        values = np.frombuffer(self.file, dtype, count, self.offset).reshape(shape)
        self.offset += values.nbytes
        return values


class FastTextModel:
    """A softmax or hierarchical softmax model, read from the bytes of its file. Not thread-safe.

    Raises:
        ValueError: the file is not a valid classifier.
    """

    def __init__(self, file: kernel.Bytes) -> None:
        cursor = _Cursor(file)
        magic, version = cursor.unpack("<ii")
        if magic != _MAGIC or version not in _VERSIONS:
            raise ValueError(f"not a fastText model: its magic number and version are {magic} {version}")
        settings = _Settings(*cursor.unpack("<12id"))
        if settings.model != _SUPERVISED:
            raise ValueError("this fastText model holds word vectors, and is not a classifier")
        if settings.loss not in (_HIERARCHICAL, _SOFTMAX):
            raise _UnsupportedLossError
        if version == _VERSIONS[0]:  # this version has no character n-grams, regardless of its settings
            settings = settings._replace(max_letters=0)
        self._words, self._shape, counts = _read_dictionary(cursor, settings)
        num_words = self._shape.num_words
        label_spans = zip(self._words.starts[num_words:], self._words.lengths[num_words:], strict=True)
        labels = [
            bytes(file[start : start + length]).decode("utf-8", "replace") for start, length in label_spans
        ]
        self.labels: tuple[str, ...] = tuple(label.removeprefix(LABEL_PREFIX) for label in labels)
        (is_quantised,) = cursor.unpack("<?")
        self._rows = _read_rows(cursor, settings.dim, is_quantised)
        self._output = _read_output(cursor, settings, is_quantised, counts[num_words:])
        self._cache = kernel.new_cache(settings.dim)
        self._run = kernel.new_scan_state(settings.dim)
        self._chains = np.zeros(max(settings.max_chain, 1), np.uint64)
        self._mean = np.zeros(settings.dim, np.float64)
        self._end_row = _word_index(b"</s>", self._words)
        self._end = kernel.scaled_row(self._rows, self._end_row, settings.dim)

    def best(self, text: str) -> tuple[str, float]:
        """Return the top label and its score, or ``("", 0.0)`` if the text has no known feature."""
        if not self._read(text):
            return "", 0.0
        label, score = output.best_label(self._output, self._mean)
        return self.labels[label], min(score, 1.0)

    def scores(self, text: str) -> dict[str, float]:
        """Return every label's score from 0 to 1, or an empty dict if the text has no known feature."""
        if not self._read(text):
            return {}
        values = np.minimum(output.label_scores(self._output, self._mean), 1.0)
        return dict(zip(self.labels, values.tolist(), strict=True))

    def _read(self, text: str) -> int:
        """Store the mean feature vector of a text in ``_mean``, and return the number of features."""
        data = np.frombuffer(text.encode("utf-8", "replace"), np.uint8)
        cache = self._cache
        run = self._run
        state = run.state
        # Every text ends in </s>, so start from that token's row.
        run.total[:] = self._end
        state[:] = 0
        state[1] = self._end_row >= 0  # the number of features so far
        num_chains = 0
        ended = False
        while not ended:
            ended = kernel.add_known(data, cache.slots, cache.records, cache.keys, run)
            if state[3]:  # the batch had cache misses
                kernel.add_unknown(data, self._words, self._shape, self._rows, cache, run)
            if self._shape.max_chain > 1:
                num_chains = kernel.add_chains(
                    self._words, self._shape, self._rows, run, self._chains, num_chains, ended
                )
        num_features = int(state[1])
        self._mean[:] = run.total
        self._mean /= max(num_features, 1) * kernel.SCALE
        return num_features


class _Wrapped:
    """A model scored by the fastText package, loaded from a local path."""

    def __init__(self, path: str) -> None:
        fasttext = optional("fasttext", "this kind of fastText model", "classifiers")
        self._model = fasttext.load_model(path)
        self.labels = tuple(label.removeprefix(LABEL_PREFIX) for label in self._model.get_labels())

    def best(self, text: str) -> tuple[str, float]:
        return next(iter(self._predict(text, 1).items()), ("", 0.0))

    def scores(self, text: str) -> dict[str, float]:
        return self._predict(text, -1)

    def _predict(self, text: str, top_k: int) -> dict[str, float]:
        line = text.encode("utf-8", "replace").decode().replace("\n", " ") + "\n"
        if hasattr(self._model, "f"):  # in 0.9.3 the public predict fails with numpy 2
            predictions = self._model.f.predict(line, top_k, 0.0, "strict")
        else:
            labels, scores = self._model.predict(line[:-1], top_k)
            predictions = zip(scores, labels, strict=True)
        return {str(label).removeprefix(LABEL_PREFIX): min(float(score), 1.0) for score, label in predictions}


@functools.lru_cache(maxsize=4)
def load_text_model(url: str) -> TextModel:
    """Load a fastText classifier, once per process.

    A local file is memory-mapped, so all processes of a node share it.

    Raises:
        InputError: the model is missing or unreadable.
    """
    if not storage.exists(url):
        raise InputError(
            "the fastText model is missing",
            where=url,
            expected="a classifier such as lid.176.ftz",
            fix="--set jobs.JOB.config.blocks.N.model_path=FILE; you can download lid.176.ftz from "
            "the page 'Language identification' at fasttext.cc",
        )
    try:
        return FastTextModel(map_file(url))
    except ValueError as error:
        raise InputError("the fastText model is not readable", where=url, got=str(error)) from error
    except _UnsupportedLossError:
        with local_file(url) as path:
            return _Wrapped(path)


@contextlib.contextmanager
def local_file(url: str) -> Iterator[str]:
    """Yield a local path for a file, which is a temporary copy if the file is in an object store.

    The fastText package can load a model only from a path.
    """
    if storage.is_local(url):
        yield str(storage.local_path(url))
        return
    with tempfile.NamedTemporaryFile(suffix=".bin") as copy:
        copy.write(storage.read_bytes(url))
        copy.flush()
        yield copy.name


class Labels(NamedTuple):
    """Labels of a model that is not loaded."""

    labels: tuple[str, ...]
    """Names, without fastText's prefix."""


def read_labels(path: str) -> HasLabels:
    """Read the labels of a local model file.

    The whole model is loaded only if its dictionary cannot be parsed.

    Raises:
        InputError: the file is not readable.
    """
    with storage.local_path(path).open("rb") as file:
        header = file.read(_HEADER.size)
        if len(header) < _HEADER.size or header[:4] != struct.pack("<i", _MAGIC):
            return load_text_model(path)  # raises a precise error
        *_, size, num_words, _, _, _ = _HEADER.unpack(header)
        with mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) as data:
            # The dictionary lists the words first, and then the labels.
            entries = list(itertools.islice(_entries(data, _HEADER.size), max(size, 0)))
            names = entries[max(num_words, 0) :]
    labels = tuple(name.decode("utf-8", "replace").removeprefix(LABEL_PREFIX) for name in names)
    return Labels(labels) if len(labels) == size - num_words else load_text_model(path)


def _entries(data: mmap.mmap, offset: int) -> Iterator[bytes]:
    """Yield the words and labels of a dictionary that starts at ``offset``.

    Each is followed by a NUL, an 8-byte count and a type byte.
    """
    while (end := data.find(b"\0", offset)) >= 0:
        yield data[offset:end]
        offset = end + 10


def check_labels(what: str, wanted: Sequence[str], model: HasLabels, place: Place) -> None:
    """Raise ConfigError if the model lacks one of the wanted labels.

    ``what`` is the noun that the message uses for a label, such as "language".
    """
    for name in wanted:
        if name not in model.labels:
            raise ConfigError(
                f"the model does not know the {what} {name!r}",
                where=str(place),
                expected=" ".join(sorted(model.labels)),
                fix=nearest(name, model.labels) or "use the model's labels; in most models, en is English",
            )


def _read_dictionary(
    cursor: _Cursor, settings: _Settings
) -> tuple[kernel.Dictionary, kernel.Shape, kernel.Longs]:
    """Read the dictionary, and return it with the kernels' hyperparameters and each entry's count."""
    size, num_words, num_labels, _, num_kept = cursor.unpack("<iiiqq")
    if min(size, num_words, num_labels) < 0 or num_words + num_labels != size or size > len(cursor.file):
        raise ValueError("the dictionary's sizes are inconsistent")
    starts = np.empty(size, np.int64)
    counts = np.empty(size, np.int64)
    lengths = np.empty(size, np.int32)
    cursor.offset = kernel.read_entries(cursor.file, cursor.offset, starts, lengths, counts)
    if cursor.offset < 0:
        raise ValueError("the file is truncated")
    slots = np.full(_table_size(size), -1, np.int32)
    kernel.fill_slots(cursor.file, starts, lengths, slots)
    # A pruned model lists pairs of a kept bucket and its row. An unpruned model has num_kept = -1.
    pairs = cursor.array("<i4", max(num_kept, 0), 2)
    kept = np.zeros(_table_size(len(pairs)), np.int64)
    num_buckets = max(settings.num_buckets, 1)
    if len(pairs) and not 0 <= pairs[:, 0].min() <= pairs[:, 0].max() < num_buckets:
        raise ValueError("the pruned n-gram buckets do not match the model's number of buckets")
    bits = np.zeros(num_buckets // 8 + 1 if num_kept >= 0 else 0, np.uint8)
    kernel.fill_kept(pairs[:, 0].copy(), pairs[:, 1].copy(), kept, bits)
    prefix = np.frombuffer(LABEL_PREFIX.encode(), np.uint8)
    words = kernel.Dictionary(cursor.file, starts, lengths, slots, kept, kept_bits=bits, label_prefix=prefix)
    shape = kernel.Shape(
        num_words=num_words,
        num_buckets=num_buckets,
        is_pruned=num_kept >= 0,
        min_letters=settings.min_letters,
        max_letters=settings.max_letters,
        max_chain=settings.max_chain,
    )
    return words, shape, counts


def _table_size(count: int) -> int:
    """Return a power of two that leaves a hash table of ``count`` entries at least half empty."""
    return 1 << max(4, (2 * count).bit_length())


def _word_index(word: bytes, words: kernel.Dictionary) -> int:
    for index in np.flatnonzero(words.lengths == len(word)):
        if bytes(words.file[words.starts[index] : words.starts[index] + len(word)]) == word:
            return int(index)
    return -1


def _read_rows(cursor: _Cursor, dim: int, is_quantised: bool) -> kernel.FastTextMatrix:
    """Read a dense or product-quantised matrix."""
    if not is_quantised:
        num_rows, columns = cursor.unpack("<qq")
        if columns != dim:
            raise ValueError(f"a matrix has {columns} columns instead of {dim}")
        empty = np.empty((0, 0), np.uint8)
        return kernel.FastTextMatrix(
            dense=cursor.array("<f4", num_rows, dim),
            codes=empty,
            centroids=np.empty((0, 0, 0), np.float32),
            norm_codes=empty.reshape(0),
            norms=np.empty(0, np.float32),
        )
    has_norms, num_rows, columns, num_codes = cursor.unpack("<?qqi")
    if columns != dim or num_rows < 1 or num_codes % num_rows:
        raise ValueError("the quantised matrix's sizes are inconsistent")
    codes = cursor.array("u1", num_rows, num_codes // num_rows)
    centroids = _read_quantiser(cursor)
    if len(centroids) != codes.shape[1]:
        raise ValueError("the quantised matrix's sizes are inconsistent")
    norm_codes = cursor.array("u1", num_rows if has_norms else 0)
    norms = _read_quantiser(cursor).reshape(-1) if has_norms else np.empty(0, np.float32)
    dense = np.empty((0, dim), np.float32)
    rows = kernel.FastTextMatrix(
        dense=dense, codes=codes, centroids=centroids, norm_codes=norm_codes, norms=norms
    )
    return rows._replace(dense=_decode(rows, dim)) if num_rows * dim <= _MAX_DECODED_ELEMENTS else rows


def _read_quantiser(cursor: _Cursor) -> npt.NDArray[np.float32]:
    """Read the centroids [parts, 256, part size] of a product quantiser.

    If the last part is shorter than the others, it is padded with zeros.
    """
    dim, num_parts, part_size, last_size = cursor.unpack("<iiii")
    if min(dim, num_parts, part_size, last_size) < 1 or (num_parts - 1) * part_size + last_size != dim:
        raise ValueError("the quantiser's sizes are inconsistent")
    values = cursor.array("<f4", dim * _CENTROIDS)
    centroids = np.zeros((num_parts, _CENTROIDS, part_size), np.float32)
    split = (num_parts - 1) * _CENTROIDS * part_size
    centroids[:-1] = values[:split].reshape(-1, _CENTROIDS, part_size)
    centroids[-1, :, :last_size] = values[split:].reshape(_CENTROIDS, last_size)
    return centroids


def _read_output(
    cursor: _Cursor, settings: _Settings, is_quantised: bool, counts: kernel.Longs
) -> output.FastTextOutput:
    """Read the output layer. ``counts`` are the labels' frequencies, which define the Huffman tree."""
    (is_output_quantised,) = cursor.unpack("<?")
    rows = _read_rows(cursor, settings.dim, is_quantised and is_output_quantised)
    dense = np.array(rows.dense) if len(rows.dense) else _decode(rows, settings.dim)
    if len(dense) < len(counts):
        raise ValueError("the output matrix has too few rows")
    if settings.loss == _SOFTMAX or len(counts) < 2:
        empty = np.empty(0, np.int32)
        return output.FastTextOutput(rows=dense, left=empty, right=empty)
    left, right = _huffman_tree(counts.tolist())
    return output.FastTextOutput(rows=dense, left=left, right=right)


def _decode(rows: kernel.FastTextMatrix, dim: int) -> kernel.Floats:
    """Expand a product-quantised matrix to a dense one."""
    parts = np.arange(rows.codes.shape[1])
    dense = rows.centroids[parts, rows.codes].reshape(len(rows.codes), -1)[:, :dim]
    return np.array(dense * rows.norms[rows.norm_codes][:, None] if len(rows.norm_codes) else dense)


def _huffman_tree(counts: list[int]) -> tuple[kernel.Ints, kernel.Ints]:
    """Build fastText's Huffman tree from descending label counts.

    Returns the left and the right child of each node. The leaves are the first nodes.
    """
    size = len(counts)
    left = np.full(2 * size - 1, -1, np.int32)
    right = np.full(2 * size - 1, -1, np.int32)
    weights = [*counts, *[10**15] * (size - 1)]  # inner nodes count as infinitely heavy until they are built
    # Leaves and inner nodes are both taken in order of rising weight, so the lightest is one of these two.
    leaf = size - 1
    node = size
    for parent in range(size, 2 * size - 1):
        pair = []
        for _ in range(2):
            if leaf >= 0 and weights[leaf] < weights[node]:
                pair.append(leaf)
                leaf -= 1
            else:
                pair.append(node)
                node += 1
        left[parent], right[parent] = pair
        weights[parent] = weights[pair[0]] + weights[pair[1]]
    return left, right
