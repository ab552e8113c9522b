"""The sharded job that searches training data for the items of an evaluation.

The files of ``listing`` are laid end to end, and each shard takes an equal share of their tokens. A document
belongs to the shard that has its first token, and a file of examples is not split. A document is decoded
once, however many stages have read it. It is searched whole if a stage has read any of its tokens.
"""

import contextlib
import functools
import itertools
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import asdict, replace
from typing import Any

import numpy as np
from numpy.typing import ArrayLike

from tokenmill import storage
from tokenmill.alignment.examples import Example, read_file
from tokenmill.api.training_search.examples import decode_example, find_rows
from tokenmill.api.training_search.listing import describe_failure, describe_removal
from tokenmill.api.training_summary.samples import SourceReading, count_by_document
from tokenmill.api.training_summary.steps import find_shard_opener, split_removed
from tokenmill.data.contamination.index import read_index
from tokenmill.data.contamination.search import find_items
from tokenmill.data.removal_rules.record import ShardCut
from tokenmill.data.text_index import TextShard
from tokenmill.errors import FormatError, InputError
from tokenmill.evaluation.clean.records import (
    DataGap,
    SeenItem,
    ShardMatches,
    TrainingDataConfig,
    dump_versioned,
    read_versioned,
)
from tokenmill.inference.resolving import tokenizer_of
from tokenmill.run_folder.history import TrainingHistory
from tokenmill.run_folder.jobs.job import Task
from tokenmill.run_folder.jobs.ports import Ports, ports, role
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.tokens.provenance import DocumentOrigin, OriginFinder
from tokenmill.tokens.shards import TokenShard, TokenSource, list_origin_tables
from tokenmill.training.samples.decoding import find_tokenizer
from tokenmill.training.samples.former import UncutShard
from tokenmill.training.streams import ShardWindows

_BLOCK_TOKENS = 1 << 20
"""The most tokens that are read or decoded at once. A longer document is searched in overlapping parts."""
_OVERLAP_TOKENS = 1 << 14
_Decode = Callable[[ArrayLike], str]
_ListedFile = Mapping[str, Any]


@role("analysis")
@ports(lambda _: Ports(needs=("index", "files"), gives=("matches",), contents={"matches": "text"}))
def run(config: TrainingDataConfig, task: Task) -> None:
    """Search a share of the documents and examples that models were trained on for the indexed items."""
    listing = read_versioned(task.inputs("files")[0].url)
    search = _Search(config, task, [SourceReading(*reading) for reading in listing["readings"]])
    if task.shard.index == 0:
        search.gaps += [DataGap(**gap) for gap in listing["gaps"]]
    share = find_share([file["num_tokens"] for file in listing["files"]], task.shard.index, task.num_shards)
    for file_index, tokens in share.items():
        search.search_file(file_index, listing["files"][file_index], tokens)
    matches = ShardMatches(
        seen=sorted(search.seen.values()),
        gaps=list(dict.fromkeys(search.gaps)),
        searched_stages=sorted(search.searched_stages),
    )
    with task.output(f"matches/{task.shard_name}.json") as file:
        file.write(dump_versioned(asdict(matches)))


def find_share(sizes: Sequence[int], shard: int, num_shards: int) -> dict[int, range]:
    """Return the tokens that a shard takes of each file, by the file's index. Other files are left out."""
    start = sum(sizes) * shard // num_shards
    end = sum(sizes) * (shard + 1) // num_shards
    offsets = itertools.accumulate(sizes, initial=0)
    ranges = (
        range(max(0, start - offset), min(size, end - offset))
        for size, offset in zip(sizes, offsets, strict=False)
    )
    return {index: tokens for index, tokens in enumerate(ranges) if tokens}


class _Search:
    """Searches files, and keeps the best match of each item in each stage."""

    def __init__(self, config: TrainingDataConfig, task: Task, readings: Sequence[SourceReading]) -> None:
        self.seen: dict[tuple[int, int], SeenItem] = {}  # by stage and item
        self.gaps: list[DataGap] = []
        self.searched_stages: set[int] = set()
        self._stages = config.stages
        self._task = task
        self._readings = readings
        self._index = read_index(task.inputs("index")[0].url)
        self._find_opener = functools.cache(find_shard_opener)
        self._load_decoder = functools.cache(_load_decoder)

    def search_file(self, file_index: int, file: _ListedFile, tokens: range) -> None:
        """Search the documents that start among a file's ``tokens``. A file that cannot be read is a gap."""
        stages = {stage for stage, *_ in file["readings"]}
        try:
            if "source" in file:
                self._search_shard(file_index, file, tokens)
            elif tokens.start == 0:
                self._search_examples(file_index, file)
            else:
                return
        except (InputError, FormatError) as error:
            for stage in sorted(stages):
                data = f"training data of {self._stages[stage].name}"
                self.gaps.append(describe_failure(stage, data, [file["url"]], error))
        else:
            self.searched_stages |= stages

    def _match(self, text: str, stages: Sequence[int], position: tuple[int, int], url: str) -> set[int]:
        """Record the items in a text that ``stages`` have read. Return those that it matches best so far."""
        self._task.counters.add("documents")
        best_items = set()
        for match in find_items(self._index, text):
            item = self._index.items[match.item]
            for stage in stages:
                seen = SeenItem(
                    task=item.task,
                    id=item.id,
                    stage=stage,
                    distance=1 - float(match.score),
                    position=position,
                    document=f"number {position[1]}",
                    file=url,
                    job=self._stages[stage].name,
                )
                known = self.seen.get((stage, match.item))
                if known is None or seen < known:
                    self.seen[stage, match.item] = seen
                    best_items.add(match.item)
        return best_items

    def _list_matched(self, file_index: int) -> set[int]:
        """Return the numbers of a file's documents that are the best match of an item."""
        return {seen.position[1] for seen in self.seen.values() if seen.position[0] == file_index}

    def _name_documents(self, file_index: int, names: Mapping[int, tuple[str, str]]) -> None:
        """Replace the numbers of a file's documents with their ids and their original files."""
        for key, seen in self.seen.items():
            if seen.position[0] == file_index and seen.position[1] in names:
                document, file_name = names[seen.position[1]]
                self.seen[key] = replace(seen, document=document, file=file_name)

    def _search_shard(self, file_index: int, file: _ListedFile, tokens: range) -> None:
        url = file["url"]
        shard = TokenShard(url) if url.endswith(".tokens") else self._find_opener(*file["source"])(url)
        decode = self._load_decoder(file["source"][0], shard.tokenizer_sha256)
        ends = shard.ends.astype(np.int64)
        starts = np.concatenate([np.zeros(1, np.int64), ends[:-1]])
        first, last = np.searchsorted(starts, [tokens.start, tokens.stop]).tolist()

        # Which stages have read each of the documents [first, last).
        stages = np.array([stage for stage, _, _ in file["readings"]])
        was_read = np.zeros((last - first, len(stages)), bool)
        for column, numbers in enumerate(self._list_read_documents(shard, file)):
            was_read[numbers[(first <= numbers) & (numbers < last)] - first, column] = True

        read = _BlockReader(shard).read if not storage.is_local(url) else shard.read
        for number in (first + np.flatnonzero(was_read.any(axis=1))).tolist():
            readers = stages[was_read[number - first]].tolist()
            document_start = int(starts[number])
            document_end = int(ends[number])
            for start in range(document_start, document_end, _BLOCK_TOKENS - _OVERLAP_TOKENS):
                ids = read(start, min(start + _BLOCK_TOKENS, document_end))
                self._match(decode(ids), readers, (file_index, number), url)

        origins = _find_origins(shard, sorted(self._list_matched(file_index)))
        names = {number: (found.id, found.url or found.source) for number, found in origins if found.id}
        self._name_documents(file_index, names)

    def _list_read_documents(self, shard: TokenSource, file: _ListedFile) -> Iterator[Any]:
        """Yield the numbers of the documents that each reading of a shard has taken tokens from."""
        cuts = [ShardCut(**cut) for cut in file["cuts"]]
        shard_as_read = functools.reduce(UncutShard, reversed(cuts), shard)
        ends_as_read = shard_as_read.ends.astype(np.int64)
        for stage, reading_index, windows in file["readings"]:
            spans = self._readings[reading_index].find_spans(shard_as_read, ShardWindows(*windows))
            rows = count_by_document([spans], ends_as_read)
            for cut in cuts:
                rows, removed_rows = split_removed(rows, cut)
                if len(removed_rows):
                    self.gaps.append(describe_removal(stage, self._stages[stage].name))
            yield rows[:, 0]

    def _search_examples(self, file_index: int, file: _ListedFile) -> None:
        header, lines = read_file(file["url"])
        decode = self._load_decoder(file["job"], header["tokenizer_sha256"])
        was_read = [
            (stage, np.unpackbits(np.frombuffer(bytes.fromhex(bits), np.uint8)))
            for stage, bits in file["readings"]
        ]
        texts: dict[int, dict[int, str]] = {}  # by item, and by the number of an example that holds it
        for number, line in enumerate(lines):
            if readers := [stage for stage, is_read in was_read if is_read[number]]:
                text = decode_example(Example.parse(line), header["kind"], decode)
                for item in self._match(text, readers, (file_index, number), file["url"]):
                    texts.setdefault(item, {})[number] = text
        if texts:
            self._name_documents(
                file_index, find_rows(file["url"], JobFolder(file["job"]), self._index, texts)
            )


class _BlockReader:
    """Reads a remote shard front to back in large blocks, since a request for each document would be slow."""

    def __init__(self, shard: TokenSource) -> None:
        self._shard = shard
        self._start = 0
        self._ids: Any = ()

    def read(self, start: int, end: int) -> Any:
        """Return the token ids [start, end), which are at most one block."""
        if start < self._start or end > self._start + len(self._ids):
            self._start = start
            self._ids = self._shard.read(start, min(start + _BLOCK_TOKENS, self._shard.num_tokens))
        return self._ids[start - self._start : end - self._start]


def _find_origins(shard: TokenSource, numbers: Sequence[int]) -> Iterator[tuple[int, DocumentOrigin]]:
    """Yield each number with the origin of that document, if the shard records origins."""
    if isinstance(shard, TextShard):
        yield from ((number, shard.read_origin(number)) for number in numbers)
    elif isinstance(shard, TokenShard) and shard.has_provenance:
        finder = OriginFinder(list_origin_tables([shard]))
        yield from ((number, finder.find(shard.origin_tables, number)) for number in numbers)


def _load_decoder(job_url: str, sha256: str) -> _Decode:
    """Return a function that decodes the token ids of a training job's data.

    Raises:
        InputError: the tokenizer is gone.
    """
    folder = JobFolder(job_url)
    tokenizer = find_tokenizer(folder, sha256)
    if tokenizer is None:  # the job's checkpoints may have a copy
        for saved in TrainingHistory(folder).models[-1:]:
            with contextlib.suppress(InputError):
                tokenizer = tokenizer_of(saved.url, job_url)
    if tokenizer is None or tokenizer.sha256 != sha256:
        raise InputError("its tokenizer is gone", where=job_url)
    is_special = np.zeros(tokenizer.vocab_size + 1, bool)  # the last entry is for all larger ids
    is_special[[token_id for token_id, token in tokenizer.added_tokens().items() if token.special]] = True
    decode_ids = tokenizer.decode

    def decode(ids: ArrayLike) -> str:
        # A special token, such as the end of a turn, becomes a line break. It must not join two words.
        array = np.asarray(ids)
        borders = [-1, *np.flatnonzero(is_special.take(array, mode="clip")).tolist(), len(array)]
        parts = (array[start + 1 : end] for start, end in itertools.pairwise(borders) if start + 1 < end)
        return "\n".join(decode_ids(part.tolist()) for part in parts)

    return decode
