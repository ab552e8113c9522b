"""Decide when the forward and backward passes gather, free and reduce each unit of a sharded model.

A *unit* is a transformer block, the embedding, or everything after the last block.
``training.parallel_model`` runs its passes through this module when weights or gradients are sharded (FSDP,
ZeRO).

    forward    gather unit i, prefetch i + 1 ──► compute ──► free i
    backward   gather unit i, prefetch i - 1, reduce-scatter the gradients of i + 1 ──► compute ──► free i

The last block and the head stay gathered for their backward pass, which follows at once.

A hook on each unit's output marks where its backward pass starts. Autograd runs the nodes of a graph in
reverse order of their creation, so all gradients of the later units are complete by then. The collectives
depend on the model alone, never on which gradients a rank has.

``UnitPasses`` assumes that the blocks run once each, in order. A model with its own forward pass may call its
blocks in any order and any number of times, and may use its other parameters anywhere. ``CallPasses`` follows
the calls of such a model, and keeps the parameters outside the blocks gathered until the backward pass ends.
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


class UnitPasses:
    """Gathers and frees sharded parameters layer by layer during the forward and backward passes.

    It handles one chunk of a model, whose *units* are its embedding, its blocks and its head. All ranks of a
    group must make the same calls.

    Args:
        model: the chunk. It runs the embedding, then its ``layers`` in order, then the remaining modules.
        weights: the chunk's parameters.
        gradients: the chunk's gradients, if they are sharded.

    Attributes:
        blocks: the index of each block among the units.
    """

    def __init__(self, model: nn.Module, weights: ShardedWeights, gradients: ShardedGradients | None) -> None:
        self._weights = weights
        self._gradients = gradients
        self._units = list(units_of(name for name, _ in model.named_parameters()))
        self.blocks = {
            model.get_submodule(unit): index
            for index, unit in enumerate(self._units)
            if unit not in (EMBEDDING, HEAD)
        }
        assert self.blocks
        self._has_head = self._units[-1] == HEAD
        # Most embeddings do not read their weights in the backward pass, and so need not be gathered for it.
        backward_reads_embedding = getattr(getattr(model, EMBEDDING, None), "backward_reads_weights", False)
        self._unread = None if backward_reads_embedding else EMBEDDING
        """The unit that is not gathered for the backward pass, if any."""
        self._num_open: int | None = None
        """The number of units whose backward pass is not done. None outside a backward pass."""

    def forward(self, run: Callable[[], Tensor]) -> Tensor:
        """Run a forward pass and return its result. ``run`` must call each block through ``block``."""
        self._start_forward(0)
        output = run()
        if self._has_head:
            self._mark(output, len(self._units) - 1)
        # The last two units stay gathered only if their backward pass follows at once.
        backward_follows = self._has_head and output.requires_grad
        if not backward_follows:
            for unit in self._units[-2:]:
                self._weights.free(unit)
        self._weights.is_stale = False
        return output

    def block(self, block: nn.Module, inputs: Tensor, run: Callable[[], Tensor]) -> Tensor:
        """Gather a block's parameters, and return the result of ``run``, which calls it with ``inputs``."""
        index = self.blocks[block]
        if index > 0 and self._units[index - 1] == EMBEDDING:  # the inputs are the embedding's output
            self._mark(inputs, 0)
        self._start_forward(index)
        output = run()
        self._mark(output, index)
        is_before_head = self._has_head and index == len(self._units) - 2
        if is_before_head:
            self._weights.gather(HEAD)
        return output

    def _start_forward(self, index: int) -> None:
        """Free the previous unit, gather the unit at ``index``, and prefetch the next one."""
        if index > 0:
            self._weights.free(self._units[index - 1])
        self._weights.gather(self._units[index])
        if index + 1 < len(self._units):
            self._weights.prefetch(self._units[index + 1])

    def _mark(self, output: Tensor, index: int) -> None:
        """Hook ``output``, so that its gradient starts the backward pass of the unit at ``index``."""
        if output.requires_grad:
            output.register_hook(functools.partial(self._start_backward, index))  # type: ignore[no-untyped-call]  # torch's

    def _start_backward(self, index: int, _: Tensor) -> None:
        """Finish the later units, gather the unit at ``index``, and prefetch the one before it."""
        if self._num_open is None:  # the first hook of this pass asks autograd for a call at its end
            self._num_open = len(self._units)
            name = "torch.autograd.Variable._execution_engine.queue_callback"
            queue_callback = require_internal(name, "the backward pass of sharded parameters")
            queue_callback(self._finish_backward)
        self._close(index + 1)
        if self._units[index] != self._unread:
            self._weights.gather(self._units[index])
        if index > 0 and self._units[index - 1] != self._unread:
            self._weights.prefetch(self._units[index - 1])
        if self._gradients is not None:  # after the prefetch, whose result is needed sooner
            self._gradients.send()

    def _finish_backward(self) -> None:
        self._close(0)
        self._num_open = None
        if self._gradients is not None:
            self._gradients.settle()

    def _close(self, first: int) -> None:
        """Free the units from index ``first`` on, whose backward pass is done, and take their gradients."""
        for unit in reversed(self._units[first : self._num_open]):
            self._weights.free(unit)
            if self._gradients is not None:
                self._gradients.take(unit)
        self._num_open = first


class CallPasses:
    """Gathers and frees sharded parameters for a model that calls its blocks in an order of its own.

    It is the counterpart of ``UnitPasses``. All ranks must call the same blocks in the same order. After each
    call, a mark is added to the autograd graph. The marks form a chain that ends in the loss. So the backward
    pass meets each mark, in reverse order, no matter which results of a block have a gradient.

    Args:
        model: the model.
        weights: the model's parameters.
        gradients: the model's gradients, if they are sharded.
        ranks: the ranks that must agree on the calls.
    """

    def __init__(
        self, model: nn.Module, weights: ShardedWeights, gradients: ShardedGradients | None, ranks: Group
    ) -> None:
        self._model = model
        self._ranks = ranks
        self._orders: dict[bool, list[str]] = {}
        """The calls of the first forward pass, by the value of ``model.training``."""
        self._weights = weights
        self._gradients = gradients
        self._units = {
            block: f"layers.{key}" for key, block in model.get_submodule("layers").named_children()
        }
        self._device = next(model.parameters()).device
        self._calls: list[str] = []
        """The units of the blocks that the current forward pass has called so far."""
        self._link = torch.empty(0)
        """The end of the chain of marks: a zero that will be added to the output."""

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
        for unit in self._units.values():  # the last block called, and any that was prefetched but not used
            self._weights.free(unit)
        link = self._link
        self._link = torch.empty(0)
        if output.requires_grad:
            last_mark = _mark(link, functools.partial(self._start_backward, self._calls))
            return output + last_mark.to(output.dtype)
        for unit in (EMBEDDING, HEAD):
            self._weights.free(unit)
        return output

    def block(self, block: nn.Module, inputs: Tensor, run: Callable[[], Tensor]) -> Tensor:
        """Gather a block's parameters, and return the result of ``run``, which calls the block."""
        unit = self._units[block]
        self._check_order([*self._calls, unit])
        if self._calls and self._calls[-1] != unit:
            self._weights.free(self._calls[-1])
        self._weights.gather(unit)
        layer_index = int(unit.partition(".")[2])
        self._weights.prefetch(f"layers.{layer_index + 1}")  # usually called next
        output = run()
        on_backward = functools.partial(self._reach_call, self._calls, len(self._calls))
        self._link = _mark(self._link, on_backward)
        self._calls.append(unit)
        return output

    def _check_order(self, calls: list[str]) -> None:
        """Raise ConfigError if the calls of blocks so far differ from the expected order.

        The first pass in training mode, and the first in evaluation mode, are compared between the ranks.
        Later passes are compared with the first. Blocks often have equal sizes, so the collectives of
        different blocks would otherwise pair up without an error.
        """
        expected = self._orders.get(self._model.training)
        if expected is None:
            # Compare before each call, since a rank that ends its pass early would leave the others waiting.
            differing = (
                rank_calls for rank_calls in gather_objects(calls, self._ranks) if rank_calls != calls
            )
            expected = next(differing, calls)
        if calls != expected[: len(calls)]:
            raise ConfigError(
                "the model calls different blocks depending on its input, so ranks cannot shard their "
                "gradients or weights",
                where="parallel.sharding",
                expected=f"the calls {' '.join(expected)}"[:200],
                got=" ".join(calls)[:200],
                fix="call every block and mask its result, or "
                "--set jobs.JOB.config.parallel.sharding=optimizer",
            )

    def _start_backward(self, calls: list[str]) -> None:
        name = "torch.autograd.Variable._execution_engine.queue_callback"
        queue_callback = require_internal(name, "the backward pass of sharded parameters")
        queue_callback(functools.partial(self._finish_backward, calls))
        for unit in (EMBEDDING, HEAD):  # the backward pass of another microbatch may have freed them
            self._weights.gather(unit)
        if calls:
            self._weights.prefetch(calls[-1])

    def _reach_call(self, calls: list[str], index: int) -> None:
        """End the backward pass of the following call, and gather the block of the call at ``index``."""
        if index + 1 < len(calls):
            self._close(calls, index + 1)
        self._weights.gather(calls[index])
        if index > 0:
            self._weights.prefetch(calls[index - 1])
        if self._gradients is not None:  # after the prefetch, whose result is needed sooner
            self._gradients.send()

    def _close(self, calls: list[str], index: int) -> None:
        """End the backward pass of one call. A block's gradients are complete after its earliest call."""
        unit = calls[index]
        is_needed_next = index > 0 and calls[index - 1] == unit
        if not is_needed_next:
            self._weights.free(unit)
        if self._gradients is not None and calls.index(unit) == index:
            self._gradients.take(unit)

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
    """An identity function whose backward pass calls ``reach``."""

    @staticmethod
    def forward(ctx: Any, link: Tensor, reach: Callable[[], None]) -> Tensor:
        ctx.reach = reach
        return link.clone()

    @staticmethod
    def backward(ctx: Any, *gradients: Tensor) -> tuple[Tensor, None]:
        ctx.reach()
        return gradients[0], None
