"""The weights between two steps: those that are measured, their moving average, and edits of them.

    master rows ──round──► the rank's rows ──share──► the parameters that the passes use

Whatever changes weights outside of the optimizer's step must begin at the left, or the next step undoes it.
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

__all__: list[str] = []

EMA_KIND = "ema"
"""Kind of the moving average among the optimizer's state in a checkpoint."""
_EMA_COUNTER = "num_averaged"


class MasterWeights:
    """The master weights of a model. All ranks call its methods alike.

    Args:
        model: this rank's shard.
        optimizer: keeps the master rows.
    """

    def __init__(self, model: ParallelModel, optimizer: AdamW) -> None:
        self._model = model
        self._optimizer = optimizer
        self._rows = {name: each for buckets in model.buckets for name, each in buckets.rows.items()}
        self._is_evaluating = False
        self._edited: dict[str, tuple[WholeParameters, torch.dtype]] = {}

    @property
    def rows(self) -> Mapping[str, Tensor]:
        """Name -> this rank's master rows. After a change, call ``share``."""
        return self._optimizer.masters

    @torch.no_grad()
    def share(self) -> None:
        """Give the parameters of all ranks the values of the master rows."""
        self._optimizer.round_masters()
        self._model.share_update()

    @contextlib.contextmanager
    def evaluating(self) -> Iterator[None]:
        """Hold the weights of the optimizer's ``eval()`` for a while, if it has that.

        After an exception they stay, since other ranks may be gone.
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
        """Return to the weights that learn; a checkpoint's model is that of ``evaluating``."""
        self._optimizer.train()
        self._is_evaluating = False
        if self._optimizer.has_modes:
            self.share()

    @torch.no_grad()
    def edit(self, function: Callable[[str, Tensor], object], names: str) -> None:
        """As ``FinishedStep.edit_weights``."""
        if names not in self._edited:
            self._edited[names] = self._plan_edit(names)
        wholes, dtype = self._edited[names]
        parameters = iter(wholes.own)  # in the order in which ``apply`` passes them

        def change(whole: Tensor) -> Tensor:
            parameter = next(parameters)
            values = whole.view(parameter.shape)
            result = function(parameter.name, values)
            if result is None:
                return whole
            if not isinstance(result, Tensor) or result.shape != values.shape:
                got = f"a tensor {list(result.shape)}" if isinstance(result, Tensor) else repr(result)[:100]
                raise ConfigError(
                    "the function of edit_weights returned no new values",
                    where=parameter.name,
                    expected=f"a tensor {list(values.shape)}, or None after a change in place",
                    got=got,
                )
            return result.reshape(whole.shape)

        self._model.finish_update()
        boxes = {name: self.rows[name].movedim(0, each.dim) for name, each in self._rows.items()}
        wholes.apply(change, boxes, dtype)
        self.share()

    def _plan_edit(self, names: str) -> tuple[WholeParameters, torch.dtype]:
        """Return the exchange of the parameters that a pattern matches, and the dtype of its messages."""
        everyone = self._model.layout.everyone
        rows = {name: each for name, each in self._rows.items() if re.search(names, each.stored_name)}
        dtypes = set().union(*gather_objects({self.rows[name].dtype for name in rows}, everyone))
        if not dtypes:
            example = next(reversed(self._rows), "norm.weight")
            raise ConfigError(
                "edit_weights matches no parameter",
                where="its argument names",
                expected=f"a regular expression for names such as {example}",
                got=names,
            )
        return WholeParameters(rows, everyone, is_expert_stack), max(dtypes, key=lambda each: each.itemsize)


class MovingAverage:
    """An exponential moving average of the master weights, as in ``torch.optim.swa_utils``.

    The first update copies the weights, and each later one sets a = d a + (1 - d) w.

    Args:
        weights: the weights to average.
        decay: d.

    Attributes:
        rows: name -> the average of this rank's master rows.
        num_updates: updates so far.
    """

    def __init__(self, weights: MasterWeights, decay: float) -> None:
        self._weights = weights
        self._decay = decay
        self.rows = {name: torch.zeros_like(values) for name, values in weights.rows.items()}
        self.num_updates = 0

    @torch.no_grad()
    def update(self) -> None:
        """Add the current weights."""
        for name, values in self._weights.rows.items():
            if self.num_updates:
                self.rows[name].lerp_(values, 1 - self._decay)
            else:
                self.rows[name].copy_(values)
        self.num_updates += 1

    @contextlib.contextmanager
    def in_model(self) -> Iterator[None]:
        """Give the model the average for a while, if there is one yet. All ranks call it alike."""
        self._swap()
        yield
        self._swap()

    @torch.no_grad()
    def _swap(self) -> None:
        if not self.num_updates:
            return
        for name, values in self._weights.rows.items():
            kept = values.clone()
            values.copy_(self.rows[name])
            self.rows[name].copy_(kept)
        self._weights.share()

    def counters(self) -> dict[str, Any]:
        """Return the state that is no tensor, for a checkpoint."""
        return {_EMA_COUNTER: self.num_updates}

    def restore(self, counters: Mapping[str, Any]) -> None:
        """Load what ``counters`` returned; the branch of a training without an average begins one."""
        self.num_updates = int(counters.get(_EMA_COUNTER, 0))
