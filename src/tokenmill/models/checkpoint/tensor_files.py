"""Write and read checkpoints: tensors in safetensors files, plus an index of their pieces.

Training, fine-tuning, evaluation and inference all use this format::

    step-000123/
      shard-00000.safetensors     boxes owned by rank 0
      shard-00001.safetensors     boxes owned by rank 1
      index.json                  version, step, tokens, model, extra, tensors -> boxes, files -> sha256,
                                  and the sha256 of the index itself

A *box* is a rectangular piece of a tensor, given by an offset and a shape. Each rank writes the boxes that it
owns, and a reader assembles any box from them, so a checkpoint can be loaded with any parallel layout. The
index is written last, so a folder without one is not a checkpoint.

A checkpoint can also refer to an external model's safetensors files instead of copying them (see
``sources``). A box in such a file names its ``tensor`` there, and the ``start`` and ``strides`` of its values
within that tensor. An *adapted* checkpoint stores only what LoRA has trained, and is merged with its base
checkpoint as it is read (see ``adapted``).

Tensors are named ``model.<parameter>`` and ``optimizer.<state>.<parameter>``. Tensors named ``carried.…``
belong to the model too, but no job loads them: ``write_index`` copies them from the checkpoint that the job
started from. This module is independent of the model's architecture.
"""

import json
import math
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from types import MappingProxyType
from typing import Any, cast

import safetensors
import torch
from torch import Tensor

from tokenmill import storage
from tokenmill.errors import FormatError, InputError, StorageError
from tokenmill.models.checkpoint.safetensors_writer import DTYPE_CODES, stream_file
from tokenmill.models.checkpoint.sources import SourceReader
from tokenmill.models.lora_factors import add_product
from tokenmill.run_folder.files.bases import find_base_folder
from tokenmill.run_folder.files.checkpoint_index import (
    ADAPTED_VERSION,
    ADAPTER_PREFIX,
    BASE_KEY,
    CARRIED_KEY,
    CARRIED_PREFIX,
    FORMAT_VERSION,
    IN_PLACE_VERSION,
    INDEX_NAME,
    STORED_DTYPES,
    State,
    drop_unfounded_record,
    dump_index,
    read_index,
    state_of,
    storage_errors,
)
from tokenmill.run_folder.files.removal import CHECKPOINT_FILE, Remover
from tokenmill.run_folder.jobs.job import Piece
from tokenmill.storage.confinement import check_url

Shape = tuple[int, ...]

_DTYPES: dict[str, torch.dtype] = {name: getattr(torch, name) for name in DTYPE_CODES if hasattr(torch, name)}
"""The dtypes that carried tensors can have. Others have ``STORED_DTYPES``, or uint8 in optimizer state."""
_FIRST_CARRIED_SHARD = 9_000_000
"""The number of the first file with copies of carried tensors, which is beyond the files of any rank."""
_CARRIED_FILE_BYTES = 256 << 20
"""Bytes of carried tensors after which a file is written. This much is held in memory at a time."""
_MAX_MAPPED_BYTES = 64 << 20
"""Number of bytes to read before unmapping the files, whose pages count as resident memory until then."""
_MAX_MERGED_VALUES = 2**22
"""A matrix is merged with its adapter in parts of about this many values, to bound the memory."""
_NAMES = {code: name for name, code in DTYPE_CODES.items()}


@dataclass(frozen=True, kw_only=True)
class Box:
    """A rectangular piece of a global tensor, with its values."""

    values: Tensor
    offset: Shape
    """Index of the box's first element in each dim of the global tensor."""
    global_shape: Shape

    @classmethod
    def whole(cls, values: Tensor) -> "Box":
        """Return a ``Box`` that covers the whole of an unsharded tensor."""
        return cls(values=values, offset=(0,) * values.dim(), global_shape=tuple(values.shape))


def write_shard(
    folder_url: str, rank: int, boxes: Mapping[str, Box], read: Callable[[str], Tensor] | None = None
) -> dict[str, Any]:
    """Write the tensor pieces that one rank owns, tensor by tensor, without making a second copy.

    A file that an earlier attempt left behind is replaced. With ``read``, the boxes may be on the meta
    device, and that function returns the values of each box by name when they are written.

    Returns:
        The shard's index entry, which rank 0 passes to ``write_index``.

    Raises:
        StorageError: the bytes could not be written.
    """
    name = f"shard-{rank:05d}.safetensors"
    entries = {
        key: {
            "dtype": _dtype_name(box.values.dtype, key),
            "shape": list(box.global_shape),
            "box": {"offset": list(box.offset), "shape": list(box.values.shape), "file": name},
        }
        for key, box in boxes.items()
    }
    keys = sorted(boxes, key=lambda key: (-boxes[key].values.itemsize, key))
    tensors = {key: boxes[key].values for key in keys}
    url = storage.join(folder_url, name)
    with storage_errors(url, "write"):
        storage.remove(url)
    with storage.create(url) as file:
        file.writelines(stream_file(tensors, read or tensors.__getitem__))
    return {"file": name, "sha256": file.sha256, "tensors": entries}


def write_index(
    folder_url: str,
    state: State,
    shards: Sequence[Mapping[str, Any]],
    *,
    in_place: Mapping[str, dict[str, Any]] | None = None,
    sources: Mapping[str, str] | None = None,
    carried_from: "Checkpoint | None" = None,
    base: Mapping[str, Any] | None = None,
) -> None:
    """Write a checkpoint's index, which makes the checkpoint complete.

    Args:
        folder_url: the checkpoint's folder.
        state: the checkpoint's metadata.
        shards: the results of ``write_shard`` on all ranks, in rank order.
        in_place: index entries of further tensors, which stay in an external model's files or in the base.
        sources: the SHA-256 of each of those external files, by URL.
        carried_from: the checkpoint whose carried tensors are copied into the folder, with their record.
        base: the record of the base, for an adapted checkpoint.

    Raises:
        FormatError: the boxes of a tensor disagree, overlap or do not cover it.
        StorageError: the index could not be written, or a different one already exists.
    """
    for name, entry in (in_place or {}).items():
        if "from_base" not in entry:
            _check_cover(name, entry)
    extra = dict(state.extra)
    if carried_from is not None and CARRIED_KEY in carried_from.state.extra:
        shards = [*shards, *_copy_carried(carried_from, folder_url)]
        extra[CARRIED_KEY] = carried_from.state.extra[CARRIED_KEY]
    tensors = _join_shards(shards)
    assert tensors.keys().isdisjoint(in_place or ())
    tensors |= in_place or {}
    index = {
        "format_version": FORMAT_VERSION,
        "step": state.step,
        "consumed_tokens": state.consumed_tokens,
        "model": dict(state.model),
        "extra": drop_unfounded_record(extra, tensors),
        "files": {shard["file"]: shard["sha256"] for shard in shards},
        "tensors": tensors,
    }
    if sources:
        index |= {"format_version": IN_PLACE_VERSION, "sources": dict(sources)}
    if base:
        index |= {"format_version": ADAPTED_VERSION, BASE_KEY: dict(base)}
    url = storage.join(folder_url, INDEX_NAME)
    data = dump_index(index)
    if not storage.publish_once(url, data) and not _is_same_json(storage.read_bytes(url), data):
        raise StorageError(
            "a different checkpoint already exists at this path", where=url, fix="remove it, then run again"
        )


def _copy_carried(source: "Checkpoint", folder_url: str) -> list[dict[str, Any]]:
    """Copy a checkpoint's carried tensors into files of their own, and return the entries of these files.

    Raises:
        FormatError: a file from which the tensors are copied is damaged.
    """
    # A training run copies these tensors from each checkpoint to the next. Without this check, a damaged file
    # would get a valid checksum in the copy.
    for name, url in source.files.items():
        number = name.removeprefix("shard-").removesuffix(".safetensors")
        if number.isdigit() and int(number) >= _FIRST_CARRIED_SHARD and source.sha256_of(name):
            _verify_file(url, source.sha256_of(name))
    names = [name for name in source.names if name.startswith(CARRIED_PREFIX)]
    shards: list[dict[str, Any]] = []
    boxes: dict[str, Box] = {}
    num_bytes = 0
    for name in names:
        boxes[name] = Box.whole(source.read(name))
        num_bytes += boxes[name].values.nbytes
        if num_bytes >= _CARRIED_FILE_BYTES or name == names[-1]:
            source.close()  # the mapped pages would count as resident memory
            shards.append(write_shard(folder_url, _FIRST_CARRIED_SHARD + len(shards), boxes))
            boxes = {}
            num_bytes = 0
    return shards


def _verify_file(url: str, expected: str) -> None:
    """Raise ``FormatError`` unless a checkpoint's file has the SHA-256 ``expected``."""
    with storage_errors(url, "read"):
        got = storage.sha256_of(url)
    if got != expected:
        raise FormatError(
            "a file of the checkpoint is damaged",
            where=url,
            expected=f"sha256 {expected}",
            got=f"sha256 {got}",
            fix="use an older step",
        )


def _is_same_json(first: bytes, second: bytes) -> bool:
    """Return whether two files hold the same JSON value. Releases format the index differently."""
    try:
        return first == second or bool(json.loads(first) == json.loads(second))
    except ValueError:
        return False


def _join_shards(shards: Sequence[Mapping[str, Any]]) -> dict[str, dict[str, Any]]:
    """Merge the ranks' entries into one validated index entry per tensor.

    Tensors that are sharded identically share one entry object. A model's layers are sharded alike, so
    thousands of tensors have only a few dozen sharding patterns.
    """
    parts_by_name = defaultdict(list)
    for shard in shards:
        for name, part in shard["tensors"].items():
            parts_by_name[name].append(part)
    # For each sharding pattern, the ranks' entries and the index entry that was merged from them.
    patterns: dict[str, tuple[list[Any], dict[str, Any]]] = {}
    tensors = {}
    for name, parts in parts_by_name.items():
        # The first and last part make a cheap key. The full lists are compared before an entry is reused.
        key = repr((parts[0], parts[-1]))
        if key not in patterns or patterns[key][0] != parts:
            patterns[key] = (parts, _join_parts(name, parts))
        tensors[name] = patterns[key][1]
    return tensors


def _join_parts(name: str, parts: Sequence[Mapping[str, Any]]) -> dict[str, Any]:
    """Merge one tensor's entries from all ranks into its index entry, and validate it."""
    first, *others = ({"dtype": part["dtype"], "shape": part["shape"]} for part in parts)
    for other in others:
        if other != first:
            raise FormatError(
                "ranks disagree on a tensor's dtype or shape", where=name, expected=str(first), got=str(other)
            )
    entry = {**first, "boxes": [part["box"] for part in parts]}
    _check_cover(name, entry)
    return entry


def _dtype_name(dtype: torch.dtype, tensor_name: str) -> str:
    name = str(dtype).removeprefix("torch.")
    allowed = _DTYPES if tensor_name.startswith(CARRIED_PREFIX) else (*STORED_DTYPES, "uint8")
    if name not in allowed:
        raise FormatError("a checkpoint cannot store this dtype", where=tensor_name, got=str(dtype))
    return name


def _check_cover(name: str, entry: Mapping[str, Any]) -> None:
    """Raise ``FormatError`` unless a tensor's stored pieces add up to its size and do not overlap."""
    numel = sum(math.prod(box["shape"]) for box in entry["boxes"])
    if numel != math.prod(entry["shape"]):
        raise FormatError(
            "the saved pieces of a tensor do not add up to its size",
            where=name,
            expected=f"{math.prod(entry['shape'])} values",
            got=f"{numel} values",
        )
    if pair := _overlapping(entry["boxes"]):
        raise FormatError(
            "two saved pieces of a tensor overlap", where=name, got=" and ".join(str(box) for box in pair)
        )


def _overlapping(boxes: Sequence[Mapping[str, Any]]) -> tuple[Mapping[str, Any], ...]:
    """Return two stored pieces that overlap, or an empty tuple, by sweeping along the first dim."""
    active: list[Mapping[str, Any]] = []  # the earlier boxes that reach the current row
    for box in sorted(boxes, key=lambda box: cast("list[int]", box["offset"])):
        first_row = box["offset"][:1]
        active = [other for other in active if _end_row(other) > first_row]
        for other in active:
            overlap = _intersect(
                tuple(box["offset"]), tuple(box["shape"]), tuple(other["offset"]), tuple(other["shape"])
            )
            if overlap is not None:
                return other, box
        active.append(box)
    return ()


def _end_row(box: Mapping[str, Any]) -> list[int]:
    """Return a box's exclusive end in the first dim, as a one-element list.

    For a scalar this is [0], which compares greater than the scalar's empty offset.
    """
    return [box["offset"][0] + box["shape"][0]] if box["shape"] else [0]


class Checkpoint:
    """A checkpoint opened for reading.

    Args:
        index_url: URL of the index.
        files: the URLs of shard files by name. Files that are not listed are next to the index.

    Raises:
        InputError: there is no index.
        StorageError: the index cannot be read.
        FormatError: the index is damaged.
        VersionError: a newer tokenmill wrote the checkpoint.

    Attributes:
        state: the checkpoint's metadata.
        names: names of all tensors, sorted. The LoRA factors of an adapted checkpoint are not among them.
        base_record: the index's record of the base. It is empty unless the checkpoint is adapted.
    """

    # These are class attributes, because a subclass without files skips the constructor.
    _mapped_bytes = 0
    _opened_base: "Checkpoint | None" = None
    base_record: Mapping[str, Any] = MappingProxyType({})

    def __init__(self, index_url: str, files: Mapping[str, str] | None = None) -> None:
        self.url = index_url
        folder = index_url.rsplit("/", 1)[0]
        index = read_index(index_url)
        self._sha256: dict[str, str] = index["files"]
        self._urls = {name: storage.join(folder, name) for name in self._sha256} | dict(files or {})
        self._tensors: dict[str, dict[str, Any]] = index["tensors"]
        self._sources = SourceReader(folder, index.get("sources", {}))
        self._opened: dict[str, Any] = {}
        self._headers: dict[str, tuple[int, dict[str, Any]]] = {}
        self.names = sorted(name for name in self._tensors if not name.startswith(ADAPTER_PREFIX))
        self.state = state_of(index)
        self.base_record = index.get(BASE_KEY, {})

    @property
    def is_adapted(self) -> bool:
        """Whether the checkpoint stores only what LoRA has trained, and reads the rest from ``base``."""
        return bool(self.base_record)

    @property
    def base(self) -> "Checkpoint":
        """The base of an adapted checkpoint. Raises InputError if it is missing."""
        if self._opened_base is None:
            self._opened_base = open_folder(find_base_folder(self.url, self.base_record))
        return self._opened_base

    @property
    def stored(self) -> "Checkpoint":
        """The checkpoint as it is stored. Only a view differs from it."""
        return self

    def find_stored_name(self, name: str) -> str:
        """Return the name that a tensor has in ``stored``."""
        return name

    def read_trained(self) -> dict[str, Tensor]:
        """Read the tensors that an adapted checkpoint stores itself, by their names in the model."""
        names = [name for name, entry in self._tensors.items() if "from_base" not in entry]
        return {name.partition(".")[2]: self.read(name) for name in names}

    @property
    def nf4_dtype(self) -> str:
        """The dtype to which an adapted checkpoint dequantizes its base from NF4. Empty without QLoRA."""
        return next((entry["nf4_dtype"] for entry in self._tensors.values() if "nf4_dtype" in entry), "")

    @property
    def files(self) -> dict[str, str]:
        """The URL of each of the checkpoint's files by name, starting with the index."""
        return {INDEX_NAME: self.url, **self._urls}

    def close(self) -> None:
        """Unmap the checkpoint's files. A later read maps them again."""
        self._opened.clear()
        self._mapped_bytes = 0
        if self._opened_base is not None:
            self._opened_base.close()

    def limit_mapped_memory(self) -> None:
        """Unmap the checkpoint's files if more than ``_MAX_MAPPED_BYTES`` have been read.

        Unmapping after every small tensor would be slow.
        """
        if self._mapped_bytes > _MAX_MAPPED_BYTES:
            self.close()

    def sha256_of(self, name: str) -> str:
        """Return the SHA-256 that the index records for a file, or "" for the index itself."""
        return self._sha256.get(name, "")

    def verify(self, *, part: int = 0, num_parts: int = 1) -> None:
        """Verify the checksums of the checkpoint's files, and of those of its base.

        ``num_parts`` readers can split the work, each passing a different ``part``.

        Raises:
            StorageError: a file is missing or unreadable, which does not mean that it is damaged.
            FormatError: a file is truncated or changed.
        """
        for source in sorted(self._sources.digests)[part::num_parts]:
            self._sources.find_unchanged(source, trusts_times=False)
        for name in sorted(self._sha256)[part::num_parts]:
            _verify_file(self._urls[name], self._sha256[name])
        if self.is_adapted:
            self.base.verify(part=part, num_parts=num_parts)

    def shape(self, name: str) -> Shape:
        """Return the global shape of a tensor."""
        return tuple(self._entry(name)["shape"])

    def dtype(self, name: str) -> torch.dtype:
        """Return the dtype of a tensor."""
        return _DTYPES[self._entry(name)["dtype"]]

    def tensors(self, prefix: str = "model.") -> dict[str, Tensor]:
        """Read all tensors whose names start with ``prefix``, keyed by the name without the prefix."""
        return {name.removeprefix(prefix): self.read(name) for name in self.names if name.startswith(prefix)}

    def read(self, name: str, *, offset: Shape | None = None, shape: Shape | None = None) -> Tensor:
        """Read a tensor, or a rectangular piece of it, whatever the sharding with which it was saved.

        For local files, only the needed bytes are read.

        Args:
            name: name of the tensor.
            offset: the first index in each dim. The default is all zeros.
            shape: the shape of the piece. By default it extends to the tensor's end.

        Returns:
            The values, on the CPU.

        Raises:
            StorageError: the tensor's file is missing or cannot be read.
            FormatError: there is no such tensor, or its file is damaged.
            InputError: the base, or an external model's file that the checkpoint refers to, is missing.
            IdentityError: such a file has changed.
        """
        entry = self._entry(name)
        offset = offset or (0,) * len(entry["shape"])
        shape = shape or tuple(size - first for size, first in zip(entry["shape"], offset, strict=True))
        result = torch.empty(shape, dtype=_DTYPES[entry["dtype"]])
        if "from_base" in entry:
            self._fill_from_base(result, entry, offset)
        for box in entry["boxes"]:
            overlap = _intersect(offset, shape, tuple(box["offset"]), tuple(box["shape"]))
            if overlap is None:
                continue
            target, source = overlap
            if box["file"] in self._sources.digests:
                result[target] = self._map_source(box)[source]
                self._sources.find_unchanged(box["file"])  # check again: it may have changed during the copy
            else:
                result[target] = self._read_slice(box["file"], name, source)
        # Count the whole tensor, since reading some columns touches all of its pages.
        self._mapped_bytes += math.prod(entry["shape"]) * result.itemsize
        return result

    def _fill_from_base(self, result: Tensor, entry: Mapping[str, Any], offset: Shape) -> None:
        """Fill ``result`` with the piece at ``offset`` of a tensor that is computed from the base."""
        if not result.numel():
            return
        if "factors" not in entry and "nf4_dtype" not in entry:
            result.copy_(self.base.read(entry["from_base"], offset=offset, shape=tuple(result.shape)))
            return
        num_at_once = max(1, _MAX_MERGED_VALUES // result[0].numel())  # rows, or experts of a stack
        for first in range(0, len(result), num_at_once):
            part = result[first : first + num_at_once]
            part.copy_(self._merge(entry, (offset[0] + first, *offset[1:]), tuple(part.shape)))

    def _merge(self, entry: Mapping[str, Any], offset: Shape, shape: Shape) -> Tensor:
        """Return a piece of W + scale · B A, where W is a matrix of the base, or a stack of matrices."""
        columns = slice(offset[-1], offset[-1] + shape[-1])
        if "nf4_dtype" in entry:
            from tokenmill.kernels.packed_products import pack, unpacked  # deferred: only QLoRA needs them

            # Quantize whole rows, since a block of NF4 shares one scale.
            rows = self.base.read(
                entry["from_base"], offset=(*offset[:-1], 0), shape=(*shape[:-1], entry["shape"][-1])
            )
            rounded = unpacked(pack(rows.flatten(0, -2), "nf4"), dtype=_DTYPES[entry["nf4_dtype"]])
            weight = rounded.view(rows.shape)[..., columns]
        else:
            weight = self.base.read(entry["from_base"], offset=offset, shape=shape)
        if "factors" not in entry:
            return weight
        name_b, name_a = entry["factors"]
        rank = self.shape(name_b)[-1]
        factor_b = self.read(name_b, offset=(*offset[:-1], 0), shape=(*shape[:-1], rank))
        factor_a = self.read(
            name_a, offset=(*offset[:-2], 0, offset[-1]), shape=(*shape[:-2], rank, shape[-1])
        )
        # In float32, the last bit would depend on the machine and on the shape of the piece.
        return add_product(weight.double(), factor_b.double(), factor_a.double(), self.base_record["scale"])

    def _map_source(self, box: Mapping[str, Any]) -> Tensor:
        """Return a memory-mapped view of a box that is stored in an external model's file."""
        path = self._sources.find_unchanged(box["file"])
        with storage_errors(path, "read"):
            stored: Tensor = self._open_local(path).get_tensor(box["tensor"])
        return stored.as_strided(box["shape"], box["strides"], stored.storage_offset() + box["start"])

    def _open_local(self, url: str) -> Any:
        """Return a safetensors handle of a local file, which is kept open until ``close``."""
        opened = self._opened.get(url)
        if opened is None:
            storage.open_input(url).close()  # raises the real error, which safetensors reports as not found
            check_url(url)
            opened = safetensors.safe_open(str(storage.local_path(url)), framework="pt")
            self._opened[url] = opened
        return opened

    def _entry(self, name: str) -> dict[str, Any]:
        if name not in self._tensors:
            raise FormatError("the checkpoint has no such tensor", where=self.url, expected=name)
        return self._tensors[name]

    def _read_slice(self, file: str, name: str, source: tuple[slice, ...]) -> Tensor:
        """Read the slice ``source`` of a tensor from one shard file. For a scalar, ``source`` is empty."""
        url = self._urls[file]
        try:
            with storage_errors(url, "read"):
                if not storage.is_local(url):
                    return self._remote_slice(url, name, source)
                opened = self._open_local(url)
            if not source:
                return cast("Tensor", opened.get_tensor(name))
            return cast("Tensor", opened.get_slice(name)[source])
        except (safetensors.SafetensorError, KeyError, ValueError) as error:
            raise FormatError(
                "a file of the checkpoint is damaged", where=url, got=str(error), fix="use an older step"
            ) from error

    def _remote_slice(self, url: str, name: str, source: tuple[slice, ...]) -> Tensor:
        """Read a slice from a file that cannot be memory-mapped, by fetching the rows that contain it."""
        with storage.open_input(url) as file:
            if url not in self._headers:
                # A safetensors file has the header's length in 8 bytes, the JSON header, and then the data.
                header_bytes = int.from_bytes(file.read(8), "little")
                self._headers[url] = (8 + header_bytes, json.loads(file.read(header_bytes)))
            data_start, header = self._headers[url]
            tensor_start, tensor_end = header[name]["data_offsets"]
            shape = header[name]["shape"]
            rows = source[0] if source else slice(0, 1)  # a scalar counts as one row
            row_bytes = (tensor_end - tensor_start) // (shape[0] if shape else 1)
            file.seek(data_start + tensor_start + rows.start * row_bytes)
            data = bytearray(file.read((rows.stop - rows.start) * row_bytes))
        values = torch.frombuffer(data, dtype=_DTYPES[_NAMES[header[name]["dtype"]]])
        if not shape:
            return values.view(())
        # The rows are already selected, so slice only the other dims.
        return values.view(-1, *shape[1:])[(slice(None), *source[1:])]


def _intersect(
    offset: Shape, shape: Shape, box_offset: Shape, box_shape: Shape
) -> tuple[tuple[slice, ...], tuple[slice, ...]] | None:
    """Return the intersection of a requested box and a stored box, as slices into each of them.

    Returns None if the boxes do not overlap.
    """
    target = []
    source = []
    for first, size, box_first, box_size in zip(offset, shape, box_offset, box_shape, strict=True):
        low = max(first, box_first)
        high = min(first + size, box_first + box_size)
        if low >= high:
            return None
        target.append(slice(low - first, high - first))
        source.append(slice(low - box_first, high - box_first))
    return tuple(target), tuple(source)


def open_folder(folder_url: str) -> Checkpoint:
    """Open the checkpoint in a folder. This raises the same errors as ``Checkpoint``."""
    return Checkpoint(storage.join(folder_url, INDEX_NAME))


def open_pieces(pieces: Iterable[Piece]) -> Checkpoint:
    """Open the checkpoint that consists of a job's input files, matching them by file name.

    Raises:
        InputError: none of the files is a checkpoint index.
    """
    urls = {piece.name.rsplit("/", 1)[-1]: piece.url for piece in pieces}
    if INDEX_NAME not in urls:
        raise InputError(
            "the input contains no checkpoint", expected=INDEX_NAME, got=", ".join(sorted(urls)) or "no files"
        )
    return Checkpoint(urls.pop(INDEX_NAME), urls)


def remove(folder_url: str) -> None:
    """Remove a checkpoint, starting with its index so that no reader sees a partial checkpoint.

    Unknown files in the folder are kept, with a warning. So is a checkpoint that its run reaches only through
    a symbolic link.
    """
    remover = Remover(folder_url, CHECKPOINT_FILE)
    if remover.is_inside() and remover.remove(INDEX_NAME):
        remover.remove_tree()
