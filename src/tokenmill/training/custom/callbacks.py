"""Run the user's callbacks on every rank, before and after each optimizer update.

    gradients ──▶ before_update ──▶ optimizer update ──▶ after_step

The training loop calls this module through ``callback_calls``. The metrics that a callback returns are logged
with the step, and its ``state`` is saved in checkpoints. The checks here reject anything that a checkpoint
would lose, so that a resumed run behaves as an uninterrupted one.
"""

import functools
import json
import numbers
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from typing import Any

import torch
from torch import Tensor

from tokenmill.config.custom import blaming, name_of, source_of
from tokenmill.errors import ConfigError
from tokenmill.parallel.collectives import Group, gather_objects
from tokenmill.run_folder.reporting.telemetry import finite
from tokenmill.training.custom.interfaces import BEFORE_UPDATE, CALLBACK, Callback, metric_names
from tokenmill.training.custom.steps import Edit, FinishedStep, PendingStep
from tokenmill.training.custom.weight_guard import WeightGuard

__all__ = ["FinishedStep", "PendingStep"]

_COUNTER_KEY = "callbacks"
_Metrics = dict[str, float | None]
_Refuse = Callable[..., ConfigError]
"""A function that builds the ConfigError about a callback, from what it did wrong and further details."""


class Callbacks:
    """The user's callbacks in a training run, with their state."""

    def __init__(self, callbacks: Sequence[Callback], everyone: Group) -> None:
        self._callbacks = dict(zip(metric_names(callbacks), callbacks, strict=True))
        self._everyone = everyone
        self._states: dict[str, dict[str, Any]] = {name: {} for name in self._callbacks}
        self._pending: _Metrics = {}  # metrics from ``before_update``, until ``after`` returns them

    def before(self, step: PendingStep) -> None:
        """Call each callback's ``before_update``, and keep the metrics for ``after`` to return.

        Raises the same errors as ``after``.
        """
        self._pending = self._call_all(BEFORE_UPDATE.method, step)

    def after(self, step: FinishedStep) -> _Metrics:
        """Call each callback's ``after_step``, and return the step's metrics, named ``CLASS/KEY``.

        Raises:
            ConfigError: a callback returned something other than numbers, keeps state that would be lost, or
                changed a parameter other than through ``edit_weights``.
            TokenmillError: a callback's code raised an error.
        """
        pending = self._pending
        self._pending = {}
        return pending | self._call_all(CALLBACK.method, step)

    @torch.no_grad()
    def _call_all(self, method: str, step: PendingStep | FinishedStep) -> _Metrics:
        names = [name for name, callback in self._callbacks.items() if hasattr(callback, method)]
        if not names:
            return {}
        guard = WeightGuard(step.model)
        metrics: _Metrics = {}
        with guard.watching_gathered():
            for name in names:
                returned = self._call(name, method, step, guard)
                metrics |= {f"{name}/{key}": value for key, value in returned.items()}
        return metrics

    def _call(self, name: str, method: str, step: PendingStep | FinishedStep, guard: WeightGuard) -> _Metrics:
        """Call one method of one callback, and check that it changed neither weights nor its own fields."""
        callback = self._callbacks[name]
        during = f"step {step.number} on rank {step.rank}"
        refuse = functools.partial(_refusal, callback, getattr(callback, method), during)

        def check_weights() -> None:
            if changed := guard.find_change():
                raise refuse(
                    f"changes {changed} directly, which master weights or sharding would undo",
                    fix="in after_step, call step.edit_weights(lambda name, values: NEW, names=PATTERN)",
                )

        def edit(function: Edit, names: str) -> None:
            assert isinstance(step, FinishedStep)
            check_weights()
            step.editor(function, names)
            guard.accept()

        # Wrap the step's editor, so that the guard accepts the changes made through ``edit_weights``.
        guarded_step = replace(step, editor=edit) if isinstance(step, FinishedStep) else step
        attributes_before = repr(vars(callback))
        with blaming(callback, during):
            result = getattr(callback, method)(guarded_step, self._states[name])

        check_weights()
        if repr(vars(callback)) != attributes_before:
            fix = "keep values that change in the argument `state`"
            raise refuse("changes its own attributes, which checkpoints do not save", fix=fix)
        self._states[name] = _as_stored(self._states[name], refuse)
        return _numbers(result, refuse)

    def counters(self) -> dict[str, Any]:
        """Return the callbacks' state for a checkpoint. All ranks must call it.

        Raises ConfigError if the state differs between ranks.
        """
        if not self._callbacks:
            return {}
        texts = {name: json.dumps(state, sort_keys=True) for name, state in self._states.items()}
        texts_of_rank_0, *texts_of_other_ranks = gather_objects(texts, self._everyone)
        for rank, rank_texts in enumerate(texts_of_other_ranks, 1):
            for name in texts:
                if rank_texts[name] == texts_of_rank_0[name]:
                    continue
                raise _refusal(
                    self._callbacks[name],
                    type(self._callbacks[name]),
                    f"rank {rank}",
                    "has a different state than on rank 0, but checkpoints save only the state of rank 0",
                    expected=texts_of_rank_0[name][:200],
                    got=rank_texts[name][:200],
                    fix="keep only what is equal on all ranks, such as step.loss or step.sum_over_weights(…)",
                )
        return {_COUNTER_KEY: texts}  # as text, since a state may hold NaN, which the index cannot

    def restore(self, counters: Mapping[str, Any]) -> None:
        """Load the state that ``counters`` returned. A newly added callback starts with an empty state."""
        stored = counters.get(_COUNTER_KEY, {})
        self._pending = {}
        self._states = {name: json.loads(stored.get(name, "{}")) for name in self._callbacks}


def _as_stored(state: dict[str, Any], refuse: _Refuse) -> dict[str, Any]:
    """Return the state after a round trip through JSON, so that a resumed run sees the same values."""
    try:
        stored: dict[str, Any] = json.loads(json.dumps(state, sort_keys=True))
    except (TypeError, ValueError) as error:
        raise refuse(
            "has state that cannot be saved in a checkpoint",
            expected="numbers, text, lists and mappings",
            got=str(error),
            fix="convert a tensor with .item() or .tolist(), and a key with str()",
        ) from error
    return stored


def _numbers(result: Any, refuse: _Refuse) -> dict[str, float | None]:
    """Check that a callback returned a mapping of numbers or None, and convert the values to floats."""

    def is_number(value: Any) -> bool:
        return isinstance(value, numbers.Real) or (isinstance(value, Tensor) and value.numel() == 1)

    if result is None:
        return {}
    if not (isinstance(result, Mapping) and all(map(is_number, result.values()))):
        expected = "a mapping from names to numbers, or None"
        raise refuse("returned invalid metrics", expected=expected, got=repr(result)[:200])
    return {str(key): finite(float(value)) for key, value in result.items()}


def _refusal(callback: Callback, code: object, during: str, what: str, **details: Any) -> ConfigError:
    """Return a ConfigError about a callback that points at the source of ``code``.

    ``code`` is the method that ran, or the class if either method may be at fault.
    """
    where = f"{source_of(code)}, {during}"
    return ConfigError(f"the callback {name_of(callback)} {what}", where=where, **details)
