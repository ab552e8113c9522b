"""Exact substring deduplication in three jobs: suffixes, repeats, filter.

A repeated substring of at least ``min_length`` units (tokens or bytes) is kept at its first occurrence, by
document key and position, and removed everywhere else. Precisely: for every *window* of ``min_length`` units,
the text covered by all occurrences but the first is removed.

    documents ──> suffixes ──> repeats ──> filter ──> documents
     shard       per shard    per range    per shard
     of input    of input     of windows   of input

Each suffix file is sorted separately. A shard of the repeats job finds its range of windows in every file by
binary search, merges them by their first eight bytes, and compares the rest where those agree. Files are
memory-mapped, so a shard needs about 48 bytes per window, and more shards need less memory each. The result
is independent of the sharding.

Lee et al. 2022, "Deduplicating Training Data Makes Language Models Better", arXiv 2107.06499, section 4.1.
"""

import resource
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from itertools import pairwise
from typing import Any, Literal

import numpy as np
import numpy.typing as npt

from tokenmill.data.block_inputs import pieces_of
from tokenmill.data.block_report import excerpt
from tokenmill.data.block_runner import run_blocks
from tokenmill.data.dedup import workloads
from tokenmill.data.dedup.compared import PLAIN, num_words
from tokenmill.data.dedup.suffixes import (
    Places,
    SuffixFile,
    Units,
    borders,
    digits_at,
    open_suffixes,
    places_between,
    tail_hashes,
    write_suffixes,
)
from tokenmill.data.dedup.tables import Rows, comparison_flags, distinct, rows_of_files, write_table
from tokenmill.data.document import Document, batched
from tokenmill.data.filters.base import Filter
from tokenmill.data.guard import DocumentGuard
from tokenmill.data.readers import ReaderConfig, read_documents
from tokenmill.data.task_reading import account_of, report_reading
from tokenmill.data.text.plain import plain_of, source_pieces
from tokenmill.data.writers import WriterConfig
from tokenmill.errors import ConfigError, InputError
from tokenmill.run_folder.jobs.job import Task
from tokenmill.run_folder.jobs.ports import Ports, ports, role
from tokenmill.run_folder.jobs.workload import workload
from tokenmill.tokens.files import load_tokenizer
from tokenmill.tokens.tokenizer import Tokenizer

Unit = Literal["tokens", "bytes"]
_MAX_SHOWN = 8
_BATCH_DOCUMENTS = 256
_SMALL_VOCAB = 1 << 16
_SPARE_DESCRIPTORS = 128
_POSITION_BITS = np.uint64(32)
_POSITION_MASK = np.uint64((1 << 32) - 1)


@dataclass(frozen=True, kw_only=True)
class SuffixesConfig:
    """Settings of the job that builds the suffix arrays."""

    reader: ReaderConfig = field(default_factory=lambda: ReaderConfig(input="documents"))
    """Reader options."""
    unit: Unit = "tokens"
    """Unit of comparison: token ids, or bytes of UTF-8."""
    min_length: int = 0
    """Length of the shortest repeat to remove, in units. 0 means 50 tokens or 100 bytes."""
    tokenizer: str = "tokenizer"
    """Name of the input with a byte-level tokenizer.json. Needed if the unit is tokens."""


@dataclass(frozen=True, kw_only=True)
class SubstringsConfig:
    """Settings of the job that finds repeated substrings."""

    suffixes: str = "suffixes"
    """Name of the input with the suffix files."""


@dataclass(frozen=True, kw_only=True)
class SubstringFilterConfig:
    """Settings of the job that removes repeated substrings."""

    reader: ReaderConfig = field(default_factory=lambda: ReaderConfig(input="documents"))
    """Reader options. The input must be the same files from which the suffix files were made."""
    repeats: str = "repeats"
    """Name of the input with the repeats."""
    unit: Unit = "tokens"
    """The unit with which the suffix files were made."""
    tokenizer: str = "tokenizer"
    """Name of the input with the suffix files' tokenizer.json. Needed if the unit is tokens."""
    min_words: int = 50
    """Drop a document that has lost text if fewer words than this remain."""
    min_characters: int = 0
    """Drop a document that has lost text if fewer characters than this remain."""
    writer: WriterConfig = field(default_factory=WriterConfig)
    """Output ports and format."""


class Encoder:
    """Encodes texts as the ids of a byte-level tokenizer, or as UTF-8 bytes without a tokenizer."""

    def __init__(self, tokenizer: Tokenizer | None) -> None:
        self.tokenizer = tokenizer
        self.dtype: np.dtype[Any] = np.dtype(np.uint8)
        if tokenizer is not None:
            self.dtype = np.dtype(np.uint16 if tokenizer.vocab_size <= _SMALL_VOCAB else np.uint32)
            ids = range(tokenizer.vocab_size)
            # The name of a byte-level token has one character for each of its bytes.
            self._token_bytes = np.array([len(_name_of(tokenizer, index)) for index in ids], np.int64)

    def encode(self, texts: Sequence[str]) -> list[Units]:
        """Return the units of each text: its token ids or its bytes.

        Raises:
            ConfigError: the tokenizer's tokens do not reproduce a text byte by byte.
        """
        if self.tokenizer is None:
            return [np.frombuffer(text.encode(), np.uint8) for text in texts]
        encoded = [np.array(ids, self.dtype) for ids in self.tokenizer.encode_batch(texts)]
        for text, ids in zip(texts, encoded, strict=True):
            if (num_bytes := int(self._token_bytes[ids].sum())) != len(text.encode()):
                raise ConfigError(
                    "the tokens of a text do not add up to its bytes: the tokenizer normalises text, or is "
                    "not byte-level",
                    expected=f"{len(text.encode())} bytes",
                    got=f"{num_bytes} bytes of tokens",
                    fix="use a byte-level tokenizer, or --set jobs.JOB.config.unit=bytes",
                )
        return list(encoded)

    def byte_places(self, text: str) -> Places | None:
        """Return the byte offset of each token of a text, and then the text's length in bytes.

        Returns None if the units are already bytes.
        """
        if self.tokenizer is None:
            return None
        [ids] = self.encode([text])
        return np.append(0, np.cumsum(self._token_bytes[ids]))


def _name_of(tokenizer: Tokenizer, token_id: int) -> str:
    try:
        return tokenizer.token(token_id)
    except ConfigError:  # a vocabulary may have unused ids
        return ""


def _encoder(task: Task, unit: Unit, name: str) -> Encoder:
    if unit == "bytes":
        return Encoder(None)
    for piece in task.inputs(name):
        if piece.name.endswith("tokenizer.json"):
            return Encoder(load_tokenizer(task.inputs(name)))
    raise InputError(
        "the input contains no tokenizer",
        where=f"{task.job.name}, input {name}",
        expected="tokenizer.json",
        got=", ".join(piece.name for piece in task.inputs(name)) or "no files",
        fix="give this job a tokenizer.json, or the output of a job that trains a tokenizer; or "
        "--set jobs.JOB.config.unit=bytes",
    )


def _ports(config: SuffixesConfig | SubstringFilterConfig, *inputs: str, gives: tuple[str, ...]) -> Ports:
    """Return a job's inputs and outputs. The tokenizer is required only if the unit is tokens."""
    tokenizer_inputs = [config.tokenizer] if config.unit == "tokens" else []
    return Ports(
        needs=(config.reader.input, *inputs, *tokenizer_inputs), takes=(config.tokenizer,), gives=gives
    )


@role("dedup_tables")
@ports(lambda config: _ports(config, gives=("suffixes",)))
@workload(lambda config: workloads.hashes(config.reader.input, config.unit, "suffixes"))
def run_suffixes(config: SuffixesConfig, task: Task) -> None:
    """Encode the shard's documents, and write their units and their suffix array to one file.

    This takes about 14 bytes of memory per token of 2 bytes, or 10 per byte if the unit is bytes.

    Raises:
        ConfigError: ``min_length`` is negative, the tokenizer is not byte-level, or the shard has too much
            text.
        InputError: there is no tokenizer.
    """
    if config.min_length < 0:
        raise ConfigError(
            "min_length must not be negative",
            where=f"{task.job.name}, min_length",
            got=str(config.min_length),
        )
    encoder = _encoder(task, config.unit, config.tokenizer)
    account = account_of(task, progress="count")
    documents = read_documents(pieces_of(task, config.reader.input), config.reader, account)
    keys: list[int] = []
    parts: list[Units] = [np.empty(0, encoder.dtype)]

    def encode(admitted: Iterator[Document]) -> Iterator[tuple[list[Document], Sequence[Units]]]:
        for batch in batched(admitted, _BATCH_DOCUMENTS):
            yield batch, encoder.encode([plain_of(document).text for document in batch])

    for batch, units in DocumentGuard(task, "encoding").stream(documents, encode):
        keys += [document.key for document in batch]
        parts += units
    ends = np.cumsum([len(part) for part in parts[1:]], dtype=np.uint64)
    window = config.min_length or (100 if config.unit == "bytes" else 50)
    with task.output(f"suffixes/{task.shard_name}.suffixes") as output:
        count = write_suffixes(
            output,
            np.concatenate(parts),
            (np.array(keys, np.uint64), ends),
            window=window,
            tokenizer_sha256=encoder.tokenizer.sha256 if encoder.tokenizer else "",
            made=PLAIN,
        )
    report_reading(task, account)
    task.counters.add("suffixes/units", sum(map(len, parts)))
    task.counters.add("suffixes/suffixes", count)


@role("dedup_tables")
@ports(lambda config: Ports(needs=(config.suffixes,), gives=("repeats",)))
@workload(lambda config: workloads.repeats(config.suffixes, "bytes"))
def run_repeats(config: SubstringsConfig, task: Task) -> None:
    """Find the repeats among the shard's range of windows, and write the text ranges to remove.

    The rows are (document key, first unit, one past the last), sorted by key and then unit. Ranges from two
    shards may overlap.

    Raises:
        ConfigError: there are more suffix files than a process may open.
        FormatError: the suffix files were made with different settings.
    """
    urls = [piece.url for piece in pieces_of(task, config.suffixes)]
    _allow_open_files(len(urls), task)
    files = open_suffixes(urls)
    # A shard takes the windows between two borders. None means no limit.
    window_borders = [None, *borders(files, task.num_shards), None] if files else [None]
    rows = np.empty((0, 3), np.uint64)
    if task.shard.index < len(window_borders) - 1:
        low = window_borders[task.shard.index]
        high = window_borders[task.shard.index + 1]
        rows = repeats(files, [places_between(file, low, high) for file in files])
    with task.output(f"repeats/{task.shard_name}.table") as output:
        write_table(output, "substrings", rows, made=files[0].made if files else PLAIN)
    task.counters.add("repeats/ranges", len(rows))
    task.counters.add("repeats/units", int((rows[:, 2] - rows[:, 1]).sum()))


def _allow_open_files(count: int, task: Task) -> None:
    """Raise the soft limit on open files, because every memory-mapped file holds a descriptor."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    needed = count + _SPARE_DESCRIPTORS
    if hard != resource.RLIM_INFINITY and hard < needed:
        raise ConfigError(
            "there are more suffix files than a process may open",
            where=task.job.name,
            expected=f"at most {hard - _SPARE_DESCRIPTORS} (ulimit -Hn is {hard})",
            got=str(count),
            fix="raise sharding.target_bytes of the job that writes them, or raise the open file limit of "
            "the compute nodes",
        )
    if soft != resource.RLIM_INFINITY and soft < needed:
        resource.setrlimit(resource.RLIMIT_NOFILE, (needed, hard))


def repeats(files: Sequence[SuffixFile], places: Sequence[Places]) -> Rows:
    """Return the text ranges covered by all but the first occurrence of each repeated window.

    The result has sorted rows of (document key, first unit, one past the last).

    Args:
        files: suffix files.
        places: for each file, positions of the windows to compare, in order.
    """
    if not files:
        return np.empty((0, 3), np.uint64)
    window = files[0].window
    units_per_digit = 8 // files[0].units.itemsize  # a "digit" is as many units as fit into 64 bits
    windows = _Windows(
        files=files,
        sources=np.repeat(np.arange(len(places), dtype=np.int32), [len(part) for part in places]),
        places=np.concatenate(places),
        groups=np.zeros(sum(map(len, places)), np.int64),
    )
    # Group the windows by their first digit, and then by a hash of their remaining units.
    windows.split(windows.digits(0, min(units_per_digit, window)))
    if units_per_digit < window:
        windows.merge(
            windows.of_each_file(
                lambda file, starts: tail_hashes(file.units, starts, units_per_digit, window)
            )
        )
    # Verify the groups digit by digit, so that a hash collision cannot remove text.
    for depth in range(0, window, units_per_digit):
        values = windows.digits(depth, min(units_per_digit, window - depth))
        if (values != values[windows.heads()]).any():  # different windows had the same hash
            windows.split(values)
    return _all_but_first(windows)


@dataclass(kw_only=True)
class _Windows:
    """Windows from several files, in groups whose members may still be equal.

    Each array has one entry per window.
    """

    files: Sequence[SuffixFile]
    sources: npt.NDArray[np.int32]
    """The index of each window's file."""
    places: Places
    """The position of each window in its file."""
    groups: Places
    """The number of each window's group, in ascending order."""

    def __post_init__(self) -> None:
        self.by_file = self._by_file()

    def split(self, values: npt.NDArray[np.uint64]) -> None:
        """Split the groups by a value per window, and discard windows that end up alone."""
        # A stable sort is fast here, because it merges the already sorted run of each file.
        is_one_group = not len(self.groups) or self.groups[0] == self.groups[-1]
        order = np.argsort(values, kind="stable") if is_one_group else np.lexsort((values, self.groups))
        groups = self.groups[order]
        values = values[order]
        self._regroup(order, (groups[1:] != groups[:-1]) | (values[1:] != values[:-1]))

    def merge(self, values: npt.NDArray[np.uint64]) -> None:
        """Regroup the windows by a hash of (group, value), which is faster than ``split``.

        A hash collision may put different windows into one group.
        """
        values = values ^ (self.groups.astype(np.uint64) * np.uint64(0x9E3779B97F4A7C15))
        order = np.argsort(values)
        values = values[order]
        self._regroup(order, values[1:] != values[:-1])

    def _regroup(self, order: Places, is_other: npt.NDArray[np.bool_]) -> None:
        """Reorder the windows, split them into groups, and discard the groups with one member.

        ``is_other`` says for each window but the first whether it begins a new group.
        """
        is_new = np.ones(len(order) + 1, bool)
        is_new[1:-1] = is_other
        has_partner = ~(is_new[:-1] & is_new[1:])
        order = order[has_partner]
        self.sources = self.sources[order]
        self.places = self.places[order]
        self.groups = np.cumsum(is_new[:-1])[has_partner]
        self.by_file = self._by_file()

    def heads(self) -> Places:
        """Return, for each window, the index of the first window of its group."""
        is_new = np.append(True, self.groups[1:] != self.groups[:-1])
        heads: Places = np.maximum.accumulate(np.where(is_new, np.arange(len(is_new)), 0))
        return heads[: len(self.groups)]

    def digits(self, depth: int, count: int) -> npt.NDArray[np.uint64]:
        """Return ``count`` units of each window, from offset ``depth`` on, packed into one integer."""
        bits = 8 * self.files[0].units.itemsize
        return self.of_each_file(lambda file, starts: digits_at(file.units, starts, depth, count, bits))

    def of_each_file(
        self, value_of: Callable[[SuffixFile, Places], npt.NDArray[np.uint64]]
    ) -> npt.NDArray[np.uint64]:
        """Compute a value for each window, by calling ``value_of`` once per file."""
        values = np.empty(len(self.places), np.uint64)
        for index, indices in self.by_file:
            values[indices] = value_of(self.files[index], self.places[indices])
        return values

    def _by_file(self) -> list[tuple[int, Places]]:
        """Return the index of each file that has windows, with the indices of these windows."""
        order = np.argsort(self.sources, kind="stable")
        cuts = np.searchsorted(self.sources[order], np.arange(len(self.files) + 1)).tolist()
        return [(index, order[start:end]) for index, (start, end) in enumerate(pairwise(cuts)) if end > start]


def _all_but_first(windows: _Windows) -> Rows:
    """Return the text ranges of all windows except the earliest one of each group."""
    # Pack each window's document and offset into one location, which sorts by key and then by offset.
    keys = np.empty(len(windows.places), np.uint64)
    locations = np.empty(len(windows.places), np.uint64)
    for index, indices in windows.by_file:
        keys[indices], locations[indices] = windows.files[index].locate(windows.places[indices])
    documents = distinct(keys)
    locations |= np.searchsorted(documents, keys).astype(np.uint64) << _POSITION_BITS

    # Leave out the smallest location of each group.
    is_head = np.append(True, windows.groups[1:] != windows.groups[:-1])[: len(locations)]
    heads = np.flatnonzero(is_head)
    earliest = np.minimum.reduceat(locations, heads) if len(heads) else locations
    repeated = locations
    if len(heads):
        group_of_window = np.cumsum(is_head) - 1
        repeated = locations[locations != earliest[group_of_window]]
    repeated = np.sort(repeated)

    # Join windows that start at consecutive offsets into one range.
    is_head = np.ones(len(repeated) + 1, bool)
    is_head[1:-1] = repeated[1:] != repeated[:-1] + np.uint64(1)
    starts = repeated[is_head[:-1]]
    last_windows = repeated[is_head[1:]]
    ends = (last_windows & _POSITION_MASK) + np.uint64(windows.files[0].window)
    return np.stack([documents[starts >> _POSITION_BITS], starts & _POSITION_MASK, ends], axis=1)


@role("dedup_filter")
@ports(lambda config: _ports(config, config.repeats, gives=(config.writer.port, config.writer.rejected_port)))
@workload(lambda config: workloads.removal(config.reader.input, config.unit, config.writer))
def run_filter(config: SubstringFilterConfig, task: Task) -> None:
    """Remove the repeated substrings, and drop the documents that become too short.

    Raises:
        ConfigError: a tokenizer that is not byte-level.
        InputError: there is no tokenizer.
    """
    documents = pieces_of(task, config.reader.input)
    tables = pieces_of(task, config.repeats)
    rows = rows_of_files("substrings", 3, tables, documents)
    encoder = _encoder(task, config.unit, config.tokenizer)
    block = RemoveSubstrings(encoder, rows, config.min_words, config.min_characters)
    block.is_plain = comparison_flags("substrings", tables, PLAIN) == PLAIN
    run_blocks(task, [block], reader=config.reader, writer=config.writer)
    if block.shown:
        task.report.texts("Removed substrings", items=block.shown)


class RemoveSubstrings(Filter, takes_batches=True):
    """Cuts ranges of units out of documents, never through a character.

    Args:
        encoder: converts a text to the units that the ranges refer to.
        rows: [ranges, 3]: document key, first unit and one past the last, sorted by key, then unit.
        min_words: a document that has lost text is dropped if fewer words remain.
        min_characters: the same limit in characters, after stripping white space.

    Attributes:
        is_plain: whether the ranges refer to the plain forms of the texts, and not to the raw texts.
    """

    is_plain = True

    def __init__(self, encoder: Encoder, rows: Rows, min_words: int, min_characters: int = 0) -> None:
        super().__init__("substring_dedup")
        self._encoder = encoder
        self._min_words = min_words
        self._min_characters = min_characters
        self._keys = rows[:, 0].copy()
        self._ranges = rows[:, 1:].astype(np.int64)
        self.shown: list[dict[str, str]] = []

    def judge(self, document: Document) -> str | None:
        """Cut out the document's repeated ranges, and drop it if too little remains.

        The minimum lengths apply only to a document that has lost text.
        """
        first, last = np.searchsorted(self._keys, [np.uint64(document.key), np.uint64(document.key + 1)])
        if first == last:
            return None
        plain_form = plain_of(document)
        text = plain_form.text if self.is_plain else document.text
        token_offsets = self._encoder.byte_places(text)
        ranges = (
            self._ranges[first:last] if token_offsets is None else token_offsets[self._ranges[first:last]]
        )
        # The pieces alternate between kept and removed text.
        pieces = [piece.decode() for piece in cut_up(text.encode(), ranges.tolist())]
        if self.is_plain:
            pieces = source_pieces(plain_form, pieces)
        kept = "".join(pieces[::2])
        removals = pieces[1::2]
        if not removals:
            return None
        self.tally.event("ranges", len(removals))
        size = document.num_bytes
        removed_bytes = size - len(kept.encode())
        self.tally.event("bytes_removed", removed_bytes)
        if len(self.shown) < _MAX_SHOWN:
            item = excerpt(Document(id=document.id, url=document.url, text=" […] ".join(removals)), "")
            self.shown.append(item | {"note": f"{removed_bytes} of {size} bytes"})
        self.remove_pieces(document, pieces, [index % 2 == 1 for index in range(len(pieces))])
        if not document.text.strip():
            return "empty"
        if len(document.text.strip()) < self._min_characters:
            return "too_few_characters"
        # A quick check first: a text has at least as many words as whitespace-separated chunks.
        is_long = len(document.text.split()) >= self._min_words
        is_long = is_long or num_words(document) >= self._min_words
        return None if is_long else "too_few_words"


def cut_up(text: bytes, ranges: Sequence[Sequence[int]]) -> list[bytes]:
    r"""Split a text into alternating kept and removed pieces.

    The ranges are shrunk to whole characters.

    Args:
        text: UTF-8.
        ranges: the bytes to remove, as (first, one past the last), sorted by the first.

    >>> cut_up("aäöb".encode(), [(0, 2), (2, 4)])
    [b'', b'a\xc3\xa4', b'\xc3\xb6b']
    """
    merged_ranges: list[list[int]] = []
    for start, end in ranges:
        if merged_ranges and start <= merged_ranges[-1][1]:
            merged_ranges[-1][1] = max(merged_ranges[-1][1], end)
        else:
            merged_ranges.append([start, end])
    pieces: list[bytes] = []
    previous_end = 0
    for range_start, range_end in merged_ranges:
        start = _next_character(text, range_start)
        end = _character_at(text, range_end)
        if start < end:
            pieces += [text[previous_end:start], text[start:end]]
            previous_end = end
    return [*pieces, text[previous_end:]]


def _next_character(text: bytes, offset: int) -> int:
    """Move a byte offset forward to the start of a UTF-8 character, or to the end of the text."""
    while offset < len(text) and text[offset] & 0xC0 == 0x80:
        offset += 1
    return offset


def _character_at(text: bytes, offset: int) -> int:
    """Move a byte offset back to the start of its UTF-8 character. The text's end stays as it is."""
    while offset < len(text) and text[offset] & 0xC0 == 0x80:
        offset -= 1
    return offset
