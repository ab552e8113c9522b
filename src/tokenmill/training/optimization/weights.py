"""Access the weights between two steps: for evaluation, for edits, and for their moving average.

``Learner`` and the alignment jobs use this module. The weights flow from left to right:

    master rows ──round──► the rank's rows ──all-gather──► the parameters that the passes use

The master rows are the optimizer's float32 copy of the rows that this rank updates. Any change of the weights
outside the optimizer's step must be made to the master rows, or the next step undoes it.
"""

import contextlib
import re
from collections.abc import Callable, Iterator, Mapping
from typing import Any

import torch
from torch import Tensor

from tokenmill.errors import ConfigError
from tokenmill.parallel.collectives import gather_objects
from tokenmill.parallel.whole_matrices import WholeParameters
from tokenmill.training.optimization.entry import is_expert_stack
from tokenmill.training.optimization.optimizer import AdamW
from tokenmill.training.parallel_model import ParallelModel

EMA_KIND = "ema"
"""Name of the moving average among the kinds of optimizer state in a checkpoint."""
_EMA_COUNTER = "num_averaged"


class MasterWeights:
    """The master weights of a model. All ranks must make the same calls.

    Args:
        model: this rank's shard of the model.
        optimizer: the optimizer, which holds the master rows.
    """

    def __init__(self, model: ParallelModel, optimizer: AdamW) -> None:
        self._model = model
        self._optimizer = optimizer
        self._rows = {name: part for buckets in model.buckets for name, part in buckets.rows.items()}
        self._is_evaluating = False
        self._edited: dict[str, tuple[WholeParameters, torch.dtype]] = {}  # cache of `_plan_edit`, by pattern

    @property
    def rows(self) -> Mapping[str, Tensor]:
        """This rank's master rows, by parameter name. After changing them, call ``share``."""
        return self._optimizer.masters

    @torch.no_grad()
    def share(self) -> None:
        """Round the master rows into the model's parameters, and all-gather them on all ranks."""
        self._optimizer.round_masters()
        self._model.share_update()

    @contextlib.contextmanager
    def evaluating(self) -> Iterator[None]:
        """Switch to the weights of the optimizer's ``eval()`` for the ``with`` block, if it has such weights.

        After an exception the weights are not switched back, since other ranks may be gone.
        """
        if self._is_evaluating or not self._optimizer.has_modes:
            yield
            return
        self._model.finish_update()
        self._optimizer.eval()
        self._is_evaluating = True
        self.share()
        yield
        self.resume_training()

    def resume_training(self) -> None:
        """Switch back to the training weights.

        This is also needed after loading a checkpoint, whose model has the weights of ``evaluating``.
        """
        self._optimizer.train()
        self._is_evaluating = False
        if self._optimizer.has_modes:
            self.share()

    @torch.no_grad()
    def edit(self, function: Callable[[str, Tensor], object], names: str) -> None:
        """Apply ``function`` to the parameters that match ``names`` (see ``FinishedStep.edit_weights``)."""
        if names not in self._edited:
            self._edited[names] = self._plan_edit(names)
        gatherer, dtype = self._edited[names]
        parameters = iter(gatherer.own)  # in the order in which ``apply`` passes them

        def change(whole: Tensor) -> Tensor:
            parameter = next(parameters)
            values = whole.view(parameter.shape)
            result = function(parameter.name, values)
            if result is None:
                return whole
            if not isinstance(result, Tensor) or result.shape != values.shape:
                got = f"a tensor {list(result.shape)}" if isinstance(result, Tensor) else repr(result)[:100]
                raise ConfigError(
                    "the function passed to edit_weights returned a wrong type or shape",
                    where=parameter.name,
                    expected=f"a tensor {list(values.shape)}, or None after a change in place",
                    got=got,
                )
            return result.reshape(whole.shape)

        self._model.finish_update()
        boxes = {name: self.rows[name].movedim(0, part.dim) for name, part in self._rows.items()}
        gatherer.apply(change, boxes, dtype)
        self.share()

    def _plan_edit(self, names: str) -> tuple[WholeParameters, torch.dtype]:
        """Plan the gathering of the parameters that a pattern matches, and choose the dtype to send."""
        everyone = self._model.layout.everyone
        rows = {name: part for name, part in self._rows.items() if re.search(names, part.stored_name)}
        dtypes = set().union(*gather_objects({self.rows[name].dtype for name in rows}, everyone))
        if not dtypes:
            example = next(reversed(self._rows), "norm.weight")
            raise ConfigError(
                "edit_weights matches no parameter",
                where="the argument `names` of edit_weights",
                expected=f"a regular expression for names such as {example}",
                got=names,
            )
        widest = max(dtypes, key=lambda dtype: dtype.itemsize)
        return WholeParameters(rows, everyone, is_expert_stack), widest


class MovingAverage:
    """An exponential moving average of the master weights, as in ``torch.optim.swa_utils``.

    The first update copies the weights w, and each later one sets the average to a = d a + (1 - d) w.

    Args:
        weights: the weights to average.
        decay: d.

    Attributes:
        rows: the average of this rank's master rows, by parameter name.
        num_updates: number of updates so far.
    """

    def __init__(self, weights: MasterWeights, decay: float) -> None:
        self._weights = weights
        self._decay = decay
        self.rows = {name: torch.zeros_like(values) for name, values in weights.rows.items()}
        self.num_updates = 0

    @torch.no_grad()
    def update(self) -> None:
        """Update the average with the current weights."""
        for name, values in self._weights.rows.items():
            if self.num_updates:
                self.rows[name].lerp_(values, 1 - self._decay)
            else:
                self.rows[name].copy_(values)
        self.num_updates += 1

    @contextlib.contextmanager
    def in_model(self) -> Iterator[None]:
        """Swap the average into the model for the ``with`` block. All ranks must enter it.

        Does nothing before the first update.
        """
        self._swap()
        yield
        self._swap()

    @torch.no_grad()
    def _swap(self) -> None:
        if not self.num_updates:
            return
        for name, values in self._weights.rows.items():
            current = values.clone()
            values.copy_(self.rows[name])
            self.rows[name].copy_(current)
        self._weights.share()

    def counters(self) -> dict[str, Any]:
        """Return the average's non-tensor state, for a checkpoint."""
        return {_EMA_COUNTER: self.num_updates}

    def restore(self, counters: Mapping[str, Any]) -> None:
        """Load the state that ``counters`` returned. A checkpoint without an average starts a new one."""
        self.num_updates = int(counters.get(_EMA_COUNTER, 0))
