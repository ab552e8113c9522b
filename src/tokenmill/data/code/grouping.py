"""The two jobs that join the filtered source files of each repository into one document.

After reading and deduplication, a repository's files may be spread over many shards. A distributed sort
brings them together:

    run_sort   sharded by input   sorts a shard's files by a hash of their repository
    run_join   fixed shard count  shard i reads the i-th range of hashes from every sorted file, and joins

The sorted files are ordinary documents files. A range is found by searching the hashes and not through an
index, so it is still found after ``tokenmill remove`` has rewritten a file.
"""

import hashlib
import itertools
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import BinaryIO

import orjson

from tokenmill.config.values import check_range
from tokenmill.data.code.parts import join_files, repository_of
from tokenmill.data.document import Document, Frame, read_frames, read_lines, to_line
from tokenmill.data.document_sources import take_source
from tokenmill.data.filters.code_origin import path_of
from tokenmill.data.readers import ReaderConfig, open_piece, read_documents
from tokenmill.data.source_files.spool import Spool, temporary_file
from tokenmill.data.task_reading import account_of, report_reading
from tokenmill.data.writers import PortWriter, WriterConfig
from tokenmill.errors import ConfigError, FormatError
from tokenmill.run_folder.jobs.job import Piece, Task
from tokenmill.run_folder.jobs.ports import Ports, ports, role
from tokenmill.run_folder.jobs.workload import Workload, workload

_NUM_HASHES = 1 << 64
_SORTED = "sorted"


@dataclass(frozen=True, kw_only=True)
class SortFilesConfig:
    """Options of sorting source files by repository."""

    reader: ReaderConfig = field(default_factory=ReaderConfig)
    """Reader options; its ``input`` is not used."""


@dataclass(frozen=True, kw_only=True)
class JoinFilesConfig:
    """Options of joining the files of each repository."""

    max_characters: int = 200_000
    """Maximum length of one document, after which a repository continues in the next document.

    A file is never cut.
    """
    writer: WriterConfig = field(default_factory=WriterConfig)
    """Output port and format."""

    def __post_init__(self) -> None:
        check_range(self, "max_characters", at_least=1)


def _declare_workload(over: str, port: str) -> Workload:
    """Return the workload of either job.

    Both get few, large shards, because every shard of the join reads some frames of every sorted file.
    """
    return Workload(
        over=over,
        seconds_per_gb=100,
        max_shard_bytes=1_000_000_000,
        max_shards=2000,
        memory_per_byte=0.5,
        outputs={port: 1},
        scratch_per_byte=5.0,  # the spool holds the shard without compression
    )


@role("documents")
@ports(lambda _: Ports(needs=("documents",), gives=("documents",)))
@workload(lambda _: _declare_workload("documents", "documents"))
def run_sort(config: SortFilesConfig, task: Task) -> None:
    """Sort the source files of a shard by repository and path."""
    account = account_of(task, progress="count")
    with PortWriter(task, "documents") as writer:
        for document in _sort(read_documents(task.inputs("documents"), config.reader, account)):
            writer.write(document)
        report_reading(task, account)


@role("documents")
@ports(lambda config: Ports(needs=(_SORTED,), gives=(config.writer.port,)))
@workload(lambda config: _declare_workload(_SORTED, config.writer.port))
def run_join(config: JoinFilesConfig, task: Task) -> None:
    """Join the files of each repository in the shard's range of hashes into one or more documents.

    The job has a fixed number of shards (``mode: count``).

    Raises:
        ConfigError: the sharding splits the input among several shards.
        FormatError: the input is not the output of ``run_sort``.
    """
    # If the input were split among the shards, each would miss the repository files held by the others.
    if task.job.sharding.mode == "pieces" and task.num_shards > 1:
        fix = f"--set jobs.{task.job.name}.sharding.mode=count"
        raise ConfigError(
            "every shard needs all sorted files, but the sharding splits them among the shards",
            where=f"job {task.job.name}",
            fix=fix,
        )
    low = _NUM_HASHES * task.shard.index // task.num_shards
    high = _NUM_HASHES * (task.shard.index + 1) // task.num_shards
    files = _sort(document for piece in task.inputs(_SORTED) for document in _read_range(piece, low, high))
    with PortWriter(task, config.writer.port, config.writer) as writer:
        for _, repository_files in itertools.groupby(files, _group_key):
            task.counters.add("repositories", 1)
            for number, part in enumerate(_cut(repository_files, config.max_characters)):
                writer.write(join_files(part, number))
                task.counters.add("files", len(part))
                task.counters.add("parts", 1)


def _parse_line(line: bytes) -> Document:
    document = Document(**orjson.loads(line))
    take_source(document)
    return document


def _group_key(document: Document) -> str:
    """Return the key by which files are grouped. A file without a repository is a group of its own."""
    return f"{repository_of(document) or document.id}\n{document.url}"


def _hash_group(document: Document) -> int:
    return int.from_bytes(hashlib.blake2b(_group_key(document).encode(), digest_size=8).digest())


def _sort(documents: Iterable[Document]) -> Iterator[Document]:
    """Yield the documents sorted by repository hash and path, spooling them to a temporary file."""
    with temporary_file() as file:
        spool: Spool[tuple[int, str, str, int]] = Spool(file)
        for number, document in enumerate(documents):
            sort_key = (_hash_group(document), _group_key(document), path_of(document, "path"), number)
            spool.add(sort_key, to_line(document))
        for key in spool.sorted_keys():
            yield _parse_line(spool.read(key))


def _cut(files: Iterable[Document], max_characters: int) -> Iterator[list[Document]]:
    """Split a repository's files into lists of at most ``max_characters``.

    A file is never cut, so a longer file forms a list of its own.
    """
    part: list[Document] = []
    size = 0
    for file in files:
        if part and size + len(file.text) > max_characters:
            yield part
            part = []
            size = 0
        part.append(file)
        size += len(file.text)
    yield part


def _read_range(piece: Piece, low: int, high: int) -> Iterator[Document]:
    """Yield the documents of a sorted file whose hashes are in [low, high)."""
    with open_piece(piece) as (file, _):
        frames = read_frames(file)
        if frames is None:
            raise _unsorted(piece)
        previous_hash = 0
        remaining_frames = frames[_find_frame(file, frames, low) :]
        for document in itertools.chain.from_iterable(_read_frame(file, frame) for frame in remaining_frames):
            group_hash = _hash_group(document)
            if group_hash < previous_hash:
                raise _unsorted(piece)
            if group_hash >= high:
                return
            previous_hash = group_hash
            if group_hash >= low:
                yield document


def _find_frame(file: BinaryIO, frames: Sequence[Frame], low: int) -> int:
    """Return the index of the last frame whose first hash is below ``low``, or 0 if there is none.

    Hashes are uniformly distributed, so an interpolation search takes only a few reads. Every second step
    bisects instead, which bounds the search when one repository fills many frames.
    """
    first = 0
    end = len(frames)
    first_hash = 0
    end_hash = _NUM_HASHES
    is_halving = False
    while low and end - first > 1:
        if is_halving:
            step = (end - first) // 2
        else:
            step = (end - first) * (low - first_hash) // (end_hash - first_hash)
        middle = first + min(max(step, 1), end - first - 1)
        document = next(_read_frame(file, frames[middle]), None)
        # A removal may have emptied the frame. The search then continues before it, which misses nothing.
        middle_hash = end_hash if document is None else _hash_group(document)
        if middle_hash < low:
            first = middle
            first_hash = middle_hash
        else:
            end = middle
            end_hash = middle_hash
        is_halving = not is_halving
    return first


def _read_frame(file: BinaryIO, frame: Frame) -> Iterator[Document]:
    return (_parse_line(line) for _, line in read_lines(file, frame) if not line.isspace())


def _unsorted(piece: Piece) -> FormatError:
    return FormatError(
        "the files are not sorted by repository",
        where=piece.url,
        expected="the documents of tokenmill.data.code.grouping.run_sort",
        fix="connect the documents of the run_sort job to this job's input `sorted`",
    )
