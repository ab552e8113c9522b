"""The order in which the passes through a chunk gather, free and reduce its units.

    forward    gather unit i, prefetch i + 1 ──► compute ──► free i
    backward   gather unit i, prefetch i - 1, reduce-scatter the gradients of i + 1 ──► compute ──► free i

The last block and the head stay gathered for their backward pass, which follows at once.

A hook on each unit's output marks where its backward pass begins. Autograd runs the nodes of a graph in
reverse order of their creation, so all gradients of the later units are complete by then. The collectives
depend on the model alone, never on which gradients a rank has.

A whole model calls its blocks in any order and any number of times, and may use other parameters anywhere.
``CallPasses`` follows its calls, and keeps those others gathered until the end of the backward pass.
"""

import functools
from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor, nn

from tokenmill.base.internals import require_internal
from tokenmill.errors import ConfigError
from tokenmill.parallel.collectives import Group, gather_objects
from tokenmill.parallel.sharded_gradients import ShardedGradients
from tokenmill.parallel.sharded_weights import EMBEDDING, HEAD, ShardedWeights, units_of

__all__ = ["UnitPasses"]


class UnitPasses:
    """Forward and backward passes of one chunk with sharded model states; alike on all ranks of a group.

    Args:
        model: the chunk. It runs the embedding, its ``layers`` in order, then the rest.
        weights: its parameters.
        gradients: its gradients, if they are sharded.

    Attributes:
        blocks: block -> its place among the units.
    """

    def __init__(self, model: nn.Module, weights: ShardedWeights, gradients: ShardedGradients | None) -> None:
        self._weights, self._gradients = weights, gradients
        self._units = list(units_of(name for name, _ in model.named_parameters()))
        self.blocks = {
            model.get_submodule(unit): place
            for place, unit in enumerate(self._units)
            if unit not in (EMBEDDING, HEAD)
        }
        assert self.blocks
        self._has_head = self._units[-1] == HEAD
        # most embeddings read no weights in their backward pass
        is_read = getattr(getattr(model, EMBEDDING, None), "backward_reads_weights", False)
        self._unread = None if is_read else EMBEDDING
        self._num_open: int | None = None  # units whose backward pass is not over; None outside one

    def forward(self, run: Callable[[], Tensor]) -> Tensor:
        """The result of a forward pass, which must call each block through ``block``."""
        self._start_forward(0)
        output = run()
        if self._has_head:
            self._mark(output, len(self._units) - 1)
        if not (self._has_head and output.requires_grad):
            for unit in self._units[-2:]:
                self._weights.free(unit)
        self._weights.is_stale = False
        return output

    def block(self, block: nn.Module, inputs: Tensor, run: Callable[[], Tensor]) -> Tensor:
        """The result of ``run``, which calls a block with these inputs."""
        place = self.blocks[block]
        if place and self._units[place - 1] == EMBEDDING:
            self._mark(inputs, 0)
        self._start_forward(place)
        output = run()
        self._mark(output, place)
        if self._has_head and place == len(self._units) - 2:
            self._weights.gather(HEAD)
        return output

    def _start_forward(self, place: int) -> None:
        if place:
            self._weights.free(self._units[place - 1])
        self._weights.gather(self._units[place])
        if place + 1 < len(self._units):
            self._weights.prefetch(self._units[place + 1])

    def _mark(self, output: Tensor, place: int) -> None:
        if output.requires_grad:
            output.register_hook(functools.partial(self._start_backward, place))  # type: ignore[no-untyped-call]  # torch's

    def _start_backward(self, place: int, _: Tensor) -> None:
        if self._num_open is None:
            self._num_open = len(self._units)
            name = "torch.autograd.Variable._execution_engine.queue_callback"
            require_internal(name, "the backward pass of sharded parameters")(self._finish_backward)
        self._close(place + 1)
        if self._units[place] != self._unread:
            self._weights.gather(self._units[place])
        if place and self._units[place - 1] != self._unread:
            self._weights.prefetch(self._units[place - 1])
        if self._gradients is not None:  # behind the prefetch, which is needed sooner
            self._gradients.send()

    def _finish_backward(self) -> None:
        self._close(0)
        self._num_open = None
        if self._gradients is not None:
            self._gradients.settle()

    def _close(self, first: int) -> None:
        """End the backward pass of the units from ``first`` on."""
        for unit in reversed(self._units[first : self._num_open]):
            self._weights.free(unit)
            if self._gradients is not None:
                self._gradients.take(unit)
        self._num_open = first


class CallPasses:
    """As ``UnitPasses``, for a whole model. All ranks must call the same blocks in the same order.

    After each call comes a mark in the graph. The marks form a chain that ends in the loss, so the backward
    pass meets each of them, in reverse order, whichever results of a block have a gradient.

    Args:
        model: the model.
        weights: its parameters.
        gradients: its gradients, if they are sharded.
        ranks: those that must agree on the calls.
    """

    def __init__(
        self, model: nn.Module, weights: ShardedWeights, gradients: ShardedGradients | None, ranks: Group
    ) -> None:
        self._model = model
        self._ranks = ranks
        self._orders: dict[bool, list[str]] = {}
        self._weights = weights
        self._gradients = gradients
        self._units = {
            block: f"layers.{key}" for key, block in model.get_submodule("layers").named_children()
        }
        self._device = next(model.parameters()).device
        self._calls: list[str] = []
        self._link = torch.empty(0)

    def forward(self, run: Callable[[], Tensor]) -> Tensor:
        """Return the result of a forward pass, which must call each block through ``block``."""
        self._calls = []
        self._link = torch.zeros((), device=self._device, requires_grad=True)
        for unit in (EMBEDDING, HEAD):
            self._weights.gather(unit)
        self._weights.prefetch("layers.0")
        output = run()
        self._check_order([*self._calls, HEAD])
        self._orders.setdefault(self._model.training, [*self._calls, HEAD])
        for unit in self._units.values():  # the last one called, and any that was prefetched in vain
            self._weights.free(unit)
        link, self._link = self._link, torch.empty(0)
        if output.requires_grad:
            return output + _mark(link, functools.partial(self._start_backward, self._calls)).to(output.dtype)
        for unit in (EMBEDDING, HEAD):
            self._weights.free(unit)
        return output

    def block(self, block: nn.Module, inputs: Tensor, run: Callable[[], Tensor]) -> Tensor:
        """Return the result of ``run``, which calls a block."""
        unit = self._units[block]
        self._check_order([*self._calls, unit])
        if self._calls and self._calls[-1] != unit:
            self._weights.free(self._calls[-1])
        self._weights.gather(unit)
        self._weights.prefetch(f"layers.{int(unit.partition('.')[2]) + 1}")  # the usual order
        output = run()
        reach = functools.partial(self._reach_call, self._calls, len(self._calls))
        self._link = _mark(self._link, reach)
        self._calls.append(unit)
        return output

    def _check_order(self, calls: list[str]) -> None:
        """Refuse calls that differ from the first pass in this mode, or in that pass from another rank's.

        Blocks often have equal sizes, so the collectives of different ones would pair up without an error.
        """
        expected = self._orders.get(self._model.training)
        if expected is None:  # before each call, since a rank that ends early would leave the others waiting
            others = (each for each in gather_objects(calls, self._ranks) if each != calls)
            expected = next(others, calls)
        if calls != expected[: len(calls)]:
            raise ConfigError(
                "the model chooses its blocks by its input, so ranks cannot shard their gradients or weights",
                where="parallel.sharding",
                expected=f"the calls {' '.join(expected)}"[:200],
                got=" ".join(calls)[:200],
                fix="call every block and mask its result, or "
                "--set jobs.JOB.config.parallel.sharding=optimizer",
            )

    def _start_backward(self, calls: list[str]) -> None:
        name = "torch.autograd.Variable._execution_engine.queue_callback"
        finish = functools.partial(self._finish_backward, calls)
        require_internal(name, "the backward pass of sharded parameters")(finish)
        for unit in (EMBEDDING, HEAD):  # the backward pass of another microbatch may have freed them
            self._weights.gather(unit)
        if calls:
            self._weights.prefetch(calls[-1])

    def _reach_call(self, calls: list[str], place: int) -> None:
        if place + 1 < len(calls):
            self._close(calls, place + 1)
        self._weights.gather(calls[place])
        if place:
            self._weights.prefetch(calls[place - 1])
        if self._gradients is not None:  # behind the prefetch, which is needed sooner
            self._gradients.send()

    def _close(self, calls: list[str], place: int) -> None:
        """End the backward pass of a call; a block's gradients are complete after its earliest one."""
        if not place or calls[place - 1] != calls[place]:
            self._weights.free(calls[place])
        if self._gradients is not None and calls.index(calls[place]) == place:
            self._gradients.take(calls[place])

    def _finish_backward(self, calls: list[str]) -> None:
        if calls:
            self._close(calls, 0)
        for unit in (HEAD, EMBEDDING):
            self._weights.free(unit)
            if self._gradients is not None:
                self._gradients.take(unit)
        if self._gradients is not None:
            self._gradients.settle()


def _mark(link: Tensor, reach: Callable[[], None]) -> Tensor:
    marked: Tensor = _Mark.apply(link, reach)  # type: ignore[no-untyped-call]  # torch's
    return marked


class _Mark(torch.autograd.Function):
    """Passes a zero on, and calls a function when the backward pass gets there."""

    @staticmethod
    def forward(ctx: Any, link: Tensor, reach: Callable[[], None]) -> Tensor:
        ctx.reach = reach
        return link.clone()

    @staticmethod
    def backward(ctx: Any, *gradients: Tensor) -> tuple[Tensor, None]:
        ctx.reach()
        return gradients[0], None
