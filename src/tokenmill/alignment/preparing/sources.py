"""Mix several sources of rows by weight: a source of n rows with weight w gives int(n * w) rows.

This implements the option ``source_weights`` of ``alignment.prepare``. Every row is taken int(w) times. For
the fractional part of w, the rows with the lowest hashes of their file locations are taken once more. The
choice therefore depends neither on the sharding nor on removed rows, and a larger weight only adds rows.
"""

import contextlib
import hashlib
import itertools
from collections.abc import Iterator, Mapping, Sequence

import numpy as np

from tokenmill.alignment.heldout.files import RowFiles
from tokenmill.alignment.heldout.fingerprints import Array
from tokenmill.alignment.heldout.survey import MAX_PARTS, gather
from tokenmill.alignment.preparing.config import PrepareConfig
from tokenmill.config.values import unknown
from tokenmill.data.chat_rows import read_chat_rows
from tokenmill.data.dedup.clusters.stages import Letters, SharedStages, StageMail
from tokenmill.data.formats.account import Account
from tokenmill.data.source_names import find_listed_sources, name_listed_sources
from tokenmill.errors import ConfigError, FormatError, InputError
from tokenmill.run_folder.jobs.job import Piece, Shard, Task
from tokenmill.run_folder.jobs.sources import Source
from tokenmill.run_folder.ledger import input_files, open_job_folder
from tokenmill.run_folder.listing.split_names import find_untrained
from tokenmill.run_folder.source_names import list_entries, name_top
from tokenmill.storage import paths
from tokenmill.tokens.chat.row_formats import Row
from tokenmill.tokens.shuffling import key_of

_Weights = Mapping[str, float] | Sequence[float]


def plan_sources(
    weights: _Weights, rows: Source, where: str, *, all_splits: bool
) -> dict[str, tuple[float, list[str]]]:
    """Return the weight and the file URLs of each source.

    Raises:
        ConfigError: the weights do not match the sources.
    """
    files = {file.url: file.name for file in input_files(rows, "rows")}
    is_listed = _is_listed(weights, rows, where)
    sources = name_listed_sources(rows, "rows", where) if is_listed else _name_tops(files)
    trained = _list_trained(files, all_splits=all_splits)
    return {
        name: (weight, [url for url in trained if sources.get(url) == name])
        for name, weight in _name_weights(weights, sources, trained, where).items()
    }


def describe_left_out(weights: Mapping[str, float], num_rows: Mapping[str, int]) -> list[str]:
    """Return a warning for each counted source whose weight gives less than one row."""
    return [
        f"the source {name} is left out, since int({count:,} rows x {weights[name]:g}) is 0; "
        "add rows to it, or raise its weight in source_weights"
        for name, count in num_rows.items()
        if count * weights[name] < 1
    ]


def _is_listed(weights: _Weights, rows: Source, where: str) -> bool:
    """Return whether each entry of the input's list is a source, as opposed to each item in one folder."""
    num_entries = len(list_entries(rows))
    if isinstance(weights, Mapping):
        return num_entries > 1
    # A list of weights cannot be matched to a mix of paths and job results, whose order is not kept.
    if len(weights) != num_entries or (rows.results and num_entries > 1):
        raise ConfigError(
            "a list of source weights needs one distinct path in the input rows for each weight",
            where=where,
            expected=f"{len(weights)} paths",
            got=f"{num_entries - len(rows.results)} paths and {len(rows.results)} results of jobs",
            fix=f"name the sources: --set '{where}={{NAME: 0.5}}'",
        )
    return True


def _name_tops(files: Mapping[str, str]) -> dict[str, str]:
    """Return the source of each file, by URL, when the sources are the top entries of one folder."""
    return {url: name_top(name) for url, name in files.items() if not paths.is_description(name)}


def _list_trained(files: Mapping[str, str], *, all_splits: bool) -> list[str]:
    untrained = set() if all_splits else find_untrained(list(files.values()))
    return [url for url, name in files.items() if not (name in untrained or paths.is_description(name))]


def _name_weights(
    weights: _Weights, sources: Mapping[str, str], trained_urls: Sequence[str], where: str
) -> dict[str, float]:
    """Return the weight of each source that has files to train on."""
    trained = set(map(sources.get, trained_urls))
    names = list(dict.fromkeys(sources.values()))
    if not isinstance(weights, Mapping):
        weights = dict(zip(names, weights, strict=True))
    for name, weight in weights.items():
        if name not in names:
            raise unknown("source", name, names, where)
        if weight and name not in trained:
            raise ConfigError(
                "a source with a weight has only a test or validation split, which is not trained on",
                where=where,
                got=name,
                fix="set its weight to 0, or --set jobs.JOB.config.all_splits=true",
            )
    return {name: weights.get(name, 1.0) for name in names if name in trained}


class WeightedSources:
    """Reads a job's rows according to the weights of their sources.

    A fractional weight needs the source's total number of rows, which all shards count together.

    Attributes:
        weights: the weight of each source that is trained on, by name.
        public_weights: the same weights, by names that a model card may show.
        num_rows: the number of rows of each source with a fractional weight, by name.
    """

    def __init__(self, config: PrepareConfig, task: Task, files: RowFiles) -> None:
        self._config = config
        self._task = task
        self._files = files
        folder = open_job_folder(task)
        where = f"jobs.{task.job.name}.config.source_weights"
        weights = config.source_weights or {}
        planned = folder.planned_files("rows")
        if _is_listed(weights, folder.sources["rows"], where):
            self._sources = find_listed_sources(folder, "rows")
            public = find_listed_sources(folder, "rows", is_public=True)
        else:
            self._sources = public = _name_tops(planned)
        trained = _list_trained(planned, all_splits=config.all_splits)
        self.weights = _name_weights(weights, self._sources, trained, where)
        self.public_weights = {
            public[url]: self.weights[name] for url, name in self._sources.items() if name in self.weights
        }
        self._sampled = [name for name, weight in self.weights.items() if weight % 1]
        limits, self.num_rows = self._count_and_choose() if self._sampled else ([], {})
        self._limits = dict(zip(self._sampled, limits, strict=True))
        if task.shard.index == 0:
            task.warn(*describe_left_out(self.weights, self.num_rows))

    def read(self, pieces: Sequence[Piece], account: Account) -> Iterator[tuple[str, Row, str, int]]:
        """Yield each row's location, its columns, its source and its number of copies, which may be 0."""
        config = self._config
        for source, source_pieces in itertools.groupby(pieces, self._find_source):
            num_copies = int(self.weights.get(source, 1))
            rows = read_chat_rows(
                list(source_pieces), config.reader, config.columns, account, config.only_columns
            )
            for location, row in rows:
                self._task.signs += 1  # a sign of progress, so that the task does not count as hung
                is_chosen = key_of(location) < self._limits.get(source, 0)
                yield location, row, source, num_copies + 1 if is_chosen else num_copies

    def _find_source(self, piece: Piece) -> str:
        if piece.url not in self._sources and not paths.is_description(piece.name):
            raise InputError(
                "a file is no longer in any of the weighted sources",
                where=f"job {self._task.job.name}, input rows",
                got=piece.url,
                fix="restore the input files, or choose another --run-dir",
            )
        return self._sources.get(piece.url, piece.name)

    def _count_and_choose(self) -> tuple[list[int], dict[str, int]]:
        """Return the hash limit and the number of rows of each source with a fractional weight.

        Rows whose hash is below the limit get an extra copy.
        """
        task = self._task
        folder = open_job_folder(task)
        num_parts = min(task.num_shards, MAX_PARTS)
        key = hashlib.sha256(f"sources {folder.plan_inputs}".encode()).hexdigest()
        hashes = SharedStages(task, num_parts, key[:16]).run(
            "counting the rows of the sources", lambda part: self._send_hashes(folder.plan()[part::num_parts])
        )
        limits = SharedStages(task, 1, key[16:32]).run("choosing rows", lambda _: self._send_limits(hashes))
        sizes = gather(limits, "sizes", 1).ravel().tolist()  # empty if the stage has stored only limits
        return gather(limits, "limits", 1).ravel().tolist(), dict(zip(self._sampled, sizes, strict=False))

    def _send_hashes(self, shards: Sequence[Shard]) -> Letters:
        for shard in shards:
            for source, source_pieces in itertools.groupby(
                self._files.list_training(shard), self._find_source
            ):
                if source in self._sampled:
                    yield (
                        source,
                        0,
                        np.fromiter(self._hash_rows(list(source_pieces)), np.uint64).reshape(-1, 1),
                    )

    def _hash_rows(self, pieces: Sequence[Piece]) -> Iterator[int]:
        with contextlib.suppress(FormatError, InputError):  # the shard's own task fails for a bad file
            for location, _ in read_chat_rows(pieces, self._config.reader, self._config.columns, Account()):
                self._task.signs += 1
                yield key_of(location)

    def _send_limits(self, hashes: StageMail) -> Letters:
        limits = [_find_limit(gather(hashes, name, 1).ravel(), self.weights[name]) for name in self._sampled]
        yield "limits", 0, np.array(limits, np.uint64).reshape(-1, 1)
        yield "sizes", 0, np.array([[hashes.count(name, 0)] for name in self._sampled], np.uint64)


def _find_limit(hashes: Array, weight: float) -> int:
    """Return the hash limit that selects the share of rows given by the weight's fractional part.

    The rows whose hash is below the limit are selected.
    """
    count = int(len(hashes) * weight) - len(hashes) * int(weight)
    return int(np.partition(hashes, count)[count]) if count < len(hashes) else 2**64 - 1
