"""MinHash signatures, the first job in the removal of near-duplicate documents.

    text ──> words ──> hashes of n-grams ──> signature ──> one hash per band

A document's signature has one number for each of many hash functions: the smallest hash of its word n-grams.
Two documents agree in such a number with probability J, the Jaccard similarity of their n-grams. The
signature is cut into ``num_bands`` bands of ``rows_per_band`` numbers. Two documents that agree in a whole
band become a pair of candidates, which has the probability ``1 - (1 - J ** rows_per_band) ** num_bands``.

    run_signatures ──> run_buckets ──> run_clusters ──> the package ``check`` ──> run_filter
    hashes the bands   finds pairs     joins the pairs  compares the texts        drops the duplicates

``run_together`` does the first three jobs in the memory of one *gang*, a job whose tasks run at the same time
and communicate. ``run_index`` stores band hashes as an index, against which a later corpus is deduplicated.
Recipes name all these jobs through this module, so it imports those that it does not define. The Numba
kernels that compute the hashes are in ``minhash_kernels``.

Broder 1997, "On the resemblance and containment of documents"; Leskovec et al., "Mining of Massive Datasets",
section 3.4; settings of Penedo et al. 2024, arXiv 2406.17557, section 3.4.
"""

import itertools
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from typing import Literal

import numpy as np
from numpy.typing import NDArray

from tokenmill.base.extras import optional
from tokenmill.config.values import added, check_range
from tokenmill.data.block_inputs import pieces_of
from tokenmill.data.dedup import workloads
from tokenmill.data.dedup.buckets import run_buckets, settings_of
from tokenmill.data.dedup.check.words import split_words
from tokenmill.data.dedup.clusters import run_clusters
from tokenmill.data.dedup.compared import compared_words
from tokenmill.data.dedup.drop import run_filter
from tokenmill.data.dedup.gang import INDEX, cluster_in_gang
from tokenmill.data.dedup.index import run_index
from tokenmill.data.dedup.minhash_kernels import Hashes32, hash_bands, hash_prose, is_prose, sign_texts
from tokenmill.data.dedup.order import PriorityConfig, settings_digest
from tokenmill.data.dedup.signatures import Rows, write_signatures
from tokenmill.data.dedup.signing import sign_pieces
from tokenmill.data.document import Document
from tokenmill.data.document_columns import DocumentColumns
from tokenmill.data.packed_texts import PackedTexts
from tokenmill.data.readers import ReaderConfig
from tokenmill.data.source_files.headers import strip_licence_header
from tokenmill.data.text.plain import encode_plain_forms
from tokenmill.data.words import lexicon_of
from tokenmill.data.words.characters import folding_table
from tokenmill.data.words.hashes import BLANKS, Hashes
from tokenmill.run_folder.jobs.job import Piece, Task
from tokenmill.run_folder.jobs.ports import Ports, ports, role
from tokenmill.run_folder.jobs.preloads import Preloads
from tokenmill.run_folder.jobs.workload import workload

__all__ = ["run_buckets", "run_clusters", "run_filter", "run_index"]
_UINT64_MASK = (1 << 64) - 1
_MIN_ROWS_FOR_32_BITS = 4
"""Bands of fewer rows use 64-bit functions, since long texts can agree in a few 32-bit minima by chance."""
_HASH_BITS: tuple[Literal[32, 64], ...] = (32, 64)
_PROBABILITY_AT_THRESHOLD = 0.77
"""The share of the pairs that FineWeb's bands find at the similarity that it aims at, 0.75."""
_LANGUAGE_COLUMNS = ("language", "metadata")
"""The columns of ``DocumentColumns.metadata`` that may name a document's language."""


@dataclass(frozen=True, kw_only=True)
class SignaturesConfig:
    """Settings of the MinHash signatures."""

    reader: ReaderConfig = field(default_factory=ReaderConfig)
    """Reader options."""
    ngram_words: int = 5
    """Number of words in an n-gram."""
    num_bands: int = 14
    """Number of bands. Two documents are candidates if they agree in at least one band."""
    rows_per_band: int = 8
    """Number of hash functions in each band."""
    threshold: float = 0.0
    """The lowest Jaccard similarity of duplicates. With 0, it follows from the bands.

    Otherwise the bands and rows are chosen to fit it, with at most ``num_bands * rows_per_band`` hash
    functions.
    """
    false_positive_weight: float = 0.5
    """With ``threshold``, the weight of false positives against false negatives, from 0 to 1.

    With ``check``, a false positive only costs time, so recipes set 0.05.
    """
    seed: int = 1
    """Seed of the hash functions."""
    priority: PriorityConfig = field(default_factory=PriorityConfig)
    """The rule that chooses which document of a cluster is kept."""
    numbers_alike: bool = added(False)
    """Treat all numbers as equal in every text, as the papers do."""
    skip_licence_headers: bool = added(False)
    """Ignore the licence paragraphs in a source file's top comments. They stay in the file's text."""
    save_signatures: bool = added(False)
    """Let ``run_together`` also write the output ``signatures``, for comparison with a later run."""
    hash_bits: Literal[32, 64] = added(64)
    """Width of the hash functions. 32 bits are faster, and find pairs with the same probability.

    A band's hash always has 64 bits, and so have the functions in bands of fewer than four rows. With
    ``--earlier``, the recipe takes the width of the earlier runs.
    """

    check: bool = added(True)
    """Let the recipe compare the candidates' texts, and drop a document only if a kept one is similar enough.

    If false, one document of each cluster of candidates is kept, as in the papers.
    """
    exact_words: bool = added(False)
    """Let numbers, operators and diacritics count in the signatures, as they do in the check.

    If false, only the numbers of texts such as tables count, where at least one word in ten is a number. With
    ``check``, recipes set it, unless earlier signatures were made without it.
    """

    def __post_init__(self) -> None:
        check_range(self, "ngram_words", "num_bands", "rows_per_band", at_least=1)
        check_range(self, "threshold", at_least=0, below=1)
        check_range(self, "false_positive_weight", at_least=0, at_most=1)


@role("minhash")
@ports(lambda config: Ports(needs=(config.reader.input,), gives=("signatures",)))
@workload(lambda config: workloads.minhash(config.reader.input, config.num_bands, config.rows_per_band))
@Preloads(("pyarrow.parquet",))
def run_signatures(config: SignaturesConfig, task: Task) -> None:
    """Hash the bands of the shard's documents, and write them sorted by band and hash."""
    hasher = MinHasher(config)
    pieces = pieces_of(task, config.reader.input)
    signatures = sign_pieces(task, pieces, config.reader, hasher, config.priority)
    with task.output(f"signatures/{task.shard_name}.table") as output:
        write_signatures(output, signatures)
    if task.shard.index == 0:
        _plot_match_probability(config, task)


def _ports_of_gang(config: SignaturesConfig) -> Ports:
    saved = ("signatures",) if config.save_signatures else ()
    return Ports(needs=(config.reader.input,), takes=(INDEX,), gives=("clusters", "leaving", *saved))


@role("dedup_tables")
@ports(_ports_of_gang)
@workload(
    lambda config: workloads.together(
        config.reader.input, config.num_bands, config.rows_per_band, saves_signatures=config.save_signatures
    )
)
def run_together(config: SignaturesConfig, task: Task) -> None:
    """Find the clusters of near-duplicates in the memory of a gang.

    The output ``clusters`` lists their members, and ``leaving`` the documents to drop.
    """
    hasher = _choose_hasher(config, task.inputs(INDEX))
    cluster_in_gang(task, config.reader, hasher, config.priority, saves_signatures=config.save_signatures)


def _choose_hasher(config: SignaturesConfig, index: Sequence[Piece]) -> "MinHasher":
    """Return the config's hasher, with the width and the normalization of the index if there is one.

    Hashes are comparable only under equal settings. The gang refuses an index that differs in other settings.
    """
    if not index:
        return MinHasher(config)
    index_settings = set(map(settings_of, index))
    for alike, bits, exact in itertools.product((config.numbers_alike, True), _HASH_BITS, (False, True)):
        hasher = MinHasher(replace(config, numbers_alike=alike, hash_bits=bits, exact_words=exact))
        if index_settings == {hasher.settings}:
            return hasher
    return MinHasher(config)


class MinHasher:
    """Computes the band hashes of documents. It implements the protocol ``signing.Hasher``.

    ``sign_pieces`` has an output table with a row for each document and a column for each band. It calls
    ``hash_batch`` first, and then ``hash`` for each document that this fast path has left out.

    Attributes:
        settings: a digest of the options that must be equal for two signatures to be comparable.
    """

    has_checks = False  # exact dedup adds 64 check bits to each hash against collisions; MinHash does not
    unhashed = "too_short"  # the name of the counter of documents without a signature

    def __init__(self, config: SignaturesConfig) -> None:
        self._config = config
        self.num_bands, rows_per_band = bands_and_rows(config)
        labels = []  # stored digests depend on these exact words
        if not config.numbers_alike:
            labels.append("numbers of tables")
        if config.skip_licence_headers:
            labels.append("no licence headers")
        if config.exact_words:
            labels.append("exact words")
        if config.hash_bits == 32 and rows_per_band >= _MIN_ROWS_FOR_32_BITS:
            labels.append("32 bits")
            self._functions = np.array([choose_multipliers_32(config)], np.uint64)
        else:
            self._functions = np.array(hash_functions(config))
        self.settings = settings_digest(
            "minhash", config.ngram_words, self.num_bands, rows_per_band, config.seed, *labels
        )

    def hash(self, document: Document, text_hash: tuple[int, int], row: Rows) -> bool:
        """Write a document's band hashes into its row of the table, or return False for a blank text.

        ``text_hash`` is part of the protocol, and only exact deduplication uses it.
        """
        if self._config.exact_words:
            return bool(self._hash_exact_words(encode_plain_forms([document]), row[np.newaxis])[0])
        words = self._hash_words(document)
        if len(words) == 0:
            return False
        n = min(self._config.ngram_words, len(words))  # a shorter text is a single n-gram
        row[:] = hash_bands(words, n, self._functions, self.num_bands)
        return True

    def _hash_words(self, document: Document) -> Hashes:
        """Return the hash of each normalised word of a document.

        In prose all numbers get the same hash, so that a changed date hides no duplicate. Very short texts
        and tables may differ in nothing but their numbers, so there the numbers are distinguished.
        """
        if self._config.skip_licence_headers:
            text = strip_licence_header(document.text)
            document = Document(id=document.id, text=text, metadata=document.metadata)
        words = compared_words(document, numbers=False)
        has_whole_ngram = len(words) >= self._config.ngram_words
        if has_whole_ngram and (self._config.numbers_alike or is_prose(words)):
            return words
        return compared_words(document, numbers=True)

    def hash_batch(self, documents: Sequence[Document], texts: PackedTexts, out: Rows) -> NDArray[np.bool_]:
        """Hash the documents that one kernel call can handle, and return a mask of those documents.

        ``texts`` has the documents' texts, without gaps. ``out`` is their part of the output table.
        """
        if self._config.exact_words:
            return self._hash_exact_words(texts, out)
        if self._config.skip_licence_headers:  # only `hash` strips the headers
            return np.zeros(len(documents), np.bool_)
        n = self._config.ngram_words
        is_hashed = hash_prose(texts.data, texts.ends, folding_table(), BLANKS, n, self._functions, out)
        if type(documents) is DocumentColumns and documents.metadata.keys().isdisjoint(_LANGUAGE_COLUMNS):
            return is_hashed
        for index, document in enumerate(documents):
            if "language" in document.metadata and lexicon_of(document).segment is not None:
                is_hashed[index] = False  # its language needs a word segmenter, which the kernel lacks
        return is_hashed

    def _hash_exact_words(self, texts: PackedTexts, out: Rows) -> NDArray[np.bool_]:
        """Write the band hashes of all texts that are not blank, and return a mask of those texts."""
        config = self._config
        words = split_words(
            texts, numbers_alike=config.numbers_alike, skip_licence_headers=config.skip_licence_headers
        )
        multipliers, *offsets = self._functions
        if offsets:
            sign_texts(*words, config.ngram_words, multipliers, offsets[0], out)
        else:
            sign_texts(*words, config.ngram_words, multipliers.astype(np.uint32), None, out)
        return np.diff(words.ends, prepend=0) > 0


def hash_functions(config: SignaturesConfig) -> tuple[Hashes, Hashes]:
    """Return the odd multipliers a and the offsets b of the functions ``h(x) = (a x + b) mod 2 ** 64``.

    They are drawn from the seed by SplitMix64: Steele et al. 2014, "Fast splittable pseudorandom number
    generators", OOPSLA.
    """
    state = config.seed & _UINT64_MASK
    num_bands, rows_per_band = bands_and_rows(config)
    values: list[int] = []
    for _ in range(2 * num_bands * rows_per_band):
        state = (state + 0x9E3779B97F4A7C15) & _UINT64_MASK
        mixed = ((state ^ (state >> 30)) * 0xBF58476D1CE4E5B9) & _UINT64_MASK
        mixed = ((mixed ^ (mixed >> 27)) * 0x94D049BB133111EB) & _UINT64_MASK
        values.append(mixed ^ (mixed >> 31))
    table = np.array(values, np.uint64).reshape(2, -1)
    odd_multipliers = table[0] | np.uint64(1)
    return odd_multipliers, table[1]


def choose_multipliers_32(config: SignaturesConfig) -> Hashes32:
    """Return the multipliers a of the 32-bit functions ``h(x) = (a low(x) + high(x)) mod 2 ** 32``.

    ``low`` and ``high`` are the halves of an n-gram's 64-bit hash. Both halves must count: the signature of a
    short text depends on a single n-gram, and among billions of texts many would share one half by chance.
    The multipliers are even and odd in turn, so that two neighbouring functions determine all 64 bits.
    """
    multipliers = (hash_functions(config)[0] >> np.uint64(32)).astype(np.uint32)
    multipliers[0::2] &= np.uint32(0xFFFFFFFE)
    multipliers[1::2] |= np.uint32(1)
    return multipliers


def bands_and_rows(config: SignaturesConfig) -> tuple[int, int]:
    """Return ``num_bands`` and ``rows_per_band``: as given, or the best ones for the config's threshold.

    The best ones minimise the weighted areas of false positives and false negatives under the curve of
    ``match_probability``; datasketch finds them.
    """
    if not config.threshold:
        return config.num_bands, config.rows_per_band
    datasketch = optional("datasketch", "the choice of bands and rows for a threshold")
    weights = (config.false_positive_weight, 1 - config.false_positive_weight)
    num_hashes = config.num_bands * config.rows_per_band
    try:
        lsh = datasketch.MinHashLSH(threshold=config.threshold, num_perm=num_hashes, weights=weights)
    except ValueError:  # a single band is best, as for a threshold of 0.99, and datasketch's index needs two
        return 1, num_hashes
    return int(lsh.b), int(lsh.r)


def match_probability(jaccard: float, config: SignaturesConfig) -> float:
    """Return the probability that two documents with the Jaccard similarity ``jaccard`` become a pair."""
    num_bands, rows_per_band = bands_and_rows(config)
    return float(1 - (1 - jaccard**rows_per_band) ** num_bands)


def find_threshold(config: SignaturesConfig) -> float:
    """Return the config's threshold, or else the similarity above which its bands find most pairs.

    >>> find_threshold(SignaturesConfig()), find_threshold(SignaturesConfig(num_bands=5, rows_per_band=20))
    (0.75, 0.93)
    """
    band_probability = 1 - (1 - _PROBABILITY_AT_THRESHOLD) ** (1 / config.num_bands)
    similarity = round(float(band_probability ** (1 / config.rows_per_band)), 2)
    return config.threshold or min(max(similarity, 0.01), 0.99)


def _plot_match_probability(config: SignaturesConfig, task: Task) -> None:
    num_bands, rows_per_band = bands_and_rows(config)
    similarities = [step / 50 for step in range(51)]
    line = [[jaccard, match_probability(jaccard, config)] for jaccard in similarities]
    task.report.series(
        "Probability that two documents become a pair",
        x_label="Jaccard similarity",
        y_label="probability",
        lines={f"{num_bands} bands of {rows_per_band} hashes": line},
    )
