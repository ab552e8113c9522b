"""MinHash signatures, the first job in the removal of near-duplicate documents.

A document's signature is, for each of P hash functions, the smallest hash of its word n-grams. Two documents
agree in one of them with probability J, the Jaccard similarity of their n-grams; P = bands x rows, and
documents that agree in all rows of some band become a pair: with probability
``1 - (1 - J ** rows) ** bands``.

    signatures ──> buckets.py ──> clusters/ ──> drop.py
                       └── index.py: what later documents are compared to
    gang.py: from documents to clusters in the memory of a gang

The later jobs find the pairs, join the pairs into clusters, and drop all but one document of each cluster.

Broder 1997, "On the resemblance and containment of documents"; Leskovec et al., "Mining of Massive Datasets",
section 3.4; settings of Penedo et al. 2024, arXiv 2406.17557, section 3.4.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field, replace

import numpy as np
from numpy.typing import NDArray

from tokenmill.config import values
from tokenmill.config.values import check_range
from tokenmill.data.block_inputs import pieces_of
from tokenmill.data.dedup import workloads
from tokenmill.data.dedup.buckets import BucketsConfig, run_buckets, settings_of
from tokenmill.data.dedup.clusters import ClustersConfig, run_clusters
from tokenmill.data.dedup.compared import compared_words, num_unspaced
from tokenmill.data.dedup.drop import DuplicateFilterConfig, run_filter
from tokenmill.data.dedup.gang import INDEX, cluster_in_gang
from tokenmill.data.dedup.index import DedupIndexConfig, run_index
from tokenmill.data.dedup.order import PriorityConfig, settings_digest
from tokenmill.data.dedup.signatures import Rows, write_signatures
from tokenmill.data.dedup.signing import sign_pieces
from tokenmill.data.document import Document
from tokenmill.data.readers import ReaderConfig
from tokenmill.data.source_files.headers import strip_licence_header
from tokenmill.data.words import lexicon_of
from tokenmill.data.words.characters import folding_table
from tokenmill.data.words.hashes import BLANKS, Bytes, Hashes, Ints
from tokenmill.data.words.table import normals_of
from tokenmill.native import compiled, compiled_lean, optional
from tokenmill.native.arrays import copy_into
from tokenmill.run_folder.jobs.job import Task
from tokenmill.run_folder.jobs.ports import Ports, ports, role
from tokenmill.run_folder.jobs.preloads import Preloads
from tokenmill.run_folder.jobs.workload import workload

__all__ = [
    "BucketsConfig",
    "ClustersConfig",
    "DedupIndexConfig",
    "DuplicateFilterConfig",
    "SignaturesConfig",
    "run_buckets",
    "run_clusters",
    "run_filter",
    "run_index",
    "run_signatures",
    "run_together",
]
_MASK = (1 << 64) - 1
NUMBER = np.uint64(0xB89E6875B980C644)
"""Hash of any normalised number: ``hash_codes`` of 0, precomputed so that importing compiles nothing."""
_BLOCK = 2048
"""N-grams per pass: they stay in the fastest cache."""


@dataclass(frozen=True, kw_only=True)
class SignaturesConfig:
    """Settings of the signatures."""

    reader: ReaderConfig = field(default_factory=ReaderConfig)
    """Reader options."""
    ngram_words: int = 5
    """Words of an n-gram."""
    num_bands: int = 14
    """Bands; agreement in one of them makes a pair."""
    rows_per_band: int = 8
    """Hash functions of a band."""
    threshold: float = 0.0
    """Choose bands and rows for this Jaccard similarity, of at most ``num_bands * rows_per_band`` hash
    functions; 0: they are as given."""
    false_positive_weight: float = 0.5
    """Weight of pairs below the threshold against those missed above it, from 0 to 1 (with threshold)."""
    seed: int = 1
    """Seed of the hash functions."""
    priority: PriorityConfig = field(default_factory=PriorityConfig)
    """Choice of the survivor of a cluster."""
    numbers_alike: bool = values.added(False)
    """Treat all numbers as equal in every text, as the papers and the first release do; if not, numbers are
    distinguished in tables and the like, where one word in ten is a number."""
    skip_licence_headers: bool = values.added(False)
    """Leave out the legal paragraphs of the comments at the top of a source file. They stay in its text."""

    def __post_init__(self) -> None:
        check_range(self, "ngram_words", "num_bands", "rows_per_band", at_least=1)
        check_range(self, "threshold", at_least=0, below=1)
        check_range(self, "false_positive_weight", at_least=0, at_most=1)


def bands_and_rows(config: SignaturesConfig) -> tuple[int, int]:
    """Bands and rows of a signature: as given, or the best ones for the threshold.

    The best ones minimise the weighted areas of false positives and false negatives under the curve of
    ``match_probability``; datasketch finds them.
    """
    if not config.threshold:
        return config.num_bands, config.rows_per_band
    datasketch = optional("datasketch", "the choice of bands and rows for a threshold")
    weights = (config.false_positive_weight, 1 - config.false_positive_weight)
    num_hashes = config.num_bands * config.rows_per_band
    lsh = datasketch.MinHashLSH(threshold=config.threshold, num_perm=num_hashes, weights=weights)
    return int(lsh.b), int(lsh.r)


def match_probability(jaccard: float, config: SignaturesConfig) -> float:
    """Probability that two documents of a Jaccard similarity become a pair."""
    bands, rows = bands_and_rows(config)
    return float(1 - (1 - jaccard**rows) ** bands)


class MinHasher:
    """Computes one hash for each band of a document's signature.

    ``settings`` is a digest of the options that must be equal for two signatures to be comparable.
    """

    has_checks = False
    unhashed = "too_short"

    def __init__(self, config: SignaturesConfig) -> None:
        self._n, self._numbers_alike = config.ngram_words, config.numbers_alike
        self.num_bands, rows = bands_and_rows(config)
        self._functions = hash_functions(config)
        self._function_table = np.array(self._functions)
        numbers = () if config.numbers_alike else ("numbers of tables",)
        self._skips_headers = config.skip_licence_headers
        headers = ("no licence headers",) if self._skips_headers else ()
        self.settings = settings_digest(
            "minhash", self._n, self.num_bands, rows, config.seed, *numbers, *headers
        )

    def hash(self, document: Document, text_hash: tuple[int, int], row: Rows) -> bool:
        """Fill a row with the bands' hashes; False if the text is blank.

        A text with fewer words than an n-gram is one n-gram.
        """
        if self._skips_headers:
            text = strip_licence_header(document.text)
            document = Document(id=document.id, text=text, metadata=document.metadata)
        # In prose all numbers count as one word. Short texts and tables may differ only in their numbers.
        words = compared_words(document, numbers=False)
        if len(words) < self._n or not (self._numbers_alike or _is_prose(words)):
            words = compared_words(document, numbers=True)
        if not len(words):
            return False
        minima = signature(words, min(self._n, len(words)), *self._functions)
        row[:] = band_hashes(minima, self.num_bands)
        return True

    def hash_batch(
        self, documents: Sequence[Document], texts: Sequence[bytes], rows: Rows
    ) -> NDArray[np.bool_]:
        """Fill the rows of ordinary prose in one kernel call, and return a mask of the rows that are filled.

        The caller passes the other documents to ``hash``, which would give the same rows for prose.
        """
        if self._skips_headers:
            return np.zeros(len(documents), np.bool_)
        data = np.frombuffer(b"".join(texts), np.uint8)
        ends = np.cumsum(list(map(len, texts)), dtype=np.int64)
        is_hashed = _hash_prose(data, ends, folding_table(), BLANKS, self._n, self._function_table, rows)
        for index, document in enumerate(documents):
            if "language" in document.metadata and lexicon_of(document).segment is not None:
                is_hashed[index] = False  # its language has other words
        return is_hashed


@compiled
def _hash_prose(
    data: Bytes, ends: NDArray[np.int64], folded: Ints, kinds: Bytes, n: int, functions: Rows, rows: Rows
) -> NDArray[np.bool_]:
    """Fill the row of each text in ``data`` that needs no rule for other scripts, tables or short texts."""
    is_hashed = np.zeros(len(ends), np.bool_)
    start = 0
    for index in range(len(ends)):
        text = data[start : ends[index]]
        start = ends[index]
        if num_unspaced(text):
            continue
        words, is_complete = normals_of(text, folded, kinds)
        if is_complete and len(words) >= n and _is_prose(words):
            minima = signature(words, n, functions[0], functions[1])
            copy_into(rows[index], band_hashes(minima, rows.shape[1]))
            is_hashed[index] = True
    return is_hashed


@compiled_lean
def _is_prose(words: Hashes) -> bool:
    """Whether fewer than one word in ten is a number."""
    numbers = 0
    for word in words:
        numbers += word == NUMBER
    return numbers * 10 < len(words)


@role("minhash")
@ports(lambda config: Ports(needs=(config.reader.input,), gives=("signatures",)))
@workload(lambda config: workloads.minhash(config.reader.input, config.num_bands, config.rows_per_band))
@Preloads(("pyarrow.parquet",))
def run_signatures(config: SignaturesConfig, task: Task) -> None:
    """Entry: band hashes of the shard's documents, sorted by band, hash and key."""
    hasher = MinHasher(config)
    signed = sign_pieces(task, pieces_of(task, config.reader.input), config.reader, hasher, config.priority)
    with task.output(f"signatures/{task.shard_name}.table") as output:
        write_signatures(output, signed)
    if not task.shard.index:
        bands, rows = bands_and_rows(config)
        line = [[step / 50, match_probability(step / 50, config)] for step in range(51)]
        task.report.series(
            "Probability that two documents become a pair",
            x_label="Jaccard similarity",
            y_label="probability",
            lines={f"{bands} bands of {rows} hashes": line},
        )


@role("dedup_tables")
@ports(lambda config: Ports(needs=(config.reader.input,), takes=(INDEX,), gives=("clusters", "leaving")))
@workload(lambda config: workloads.together(config.reader.input, config.num_bands, config.rows_per_band))
def run_together(config: SignaturesConfig, task: Task) -> None:
    """Entry: documents to clusters in the memory of a gang; an old index implies ``numbers_alike``."""
    hasher, alike = MinHasher(config), MinHasher(replace(config, numbers_alike=True))
    if task.inputs(INDEX) and all(settings_of(piece) == alike.settings for piece in task.inputs(INDEX)):
        hasher = alike
    cluster_in_gang(task, config.reader, hasher, config.priority)


def hash_functions(config: SignaturesConfig) -> tuple[Hashes, Hashes]:
    """Odd multipliers and offsets of ``h(x) = (a x + b) mod 2 ** 64``, from the seed by SplitMix64.

    Steele et al. 2014, "Fast splittable pseudorandom number generators", OOPSLA.
    """
    state = config.seed & _MASK
    bands, rows = bands_and_rows(config)
    values: list[int] = []
    for _ in range(2 * bands * rows):
        state = (state + 0x9E3779B97F4A7C15) & _MASK
        mixed = ((state ^ (state >> 30)) * 0xBF58476D1CE4E5B9) & _MASK
        mixed = ((mixed ^ (mixed >> 27)) * 0x94D049BB133111EB) & _MASK
        values.append(mixed ^ (mixed >> 31))
    table = np.array(values, np.uint64).reshape(2, -1)
    return table[0] | np.uint64(1), table[1]


@compiled_lean
def ngram_hashes(words: Hashes, n: int, first: int, values: Hashes) -> None:
    """Fill ``values`` with the hashes of consecutive word n-grams, starting at word ``first``."""
    for index in range(len(values)):
        values[index] = n
    for offset in range(n):  # the inner loop goes over the n-grams, so that it is vectorised
        shifted = words[first + offset :]
        for index in range(len(values)):
            value = (values[index] ^ shifted[index]) * np.uint64(0x9FB21C651E98DF25)
            values[index] = value ^ (value >> np.uint64(32))
    for index in range(len(values)):
        value = values[index]
        value = (value ^ (value >> np.uint64(29))) * np.uint64(0xBF58476D1CE4E5B9)
        values[index] = value ^ (value >> np.uint64(32))


@compiled_lean
def lower_minima(minima: Hashes, values: Hashes, multipliers: Hashes, offsets: Hashes) -> None:
    """Lower the minimum of each hash function ``a x + b`` to its smallest result for ``values``.

    The inner loop goes over the functions, so that it is vectorised however short the text is. It takes four
    values at a time, which share the loads and the store. A repeated last value changes no minimum.
    """
    last = len(values) - 1
    for start in range(0, len(values), 4):
        x0 = values[start]
        x1 = values[min(start + 1, last)]
        x2 = values[min(start + 2, last)]
        x3 = values[min(start + 3, last)]
        for function in range(len(minima)):
            a = multipliers[function]
            b = offsets[function]
            minima[function] = min(minima[function], a * x0 + b, a * x1 + b, a * x2 + b, a * x3 + b)


@compiled
def signature(words: Hashes, n: int, multipliers: Hashes, offsets: Hashes) -> Hashes:
    """Smallest n-gram hash under each of the ``hash_functions``; ``words`` has at least n word hashes."""
    minima = np.full(len(multipliers), np.uint64(0xFFFFFFFFFFFFFFFF), np.uint64)
    total = len(words) - n + 1
    values = np.empty(min(total, _BLOCK), np.uint64)
    for first in range(0, total, _BLOCK):
        block = values[: min(_BLOCK, total - first)]
        ngram_hashes(words, n, first, block)
        lower_minima(minima, block, multipliers, offsets)
    return minima


@compiled
def band_hashes(minima: Hashes, num_bands: int) -> Hashes:
    """One hash per band of a signature."""
    rows = len(minima) // num_bands
    hashes = np.empty(num_bands, np.uint64)
    for band in range(num_bands):
        value = np.uint64(0x243F6A8885A308D3)
        for index in range(band * rows, (band + 1) * rows):
            value = (value ^ minima[index]) * np.uint64(0x9FB21C651E98DF25)
            value ^= value >> np.uint64(32)
        hashes[band] = value
    return hashes
