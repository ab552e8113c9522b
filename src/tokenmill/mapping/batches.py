"""The function and the items of a map, as the run stores them.

    pickles/DIGEST.function    a line of JSON, then the pickle of the function and the definitions
    pickles/DIGEST-SIZE.items  64-bit offsets of its parts and its end; a pickle for each batch of SIZE
                               items; the digests of all items; with ``has_indices``, for each batch
                               the 64-bit indices that its items had in their call

With the offsets, a worker reads only its own batches.
"""

import itertools
import json
import logging
import os
import struct
import sys
from collections.abc import Sequence
from dataclasses import dataclass

from tokenmill import storage
from tokenmill.config.values import added, check_range
from tokenmill.errors import ConfigError, FormatError, InputError
from tokenmill.mapping.calls import ChildSetup
from tokenmill.storage.names import PICKLES

__all__: list[str] = []

FORMAT = 1
_OFFSET_BYTES = 8


@dataclass(frozen=True, kw_only=True)
class MapConfig:
    """A map; ``tokenmill.map`` sets all values."""

    pickled: str
    """The name of the function, or the command, for messages."""
    function_digest: str
    """The digest of the function and of the user's modules."""
    digest: str
    """The same with the items."""
    num_items: int
    """Number of items."""
    batch_size: int
    """Items in a shard."""
    code_names: tuple[str, ...] = ()
    """A dotted name in each of the user's modules, so that they are frozen."""
    project_folders: tuple[str, ...] = added(())
    """Folders whose Python files are all frozen, since a submitit program may import any of them by name."""
    has_indices: bool = added(False)
    """Whether it has only some items of its call, and so stores their indices."""

    def __post_init__(self) -> None:
        check_range(self, "batch_size", at_least=1)

    @property
    def num_batches(self) -> int:
        """Number of shards; a map without items has an empty one."""
        return max(1, -(-self.num_items // self.batch_size))

    def indices(self, batch: int) -> range:
        """Return the indices of a batch's items."""
        return range(batch * self.batch_size, min(self.num_items, (batch + 1) * self.batch_size))


def write_function(run_url: str, config: MapConfig, data: bytes, module_places: Sequence[str]) -> None:
    """Store the function, with the folders of this call."""
    header = {
        "format": FORMAT,
        "python": sys.implementation.cache_tag,
        "working_dir": os.getcwd(),
        "log_level": logging.root.level if logging.root.handlers else None,
        "module_folders": sorted({os.path.dirname(place) for place in module_places}),
    }
    storage.write_atomic(_function_url(run_url, config), json.dumps(header).encode() + b"\n" + data)


def read_function(run_url: str, config: MapConfig) -> ChildSetup:
    """Return what a child needs to load the function.

    Raises:
        InputError: the run does not have it.
        FormatError: a later release has written it.
        ConfigError: another version of Python has, whose bytecode could crash this one.
    """
    url = _function_url(run_url, config)
    if not storage.exists(url):
        fix = "call tokenmill.map or `tokenmill map` with this run folder; they alone store it"
        raise InputError("the run does not have the mapped function", where=url, fix=fix)
    line, _, data = storage.read_bytes(url).partition(b"\n")
    header = json.loads(line)
    if header["format"] != FORMAT:
        got = str(header["format"])
        raise FormatError("unknown format", where=url, expected=str(FORMAT), got=got, fix="upgrade tokenmill")
    if header["python"] != sys.implementation.cache_tag:
        raise ConfigError(
            "the task has another version of Python than the caller of map",
            where=sys.executable,
            expected=header["python"],
            got=sys.implementation.cache_tag,
            fix="call map with the site's `python`, or inside its container",
        )
    return ChildSetup(data, header["working_dir"], header["module_folders"], run_url, header.get("log_level"))


def write_items(
    run_url: str, config: MapConfig, batches: Sequence[bytes], digests: bytes, indices: Sequence[int]
) -> None:
    """Store the pickled batches, and the digests of the items and their indices in the call."""
    parts = [*batches, digests]
    if config.has_indices:
        spans = map(config.indices, range(config.num_batches))
        parts += [pack_indices(indices[span.start : span.stop]) for span in spans]
    offsets = itertools.accumulate(map(len, parts), initial=_OFFSET_BYTES * (len(parts) + 1))
    head = struct.pack(f"<{len(parts) + 1}Q", *offsets)
    storage.publish_once(items_url(run_url, config), b"".join([head, *parts]))


def read_part(run_url: str, config: MapConfig, index: int) -> bytes:
    """Return the pickle of a batch; after the last batch come the digests of the items."""
    url = items_url(run_url, config)
    start, end = struct.unpack("<2Q", storage.read_range(url, _OFFSET_BYTES * index, 2 * _OFFSET_BYTES).data)
    return storage.read_range(url, start, end - start).data if end > start else b""


def pack_indices(indices: Sequence[int]) -> bytes:
    """Return the stored form of indices."""
    return struct.pack(f"<{len(indices)}Q", *indices)


def read_indices(run_url: str, config: MapConfig, batch: int) -> Sequence[int]:
    """Return the indices that a batch's items had in their call, by which messages name them."""
    span = config.indices(batch)
    if not config.has_indices:
        return span
    return struct.unpack(f"<{len(span)}Q", read_part(run_url, config, config.num_batches + 1 + batch))


def items_url(run_url: str, config: MapConfig) -> str:
    """Return the file of the items."""
    return storage.join(run_url, PICKLES, f"{config.digest}-{config.batch_size}.items")


def _function_url(run_url: str, config: MapConfig) -> str:
    return storage.join(run_url, PICKLES, f"{config.digest}.function")
