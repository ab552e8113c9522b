"""Tallies: the moments and histograms of per-document measures, which can be merged across shards.

A ``MeasureTally`` covers one measure in one group of documents. ``Tallies`` holds them for many groups, and
the statistics jobs write it as their summary.
"""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any

from tokenmill.data.stats.measures import MEASURES
from tokenmill.errors import FormatError

FORMAT = 1
"""Version of the dictionary that ``Tallies.plain`` returns, which is the format of the summary."""


@dataclass(kw_only=True)
class MeasureTally:
    """Count, sum, sum of squares, minimum, maximum and histogram of one measure in one group."""

    count: int = 0
    total: float = 0.0
    squares: float = 0.0
    low: float = float("inf")
    high: float = float("-inf")
    bins: dict[int, int] = field(default_factory=dict)
    """Bin index -> count, for non-empty bins."""

    def add(self, value: float, place: int) -> None:
        """Count a value that falls into the bin with index ``place``."""
        self.count += 1
        self.total += value
        self.squares += value * value
        self.low = min(self.low, value)
        self.high = max(self.high, value)
        self.bins[place] = self.bins.get(place, 0) + 1

    def merge(self, other: "MeasureTally") -> None:
        """Add the values of another tally."""
        self.merge_plain(other.plain())

    def merge_plain(self, other: Mapping[str, Any]) -> None:
        """Merge in a tally given as its ``plain`` dictionary, which is faster than building that tally."""
        self.count += other["count"]
        self.total += other["total"]
        self.squares += other["squares"]
        if other["low"] < self.low:  # noqa: PLR1730 - a call of min takes four times as long
            self.low = other["low"]
        if other["high"] > self.high:  # noqa: PLR1730
            self.high = other["high"]
        bins = self.bins
        for index, count in other["bins"]:
            bins[index] = bins.get(index, 0) + count

    def plain(self) -> dict[str, Any]:
        """Return the tally as a deterministic, JSON-serialisable dictionary."""
        return {**vars(self), "bins": sorted(self.bins.items())}

    @property
    def mean(self) -> float:
        """Mean of the values."""
        return self.total / self.count if self.count else float("nan")

    @property
    def deviation(self) -> float:
        """Standard deviation of the values."""
        return max(self.squares / self.count - self.mean**2, 0.0) ** 0.5 if self.count else float("nan")

    def quantile(self, name: str, share: float) -> float:
        """Estimate the quantile at ``share`` (0 to 1), accurate to one bin of the measure ``name``."""
        bins = MEASURES[name].bins
        remaining = share * self.count
        for index in sorted(self.bins):
            if remaining <= self.bins[index]:
                share_of_bin = remaining / self.bins[index]
                value = bins.edge(index) + share_of_bin * (bins.edge(index + 1) - bins.edge(index))
                return min(max(value, self.low), self.high)
            remaining -= self.bins[index]
        return self.high


class Tallies:
    """The document count and the tally of every measure, for each (kind, group) key."""

    def __init__(self) -> None:
        self.groups: dict[tuple[str, str], dict[str, MeasureTally]] = {}
        self.documents: dict[tuple[str, str], int] = {}

    def add(self, keys: Iterable[tuple[str, str]], values: Mapping[str, float]) -> None:
        """Count one document's measures in each of the groups ``keys``."""
        indices = {name: MEASURES[name].bins.place(value) for name, value in values.items()}
        for key in keys:
            self.documents[key] = self.documents.get(key, 0) + 1
            group = self.groups.setdefault(key, {})
            for name, value in values.items():
                group.setdefault(name, MeasureTally()).add(value, indices[name])

    def merge(self, other: "Tallies") -> None:
        """Merge in the tallies of another set of documents."""
        for key, count in other.documents.items():
            self.add_group(key, count, other.groups.get(key, {}))

    def add_group(self, key: tuple[str, str], count: int, tallies: Mapping[str, MeasureTally]) -> None:
        """Merge the tallies of ``count`` more documents into one group."""
        self.documents[key] = self.documents.get(key, 0) + count
        group = self.groups.setdefault(key, {})
        for name, tally in tallies.items():
            group.setdefault(name, MeasureTally()).merge(tally)

    def add_plain_group(self, key: tuple[str, str], count: int, plain: Mapping[str, Any]) -> None:
        """Merge the JSON form of the tallies of ``count`` more documents into one group.

        Unknown measures are skipped.
        """
        self.add_group(key, count, {})
        group = self.groups[key]
        for name, item in plain.items():
            if name not in MEASURES:
                continue
            if name not in group:
                group[name] = MeasureTally()
            group[name].merge_plain(item)

    def largest(self, kind: str, most: int) -> list[str]:
        """Return up to ``most`` groups of a kind, by descending document count and then by name."""
        ranked = [
            (-count, group) for (group_kind, group), count in self.documents.items() if group_kind == kind
        ]
        return [group for _, group in sorted(ranked)[:most]]

    def plain(self) -> dict[str, Any]:
        """Return all tallies as a deterministic, JSON-serialisable dictionary."""
        return {
            "format": FORMAT,
            "groups": [
                {
                    "kind": kind,
                    "group": group,
                    "documents": self.documents[kind, group],
                    "measures": {
                        name: tally.plain() for name, tally in sorted(self.groups[kind, group].items())
                    },
                }
                for kind, group in sorted(self.documents)
            ],
        }

    @staticmethod
    def of(value: Mapping[str, Any], where: str) -> "Tallies":
        """Rebuild tallies from the dictionary that ``plain`` returned.

        Raises:
            FormatError: the dictionary has another format version. The error names the file ``where``.
        """
        if value.get("format") != FORMAT:
            raise FormatError(
                "the statistics have an unsupported format version",
                where=where,
                expected=str(FORMAT),
                got=str(value.get("format")),
            )
        tallies = Tallies()
        for row in value["groups"]:
            key = (row["kind"], row["group"])
            tallies.documents[key] = row["documents"]
            tallies.groups[key] = measures_of(row["measures"])
        return tallies


def measures_of(plain: Mapping[str, Any]) -> dict[str, MeasureTally]:
    """Rebuild tallies from their ``plain`` dictionaries by measure name, skipping unknown measures."""
    return {
        name: MeasureTally(**{**item, "bins": {int(index): count for index, count in item["bins"]}})
        for name, item in plain.items()
        if name in MEASURES
    }
