"""Collect the statistics of one shard, and read and write its file of tallies.

``collect.run`` writes the file, and ``largest`` merges the files of all shards. A crawl has millions of
domains, most with a page or two, so a file lists only the largest groups of each kind. Its *cutoff* is the
size of the largest group that it leaves out.

Version 2 is zstd-compressed JSON Lines. The first line names the measures and, for each kind, the listed
groups, their document counts and the cutoff. One line per group follows in that order. It holds the group's
tallies or, for a small group, the values of its documents. Version 1 is the JSON of ``Tallies.plain`` with
all groups, and can still be read.
"""

import contextlib
import heapq
import io
import math
from array import array
from collections.abc import Iterator, Mapping, Sequence, Set
from dataclasses import asdict, dataclass
from typing import Any

import numpy as np
import numpy.typing as npt
import orjson
import zstandard

from tokenmill import storage
from tokenmill.data.document import ByteSink
from tokenmill.data.stats.measures import MEASURES
from tokenmill.data.stats.tally import MeasureTally, Tallies
from tokenmill.errors import FormatError, VersionError

_FORMAT = 2
_MAX_ROWS = 8
"""A group with up to this many documents is stored as raw values, which are smaller than its tallies."""
_ZSTD_LEVEL = 6


@dataclass(frozen=True, kw_only=True)
class GroupListing:
    """The groups of one kind that a file lists."""

    kind: str
    groups: list[str]
    counts: list[int]
    """Number of documents in each group."""
    cutoff: int
    """An upper bound on the documents in any unlisted group. It is 0 if all groups are listed."""
    documents: int
    """Number of documents in all groups, listed or not."""


class ShardValues:
    """Collects the measures of a shard's documents, using 280 bytes per document and about 130 per group."""

    def __init__(self, kinds: Sequence[str]) -> None:
        # For each kind, the number that each group has got, and the number of each document's group.
        self._numbers: dict[str, dict[str, int]] = {kind: {} for kind in kinds}
        self._groups = {kind: array("I") for kind in kinds}
        # Two flat [documents, measures] tables: each value, which is NaN if it is undefined, and its bin.
        self._values = array("d")
        self._bin_indices = array("B")

    def add(self, groups: Mapping[str, str], values: Mapping[str, float]) -> None:
        """Add a document, given its group of each kind and its measures."""
        for kind, numbers in self._numbers.items():
            self._groups[kind].append(numbers.setdefault(groups[kind], len(numbers)))
        self._values.extend([values.get(name, math.nan) for name in MEASURES])
        self._bin_indices.extend(
            [measure.bins.place(values[name]) if name in values else 0 for name, measure in MEASURES.items()]
        )

    def write(self, sink: ByteSink, max_groups: int) -> None:
        """Write the file of tallies, with at most ``max_groups`` groups of each kind (0 for all)."""
        listings = [self._listing(kind, max_groups) for kind in self._numbers if self._numbers[kind]]
        kinds = [asdict(listing) for listing in listings]
        head = {"format": _FORMAT, "measures": list(MEASURES), "kinds": kinds}
        compressor = zstandard.ZstdCompressor(level=_ZSTD_LEVEL, write_checksum=True).compressobj()
        sink.write(compressor.compress(orjson.dumps(head) + b"\n"))
        for listing in listings:
            # Sort the documents by group, so that each group is one slice of `order`.
            groups = np.frombuffer(self._groups[listing.kind], np.uint32)
            order = np.argsort(groups, kind="stable")
            ends = np.cumsum(np.bincount(groups))
            for group, count in zip(listing.groups, listing.counts, strict=True):
                end = ends[self._numbers[listing.kind][group]]
                line = self._line(order[end - count : end])
                sink.write(compressor.compress(orjson.dumps(line) + b"\n"))
        sink.write(compressor.flush())

    def _listing(self, kind: str, max_groups: int) -> GroupListing:
        """List the largest groups of a kind. The next largest group gives the cutoff."""
        counts = np.bincount(np.frombuffer(self._groups[kind], np.uint32)).tolist()
        num_listed = max_groups or len(counts)
        # The counts are negated, so that the order is by descending size and then by name.
        sort_keys = ((-count, group) for group, count in zip(self._numbers[kind], counts, strict=True))
        ranked = [(group, -negated) for negated, group in heapq.nsmallest(num_listed + 1, sort_keys)]
        listed = ranked[:num_listed]
        unlisted_counts = [count for _, count in ranked[num_listed:]]
        return GroupListing(
            kind=kind,
            groups=[group for group, _ in listed],
            counts=[count for _, count in listed],
            cutoff=max(unlisted_counts, default=0),
            documents=len(self._groups[kind]),
        )

    def _line(self, documents: npt.NDArray[np.int64]) -> dict[str, Any]:
        """Return the JSON line of one group, given the indexes of its documents."""
        values = np.frombuffer(self._values, np.float64).reshape(-1, len(MEASURES))
        if len(documents) <= _MAX_ROWS:
            return {"rows": values[documents].tolist()}  # NaN is written as null
        bin_indices = np.frombuffer(self._bin_indices, np.uint8).reshape(values.shape)
        tallies = {}
        for column, name in enumerate(MEASURES):
            measured = documents[~np.isnan(values[documents, column])]
            if len(measured):
                tallies[name] = _tally(values[measured, column], bin_indices[measured, column]).plain()
        return {"measures": tallies}


def _tally(values: npt.NDArray[np.float64], bin_indices: npt.NDArray[np.uint8]) -> MeasureTally:
    # Unlike sum, cumsum adds strictly in order, so the last digit is the same on every processor.
    return MeasureTally(
        count=len(values),
        total=float(np.cumsum(values)[-1]),
        squares=float(np.cumsum(values * values)[-1]),
        low=float(values.min()),
        high=float(values.max()),
        bins={index: count for index, count in enumerate(np.bincount(bin_indices).tolist()) if count},
    )


class TallyFile:
    """Reads one shard's file of tallies, in either format version.

    Attributes:
        listings: the listed groups of each kind.

    Raises:
        FormatError: the file is damaged or is not a file of tallies.
        VersionError: the file has an unsupported version.
    """

    def __init__(self, url: str) -> None:
        self._whole: Tallies | None = None  # all tallies of a file of version 1
        data = storage.read_bytes(url)
        try:
            if data.startswith(zstandard.FRAME_HEADER):
                self._read(data, url)
            else:
                self._whole = Tallies.of(orjson.loads(data), url)
                self.listings = list(_listings_of(self._whole))
        except (zstandard.ZstdError, ValueError, KeyError, TypeError, AttributeError) as error:
            raise FormatError(
                "the file is damaged, or is not a statistics file (`tallies`)",
                where=url,
                got=f"{type(error).__name__}: {error}",
                fix="connect the job to an output `tallies`, or find damaged files with "
                "tokenmill verify RUN --repair",
            ) from error

    def _read(self, data: bytes, url: str) -> None:
        """Decompress a file of version 2, and parse its first line. The other lines are parsed on demand."""
        decompressor = zstandard.ZstdDecompressor().decompressobj()
        text = decompressor.decompress(data)
        if not decompressor.eof:
            raise ValueError("the file is truncated")
        head_line, *self._lines = io.BytesIO(text)  # several times as fast as split
        head = orjson.loads(head_line)
        if head["format"] != _FORMAT:
            raise VersionError(
                "the statistics file (`tallies`) has an unsupported version",
                where=url,
                expected=str(_FORMAT),
                got=str(head["format"]),
            )
        self._measures: list[str] = head["measures"]
        self.listings = [GroupListing(**item) for item in head["kinds"]]

    def add_to(self, tallies: Tallies, wanted: Set[tuple[str, str]]) -> None:
        """Add to ``tallies`` this file's statistics for those ``wanted`` (kind, group) keys that it lists."""
        # The groups are listed in the order of their lines.
        listed_groups = (
            ((listing.kind, group), count)
            for listing in self.listings
            for group, count in zip(listing.groups, listing.counts, strict=True)
        )
        for line_index, (key, count) in enumerate(listed_groups):
            if key not in wanted:
                continue
            if self._whole is not None:
                tallies.add_group(key, count, self._whole.groups[key])
                continue
            line = orjson.loads(self._lines[line_index])
            # A small group has a row of values for each document, and a larger one has its tallies.
            for row in line.get("rows", ()):
                pairs = zip(self._measures, row, strict=True)
                values = {name: value for name, value in pairs if value is not None and name in MEASURES}
                tallies.add([key], values)
            if "measures" in line:
                tallies.add_plain_group(key, count, line["measures"])


def read_listings(url: str) -> list[GroupListing]:
    """Return ``TallyFile.listings`` quickly, by reading only the first line and skipping the checksum."""
    errors = (zstandard.ZstdError, OSError, ValueError, KeyError, TypeError)
    with contextlib.suppress(*errors), storage.open_input(url) as file:
        reader: Any = zstandard.ZstdDecompressor().stream_reader(file, closefd=False)
        head = orjson.loads(io.BufferedReader(reader).readline())
        listings = [GroupListing(**item) for item in head["kinds"]]
        if head["format"] == _FORMAT and all(
            len(listing.groups) == len(listing.counts) for listing in listings
        ):
            return listings
    return TallyFile(url).listings  # this reads version 1, and raises a proper error for a damaged file


def _listings_of(tallies: Tallies) -> Iterator[GroupListing]:
    """Yield the listing of each kind for a file of version 1, which has all groups."""
    for kind in sorted({kind for kind, _ in tallies.documents}):
        sizes = {
            group: count for (group_kind, group), count in tallies.documents.items() if group_kind == kind
        }
        counts = list(sizes.values())
        yield GroupListing(kind=kind, groups=list(sizes), counts=counts, cutoff=0, documents=sum(counts))
