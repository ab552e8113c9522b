"""Cluster a very large corpus in many tasks. Each *part* is a range of documents that fits a task.

The clustering job uses this module when it has several shards. The stages are:

    locate         Each part learns where the pairs are stored whose larger document it holds.
    join           These pairs form trees, as in ``sweeps``. The remaining pairs go to lower parts, in rounds.
    ask, answer    A tree that hangs from a document below moves to that document's parent, until it hangs
                   from a root. Each round halves the chains (pointer jumping; see ``components``).
    gather         Each part sends the size and the best member of its trees to the parts of their roots.
    settle         Those parts combine them, and reply with the result for the whole cluster.

``stages`` runs these steps. A step yields *letters*: a topic, the receiving part and some rows. Between
stages, a part keeps its state in letters that it sends to itself.
"""

import functools
import hashlib
import itertools
from collections.abc import Iterable, Iterator, Sequence

import numpy as np

from tokenmill import storage
from tokenmill.data.dedup.clusters.pair_files import read_pairs
from tokenmill.data.dedup.clusters.stages import Array, Letters, SharedStages, StageMail
from tokenmill.data.dedup.components import Pairs, Parents, attach, flatten_range, forest
from tokenmill.data.dedup.signatures import Ids, SignatureFiles
from tokenmill.data.dedup.survivors import Clusters, adopt, local_clusters, merge, state_rows
from tokenmill.data.dedup.tables import TableFile, distinct
from tokenmill.run_folder.jobs.job import Piece, Task

_BLOCK_ROWS = 1 << 20
_VERSION = 1
"""Increase this when the stages change, so that updated code does not read the old stages' rows."""


class DividedClusters:
    """The clustering of a job with several shards. Call ``compute``, then ``load`` for any part."""

    def __init__(self, files: SignatureFiles, pairs: Sequence[Piece], num_parts: int) -> None:
        self._files = files
        self._pairs = pairs
        self._num_parts = num_parts
        self._total = files.numbering.total
        self._dtype = files.numbering.dtype
        self._bounds = np.array(
            [self._total * part // num_parts for part in range(num_parts + 1)], self._dtype
        )
        self._mail: list[StageMail] = []

    def compute(self, task: Task) -> None:
        """Go through all stages, together with the other tasks of the job."""
        # The names include the attempts that wrote the files, so rewritten pairs get a new key.
        names = [piece.url.rpartition("/")[2] for piece in self._pairs]
        key = hashlib.sha256(storage.dump_json([_VERSION, self._bounds.tolist(), names])).hexdigest()[:10]
        stages = SharedStages(task, self._num_parts, key)
        mail = self._mail
        mail.append(stages.run("locating the pairs", self._locate))
        mail.append(stages.run("joining the pairs", self._join_stored))
        while mail[-1].has("pairs"):  # this ends, because pairs only ever move to lower parts
            mail.append(stages.run("joining the trees", self._join_sent))
        mail.append(stages.run("finding the roots", self._ask))
        while mail[-1].has("questions"):
            mail.append(stages.run("finding the roots", self._answer))
            mail.append(stages.run("finding the roots", self._ask_again))
        mail.append(stages.run("comparing the members", self._gather))
        mail.append(stages.run("choosing the survivors", self._settle))

    def find_bounds(self, part: int) -> tuple[int, int]:
        """Return the number of the first document in a part of the corpus, and that of the next part."""
        return int(self._bounds[part]), int(self._bounds[part + 1])

    def load(self, part: int) -> Clusters:
        """Return the clusters of one range of documents, as far as the last stage knows them."""
        mail = self._mail[-1]
        num_away = sum(int(rows[0]) for rows in self._read_all("num_away", part))
        count = num_away + mail.count("own", part)
        clusters = Clusters(
            labels=np.concatenate([np.empty(0, self._dtype), *self._read_all("labels", part)]),
            num_away=num_away,
            best=np.empty((count, 3), np.uint64),
            state=np.empty((count, 2), self._dtype),
            earlier=np.empty(count, np.bool_),
        )
        # The away clusters are sorted by their roots, which is also the order of the parts that reply.
        for topic, first in (("replies", 0), ("own", num_away)):
            start = first
            for _, rows in mail.read(topic, part):
                adopt(clusters, np.arange(start, start + len(rows)), rows)
                start += len(rows)
        return clusters

    def _locate(self, part: int) -> Letters:
        """Scan this part's share of the pair files, and send each part the row ranges that hold its pairs.

        Such a *span* is (file, first row, end). A file is sorted, so a part's pairs and self-pairs are
        contiguous in it.
        """
        span_arrays = [np.empty((0, 4), np.int64)]
        for index in range(part, len(self._pairs), self._num_parts):
            offset = 0
            for pairs in read_pairs([self._pairs[index]], self._total):
                larger: Ids = np.maximum(*pairs.T)
                owners = np.searchsorted(self._bounds[1:], larger, side="right")
                starts = np.flatnonzero(np.diff(owners, prepend=-1))
                edges = offset + np.append(starts, len(pairs))
                span_arrays.append(
                    np.column_stack([owners[starts], np.full_like(starts, index), edges[:-1], edges[1:]])
                )
                offset += len(pairs)
        spans = np.concatenate(span_arrays)
        for owner in range(self._num_parts):
            yield "spans", owner, spans[spans[:, 0] == owner, 1:]

    def _read_spans(self, part: int) -> Iterator[Pairs]:
        """Yield the stored pairs of a part, from the spans that ``_locate`` has sent to it."""
        for rows in self._read_all("spans", part):
            for index, spans in itertools.groupby(rows.tolist(), lambda span: span[0]):
                url = self._pairs[index].url
                with storage.open_input(url) as file:
                    table = TableFile(file, "pairs", url)
                    yield from (table.read(start, end).astype(self._dtype) for _, start, end in spans)

    def _join_stored(self, part: int) -> Letters:
        return self._join(part, self._read_spans(part))

    def _join_sent(self, part: int) -> Letters:
        if self._mail[-1].count("pairs", part):
            yield from self._join(part, (rows for _, rows in self._mail[-1].read("pairs", part)))

    def _join(self, part: int, blocks: Iterable[Pairs]) -> Letters:
        """Join pairs into the part's trees, and send the pairs that remain to lower parts."""
        first, _ = self.find_bounds(part)
        old_parents = self._load_parents(part)
        parents = old_parents.copy()
        marks = np.zeros(len(parents), np.bool_)
        remaining = [np.empty((0, 2), self._dtype)]
        num_new = 0
        for pairs in blocks:
            marks[pairs[pairs[:, 0] == pairs[:, 1], 0] - first] = True
            remaining.append(attach(parents, first, pairs))
            num_new += len(remaining[-1])
            # Reduce the remaining pairs now and then, since many bands find the same pair.
            if num_new > max(len(remaining[0]), len(parents) // 8):
                remaining = [forest(np.concatenate(remaining), self._total)]
                num_new = 0
        flatten_range(parents, first)
        yield "marks", part, np.flatnonzero(marks)
        yield from self._save_parents(part, parents, np.flatnonzero(parents != old_parents))
        del old_parents, parents
        pairs = forest(np.concatenate(remaining), self._total)
        for owner, block in self._split(pairs[:, 1]):
            yield "pairs", owner, pairs[block]

    def _ask(self, part: int) -> Letters:
        """Ask lower parts for the parents of the documents that this part's trees hang from."""
        parents = self._load_parents(part)
        return self._send_questions(parents[parents < self._bounds[part]])

    def _send_questions(self, documents: Ids) -> Letters:
        asked = distinct(documents)
        return (("questions", owner, asked[block]) for owner, block in self._split(asked))

    def _answer(self, part: int) -> Letters:
        """Reply with (document, parent) for each document that was asked about and is not a root."""
        if not self._mail[-1].count("questions", part):
            return
        parents = self._load_parents(part)
        for sender, asked in self._mail[-1].read("questions", part):
            asked_parents = parents[asked - self._bounds[part]]
            yield "answers", sender, np.column_stack([asked, asked_parents])[asked_parents != asked]

    def _ask_again(self, part: int) -> Letters:
        """Move the trees to the parents named in the answers, and ask about those parents in turn."""
        if not self._mail[-1].count("answers", part):
            return
        asked, asked_parents = np.concatenate(
            [rows for _, rows in self._mail[-1].read("answers", part)]
        ).T.copy()
        parents = self._load_parents(part)
        for block in _cut(0, len(parents)):
            candidates = block.start + np.flatnonzero(parents[block] <= asked[-1])
            candidates = candidates[np.argsort(parents[candidates])]  # a search in order stays in the cache
            rows = np.searchsorted(asked, parents[candidates])
            is_moved = asked[rows] == parents[candidates]
            parents[candidates[is_moved]] = asked_parents[rows[is_moved]]
            yield from self._save_parents(part, parents, candidates[is_moved])
        yield from self._send_questions(asked_parents)

    def _gather(self, part: int) -> Letters:
        """Compute each tree's size and best member, and send those of hanging trees to their roots."""
        first, last = self.find_bounds(part)
        parents = self._load_parents(part)
        marks = np.zeros(len(parents), np.bool_)
        for offsets in self._read_all("marks", part):
            marks[offsets] = True
        needs_cluster = marks.copy()
        for asked in self._read_all("questions", part):  # these include all roots with members in other parts
            needs_cluster[asked - first] = True
        roots_below = distinct(parents[parents < first])
        sort_keys = functools.partial(self._files.documents, first, last)
        clusters = local_clusters(parents, first, roots_below, sort_keys, marks=marks, touched=needs_cluster)
        yield "labels", part, clusters.labels.astype(np.min_scalar_type(len(parents)))
        yield "num_away", part, np.array([len(roots_below)])
        yield from _save_own(part, clusters)
        for owner, block in self._split(roots_below):
            states = state_rows(clusters, np.arange(block.start, block.stop))
            yield "trees", owner, np.column_stack([roots_below[block], states])

    def _settle(self, part: int) -> Letters:
        """Merge the trees that other parts have sent into their clusters, and reply with the results."""
        clusters = self.load(part)
        # Read the letters twice instead of holding them: the first parts may have the roots for all other
        # parts.
        for _, rows in self._mail[-1].read("trees", part):
            labels = clusters.labels[rows[:, 0] - self._bounds[part]]
            merge(labels, np.ascontiguousarray(rows[:, 1:]), clusters.best, clusters.state, clusters.earlier)
        for sender, rows in self._mail[-1].read("trees", part):
            labels = clusters.labels[rows[:, 0] - self._bounds[part]]
            yield "replies", sender, state_rows(clusters, labels.astype(np.int64) - 1)
        yield from _save_own(part, clusters)

    def _load_parents(self, part: int) -> Parents:
        """Rebuild a part's array of parents from the changes that earlier stages have saved."""
        parents = np.arange(*self.find_bounds(part), dtype=self._dtype)
        for rows in self._read_all("parents", part):
            parents[rows[:, 0]] = rows[:, 1]
        return parents

    def _save_parents(self, part: int, parents: Parents, changed: Array) -> Letters:
        for block in _cut(0, len(changed)):
            offsets = changed[block]
            yield "parents", part, np.column_stack([offsets.astype(self._dtype), parents[offsets]])

    def _read_all(self, topic: str, part: int) -> Iterator[Array]:
        """Yield a part's rows of a topic from all stages so far."""
        return (rows for mail in self._mail for _, rows in mail.read(topic, part))

    def _split(self, documents: Ids) -> Iterator[tuple[int, slice]]:
        """Split sorted documents by part, and yield each part with the slices of its documents."""
        edges = np.searchsorted(documents, self._bounds).tolist()
        for owner, (start, end) in enumerate(itertools.pairwise(edges)):
            yield from ((owner, block) for block in _cut(start, end))


def _save_own(part: int, clusters: Clusters) -> Letters:
    """Yield the messages with which a part saves the state of the clusters whose roots it holds."""
    for block in _cut(clusters.num_away, len(clusters.earlier)):
        yield "own", part, state_rows(clusters, np.arange(block.start, block.stop))


def _cut(start: int, end: int) -> Iterator[slice]:
    return (slice(first, min(first + _BLOCK_ROWS, end)) for first in range(start, end, _BLOCK_ROWS))
