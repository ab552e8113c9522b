"""Apply a function to whole matrices that are sharded across ranks.

    boxes ──all-to-all──► one rank per matrix ──function──► all-to-all ──► boxes

Optimizers that need whole matrices, such as Muon, use this module. A *box* is the rectangular part of a
parameter that one rank holds. The module knows nothing of tensor, expert or data parallelism, so any division
into boxes will do.

A *unit* is a matrix, or a range of experts' matrices, that one rank gathers and works on. The units are
handled in *rounds*, to bound the memory. Replicas hold the same boxes, so each replica repeats the work and
exchanges nothing with the other replicas.
"""

import itertools
import math
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import NamedTuple

import torch
from torch import Tensor

from tokenmill.parallel.collectives import Group, all_to_all, gather_objects
from tokenmill.parallel.data_parallel import ParameterRows
from tokenmill.parallel.parts import MAX_ROUND_VALUES, Shape

Slices = tuple[slice, ...]


class _Box(NamedTuple):
    """The part of a parameter that one rank holds, with its offset in the whole parameter."""

    rank: int
    name: str
    """The key of this box in the mapping ``rows`` of that rank."""
    offset: Shape
    shape: Shape
    is_source: bool
    """Whether the gather reads this box. False for a copy, such as KV heads that TP ranks share."""


@dataclass(frozen=True)
class _Unit:
    """The tensor that one rank works on: a matrix, or consecutive matrices of a stack of experts."""

    name: str
    offset: Shape
    shape: Shape
    boxes: tuple[_Box, ...]
    replica: int = 0

    def slices(self, box: _Box) -> tuple[Slices, Slices]:
        """Return the overlap with a box twice: as slices of this unit, and as slices of the box."""
        in_unit = []
        in_box = []
        for unit_start, unit_size, box_start, box_size in zip(
            self.offset, self.shape, box.offset, box.shape, strict=True
        ):
            start = max(unit_start, box_start)
            end = min(unit_start + unit_size, box_start + box_size)
            in_unit.append(slice(start - unit_start, end - unit_start))
            in_box.append(slice(start - box_start, end - box_start))
        return tuple(in_unit), tuple(in_box)


class _Piece(NamedTuple):
    """A part of a tensor that is sent to the rank ``peer``, or received from that rank."""

    peer: int
    key: str | int
    """The name of a box, or the index of a unit in ``_Round.units``."""
    slices: Slices
    is_source: bool


@dataclass(frozen=True)
class _Round:
    """This rank's share of the work and of the communication in one round."""

    units: list[_Unit]
    """The units that this rank works on."""
    of_boxes: list[_Piece]
    """The pieces of this rank's shards that belong to the matrices of any rank in this round."""
    of_units: list[_Piece]
    """The pieces of the matrices that this rank works on, one for each shard that overlaps them."""
    is_local: bool
    """Whether no matrix of the round is divided between ranks, so that no all-to-all is needed."""


class WholeMatrices:
    """A plan for gathering each sharded matrix on one rank and scattering the result back.

    The constructor is a collective.

    Args:
        rows: this rank's part of each matrix [M, N] or stack of matrices [E, M, N], by name.
        everyone: the group of all ranks.
    """

    def __init__(self, rows: Mapping[str, ParameterRows], everyone: Group) -> None:
        self._everyone = everyone
        local_boxes = [
            (name, part.replicas.rank, part.placement.shape, _box(name, part, everyone.rank))
            for name, part in rows.items()
            if part.values.numel()
        ]
        # The key includes the replica, so that each replica gets its own units.
        boxes_by_matrix: dict[tuple[str, int, Shape], list[_Box]] = defaultdict(list)
        for name, replica, shape, box in itertools.chain(*gather_objects(local_boxes, everyone)):
            boxes_by_matrix[name, replica, shape].append(box)
        units = [
            unit for (name, _, shape), boxes in boxes_by_matrix.items() for unit in _units(name, shape, boxes)
        ]
        self._rounds = [_round(assigned, everyone.rank) for assigned in _assign(units, _matmul_work)]

    def apply(
        self, function: Callable[[Tensor], Tensor], boxes: Mapping[str, Tensor], dtype: torch.dtype
    ) -> None:
        """Overwrite this rank's shard of each matrix, in ``boxes``, with its part of ``function(matrix)``.

        ``function`` receives tensors of ``dtype``. This is a collective.
        """
        for round_ in self._rounds:
            wholes = self._gather(round_, boxes, dtype)
            for index, whole in enumerate(wholes):
                wholes[index] = function(whole)
            self._scatter(round_, wholes, boxes, dtype)

    def _gather(self, round_: _Round, boxes: Mapping[str, Tensor], dtype: torch.dtype) -> list[Tensor]:
        """Assemble this rank's units of a round from the boxes of their holders."""
        wholes = [torch.empty(unit.shape, dtype=dtype, device=self._everyone.device) for unit in round_.units]
        self._move(
            [
                (piece.peer, boxes[str(piece.key)][piece.slices])
                for piece in round_.of_boxes
                if piece.is_source
            ],
            [
                (piece.peer, wholes[int(piece.key)][piece.slices])
                for piece in round_.of_units
                if piece.is_source
            ],
            None if round_.is_local else dtype,
        )
        return wholes

    def _scatter(
        self, round_: _Round, wholes: Sequence[Tensor], boxes: Mapping[str, Tensor], dtype: torch.dtype
    ) -> None:
        """Write the units of a round back into all their boxes, including the boxes that are copies."""
        self._move(
            [(piece.peer, wholes[int(piece.key)][piece.slices]) for piece in round_.of_units],
            [(piece.peer, boxes[str(piece.key)][piece.slices]) for piece in round_.of_boxes],
            None if round_.is_local else dtype,
        )

    def _move(
        self,
        sources: Sequence[tuple[int, Tensor]],
        targets: Sequence[tuple[int, Tensor]],
        dtype: torch.dtype | None,
    ) -> None:
        """Send the views ``sources`` to their peers, and fill the views ``targets`` from their peers.

        Both are pairs of (peer, view), sorted by peer. If ``dtype`` is None, every peer is this rank, and the
        values are copied without communication.
        """
        arrived = [view for _, view in sources]
        if dtype is not None:
            arrived = self._exchange(sources, targets, dtype)
        for (_, target), values in zip(targets, arrived, strict=True):
            target.copy_(values)

    def _exchange(
        self, sources: Sequence[tuple[int, Tensor]], targets: Sequence[tuple[int, Tensor]], dtype: torch.dtype
    ) -> list[Tensor]:
        """Send ``sources`` in one all-to-all, and return the received values in the shapes of ``targets``."""
        group = self._everyone
        sent = [0] * group.size
        for peer, view in sources:
            sent[peer] += view.numel()
        received = [0] * group.size
        for peer, view in targets:
            received[peer] += view.numel()
        send_buffer = torch.empty(sum(sent), dtype=dtype, device=group.device)
        for slot, (_, view) in zip(_shaped(send_buffer, sources), sources, strict=True):
            slot.copy_(view)
        return _shaped(all_to_all(send_buffer, group, sent=sent, received=received), targets)


class WholeParameter(NamedTuple):
    """The description of an unsharded parameter, or of one expert's matrix in a stack of experts."""

    name: str
    """The parameter's name in checkpoints."""
    key: str
    """The parameter's name, followed by ``.INDEX`` for an expert's matrix."""
    shape: Shape
    replica: int
    """The index of this rank's replica. Replicas are sets of ranks that repeat the same work."""


class WholeParameters(WholeMatrices):
    """A plan that gathers each parameter, of any shape, on the same rank in every step.

    That rank can therefore keep optimizer state for the whole parameter.

    Args:
        rows: this rank's part of each parameter, by name. A tied output layer goes with the embedding.
        everyone: the group of all ranks.
        is_stack: given a stored name and a shape, returns whether the parameter is a stack of experts.

    Attributes:
        own: the parameters that are assigned to this rank.
    """

    def __init__(
        self, rows: Mapping[str, ParameterRows], everyone: Group, is_stack: Callable[[str, Shape], bool]
    ) -> None:
        self._everyone = everyone
        local_boxes = [
            ((part.stored_name, part.replicas.rank), part.placement, _box(name, part, everyone.rank))
            for name, part in rows.items()
            if part.values.numel()
        ]
        # Collect the boxes of all ranks, by the parameter's stored name and the replica.
        boxes_by_parameter: dict[tuple[str, int], list[_Box]] = defaultdict(list)
        placements = {}
        for (stored_name, replica), placement, box in itertools.chain(*gather_objects(local_boxes, everyone)):
            boxes_by_parameter[stored_name, replica].append(box)
            placements[stored_name] = placement
        self._stacks = {name for name, placement in placements.items() if is_stack(name, placement.shape)}
        units = [
            unit
            for (name, replica), boxes in boxes_by_parameter.items()
            for unit in self._cut(_Unit(name, (), placements[name].shape, tuple(boxes), replica))
        ]
        # Balance the ranks by size, not by matmul work, since the optimizer state always takes memory.
        self._rounds = [_round(assigned, everyone.rank) for assigned in _assign(units, math.prod)]
        self.own = [self._describe(unit) for round_ in self._rounds for unit in round_.units]

    def _cut(self, whole: _Unit) -> Iterator[_Unit]:
        """Yield the units of a parameter: one for each expert of a stack, else a single unit."""
        if whole.name not in self._stacks:
            yield replace(whole, offset=(0,) * len(whole.shape))
            return
        for expert in range(whole.shape[0]):
            expert_boxes = tuple(box for box in whole.boxes if 0 <= expert - box.offset[0] < box.shape[0])
            yield replace(whole, offset=(expert, 0, 0), shape=(1, *whole.shape[1:]), boxes=expert_boxes)

    def _describe(self, unit: _Unit) -> WholeParameter:
        if unit.name in self._stacks:
            return WholeParameter(unit.name, f"{unit.name}.{unit.offset[0]}", unit.shape[1:], unit.replica)
        return WholeParameter(unit.name, unit.name, unit.shape, unit.replica)

    def update(
        self,
        function: Callable[[WholeParameter, Tensor, Tensor], None],
        values: Mapping[str, Tensor],
        gradients: Mapping[str, Tensor],
        dtype: torch.dtype,
    ) -> None:
        """Gather the parameters and gradients, update the parameters, and scatter them back.

        ``function(parameter, values, gradient)`` changes the whole values in place. This is a collective.
        """
        for round_ in self._rounds:
            wholes = self._gather(round_, values, dtype)
            whole_gradients = self._gather(round_, gradients, dtype)
            for unit, whole, gradient in zip(round_.units, wholes, whole_gradients, strict=True):
                parameter = self._describe(unit)
                function(parameter, whole.view(parameter.shape), gradient.view(parameter.shape))
            del whole_gradients
            self._scatter(round_, wholes, values, dtype)


def _shaped(flat: Tensor, views: Sequence[tuple[int, Tensor]]) -> list[Tensor]:
    """Split a flat buffer into consecutive tensors that have the shapes of ``views``."""
    ends = itertools.accumulate(view.numel() for _, view in views)
    return [
        flat[end - view.numel() : end].view(view.shape) for end, (_, view) in zip(ends, views, strict=True)
    ]


def _box(name: str, rows: ParameterRows, rank: int) -> _Box:
    shape = tuple(rows.values.movedim(0, rows.dim).shape)
    return _Box(rank, name, rows.placement.offset, shape, rows.placement.is_owner)


def _units(name: str, shape: Shape, boxes: Sequence[_Box]) -> Iterator[_Unit]:
    """Yield the units of a matrix or of a stack of experts.

    A matrix is one unit. A stack is cut where a box begins, and into ranges of experts that fit into one
    round.
    """
    if len(shape) == 2:
        yield _Unit(name, (0, 0), shape, tuple(boxes))
        return
    max_experts = max(1, MAX_ROUND_VALUES // math.prod(shape[1:]))
    borders = sorted({*range(0, shape[0], max_experts), *(box.offset[0] for box in boxes), shape[0]})
    for start, end in itertools.pairwise(borders):
        range_boxes = tuple(box for box in boxes if box.offset[0] <= start < box.offset[0] + box.shape[0])
        yield _Unit(name, (start, 0, 0), (end - start, *shape[1:]), range_boxes)


def _matmul_work(shape: Shape) -> int:
    """Estimate the relative cost of multiplying matrices of this shape by their transposes."""
    return math.prod(shape) * min(shape[-2:])


def _assign(units: Sequence[_Unit], work_of: Callable[[Shape], int]) -> list[list[tuple[int, _Unit]]]:
    """Assign each unit to a rank, and return the (rank, unit) pairs of each round.

    The largest units come first. Each goes to the rank with the least work so far, among the ranks that hold
    a box of the unit.
    """
    rounds: dict[int, list[tuple[int, _Unit]]] = defaultdict(list)
    work: Counter[int] = Counter()
    current_round: dict[int, tuple[int, int]] = {}  # by rank: its last round, and its elements in that round
    for unit in sorted(units, key=lambda unit: -math.prod(unit.shape)):
        size = math.prod(unit.shape)
        rank = min((box.rank for box in unit.boxes), key=work.__getitem__)
        work[rank] += work_of(unit.shape)
        round_index, num_elements = current_round.get(rank, (0, 0))
        if num_elements and num_elements + size > MAX_ROUND_VALUES:
            round_index += 1
            num_elements = 0
        current_round[rank] = (round_index, num_elements + size)
        rounds[round_index].append((rank, unit))
    return [rounds[round_index] for round_index in sorted(rounds)]


def _round(assigned: Sequence[tuple[int, _Unit]], rank: int) -> _Round:
    """Return the share of ``rank`` in a round.

    Senders and receivers both order their pieces by peer and then by unit, so their buffers match.
    """
    units = [unit for worker, unit in assigned if worker == rank]
    of_units = [
        _Piece(box.rank, number, unit.slices(box)[0], box.is_source)
        for number, unit in enumerate(units)
        for box in unit.boxes
    ]
    of_boxes = [
        _Piece(worker, box.name, unit.slices(box)[1], box.is_source)
        for worker, unit in assigned
        for box in unit.boxes
        if box.rank == rank
    ]
    for pieces in (of_units, of_boxes):
        pieces.sort(key=lambda piece: piece.peer)
    is_local = all(len(unit.boxes) == 1 for _, unit in assigned)
    return _Round(units, of_boxes, of_units, is_local)
