"""Produce a safetensors file one tensor at a time, for checkpoints and exports.

The safetensors library needs all tensors of a file in memory at once, and cannot write to an object store.

A file has the length of its header in 8 bytes, the JSON header, and then the bytes of the tensors. The header
describes all tensors, so it is built from *templates*: tensors of which only the dtype and the shape are
used, and which may be on the meta device.
"""

import contextlib
import io
import json
import tempfile
from collections.abc import Callable, Iterator, Mapping
from typing import Any

import torch
from torch import Tensor

from tokenmill import storage
from tokenmill.errors import StorageError

DTYPE_CODES = {
    "int64": "I64",
    "float64": "F64",
    "float32": "F32",
    "int32": "I32",
    "bfloat16": "BF16",
    "float16": "F16",
    "int16": "I16",
    "float8_e8m0fnu": "F8_E8M0",
    "float8_e4m3fn": "F8_E4M3",
    "float8_e5m2": "F8_E5M2",
    "int8": "I8",
    "uint8": "U8",
    "bool": "BOOL",
}
"""The safetensors code of each dtype, in the order in which the library stores tensors."""

FileParts = Iterator[bytes | memoryview]


def stream_file(
    templates: Mapping[str, Tensor], read: Callable[[str], Tensor], metadata: Mapping[str, str] | None = None
) -> FileParts:
    """Yield the bytes of a file with the tensors of ``templates``, in that order.

    Wider dtypes must come first, so that all tensors are aligned. ``read`` returns a tensor's values by name,
    and is called once for each tensor.
    """
    header: dict[str, Any] = {"__metadata__": dict(metadata)} if metadata else {}
    offset = 0
    for name, template in templates.items():
        end = offset + template.nbytes
        code = DTYPE_CODES[_name_dtype(template)]
        header[name] = {"dtype": code, "shape": list(template.shape), "data_offsets": [offset, end]}
        offset = end
    text = json.dumps(header, separators=(",", ":"), ensure_ascii=False).encode()
    text = text.ljust(-(-len(text) // 8) * 8)  # pad the header to a multiple of 8 bytes
    yield len(text).to_bytes(8, "little") + text
    for name, template in templates.items():
        if template.numel():
            values = read(name)
            assert (values.dtype, values.shape) == (template.dtype, template.shape), name
            yield _view_bytes(values)
            del values  # otherwise it would stay in memory while the next tensor is read


def sort_like_library(templates: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Return the templates in the order of the safetensors library, which is by dtype and then by name."""
    dtype_names = list(DTYPE_CODES)
    names = sorted(templates, key=lambda name: (dtype_names.index(_name_dtype(templates[name])), name))
    return {name: templates[name] for name in names}


class TensorSpool:
    """A temporary file for tensors whose templates are known only after they have been computed.

    The file can take gigabytes, for which a node's ``TMPDIR`` is often too small. So it is created in
    ``folder_url``, the folder that the tensors will be written to, if that is given and local.
    """

    def __init__(self, folder_url: str = "") -> None:
        is_local = bool(folder_url) and storage.is_local(folder_url)
        self._folder = str(storage.local_path(folder_url)) if is_local else None
        self._file: io.BufferedRandom | None = None
        self._entries: dict[str, tuple[int, Tensor]] = {}  # each tensor's offset and template

    def add(self, name: str, values: Tensor) -> Tensor:
        """Store a tensor, and return its template. All tensors must be added before the first is read.

        Raises:
            StorageError: the temporary file could not be written.
        """
        template = torch.empty(values.shape, dtype=values.dtype, device="meta")
        try:
            if self._file is None:
                if self._folder:
                    storage.make_folders(self._folder)
                self._file = tempfile.TemporaryFile(dir=self._folder)  # noqa: SIM115  # ``close`` closes it
            self._entries[name] = (self._file.tell(), template)
            self._file.write(_view_bytes(values))
            self._file.flush()
        except OSError as error:
            raise StorageError(
                "could not write a temporary file of weights",
                where=self._folder or tempfile.gettempdir(),
                got=str(error),
                fix="free some space there" if self._folder else "set TMPDIR to a larger disk",
            ) from error
        return template

    def read(self, name: str) -> Tensor:
        """Return a stored tensor."""
        assert self._file is not None
        offset, template = self._entries[name]
        self._file.seek(offset)
        values = torch.empty(template.shape, dtype=template.dtype)
        self._file.readinto(_view_bytes(values))
        return values

    def close(self) -> None:
        """Delete the temporary file."""
        if self._file is not None:
            with contextlib.suppress(OSError):  # on a full disk, ``add`` has raised the error already
                self._file.close()


def _name_dtype(tensor: Tensor) -> str:
    return str(tensor.dtype).removeprefix("torch.")


def _view_bytes(values: Tensor) -> memoryview:
    if not values.numel():
        return memoryview(b"")
    return values.detach().cpu().contiguous().flatten().view(torch.uint8).numpy().data
