"""The index of evaluation items, and its file.

A *seed* is an n-gram of a part, by which the search finds the places where a document may hold that part.

An index file, version 2, little endian:

    0    magic         8 bytes   TMITEMS and a zero
    8    version       uint32    2
    12   zeros         4 bytes
    16   lengths       8 · uint64: the bytes of each section
    80   checksum      32 bytes  SHA-256 of all that follows the header
    112  texts_bytes   uint64
    120  zeros         8 bytes
    128  sections      the arrays of ``ItemIndex`` in the order of ``_ARRAY_TYPES``;
                       then JSON: [[task, id, start of the text], ...]
    …    texts         JSON: [the text of each part, ...]

Version 1 has no texts, and ``texts_bytes`` is 0.
"""

import hashlib
import itertools
import json
import struct
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Any

import numpy as np
import numpy.typing as npt
import orjson

from tokenmill.data.contamination.items import SearchedItem
from tokenmill.data.contamination.lookup import Sieve, build_sieve
from tokenmill.data.contamination.parts import (
    PART,
    SEED_WORDS,
    Floats,
    Parts,
    build_parts,
    list_ngrams,
    list_unfindable,
)
from tokenmill.data.document import ByteSink
from tokenmill.data.text.mapped import BinaryFormat, map_file, unpack_header
from tokenmill.data.words.chunks import Offsets
from tokenmill.data.words.hashes import Hashes
from tokenmill.errors import FormatError

EXTENSION = ".ngrams"
SHOWN_CHARACTERS = 300
MAX_ITEMS = 10
"""By default, a question or an answer that more items have does not identify an item."""

_HEADER = struct.Struct("<8sI4x8Q32sQ8x")
_FORMAT = BinaryFormat(name="an index of evaluation items", magic=b"TMITEMS\0", version=2, header=_HEADER)
_ARRAY_TYPES: dict[str, Any] = {
    "parts": PART,
    "words": "<u8",
    "weights": "<f8",
    "seeds": "<u8",
    "sieve": "u1",
    "seed_starts": "<i8",
    "places": "<i8",
}
_MAX_PARTS_PER_SEED = 16
_MIN_SEEDS_PER_PART = 4
"""An n-gram of many parts slows the search down. It is a seed only of parts with too few rarer ones."""
_MAX_PARTS_PER_NAMELESS_SEED = 256
"""Only n-grams without names and numbers lead to a copy with other ones, so more parts may share them."""
_MIN_SEED_SHARE = 0.08
"""A copy with edits still has this share of a part's seeds."""


@dataclass(frozen=True, kw_only=True)
class IndexedItem:
    """The names and the beginning of an item, as an index records them."""

    task: str
    """Name of the evaluation set."""
    id: str
    """The item's name in the evaluation set."""
    text: str
    """The beginning of the item's text, for the report."""

    @property
    def name(self) -> str:
        """The names of the set and of the item, such as ``arc/Mercury_7`` or ``HumanEval/0``."""
        return self.id if self.id.startswith(f"{self.task}/") else f"{self.task}/{self.id}"


@dataclass(frozen=True, kw_only=True)
class ItemIndex:
    """The weighted words of evaluation items, and the seeds that lead to them. All arrays are read-only."""

    items: list[IndexedItem]
    parts: npt.NDArray[np.void]
    """One row of type ``PART`` for each part of an item."""
    words: Hashes
    weights: Floats
    seeds: Hashes
    """The distinct hashes of the seeds, ascending."""
    sieve: Sieve
    seed_starts: Offsets
    """Seed ``i`` occurs at ``places[seed_starts[i] : seed_starts[i + 1]]``."""
    places: Offsets
    """A part's number · 2³² + the position of the seed in that part."""
    stored_texts: npt.NDArray[np.uint8]
    """The texts of the parts as JSON. Few runs need them, so only ``read_texts`` parses them."""

    def __post_init__(self) -> None:
        # Numba would compile each kernel twice, for a new index and for one that is mapped from a file.
        for name in _ARRAY_TYPES:
            getattr(self, name).flags.writeable = False

    def read_texts(self) -> list[str]:
        """Return the text of each part. All are empty in an index of version 1."""
        if not len(self.stored_texts):
            return [""] * len(self.parts)
        return list(json.loads(self.stored_texts.tobytes()))

    @property
    def unfindable(self) -> list[int]:
        """The positions of the items that no text can match, because they are too short or too common."""
        return list_unfindable(self.parts, len(self.items))


def build_index(
    items: Sequence[SearchedItem], *, max_items: int = MAX_ITEMS, allowed: Sequence[str] = ()
) -> ItemIndex:
    """Return the index of items. ``build_parts`` describes the options."""
    parts = build_parts(items, max_items=max_items, allowed=allowed)
    hashes, seed_parts, positions = _choose_seeds(parts)
    table = parts.table
    num_seeds = np.bincount(seed_parts, minlength=len(table))
    table["min_seeds"] = np.where(table["min_score"] == 1, num_seeds, np.ceil(_MIN_SEED_SHARE * num_seeds))
    seeds, seed_starts = np.unique(hashes, return_index=True)
    return ItemIndex(
        items=[
            IndexedItem(task=item.task, id=item.id, text=item.question[:SHOWN_CHARACTERS]) for item in items
        ],
        parts=table,
        words=parts.words,
        weights=parts.weights,
        seeds=seeds,
        sieve=build_sieve(seeds),
        seed_starts=np.append(seed_starts, len(hashes)),
        places=seed_parts << 32 | positions,
        # Unlike orjson, json accepts a lone surrogate.
        stored_texts=np.frombuffer(json.dumps(parts.texts).encode(), np.uint8),
    )


def _choose_seeds(parts: Parts) -> tuple[Hashes, Offsets, Offsets]:
    """Return the hash, the part and the position in the part of each seed, ordered by hash."""
    table = parts.table
    part_of_word = np.repeat(np.arange(len(table)), table["end"] - table["start"])
    starts, hashes = list_ngrams(parts.words, part_of_word, SEED_WORDS)

    # Keep the n-grams of the searched parts, each only at its first place in a part.
    order = np.argsort(hashes, kind="stable")
    order = order[table["is_searched"][part_of_word[starts[order]]]]
    hashes = hashes[order]
    starts = starts[order]
    owners = part_of_word[starts]
    is_first = np.ones(len(hashes), np.bool_)
    is_first[1:] = (hashes[1:] != hashes[:-1]) | (owners[1:] != owners[:-1])
    hashes, starts, owners = (values[is_first] for values in (hashes, starts, owners))

    # Rank the n-grams of each part by the number of parts that have them. The rarest ones stay unless they
    # are far more common than the very rarest, as a template is beside its numbers.
    _, run_lengths = np.unique(hashes, return_counts=True)
    counts = np.repeat(run_lengths, run_lengths)
    by_rarity = np.lexsort((counts, owners))
    first_of_part = np.searchsorted(owners[by_rarity], owners[by_rarity])
    is_rarest = np.arange(len(counts)) - first_of_part < _MIN_SEEDS_PER_PART
    is_rarest &= counts[by_rarity] <= _MAX_PARTS_PER_SEED * counts[by_rarity][first_of_part]
    is_seed = counts <= _MAX_PARTS_PER_SEED
    is_seed[by_rarity[is_rarest]] = True

    # Also keep each part's rarest n-grams without names and numbers.
    is_nameless = counts <= _MAX_PARTS_PER_NAMELESS_SEED
    for offset in range(SEED_WORDS):
        is_nameless &= parts.survives_renaming[starts + offset]
    nameless = by_rarity[is_nameless[by_rarity]]
    ranks = np.arange(len(nameless)) - np.searchsorted(owners[nameless], owners[nameless])
    is_seed[nameless[ranks < _MIN_SEEDS_PER_PART]] = True
    return hashes[is_seed], owners[is_seed], (starts - table["start"][owners])[is_seed]


def write_index(sink: ByteSink, index: ItemIndex) -> None:
    """Write an index file."""
    sections = [getattr(index, name).tobytes() for name in _ARRAY_TYPES]
    sections.append(orjson.dumps([[item.task, item.id, item.text] for item in index.items]))
    body = b"".join([*sections, index.stored_texts.tobytes()])
    fields = (*map(len, sections), hashlib.sha256(body).digest(), len(index.stored_texts))
    sink.write(_HEADER.pack(_FORMAT.magic, _FORMAT.version, *fields))
    sink.write(body)


def read_index(url: str) -> ItemIndex:
    """Open an index file. A local file is memory-mapped, so that the processes of one node share it.

    Raises:
        InputError: the file does not exist.
        FormatError: the file is not such an index, or is damaged.
        VersionError: the file has another format version.
    """
    file_bytes = map_file(url)
    header = bytes(file_bytes[: _HEADER.size])
    is_version_1 = header[8:12] == struct.pack("<I", 1)
    *lengths, checksum, texts_bytes = unpack_header(
        header, url, replace(_FORMAT, version=1) if is_version_1 else _FORMAT
    )
    body = file_bytes[_HEADER.size :]
    if len(body) != sum(lengths) + texts_bytes or hashlib.sha256(body.data).digest() != checksum:
        raise FormatError("the index is truncated or damaged", where=url, fix="build the index again")
    *sections, names, texts = np.split(body, list(itertools.accumulate(lengths)))
    arrays = {
        name: section.view(dtype)
        for (name, dtype), section in zip(_ARRAY_TYPES.items(), sections, strict=True)
    }
    items = [IndexedItem(task=task, id=name, text=text) for task, name, text in orjson.loads(names.tobytes())]
    return ItemIndex(items=items, stored_texts=texts, **arrays)
