"""The mesh: a grid of ranks with one axis each for pipeline, data, context and tensor parallelism.

    Mesh(dp=2, tp=2)    tp 0   tp 1
                dp 0      0      1       groups along tp: (0, 1) and (2, 3)
                dp 1      2      3       groups along dp: (0, 2) and (1, 3)

A group is the ranks that differ only on some axes, and that run collectives together. Expert parallelism has
no axis of its own. This module only computes rank numbers; ``collectives`` creates the process groups.
"""

import itertools
from collections.abc import Sequence
from dataclasses import dataclass

from tokenmill.config.values import check_range
from tokenmill.errors import ConfigError

AXES = ("pp", "dp", "cp", "tp")
"""The axes of the grid, the slowest-varying first. So tensor-parallel ranks are neighbours."""


@dataclass(frozen=True, kw_only=True)
class Mesh:
    """Sizes of a grid of ranks.

    rank = ((pp_index · dp + dp_index) · cp + cp_index) · tp + tp_index

    Raises:
        ConfigError: a size is not positive, or expert parallel ranks do not divide dp × cp.
    """

    dp: int = 1
    """Data parallel ranks."""
    pp: int = 1
    """Pipeline parallel ranks."""
    cp: int = 1
    """Context parallel ranks."""
    tp: int = 1
    """Tensor parallel ranks."""
    ep: int = 1
    """Expert parallel ranks. They are taken from dp × cp, and do not add to the world size."""

    def __post_init__(self) -> None:
        check_range(vars(self), at_least=1)
        if (self.dp * self.cp) % self.ep != 0:
            raise ConfigError(
                "the number of expert parallel ranks does not divide dp × cp",
                where="ep",
                expected=f"a divisor of {self.dp * self.cp}",
                got=str(self.ep),
            )

    @classmethod
    def of_world(cls, world_size: int, *, pp: int = 1, cp: int = 1, tp: int = 1, ep: int = 1) -> "Mesh":
        """Return the mesh in which data parallelism takes all ranks that the other axes leave.

        Raises:
            ConfigError: the other axes do not divide the world.
        """
        dp, remainder = divmod(world_size, pp * cp * tp)
        if remainder != 0 or dp == 0:
            raise ConfigError(
                "the number of ranks does not fit the parallel layout",
                expected=f"a multiple of pp · cp · tp = {pp * cp * tp} ranks",
                got=f"{world_size} ranks",
                fix="change the job's resources.tasks, or pp, cp or tp",
            )
        return cls(dp=dp, pp=pp, cp=cp, tp=tp, ep=ep)

    @property
    def world_size(self) -> int:
        """Number of ranks."""
        return self.pp * self.dp * self.cp * self.tp

    def coordinate(self, rank: int) -> dict[str, int]:
        """Return the index of a rank on every axis."""
        assert 0 <= rank < self.world_size
        result = {}
        for axis in reversed(AXES):
            rank, result[axis] = divmod(rank, self._size(axis))
        return result

    def rank(self, coordinate: dict[str, int]) -> int:
        """Return the rank at a coordinate. This is the inverse of ``coordinate``."""
        rank = 0
        for axis in AXES:
            rank = rank * self._size(axis) + coordinate[axis]
        return rank

    def peers(self, rank: int, axes: Sequence[str]) -> tuple[int, ...]:
        """Return the sorted ranks that differ from ``rank`` only on ``axes``, including ``rank`` itself."""
        origin = self.coordinate(rank)
        ranges = [range(self._size(axis)) if axis in axes else (origin[axis],) for axis in AXES]
        return tuple(self.rank(dict(zip(AXES, point, strict=True))) for point in itertools.product(*ranges))

    def groups(self, axes: Sequence[str]) -> list[tuple[int, ...]]:
        """Return all groups along ``axes``, in order of their first rank."""
        other_axes = [axis for axis in AXES if axis not in axes]
        first_ranks = self.peers(0, other_axes)
        return [self.peers(first, axes) for first in first_ranks]

    def expert_groups(self) -> list[tuple[int, ...]]:
        """Return the groups of ``ep`` neighbours within dp × cp over which the experts are sharded.

        >>> Mesh(dp=4, ep=2).expert_groups()
        [(0, 1), (2, 3)]
        """
        return [
            group[start : start + self.ep]
            for group in self.groups(("dp", "cp"))
            for start in range(0, len(group), self.ep)
        ]

    def expert_data_groups(self) -> list[tuple[int, ...]]:
        """Return the groups of ranks that hold the same experts and see different data.

        >>> Mesh(dp=4, ep=2).expert_data_groups()
        [(0, 2), (1, 3)]
        """
        return sorted(
            group[start :: self.ep] for group in self.groups(("dp", "cp")) for start in range(self.ep)
        )

    def embed_groups(self) -> list[tuple[int, ...]]:
        """Return the groups for tied embeddings: both ends of each pipeline, and every other rank alone."""
        result = []
        for pipeline in self.groups(("pp",)):
            ends = (pipeline[0], pipeline[-1]) if self.pp > 1 else pipeline
            result.append(ends)
            result.extend((rank,) for rank in pipeline[1:-1])
        return sorted(result)

    def _size(self, axis: str) -> int:
        assert axis in AXES, axis
        return int(getattr(self, axis))
