"""Present a checkpoint with other metadata and other tensors, without writing anything.

``models.mtp_weights`` uses a view to show or hide a model's multi-token prediction layers.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass

import torch
from torch import Tensor

from tokenmill.errors import FormatError
from tokenmill.models.checkpoint.tensor_files import Checkpoint, Shape
from tokenmill.run_folder.files.checkpoint_index import State


@dataclass(frozen=True, kw_only=True)
class ComputedTensor:
    """A tensor of a view that is computed from stored tensors when it is read."""

    shape: Shape
    dtype: torch.dtype
    read: Callable[[Shape, Shape], Tensor]
    """Returns the piece with an offset and a shape, in any dtype."""

    def read_copy(self, offset: Shape | None = None, shape: Shape | None = None) -> Tensor:
        """Return the tensor or a piece of it, in ``dtype`` and in memory of its own."""
        offset = offset or (0,) * len(self.shape)
        shape = shape or tuple(size - first for size, first in zip(self.shape, offset, strict=True))
        return torch.empty(shape, dtype=self.dtype).copy_(self.read(offset, shape))


class CheckpointView(Checkpoint):
    """A read-only view of a checkpoint. Its URL and its files are those of ``base``.

    Args:
        base: the checkpoint, which may be a view too.
        state: the metadata of the view.
        tensors: for each tensor of the view, its name in ``base``, or the way to compute it.
    """

    def __init__(self, base: Checkpoint, state: State, tensors: Mapping[str, str | ComputedTensor]) -> None:
        self._base = base
        self._origins = tensors
        self.url = base.url
        self.state = state
        self.names = sorted(tensors)

    @property
    def files(self) -> dict[str, str]:
        """The files of the underlying checkpoint."""
        return self._base.files

    @property
    def stored(self) -> Checkpoint:
        """The underlying checkpoint that is not a view."""
        return self._base.stored

    def find_stored_name(self, name: str) -> str:
        """Return the name that a tensor has in ``stored``. The tensor must not be a computed one."""
        origin = self._find_origin(name)
        assert isinstance(origin, str), f"{name} is not stored"
        return self._base.find_stored_name(origin)

    def close(self) -> None:
        """Unmap the files of the underlying checkpoint."""
        self._base.close()

    def limit_mapped_memory(self) -> None:
        """Unmap the files of the underlying checkpoint if much has been read."""
        self._base.limit_mapped_memory()

    def sha256_of(self, name: str) -> str:
        """Return the SHA-256 of a file of the underlying checkpoint."""
        return self._base.sha256_of(name)

    def verify(self, *, part: int = 0, num_parts: int = 1) -> None:
        """Verify the files of the underlying checkpoint."""
        self._base.verify(part=part, num_parts=num_parts)

    def shape(self, name: str) -> Shape:
        """Return the global shape of a tensor."""
        origin = self._find_origin(name)
        return self._base.shape(origin) if isinstance(origin, str) else origin.shape

    def dtype(self, name: str) -> torch.dtype:
        """Return the dtype of a tensor."""
        origin = self._find_origin(name)
        return self._base.dtype(origin) if isinstance(origin, str) else origin.dtype

    def read(self, name: str, *, offset: Shape | None = None, shape: Shape | None = None) -> Tensor:
        """Read a tensor or a rectangular piece of it, as ``Checkpoint.read`` does."""
        origin = self._find_origin(name)
        if isinstance(origin, str):
            return self._base.read(origin, offset=offset, shape=shape)
        return origin.read_copy(offset, shape)

    def _find_origin(self, name: str) -> str | ComputedTensor:
        if name not in self._origins:
            raise FormatError("the checkpoint has no such tensor", where=self.url, expected=name)
        return self._origins[name]
