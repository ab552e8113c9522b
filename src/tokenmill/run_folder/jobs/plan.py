"""The plan of a job: its shards, a pure function of the job and its input files' names and sizes.

The files of an input are concatenated into one stream of bytes, which is cut into equal parts. A part is a
list of pieces, and a piece means *the records that begin in its byte range*. So the planner may cut at any
byte, and only needs to know whether a format's reader can start in the middle of a file. Cuts that fall near
a file boundary are moved onto it.

The ledger stores the plan as ``plan.jsonl``. The file has a header, then one line per shard with the pieces
of those inputs that the shard does not get whole. Lines are parsed on access, since a task needs only a few
of perhaps a hundred thousand.
"""

import bisect
import itertools
import json
import os
import random
from collections.abc import Mapping, Sequence, Set
from typing import Any, overload

from tokenmill import storage
from tokenmill.errors import InputError, StorageError
from tokenmill.run_folder.files.paths import parse_job_path, split_job_url
from tokenmill.run_folder.files.places import Relocator
from tokenmill.run_folder.jobs.job import Job, Piece, Shard
from tokenmill.run_folder.jobs.sizes import expected_shards, measured_input, target_bytes, with_other_inputs
from tokenmill.run_folder.listing.file_formats import is_splittable
from tokenmill.run_folder.listing.input_files import InputFile

_SNAP_SHARE = 0.1
"""A cut within this share of a shard's size from a file boundary is moved onto the boundary."""
# A sample reads 64 evenly spread windows of the input, and distributes them over 16 shards.
_SAMPLE_PARTS = 16
_SAMPLE_WINDOWS = 64


def reads_wiki_dumps(config: Mapping[str, Any]) -> bool:
    """Return whether a job reads XML files as MediaWiki dumps, which can be split into pieces.

    Other jobs need XML files whole.
    """
    reader = config.get("reader")
    return isinstance(reader, Mapping) and reader.get("format", "auto") in ("auto", "mediawiki")


def make_plan(job: Job, inputs: Mapping[str, Sequence[InputFile]]) -> list[Shard]:
    """Return the shards of a job, given the files of each input in order of their logical names.

    Raises:
        InputError: an input has no files.
    """
    for name, files in inputs.items():
        if not files:
            raise InputError(
                "an input has no files",
                where=f"job {job.name}, input {name}",
                expected="at least one file",
                fix="check the path, or the output port of the job that should have written it",
            )
    # By default, a shard gets each input whole, or the whole sample of a sampled input.
    shared_inputs = _whole(inputs)
    for name in job.sharding.sample.keys() & inputs.keys():
        sampled = sample(inputs[name], job.sharding.sample[name], split_dumps=reads_wiki_dumps(job.config))
        pieces = itertools.chain(*sampled)
        shared_inputs[name] = tuple(sorted(pieces, key=lambda piece: (piece.file_index, piece.start)))

    folder_input = job.sharding.each
    if folder_input:
        _check_input(job, "each", folder_input, inputs)
    folders = _by_folder(shared_inputs[folder_input]) if folder_input and job.layout == "array" else [()]
    parts = _parts(job, inputs)

    # There is one shard for each pair of a folder of `sharding.each` and a part of the cut input.
    shards = []
    for index, (folder_pieces, part) in enumerate(itertools.product(folders, parts)):
        shard_inputs = shared_inputs | part
        if folder_pieces:
            shard_inputs[folder_input] = folder_pieces
        shards.append(Shard(index=index, inputs=shard_inputs))
    return shards


def count_shards(job: Job, inputs: Mapping[str, Sequence[InputFile]]) -> int:
    """Return a job's number of shards, given only the inputs that the number depends on.

    Raises ``InputError`` as ``make_plan`` does.
    """
    num_folders = 1
    if job.layout == "array":
        folders = {file.name.rpartition("/")[0] for file in inputs.get(job.sharding.each, ())}
        num_folders = max(1, len(folders))
    return num_folders * len(_parts(job, inputs))


def _parts(job: Job, inputs: Mapping[str, Sequence[InputFile]]) -> list[dict[str, tuple[Piece, ...]]]:
    """Divide a job's work into parts, each of which becomes a shard.

    A part maps the name of the input that is cut to its pieces. If no input is cut, each part is an empty
    dict.
    """
    sharding = job.sharding
    cuttable_inputs = [name for name in inputs if name != sharding.each]
    input_bytes = {name: sum(file.num_bytes for file in files) for name, files in inputs.items()}
    if sharding.mode == "count":
        job = with_other_inputs(job, input_bytes)
        return [{}] * expected_shards(job, input_bytes.get(measured_input(job), 0))
    if sharding.mode == "whole":
        return [{}] * expected_shards(job, input_bytes.get(measured_input(job), 0))
    if job.layout == "gang" or not (cuttable_inputs or sharding.over):
        return [{}]

    # In mode "pieces", one input is cut by size.
    cut_input = sharding.over or cuttable_inputs[0]
    _check_input(job, "over", cut_input, inputs)
    split_dumps = reads_wiki_dumps(job.config)
    if cut_input in sharding.sample:
        parts = sample(inputs[cut_input], sharding.sample[cut_input], split_dumps=split_dumps)
    else:
        shard_bytes = target_bytes(job, input_bytes[cut_input])
        parts = cut(inputs[cut_input], shard_bytes, split_files=sharding.split_files, split_dumps=split_dumps)
    return [{cut_input: part} for part in parts]


def _check_input(job: Job, field: str, name: str, inputs: Mapping[str, Sequence[InputFile]]) -> None:
    """Raise ``InputError`` if ``name``, the value of ``sharding.FIELD``, is not an input of the job."""
    if name not in inputs:
        raise InputError(
            "sharding names an input that the job does not have",
            where=f"job {job.name}, sharding.{field}",
            expected=" or ".join(inputs),
            got=name,
        )


def _by_folder(pieces: Sequence[Piece]) -> list[tuple[Piece, ...]]:
    """Group pieces by the folder in their logical names."""
    groups: dict[str, list[Piece]] = {}
    for piece in pieces:
        groups.setdefault(piece.name.rpartition("/")[0], []).append(piece)
    return [tuple(group) for group in groups.values()]


def remaining(
    shards: Sequence[Shard], *, done: Set[int], quarantined: Set[int], live: Set[int] = frozenset()
) -> list[Shard]:
    """Return the shards that are neither done, quarantined nor being processed (``live``).

    Resuming a job means running exactly these shards.

    >>> shards = [Shard(index=index, inputs={}) for index in range(5)]
    >>> [shard.index for shard in remaining(shards, done={0, 3}, quarantined={1}, live={4})]
    [2]
    """
    taken = done | quarantined | live
    return [shard for shard in shards if shard.index not in taken]


def cut(
    files: Sequence[InputFile], target_bytes: int, *, split_files: bool, split_dumps: bool = True
) -> list[tuple[Piece, ...]]:
    """Cut a list of files into parts of about ``target_bytes``, as equal as the file boundaries allow."""
    total_bytes = sum(file.num_bytes for file in files)
    num_parts = max(1, -(-total_bytes // max(1, target_bytes)))  # rounded up
    part_bytes = total_bytes / num_parts
    parts: list[list[Piece]] = [[] for _ in range(num_parts)]
    offset = 0  # of the current file, in the concatenation of all files
    for index, file in enumerate(files):
        may_split = split_files and is_splittable(file.name, split_dumps=split_dumps)
        cuts = _cuts_inside(file, offset, part_bytes) if may_split else []
        borders = [0, *cuts, file.num_bytes]
        for start, end in itertools.pairwise(borders):
            middle = offset + (start + end) / 2  # a piece belongs to the part that holds its middle
            part_index = min(num_parts - 1, int(middle / part_bytes)) if part_bytes else 0
            parts[part_index].append(_piece(index, file, start, end))
        offset += file.num_bytes
    return [tuple(part) for part in parts if part]


def sample(files: Sequence[InputFile], share: float, *, split_dumps: bool = True) -> list[tuple[Piece, ...]]:
    """Return parts that together hold a ``share`` of the files' bytes, in evenly spread windows.

    Small and large parts alternate, so that a pilot run can separate the fixed time per shard from the time
    per byte. A file that cannot be cut is taken whole if its middle lies in a window. At least one file is
    taken.

    >>> parts = sample([InputFile(url="a", name="a.jsonl", num_bytes=64_000)], 0.1)
    >>> [len(part) for part in parts[:4]], [(piece.start, piece.end) for piece in parts[2]]
    ([1, 7, 1, 7], [(9450, 9550)])
    """
    # The offset of each file in the concatenation of all files, followed by the total size.
    offsets = [0, *itertools.accumulate(file.num_bytes for file in files)]
    is_jittered = len(files) > 1
    stride_bytes = offsets[-1] / _SAMPLE_WINDOWS
    parts: list[list[Piece]] = [[] for _ in range(_SAMPLE_PARTS)]
    for window in range(_SAMPLE_WINDOWS):
        # The parts form 8 pairs, which take turns at the windows. Of a pair's 8 windows, one goes to its
        # small part and seven go to its large part.
        turn, pair = divmod(window, _SAMPLE_PARTS // 2)
        part_index = 2 * pair if turn == pair else 2 * pair + 1
        # A window covers `share` of its stride, in the middle or at a random position. Without jitter, the
        # windows could miss all duplicates in dumps that have the same order.
        jitter = random.Random(window).random() if is_jittered else 0.5
        position = window + (1 - share) * jitter
        window_start = round(position * stride_bytes)
        window_end = round((position + share) * stride_bytes)
        # Take a piece of each file that overlaps the window.
        first_file = bisect.bisect_right(offsets, window_start) - 1
        for index in range(first_file, bisect.bisect_left(offsets, window_end)):
            file = files[index]
            start = window_start - offsets[index]
            end = window_end - offsets[index]
            if not is_splittable(file.name, split_dumps=split_dumps):
                has_middle = start <= file.num_bytes // 2 < end
                start = 0
                end = file.num_bytes if has_middle else 0
            start = max(0, start)
            end = min(file.num_bytes, end)
            if start < end:
                parts[part_index].append(_piece(index, file, start, end))
    sampled = [tuple(part) for part in parts if part]
    if sampled:
        return sampled
    middle = len(files) // 2
    return [(_piece(middle, files[middle], 0, files[middle].num_bytes),)]


def _cuts_inside(file: InputFile, offset: int, part_bytes: float) -> list[int]:
    """Return the offsets at which to cut a file that starts at ``offset`` in the input's byte stream.

    The stream is cut at the multiples of ``part_bytes``. Cuts close to either end of the file are left out.
    """
    if part_bytes <= 0:
        return []
    first_cut = int(offset / part_bytes) + 1
    last_cut = int((offset + file.num_bytes) / part_bytes)
    cuts = [round(number * part_bytes) - offset for number in range(first_cut, last_cut + 1)]
    margin = _SNAP_SHARE * part_bytes
    return [position for position in cuts if margin < position < file.num_bytes - margin]


def _piece(index: int, file: InputFile, start: int, end: int) -> Piece:
    return Piece(
        url=file.url,
        name=file.name,
        file_index=index,
        start=start,
        end=end,
        num_bytes=file.num_bytes,
        version=file.version,
        columns=file.columns,
        source_name=file.source_name,
    )


def make_whole_pieces(files: Sequence[InputFile]) -> tuple[Piece, ...]:
    """Return one piece for each file of an input, from its first byte to its last."""
    return tuple(_piece(index, file, 0, file.num_bytes) for index, file in enumerate(files))


def _whole(inputs: Mapping[str, Sequence[InputFile]]) -> dict[str, tuple[Piece, ...]]:
    """Return the files of each input as pieces that cover them whole, by input name."""
    return {name: make_whole_pieces(files) for name, files in inputs.items()}


class Plan(Sequence[Shard]):
    """The shards of a job as a lazily parsed sequence, in order of their indices.

    Args:
        header: the parsed first line of ``plan.jsonl``.
        rows: the other lines, one per shard.
    """

    def __init__(self, header: Mapping[str, Any], rows: Sequence[bytes]) -> None:
        self._rows = rows
        self._files: Mapping[str, Sequence[Sequence[Any]]] = header["files"]
        self._versions: Mapping[str, Sequence[str]] = header.get("versions", {})
        self._columns: Mapping[str, Sequence[str]] = header.get("columns", {})
        self._source_names: Mapping[str, Sequence[str]] = header.get("source_names", {})
        self._whole: dict[str, tuple[Piece, ...]] = {}

    def __len__(self) -> int:
        return len(self._rows)

    @overload
    def __getitem__(self, index: int) -> Shard: ...

    @overload
    def __getitem__(self, index: slice) -> list[Shard]: ...

    def __getitem__(self, index: int | slice) -> Shard | list[Shard]:
        if isinstance(index, slice):
            return [self._shard(row) for row in self._rows[index]]
        return self._shard(self._rows[index])

    def list_files(self, name: str) -> tuple[Piece, ...]:
        """Return all files of an input, each as one piece."""
        return self._pieces(name, None)

    def _shard(self, row: bytes) -> Shard:
        value = _parse(row, "plan.jsonl")
        pieces = {name: self._pieces(name, value["pieces"].get(name)) for name in self._files}
        return Shard(index=value["shard"], inputs=pieces)

    def _pieces(self, name: str, ranges: Sequence[Sequence[int]] | None) -> tuple[Piece, ...]:
        """Return an input's pieces for the (file index, start, end) triples in ``ranges``.

        If ``ranges`` is None, all files are returned whole. That result is cached.
        """
        rows = self._files[name]
        if ranges is None:
            if name not in self._whole:
                self._whole[name] = self._pieces(name, [(index, 0, row[2]) for index, row in enumerate(rows)])
            return self._whole[name]
        return tuple(_piece(index, self._file(name, index), start, end) for index, start, end in ranges)

    def _file(self, name: str, index: int) -> InputFile:
        url, logical_name, num_bytes = self._files[name][index]
        version = self._versions[name][index] if name in self._versions else ""
        columns = self._columns[name][index] if name in self._columns else ""
        return InputFile(
            url=url,
            name=logical_name,
            num_bytes=num_bytes,
            version=version,
            columns=columns,
            source_name=self._source_names[name][index] if name in self._source_names else "",
        )


def dump_plan(
    header: Mapping[str, Any], shards: Sequence[Shard], files: Mapping[str, Sequence[InputFile]]
) -> bytes:
    """Serialize a plan. The files of every input and the number of shards are added to the header."""
    listing = {
        name: [[file.url, file.name, file.num_bytes] for file in listed] for name, listed in files.items()
    }
    # Versions, extra columns and source names are stored only for the inputs that have any.
    versions = {name: [file.version for file in listed] for name, listed in files.items()}
    versions = {name: listed for name, listed in versions.items() if any(listed)}
    columns = {name: [file.columns for file in listed] for name, listed in files.items()}
    columns = {name: listed for name, listed in columns.items() if any(listed)}
    if columns:
        header = {**header, "columns": columns}
    source_names = {name: [file.source_name for file in listed] for name, listed in files.items()}
    source_names = {name: listed for name, listed in source_names.items() if any(listed)}
    if source_names:
        header = {**header, "source_names": source_names}
    lines = [storage.dump_json({**header, "num_shards": len(shards), "files": listing, "versions": versions})]
    # A shard's line omits the inputs that the shard gets whole.
    for shard in shards:
        pieces = {
            name: [[piece.file_index, piece.start, piece.end] for piece in input_pieces]
            for name, input_pieces in shard.inputs.items()
            if not _is_whole(input_pieces, len(files[name]))
        }
        lines.append(storage.dump_json({"shard": shard.index, "pieces": pieces}))
    return b"".join(lines)


def load_plan(url: str) -> tuple[dict[str, Any], Plan]:
    """Load the header and the shards of a plan file.

    Raises:
        InputError: the file does not exist.
        StorageError: the file is damaged.
    """
    header_line, *rows = storage.read_bytes(url).splitlines()
    header = _relocate(_parse(header_line, url), url)
    return header, Plan(header, rows)


def load_header(url: str) -> dict[str, Any]:
    """Load only the header of a plan file. Raises the same errors as ``load_plan``."""
    with storage.open_input(url) as file:
        return _relocate(_parse(file.readline(), url), url)


def store_relocated_plan(url: str, place: Mapping[str, Any], job_urls: Sequence[str]) -> None:
    """Rewrite a plan with the current paths of its input files, after a move.

    ``job_urls`` are the folders of the jobs that the plan reads, as the user last named them. Their runs are
    tried too, since the automatic search may not have found them. Raises the same errors as ``load_plan``.
    """
    planned_at = storage.written_at(url)
    header_line, _, shard_lines = storage.read_bytes(url).partition(b"\n")
    header = _relocate(_parse(header_line, url), url) | {"place": place}
    runs = {split_job_url(job_url).run_url for job_url in job_urls}
    for row in itertools.chain(*header["files"].values()):  # a row is [URL, logical name, size]
        path = parse_job_path(row[0])
        if path and path.run_url not in runs:
            candidates = (path._replace(run_url=run_url).url for run_url in sorted(runs))
            row[0] = next(filter(storage.exists, candidates), row[0])
    storage.write_atomic(url, storage.dump_json(header) + shard_lines)
    # Keep the plan's old timestamp, since an input that is newer than the plan counts as changed.
    if planned_at is not None:
        os.utime(storage.local_path(url), (planned_at, planned_at))


def _relocate(header: dict[str, Any], url: str) -> dict[str, Any]:
    """Update the file paths in a plan's header to their current locations, and return the header."""
    if path := parse_job_path(url):
        relocator = Relocator(path.run_url, header.get("place"), path.folder_name)
        for rows in header.get("files", {}).values():
            for row, current_url in zip(rows, relocator.locate_files(row[0] for row in rows), strict=True):
                row[0] = current_url
    return header


def _parse(line: bytes, url: str) -> dict[str, Any]:
    try:
        return dict(json.loads(line))
    except ValueError as error:
        raise StorageError(
            "the job's shard plan is damaged", where=url, got=str(error), fix="tokenmill verify RUN --repair"
        ) from error


def _is_whole(pieces: Sequence[Piece], num_files: int) -> bool:
    """Return whether the pieces cover all files of an input, each from its start to its end."""
    return len(pieces) == num_files and all(
        piece.start == 0 and piece.end == piece.num_bytes for piece in pieces
    )
