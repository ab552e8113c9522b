"""Custom callbacks, which every rank calls after every step.

update ──▶ callbacks ──▶ their metrics join the step's record ──▶ their state joins its checkpoint
"""

import json
import numbers
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor

from tokenmill.custom import blaming, name_of, source_of
from tokenmill.errors import ConfigError
from tokenmill.parallel.collectives import Group, all_reduce, gather_objects
from tokenmill.training.custom.interfaces import Callback, metric_names
from tokenmill.training.monitoring.metrics import finite
from tokenmill.training.parallel_model import ParallelModel

__all__ = ["Callbacks", "FinishedStep"]

_KEY = "callbacks"


@dataclass(frozen=True, kw_only=True)
class FinishedStep:
    """A step that is done. All but ``rank`` and ``model`` is equal on all ranks."""

    number: int
    """From 1."""
    consumed_tokens: int
    loss: float
    gradient_norm: float
    """Before clipping."""
    learning_rate: float
    is_logged: bool
    """It is logged even if no callback returns metrics."""
    model: ParallelModel
    """This rank's shard, which a callback must not change."""

    @property
    def rank(self) -> int:
        """The rank on which the callback runs."""
        return self.model.layout.everyone.rank

    def sum_over_weights(self, function: Callable[[str, Tensor], Tensor | float]) -> float:
        """Return the sum of ``function(name, values)`` over parts that hold each weight once.

        All ranks must call it. A part is flat, in float64, and depends on the layout, so the function should
        itself be a sum over the values.
        """
        total = torch.zeros((), dtype=torch.float64, device=self.model.device)
        for rows in (each for buckets in self.model.buckets for each in buckets.rows.values()):
            if rows.placement.is_owner and rows.replicas.rank == 0 and rows.values.numel():
                total += function(rows.stored_name, rows.values.to(torch.float64, copy=True).flatten())
        return float(all_reduce(total, self.model.layout.everyone))


class Callbacks:
    """The callbacks of a training, with their state."""

    def __init__(self, callbacks: Sequence[Callback], everyone: Group) -> None:
        self._callbacks = dict(zip(metric_names(callbacks), callbacks, strict=True))
        self._everyone = everyone
        self._states: dict[str, dict[str, Any]] = {name: {} for name in self._callbacks}

    @torch.no_grad()
    def after(self, step: FinishedStep) -> dict[str, float | None]:
        """Call each callback, and return their metrics as ``CLASS/KEY``.

        Raises:
            ConfigError: one returned something other than numbers, or keeps state that would be lost.
            TokenmillError: its code raised an error.
        """
        metrics: dict[str, float | None] = {}
        during = f"step {step.number} on rank {step.rank}"
        for name, callback in self._callbacks.items():
            attributes = repr(vars(callback))
            with blaming(callback, during):
                result = callback.after_step(step, self._states[name])
            if repr(vars(callback)) != attributes:
                fix = "keep what changes in the argument state"
                raise _refusal(callback, during, "changes its fields, which a checkpoint would lose", fix=fix)
            self._states[name] = _as_stored(callback, self._states[name], during)
            metrics |= {f"{name}/{key}": value for key, value in _numbers(callback, result, during).items()}
        return metrics

    def counters(self) -> dict[str, Any]:
        """Return the state for a checkpoint. A collective; raises ConfigError if ranks differ in it."""
        if not self._callbacks:
            return {}
        texts = {name: json.dumps(state, sort_keys=True) for name, state in self._states.items()}
        first, *others = gather_objects(texts, self._everyone)
        for rank, theirs in enumerate(others, 1):
            for name in (name for name in texts if theirs[name] != first[name]):
                raise _refusal(
                    self._callbacks[name],
                    f"rank {rank}",
                    "has another state than on rank 0, whose state a checkpoint holds",
                    expected=first[name][:200],
                    got=theirs[name][:200],
                    fix="keep only what is equal on all ranks, such as step.loss or step.sum_over_weights(…)",
                )
        return {_KEY: texts}  # as text, since a state may hold NaN, which the index cannot

    def restore(self, counters: Mapping[str, Any]) -> None:
        """Load the state that ``counters`` returned; a callback that a branch has added begins with none."""
        stored = counters.get(_KEY, {})
        self._states = {name: json.loads(stored.get(name, "{}")) for name in self._callbacks}


def _as_stored(callback: Callback, state: dict[str, Any], during: str) -> dict[str, Any]:
    """Return the state as a checkpoint would give it back, so that a resumed run sees no difference."""
    try:
        stored: dict[str, Any] = json.loads(json.dumps(state, sort_keys=True))
    except (TypeError, ValueError) as error:
        raise _refusal(
            callback,
            during,
            "has state that a checkpoint cannot hold",
            expected="numbers, text, lists and mappings",
            got=str(error),
            fix="convert a tensor with .item() or .tolist(), and a key with str()",
        ) from error
    return stored


def _numbers(callback: Callback, result: Any, during: str) -> dict[str, float | None]:
    def is_number(value: Any) -> bool:
        return isinstance(value, numbers.Real) or (isinstance(value, Tensor) and value.numel() == 1)

    if result is None:
        return {}
    if not (isinstance(result, Mapping) and all(map(is_number, result.values()))):
        expected = "a mapping from names to numbers, or None"
        raise _refusal(callback, during, "returned no metrics", expected=expected, got=repr(result)[:200])
    return {str(key): finite(float(value)) for key, value in result.items()}


def _refusal(callback: Callback, during: str, what: str, **details: Any) -> ConfigError:
    where = f"{source_of(callback.after_step)}, {during}"
    return ConfigError(f"the callback {name_of(callback)} {what}", where=where, **details)
