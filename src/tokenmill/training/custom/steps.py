"""The objects that describe a training step to a callback, before and after the optimizer update.

Users import ``PendingStep`` and ``FinishedStep`` from ``callbacks``.
"""

from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field

import torch
from torch import Tensor

from tokenmill.parallel.collectives import all_reduce, gather_objects
from tokenmill.training.parallel_model import ParallelModel

Summand = Callable[[str, Tensor], Tensor | float]
"""A function that maps a parameter's name and a flat part of its values to a number."""
Edit = Callable[[str, Tensor], Tensor | None]
"""A function that maps a parameter's name and full values to new values, or to None if it edits in place."""


@dataclass(frozen=True, kw_only=True)
class _Step:
    """The fields and methods that a step has both before and after the update."""

    number: int
    """Number of the step, counted from 1."""
    consumed_tokens: int
    loss: float
    learning_rate: float
    is_logged: bool
    """Whether the step is logged even if no callback returns metrics."""
    model: ParallelModel
    """This rank's shard of the model. A callback must not change its parameters directly."""

    @property
    def rank(self) -> int:
        """The rank on which the callback runs."""
        return self.model.layout.everyone.rank

    def sum_over_weights(self, function: Summand) -> float:
        """Return the sum of ``function(name, values)`` over all weights of the model.

        All ranks must call it. The function receives flat float64 parts that together cover each weight once.
        The parts depend on the parallel layout, so the function should itself be a sum over the values.
        """
        total = torch.zeros((), dtype=torch.float64, device=self.model.device)
        for name, values in self._parts(of_gradients=False):
            total += function(name, values)
        return float(all_reduce(total, self.model.layout.everyone))

    def weight_sums(self, function: Summand) -> dict[str, float]:
        """Like ``sum_over_weights``, but return a separate sum for each parameter, by its name."""
        return self._sum_by_name(function, self._parts(of_gradients=False))

    def _parts(self, *, of_gradients: bool) -> Iterator[tuple[str, Tensor]]:
        """Yield this rank's parts of the weights or gradients, such that each value is on just one rank."""
        for buckets in self.model.buckets:
            for name, rows in buckets.rows.items():
                is_first_holder = rows.placement.is_owner and rows.replicas.rank == 0
                if is_first_holder and rows.values.numel():
                    values = buckets.gradients[name] if of_gradients else rows.values
                    yield rows.stored_name, values.to(torch.float64, copy=True).flatten()

    def _sum_by_name(self, function: Summand, parts: Iterable[tuple[str, Tensor]]) -> dict[str, float]:
        """Apply ``function`` to this rank's parts, and sum the results over all ranks by parameter name."""
        local = [(name, function(name, values)) for name, values in parts]
        sums: dict[str, float] = defaultdict(float)
        # Convert to floats only after all calls, since each conversion waits for the device.
        numbers = [(name, float(value)) for name, value in local]
        for rank_numbers in gather_objects(numbers, self.model.layout.everyone):
            for name, number in rank_numbers:
                sums[name] += number
        return dict(sorted(sums.items()))


@dataclass(frozen=True, kw_only=True)
class PendingStep(_Step):
    """A step whose gradients are computed, but whose optimizer update has not run yet.

    All attributes except ``rank`` and ``model`` are equal on all ranks.
    """

    def gradient_sums(self, function: Summand) -> dict[str, float]:
        """Like ``weight_sums``, but over the gradients of the whole batch, before clipping."""
        return self._sum_by_name(function, self._parts(of_gradients=True))


def _refuse_edit(_function: Edit, _names: str) -> None:
    raise NotImplementedError("edit_weights works only on a step that the trainer has created")


@dataclass(frozen=True, kw_only=True)
class FinishedStep(_Step):
    """A step whose optimizer update is done.

    All attributes except ``rank`` and ``model`` are equal on all ranks.
    """

    gradient_norm: float
    """Norm of the gradient before clipping."""
    editor: Callable[[Edit, str], None] = field(default=_refuse_edit, repr=False)

    def edit_weights(self, function: Edit, names: str = "") -> None:
        """Replace parameters by ``function(name, values)``, in any dtype and layout. All ranks must call it.

        Args:
            function: gets the whole master weights of a parameter, or of one expert. It returns new values,
                or changes them in place. It runs on some of the ranks, so it must neither communicate nor
                draw random numbers.
            names: a regular expression that is searched in the names; only those parameters are gathered.

        Raises:
            ConfigError: no name matches, or the function returned another shape.
        """
        self.editor(function, names)
