"""Stores the function and the items of a map in the run folder, and reads them back.

``tokenmill.map`` writes two files, and the map's tasks read them:

    pickles/DIGEST.function    a line of JSON, then the pickle of the function and the definitions
    pickles/DIGEST-SIZE.items  the items, in batches of SIZE

The items file starts with the 64-bit offsets of its parts and of its end, so that a worker reads only its own
batches. The parts are one pickle for each batch, and then the digests of all items. With ``has_indices``, one
more part per batch holds the 64-bit indices that its items had in the original call.
"""

import itertools
import json
import logging
import os
import struct
import sys
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from tokenmill import storage
from tokenmill.config.values import added, check_range
from tokenmill.errors import ConfigError, FormatError, InputError
from tokenmill.mapping.calls import ChildSetup
from tokenmill.storage.names import PICKLES

FORMAT = 1
_OFFSET_BYTES = 8


@dataclass(frozen=True, kw_only=True)
class MapConfig:
    """Options of a map job. ``tokenmill.map`` sets all of them."""

    pickled: str
    """The name of the function, or the command, for messages."""
    function_digest: str
    """Hash of the function and of the user's modules."""
    digest: str
    """Hash of the function, the user's modules and the items."""
    num_items: int
    """Number of items."""
    batch_size: int
    """Number of items in each shard."""
    code_names: tuple[str, ...] = ()
    """One dotted name from each of the user's modules, so that the run freezes a copy of their code."""
    project_folders: tuple[str, ...] = added(())
    """Folders whose Python files are all frozen, because a submitit program may import any of them."""
    has_indices: bool = added(False)
    """Whether the job has only some of the items passed to map, and so stores their original indices."""

    def __post_init__(self) -> None:
        check_range(self, "batch_size", at_least=1)

    @property
    def num_batches(self) -> int:
        """Number of batches, each of which is a shard. A map without items has one empty batch."""
        return max(1, -(-self.num_items // self.batch_size))

    def indices(self, batch: int) -> range:
        """Return the indices of a batch's items."""
        return range(batch * self.batch_size, min(self.num_items, (batch + 1) * self.batch_size))


def write_function(
    run_url: str, config: MapConfig, data: bytes, module_places: Sequence[str], variables: Mapping[str, str]
) -> None:
    """Store the pickled function, with the caller's Python version, folders, log level and ``variables``."""
    header = {
        "format": FORMAT,
        "python": sys.implementation.cache_tag,
        "working_dir": os.getcwd(),
        "log_level": logging.root.level if logging.root.handlers else None,
        "variables": list(variables.items()),
        "module_folders": sorted({os.path.dirname(module_path) for module_path in module_places}),
    }
    storage.write_atomic(_function_url(run_url, config), json.dumps(header).encode() + b"\n" + data)


def read_function(run_url: str, config: MapConfig) -> ChildSetup:
    """Read the stored function, and return the settings that a child process needs to load it.

    Raises:
        InputError: the run folder does not contain the function.
        FormatError: a later release of tokenmill wrote the file.
        ConfigError: another version of Python wrote the file, and its bytecode could crash this version.
    """
    url = _function_url(run_url, config)
    if not storage.exists(url):
        fix = "call tokenmill.map or `tokenmill map` with this run folder, which stores the function"
        raise InputError("the mapped function is not stored in this run", where=url, fix=fix)
    line, _, data = storage.read_bytes(url).partition(b"\n")
    header = json.loads(line)
    if header["format"] != FORMAT:
        got = str(header["format"])
        raise FormatError(
            "the stored function has an unknown format",
            where=url,
            expected=str(FORMAT),
            got=got,
            fix="upgrade tokenmill",
        )
    if header["python"] != sys.implementation.cache_tag:
        raise ConfigError(
            "the task runs a different Python version than the caller of map",
            where=sys.executable,
            expected=header["python"],
            got=sys.implementation.cache_tag,
            fix="call map with the site's `python`, or inside its container",
        )
    return ChildSetup(
        function=data,
        working_dir=header["working_dir"],
        module_folders=header["module_folders"],
        run_url=run_url,
        log_level=header.get("log_level"),
        variables=header.get("variables", ()),
    )


def write_items(
    run_url: str, config: MapConfig, batches: Sequence[bytes], digests: bytes, indices: Sequence[int]
) -> None:
    """Store the pickled batches, the digests of the items, and their original indices if needed."""
    parts = [*batches, digests]
    if config.has_indices:
        index_ranges = map(config.indices, range(config.num_batches))
        parts += [pack_indices(indices[index_range.start : index_range.stop]) for index_range in index_ranges]
    offsets = itertools.accumulate(map(len, parts), initial=_OFFSET_BYTES * (len(parts) + 1))
    head = struct.pack(f"<{len(parts) + 1}Q", *offsets)
    storage.publish_once(items_url(run_url, config), b"".join([head, *parts]))


def read_part(run_url: str, config: MapConfig, index: int) -> bytes:
    """Read one section of a map's items file, which holds the pickled batches and their metadata.

    An ``index`` below ``num_batches`` gives the pickle of that batch. The next section holds the digests of
    the items.
    """
    url = items_url(run_url, config)
    start, end = struct.unpack("<2Q", storage.read_range(url, _OFFSET_BYTES * index, 2 * _OFFSET_BYTES).data)
    return storage.read_range(url, start, end - start).data if end > start else b""


def pack_indices(indices: Sequence[int]) -> bytes:
    """Encode indices as little-endian 64-bit integers."""
    return struct.pack(f"<{len(indices)}Q", *indices)


def read_indices(run_url: str, config: MapConfig, batch: int) -> Sequence[int]:
    """Return the indices that a batch's items had in the original call, for use in messages."""
    index_range = config.indices(batch)
    if not config.has_indices:
        return index_range
    return struct.unpack(f"<{len(index_range)}Q", read_part(run_url, config, config.num_batches + 1 + batch))


def items_url(run_url: str, config: MapConfig) -> str:
    """Return the URL of the file that holds a map's items."""
    return storage.join(run_url, PICKLES, f"{config.digest}-{config.batch_size}.items")


def _function_url(run_url: str, config: MapConfig) -> str:
    return storage.join(run_url, PICKLES, f"{config.digest}.function")
