"""Compiled kernels of fastText's input layer: UTF-8 text -> features -> sum of their embeddings.

``fasttext_model`` uses these kernels to score texts, and ``fasttext_training`` to list a text's features.

A *chunk* is a run of bytes between whitespace. Each chunk contributes its dictionary row, if any, a row per
character n-gram, and a row per word n-gram (a *chain*). N-grams find their rows by hashing into *buckets*.
The sum that depends on the chunk alone is cached, so a document costs little more than one lookup per chunk.

A text is scanned in batches of chunks. ``add_known`` adds the cached chunks, ``add_unknown`` computes and
caches the others, and ``add_chains`` adds the word n-grams. Sums are fixed-point integers, so they do not
depend on which chunks were cached.

Joulin et al. 2016, "Bag of Tricks for Efficient Text Classification", arXiv 1607.01759; Joulin et al. 2016,
"FastText.zip", arXiv 1612.03651; Bojanowski et al. 2017, "Enriching Word Vectors with Subword Information".
"""

from typing import NamedTuple

import numpy as np
import numpy.typing as npt

from tokenmill.base.jit import compiled, compiled_inline, compiled_inner, compiled_lean
from tokenmill.base.jit.arrays import copy_into
from tokenmill.data.words.hashes import ONE

Bytes = npt.NDArray[np.uint8]
Ints = npt.NDArray[np.int32]
Longs = npt.NDArray[np.int64]
Hashes = npt.NDArray[np.uint64]
Floats = npt.NDArray[np.float32]
Doubles = npt.NDArray[np.float64]

HEAD = 4
"""Number of int32 values in the header of a cache record.

The first two hold the chunk's hash, the third its number of rows (-1 for a label), and the last is padding.
"""
# The offset basis and the prime of 32-bit FNV-1a, the hash of fastText's dictionary.
_HASH_START = np.uint64(2166136261)
_HASH_FACTOR = np.uint64(16777619)
_LOW_32_BITS = np.uint64(0xFFFFFFFF)
_SIGN_EXTENSION = np.uint64(0xFFFFFF00)
_CHAIN_FACTOR = np.uint64(116049371)  # fastText's multiplier for the hashes of word n-grams
_SPREAD = 0x9E3779B1  # scatters bucket numbers over the slots of a hash table
SCALE = float(1 << 20)  # a sum is stored as an integer in units of 1 / SCALE
_MAX_CACHED_SUM = 2000.0  # so that a cached sum fits into 32 bits
_END_HASH = 3617362777  # hash of </s>, which ends every line
# The 64-bit hash that identifies a chunk in the cache.
_KEY_START = np.uint64(0xCBF29CE484222325)
_KEY_FACTOR = np.uint64(0x9FB21C651E98DF25)
_HALF_KEY_BITS = np.uint64(32)
_OPEN = np.uint8(ord("<"))
_CLOSE = np.uint8(ord(">"))


class Shape(NamedTuple):
    """Hyperparameters that the kernels need."""

    num_words: int
    """Number of words in the dictionary. The labels follow them."""
    num_buckets: int
    """Number of hash buckets for n-grams."""
    is_pruned: bool
    """Whether only some buckets are kept."""
    min_letters: int
    """Minimum length of a character n-gram."""
    max_letters: int
    """Maximum length of a character n-gram, or 0 if there are none."""
    max_chain: int
    """Maximum length of a word n-gram."""


class Dictionary(NamedTuple):
    """The model's W words and labels, as offsets into the bytes of its file, with lookup tables."""

    file: Bytes
    starts: Longs
    """[W]: the offset of each word or label in ``file``."""
    lengths: Ints
    """[W]: the length of each word or label in bytes."""
    slots: Ints
    """Open-addressing hash table of word indices, with -1 in free slots. Its size is a power of two."""
    kept: Longs
    """Open-addressing hash table of the buckets that pruning has kept, with 0 in free slots.

    An entry is 2 ** 32 * (bucket + 1) + row, where rows are counted from the end of the words.
    """
    kept_bits: Bytes
    """One bit per bucket that says whether pruning kept it. Checked first, because most were dropped."""
    label_prefix: Bytes


class FastTextMatrix(NamedTuple):
    """A matrix of R rows, dense or product-quantised."""

    dense: Floats
    """[R, dim]: the matrix itself, or no rows if it is stored only in quantised form."""
    codes: Bytes
    """[R, parts]: the index of the centroid for each part of a row, or no rows if not quantised."""
    centroids: Floats
    """[parts, 256, part size]: the centroids of each part."""
    norm_codes: Bytes
    """[R]: the code of each row's norm. If empty, all norms are 1."""
    norms: Floats
    """[256]: the norm for each code."""


class ChunkCache(NamedTuple):
    """A cache of the summed embedding rows of up to C chunks, keyed by a 64-bit hash."""

    slots: Ints
    """Open-addressing hash table of record indices, with -1 in free slots. Its size is a power of two."""
    records: Ints
    """[C, HEAD + dim, rounded up to even]: each record's header, followed by its sum."""
    keys: Hashes
    """A uint64 view of ``records``; column 0 is the hash."""
    used: Longs
    """[1]: the number of records in use."""


class ScanState(NamedTuple):
    """Progress through a text, and the current batch of up to K chunks."""

    total: Longs
    """[dim]: sum of the rows so far, in units of 1 / SCALE."""
    state: Longs
    """[4]: offset of the next byte, features so far, chunks in the batch, cache misses in the batch."""
    keys: Hashes
    """[K]: the cache key of each chunk."""
    hashes: Longs
    """[K]: the dictionary hash of each chunk, or -1 if the chunk is a label."""
    starts: Longs
    """[K]: the start offset of each chunk in the text."""
    ends: Longs
    """[K]: the end offset of each chunk in the text."""
    indices: Longs
    """[K]: the index of each chunk's record in the cache, or -1 for a cache miss."""


def new_cache(dim: int, most_bytes: int = 1 << 25) -> ChunkCache:
    """Create an empty chunk cache of about ``most_bytes`` for vectors of length ``dim``."""
    width = HEAD + dim + dim % 2
    size = max(256, most_bytes // (4 * width + 16))
    records = np.empty((size, width), np.int32)
    return ChunkCache(
        slots=np.full(1 << (2 * size).bit_length(), -1, np.int32),
        records=records,
        keys=records.view(np.uint64),
        used=np.zeros(1, np.int64),
    )


def new_scan_state(dim: int, most_chunks: int = 4096) -> ScanState:
    """Create the state for scanning texts in batches of up to ``most_chunks`` chunks."""
    buffers = np.empty((4, most_chunks), np.int64)
    keys = np.empty(most_chunks, np.uint64)
    return ScanState(np.zeros(dim, np.int64), np.zeros(4, np.int64), keys, *buffers)


@compiled_lean
def read_entries(file: Bytes, start: int, starts: Longs, lengths: Ints, counts: Longs) -> int:
    """Parse the dictionary at offset ``start`` into ``starts``, ``lengths`` and ``counts``.

    Returns the offset of the dictionary's end, or -1 if the file is truncated.
    """
    pos = start
    for index in range(len(starts)):
        starts[index] = pos
        while pos < len(file) and file[pos] != 0:
            pos += 1
        lengths[index] = pos - starts[index]
        # Each word is followed by 10 bytes: a NUL, its count (int64) and its type.
        if pos + 10 > len(file):
            return -1
        value = np.uint64(0)
        for byte in range(8):
            value |= np.uint64(file[pos + 1 + byte]) << np.uint64(8 * byte)
        counts[index] = np.int64(value)
        pos += 10
    return pos


@compiled_inner
def _mix(mixed: np.uint64, letter: int) -> np.uint64:
    """A step of FNV-1a with 32 bits, the byte taken as signed as fastText does."""
    byte = np.uint64(letter)
    if byte >= np.uint64(128):
        byte |= _SIGN_EXTENSION
    return ((mixed ^ byte) * _HASH_FACTOR) & _LOW_32_BITS


@compiled_lean
def hash_bytes(text: Bytes, start: int, end: int) -> int:
    """Return fastText's hash of ``text[start:end]``."""
    running_hash = _HASH_START
    for pos in range(start, end):
        running_hash = _mix(running_hash, text[pos])
    return int(running_hash)


@compiled_lean
def fill_slots(file: Bytes, starts: Longs, lengths: Ints, slots: Ints) -> None:
    """Insert all words into the hash table ``slots``, which has at least two slots per word."""
    mask = len(slots) - 1
    for index in range(len(starts)):
        slot = hash_bytes(file, starts[index], starts[index] + lengths[index]) & mask
        while slots[slot] >= 0:
            slot = (slot + 1) & mask
        slots[slot] = index


@compiled_lean
def fill_kept(keys: Ints, places: Ints, kept: Longs, bits: Bytes) -> None:
    """Insert the buckets that pruning has kept (``keys``) and their rows (``places``) into ``kept``.

    Also sets their bits in ``bits``. ``kept`` must have at least two slots per bucket.
    """
    mask = len(kept) - 1
    for index in range(len(keys)):
        slot = (keys[index] * _SPREAD) & mask
        while kept[slot] != 0:
            slot = (slot + 1) & mask
        kept[slot] = ((np.int64(keys[index]) + 1) << 32) | np.int64(places[index])
        bits[keys[index] >> 3] |= np.uint8(1 << (keys[index] & 7))


@compiled_inner
def _bytes_equal(left: Bytes, left_start: int, right: Bytes, right_start: int, length: int) -> bool:
    pos = 0
    while pos < length and left[left_start + pos] == right[right_start + pos]:
        pos += 1
    return pos == length


@compiled_inline
def _find(words: Dictionary, chunk: Bytes, value: int) -> int:
    """Return the index of a chunk in the dictionary, or -1. ``value`` is the chunk's hash."""
    mask = len(words.slots) - 1
    slot = value & mask
    while words.slots[slot] >= 0:
        index = words.slots[slot]
        if words.lengths[index] == len(chunk) and _bytes_equal(
            words.file, words.starts[index], chunk, 0, len(chunk)
        ):
            return int(index)
        slot = (slot + 1) & mask
    return -1


@compiled_inline
def _rows_of_buckets(words: Dictionary, shape: Shape, row_ids: Longs, start: int, end: int) -> int:
    """Replace the bucket numbers in ``row_ids[start:end]`` with their rows in the matrix.

    Pruned buckets are dropped. Returns the new end.
    """
    num_words = shape.num_words
    is_pruned = shape.is_pruned
    bits = words.kept_bits
    kept = words.kept
    kept_end = start
    mask = len(kept) - 1
    # Compact the list without branching on the bit: write every bucket, but advance only past kept ones.
    for i in range(start, end):
        bucket = row_ids[np.uint64(i)]
        row_ids[np.uint64(kept_end)] = bucket
        kept_end += (bits[np.uint64(bucket >> 3)] >> (bucket & 7)) & 1 if is_pruned else 1
    for i in range(start, kept_end):
        bucket = row_ids[np.uint64(i)]
        row = bucket
        if is_pruned:
            slot = (bucket * _SPREAD) & mask
            while (kept[slot] >> 32) != bucket + 1:
                slot = (slot + 1) & mask
            row = kept[slot] & 0xFFFFFFFF
        row_ids[np.uint64(i)] = num_words + row
    return kept_end


@compiled_inner
def _remainder(number: int, divisor: int, inverse: float) -> int:
    """Return ``number % divisor`` for a number below 2 ** 32, given ``inverse = 1 / divisor``.

    This is several times faster than an integer division.
    """
    # The float quotient may be off by one, which the next two lines correct.
    rest = number - int(np.int64(number * inverse)) * divisor
    rest += divisor if rest < 0 else 0
    return rest - (divisor if rest >= divisor else 0)


@compiled_inline
def _add_rows(rows: FastTextMatrix, row_ids: Longs, count: int, total: Floats) -> None:
    """Add the rows ``row_ids[:count]`` to ``total`` [dim]."""
    dense, codes, centroids, norm_codes, norms = rows
    dim = len(total)
    part_size = centroids.shape[2]
    for i in range(count):
        row = row_ids[i]
        if len(dense) > 0:
            for column in range(dim):
                total[column] += dense[row, column]
            continue
        norm = norms[norm_codes[row]] if len(norm_codes) > 0 else np.float32(1.0)
        for part in range(codes.shape[1]):
            code = codes[row, part]
            for column in range(min(part_size, dim - part * part_size)):
                total[part * part_size + column] += norm * centroids[part, code, column]


@compiled
def scaled_row(rows: FastTextMatrix, row: int, dim: int) -> Longs:
    """Return a row of the matrix in units of 1 / SCALE, or zeros if ``row`` is negative."""
    row_sum = np.zeros(dim, np.float32)
    if row >= 0:
        _add_rows(rows, np.full(1, row, np.int64), 1, row_sum)
    scaled = np.empty(dim, np.int64)
    for column in range(dim):
        scaled[column] = np.int64(np.rint(row_sum[column] * SCALE))
    return scaled


@compiled_inner
def _letter_buckets(chunk: Bytes, shape: Shape, row_ids: Longs, count: int) -> int:
    """Append the buckets of a chunk's character n-grams to ``row_ids``, and return the new count.

    ``chunk`` must already be enclosed in ``<`` and ``>``.
    """
    size = len(chunk)
    shortest = shape.min_letters
    longest = shape.max_letters
    num_buckets = shape.num_buckets
    inverse = 1.0 / num_buckets
    for start in range(size):
        if (chunk[start] & 0xC0) == 0x80:  # a UTF-8 continuation byte starts no character
            continue
        running_hash = _HASH_START
        num_letters = 0
        for pos in range(start, size):
            running_hash = _mix(running_hash, chunk[np.uint64(pos)])
            if pos + 1 < size and (chunk[np.uint64(pos + 1)] & 0xC0) == 0x80:
                continue
            num_letters += 1
            # The enclosing < or > on its own is not an n-gram.
            if num_letters >= shortest and (num_letters > 1 or (start > 0 and pos + 1 < size)):
                row_ids[np.uint64(count)] = _remainder(int(np.int64(running_hash)), num_buckets, inverse)
                count += 1
            if num_letters == longest:
                break
    return count


@compiled_inline
def _rows_of(chunk: Bytes, value: int, words: Dictionary, shape: Shape, marked: Bytes, row_ids: Longs) -> int:
    """Write the rows of a chunk's word and character n-grams into ``row_ids``.

    Returns the number of rows, or -1 if the chunk is a label. ``value`` is the chunk's hash, and ``marked``
    is a buffer for ``<chunk>``. ``row_ids`` must be long enough.
    """
    index = _find(words, chunk, value)
    prefix = words.label_prefix
    if index >= shape.num_words:
        return -1
    if index < 0 and len(chunk) >= len(prefix) and _bytes_equal(chunk, 0, prefix, 0, len(prefix)):
        return -1
    row_ids[0] = index
    count = 1 if index >= 0 else 0
    if shape.max_letters > 0:
        marked[0] = _OPEN
        marked[len(chunk) + 1] = _CLOSE
        for pos in range(len(chunk)):
            marked[pos + 1] = chunk[pos]
        end = _letter_buckets(marked[: len(chunk) + 2], shape, row_ids, count)
        count = _rows_of_buckets(words, shape, row_ids, count, end)
    return count


@compiled_lean
def add_known(text: Bytes, slots: Ints, records: Ints, known: Hashes, run: ScanState) -> bool:
    """Read the next batch of chunks, and add the sums of the cached ones to ``run``.

    Returns True at the end of the text. ``slots``, ``records`` and ``known`` (the keys) are the arrays of the
    ``ChunkCache``. Newlines count as ordinary whitespace.
    """
    total, state, keys, hashes, _, _, indices = run
    ended, num_chunks = _next_batch(text, run)
    mask = np.uint64(len(slots) - 1)
    dim = len(total)
    for i in range(num_chunks):  # separate loops, so that memory latencies overlap
        slot = keys[i] & mask
        while slots[slot] >= 0 and known[slots[slot], 0] != keys[i]:
            slot = (slot + ONE) & mask
        indices[i] = slots[slot]
    # Column 2 of a record is the chunk's number of rows, or -1 for a label. ``state[1]`` counts the features,
    # and ``state[3]`` the cache misses.
    misses = 0
    for i in range(num_chunks):
        index = indices[i]
        if index < 0:
            misses += 1
        elif records[index, 2] < 0:
            hashes[i] = -1
        else:
            state[1] += records[index, 2]
            for column in range(dim):
                total[column] += records[index, HEAD + column]
    state[3] = misses
    return ended


@compiled_inner
def _next_batch(text: Bytes, run: ScanState) -> tuple[bool, int]:
    """Find the next batch of chunks, and return whether the text has ended and the batch's size."""
    _, state, keys, hashes, starts, ends, _ = run
    # ``state[0]`` is the offset of the next byte, and ``state[2]`` the number of chunks in the batch.
    pos = state[0]
    size = len(text)
    num_chunks = 0
    ended = False
    while num_chunks < len(hashes) and not ended:
        while pos < size and text[pos] <= 32 and _is_blank(text[pos]):
            pos += 1
        start = pos
        running_hash = _HASH_START
        key = _KEY_START
        while pos < size:
            byte = text[np.uint64(pos)]
            if byte <= 32 and _is_blank(byte):
                break
            running_hash = _mix(running_hash, byte)
            key = (key ^ np.uint64(byte)) * _KEY_FACTOR
            pos += 1
        chunk_hash = np.int64(running_hash)
        # A literal </s> also ends the text.
        ended = pos == start or (chunk_hash == _END_HASH and pos - start == 4)
        if not ended:
            keys[num_chunks] = key ^ (key >> _HALF_KEY_BITS)
            hashes[num_chunks] = chunk_hash
            starts[num_chunks] = start
            ends[num_chunks] = pos
            num_chunks += 1
    state[0] = pos
    state[2] = num_chunks
    return ended, num_chunks


@compiled_inner
def _is_blank(letter: int) -> bool:
    return letter == 32 or 9 <= letter <= 13 or letter == 0


@compiled_inner
def _cache_lookup(key: np.uint64, slots: Ints, known: Hashes) -> tuple[int, int]:
    """Return the index of a chunk's record in the cache, and its slot.

    On a miss, returns -1 and the free slot in which the chunk belongs.
    """
    mask = np.uint64(len(slots) - 1)
    slot = key & mask
    while slots[slot] >= 0 and known[slots[slot], 0] != key:
        slot = (slot + ONE) & mask
    return int(slots[slot]), int(slot)


@compiled_inline
def _cache_sum(key: np.uint64, slot: int, count: int, cache: ChunkCache, row_sum: Floats) -> None:
    """Cache the sum of a chunk's ``count`` rows, unless it would overflow. A full cache is cleared first."""
    slots, records, keys, used = cache
    for column in range(len(row_sum)):
        if not abs(row_sum[column]) < _MAX_CACHED_SUM:
            return
    if used[0] == len(records):
        slots[:] = -1
        used[0] = 0
        slot = int(key & np.uint64(len(slots) - 1))
    index = used[0]
    used[0] = index + 1
    slots[slot] = index
    keys[index, 0] = key
    records[index, 2] = count
    for column in range(len(row_sum)):
        records[index, HEAD + column] = np.int32(np.rint(row_sum[column] * SCALE))


@compiled_inner
def _add_sum(records: Ints, index: int, total: Longs) -> None:
    for column in range(len(total)):
        total[column] += records[index, HEAD + column]


@compiled
def add_unknown(
    text: Bytes, words: Dictionary, shape: Shape, rows: FastTextMatrix, cache: ChunkCache, run: ScanState
) -> None:
    """Add the words that the last ``add_known`` did not find in the cache to ``run``, and cache them."""
    total, state, keys, hashes, starts, ends, indices = run
    row_sum = np.empty(len(total), np.float32)
    marked = np.empty(0, np.uint8)
    row_ids = np.empty(0, np.int64)
    # ``state[2]`` is the number of chunks in the batch, and ``state[1]`` counts the features.
    for i in range(state[2]):
        if indices[i] >= 0:
            continue
        chunk = text[starts[i] : ends[i]]
        chunk_hash = hashes[i]
        index, slot = _cache_lookup(keys[i], cache.slots, cache.keys)
        if index >= 0:  # the same chunk came earlier in this batch, and is cached by now
            hashes[i] = chunk_hash if cache.records[index, 2] >= 0 else -1
            state[1] += max(cache.records[index, 2], 0)
            _add_sum(cache.records, index, total)
            continue
        if len(marked) < len(chunk) + 2:
            marked = np.empty(2 * len(chunk) + 64, np.uint8)
            row_ids = np.empty(1 + len(marked) * max(shape.max_letters, 1), np.int64)
        count = _rows_of(chunk, chunk_hash, words, shape, marked, row_ids)
        row_sum[:] = 0
        _add_rows(rows, row_ids, count, row_sum)
        _cache_sum(keys[i], slot, count, cache, row_sum)
        hashes[i] = chunk_hash if count >= 0 else -1
        state[1] += max(count, 0)
        for column in range(len(row_sum)):
            total[column] += np.int64(np.rint(row_sum[column] * SCALE))


@compiled_inner
def _chain_buckets(value: int, chains: Hashes, known: int, num_buckets: int, row_ids: Longs) -> None:
    """Extend the ``known`` word n-grams by one chunk, and write the bucket of each longer n-gram."""
    # fastText sign-extends the 32-bit hash to 64 bits.
    signed = np.uint64(value)
    if value >= 0x80000000:
        signed |= np.uint64(0xFFFFFFFF00000000)
    for step in range(known - 1, -1, -1):
        chains[step + 1] = chains[step] * _CHAIN_FACTOR + signed
        row_ids[step] = np.int64(chains[step + 1] % np.uint64(num_buckets))
    chains[0] = signed


@compiled
def add_chains(
    words: Dictionary,
    shape: Shape,
    rows: FastTextMatrix,
    run: ScanState,
    chains: Hashes,
    known: int,
    ended: bool,
) -> int:
    """Add the rows of the word n-grams that end in the current batch, and return the new ``known``.

    ``chains`` [max_chain] holds the combined hashes of the last 1, 2, ... chunks and is updated in place.
    ``known`` is the number of valid entries in it. ``ended`` is true for the last batch of a text.
    """
    row_sum = np.empty(len(run.total), np.float32)
    row_ids = np.empty(shape.max_chain, np.int64)
    # Go through the batch's ``state[2]`` chunks, and at the end of the text also through ``</s>``.
    for pos in range(run.state[2] + (1 if ended else 0)):
        chunk_hash = int(run.hashes[pos] if pos < run.state[2] else _END_HASH)
        # A label has the hash -1, and is not part of any word n-gram.
        if chunk_hash < 0:
            continue
        _chain_buckets(chunk_hash, chains, known, shape.num_buckets, row_ids)
        count = _rows_of_buckets(words, shape, row_ids, 0, known)
        row_sum[:] = 0
        _add_rows(rows, row_ids, count, row_sum)
        run.state[1] += count
        for column in range(len(row_sum)):
            run.total[column] += np.int64(np.rint(row_sum[column] * SCALE))
        known = min(known + 1, shape.max_chain - 1)
    return known


@compiled
def feature_rows(text: Bytes, words: Dictionary, shape: Shape) -> Longs:
    """Return the row indices of all features of a text that ends in ``</s>``.

    This is used to train an unpruned model.
    """
    row_ids = np.empty(1024, np.int64)
    end = 0
    chains = np.zeros(max(shape.max_chain, 1), np.uint64)
    num_chains = 0
    pos = 0
    while pos < len(text):
        start = pos
        running_hash = _HASH_START
        while pos < len(text) and not _is_blank(text[pos]):
            running_hash = _mix(running_hash, text[pos])
            pos += 1
        chunk = text[start:pos]
        chunk_hash = int(running_hash)
        pos += 1
        # Grow the buffer, so that it can hold this chunk's word, character n-grams and word n-grams.
        needed = end + 1 + (len(chunk) + 2) * max(shape.max_letters, 1) + shape.max_chain
        if len(row_ids) < needed:
            larger = np.empty(2 * needed, np.int64)
            copy_into(larger, row_ids[:end])
            row_ids = larger
        if chunk_hash == _END_HASH:
            index = _find(words, chunk, chunk_hash)
            row_ids[end] = index
            end += 1 if index >= 0 else 0
        else:
            end += _rows_of(
                chunk, chunk_hash, words, shape, np.empty(len(chunk) + 2, np.uint8), row_ids[end:]
            )
        if shape.max_chain > 1:
            _chain_buckets(chunk_hash, chains, num_chains, shape.num_buckets, row_ids[end:])
            end = _rows_of_buckets(words, shape, row_ids, end, end + num_chains)
            num_chains = min(num_chains + 1, shape.max_chain - 1)
    return row_ids[:end]
