"""Find the largest groups across all shards in bounded memory, with bounds on the error.

``collect.run_merge`` calls this module. Each shard's file lists only its largest groups, and a *cutoff*: no
unlisted group has more documents in that shard. A first pass over the files adds up the sizes of the listed
groups. A second pass adds up the tallies of the largest ones. The cutoffs of the files that do not list a
group bound the number of documents that its tallies lack.

Cao and Wang 2004, "Efficient top-k query calculation in distributed networks", PODC.
"""

from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass

from tokenmill.data.stats.shard_tallies import GroupListing, TallyFile, read_listings
from tokenmill.data.stats.tally import Tallies

_MIN_CANDIDATES = 50_000
"""Minimum number of groups of a kind that stay in memory when the smaller half is dropped."""


@dataclass(frozen=True, kw_only=True)
class Largest:
    """The statistics of the largest groups of each kind, with bounds on the documents that they miss."""

    tallies: Tallies
    documents: int
    """Total number of documents, in all groups."""
    missing_at_most: dict[tuple[str, str], int]
    """For each (kind, group) whose tallies may be incomplete, an upper bound on the missing documents."""
    others_at_most: dict[str, int]
    """For each kind with groups left out, an upper bound on the size of any group that is not shown."""


class _Candidates:
    """The sizes of the groups of one kind, summed over the files that list them.

    A group's *excess* is its size above the cutoffs of the files that list it. Its true size is at most the
    sum of all files' cutoffs, plus its excess, plus ``forgotten``.
    """

    def __init__(self, limit: int) -> None:
        self._limit = limit
        self._counts: dict[str, int] = {}
        # For each group, the sum of its documents above the cutoff, over the files that list it.
        self._excess: dict[str, int] = {}
        self.documents = 0
        self.cutoffs = 0
        """The sum of the cutoffs of all files."""
        self.forgotten = 0
        """An upper bound on the excess that any group has lost by being dropped from memory."""

    def add(self, listing: GroupListing) -> None:
        """Add the groups that one file lists, and drop the smaller groups if there are too many."""
        self.documents += listing.documents
        self.cutoffs += listing.cutoff
        for group, count in zip(listing.groups, listing.counts, strict=True):
            self._counts[group] = self._counts.get(group, 0) + count
            self._excess[group] = self._excess.get(group, 0) + count - listing.cutoff
        if len(self._counts) > 2 * self._limit:
            kept = self.largest(self._limit)
            self.forgotten += self._most_excess(kept)
            self._counts = {group: self._counts[group] for group in kept}
            self._excess = {group: self._excess[group] for group in kept}

    def largest(self, most: int) -> list[str]:
        """Return up to ``most`` groups, by descending size and then by name."""
        # The sort is stable, so groups of equal size stay in the order of their names.
        ranked = sorted(sorted(self._counts), key=self._counts.__getitem__, reverse=True)
        return ranked[:most]

    def others_at_most(self, shown: Sequence[str]) -> int:
        """Return an upper bound on the number of documents in any group that is not in ``shown``."""
        return self.cutoffs + self.forgotten + self._most_excess(shown)

    def _most_excess(self, excepted: Sequence[str]) -> int:
        """Return the largest excess of any group that is not in ``excepted``."""
        return max((self._excess[group] for group in self._excess.keys() - set(excepted)), default=0)


def largest_groups(urls: Sequence[str], most: int) -> Largest:
    """Merge files of tallies, keeping the ``most`` largest groups of each kind.

    Raises:
        FormatError: a file is damaged or is not a file of tallies.
        VersionError: a file has an unsupported version.
    """
    # First pass: add up the sizes of the listed groups, and choose the largest.
    by_kind: dict[str, _Candidates] = defaultdict(lambda: _Candidates(max(_MIN_CANDIDATES, most)))
    for url in urls:
        for listing in read_listings(url):
            by_kind[listing.kind].add(listing)
    shown_groups = {kind: by_kind[kind].largest(most) for kind in sorted(by_kind)}

    # Second pass: add up their tallies. To bound the missing documents, start by assuming that every file
    # leaves out the group, and subtract the cutoff of each file that lists it.
    max_missing = {
        (kind, group): by_kind[kind].cutoffs for kind, groups in shown_groups.items() for group in groups
    }
    tallies = Tallies()
    for url in urls:
        file = TallyFile(url)
        file.add_to(tallies, max_missing.keys())
        for listing in file.listings:
            for group in set(shown_groups[listing.kind]).intersection(listing.groups):
                max_missing[listing.kind, group] -= listing.cutoff

    return Largest(
        tallies=tallies,
        documents=max((candidates.documents for candidates in by_kind.values()), default=0),
        missing_at_most={key: count for key, count in max_missing.items() if count},
        others_at_most={
            kind: by_kind[kind].others_at_most(groups)
            for kind, groups in shown_groups.items()
            if by_kind[kind].cutoffs or by_kind[kind].forgotten
        },
    )
