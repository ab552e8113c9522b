"""Call a user's reward function with the same arguments as TRL passes, and check its result.

Reinforcement learning uses this module, and so does an evaluation whose judge is a reward function. A
function gets ``prompts``, ``completions`` and the data's other columns as lists with one entry per answer. It
may be ``async``.
"""

import asyncio
import functools
import inspect
import json
import math
import numbers
import os
import threading
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from tokenmill.config.custom import find_user_line, import_custom, source_of
from tokenmill.errors import ConfigError, InputError, TokenmillError

_ALWAYS_GIVEN = ("prompts", "completions", "completion_ids")
_LOOP_LOCK = threading.Lock()
_CONTEXT = ("trainer_state", "log_metric", "log_extra")
"""Arguments that are passed only to a function that accepts them."""


@dataclass(frozen=True, kw_only=True)
class TrainerState:
    """Training progress, with the field names of transformers' ``TrainerState``. Zero outside training."""

    global_step: int = 0
    """Number of completed steps."""
    max_steps: int = 0
    epoch: float = 0.0
    num_train_epochs: int = 0
    is_world_process_zero: bool = True


@dataclass
class RewardContext:
    """The trainer state for one call of a reward function, and the values that the call logs."""

    trainer_state: TrainerState = field(default_factory=TrainerState)
    metrics: list[tuple[str, float]] = field(default_factory=list)
    extras: dict[str, list[Any]] = field(default_factory=dict)
    """Extra columns by name, each with one value per answer."""

    def log_metric(self, name: str, value: float) -> None:
        """Record a metric. Values with the same name are averaged over a step."""
        self.metrics.append((str(name), float(value)))

    def log_extra(self, column: str, values: Sequence[Any]) -> None:
        """Record a value for each answer, which is kept with the samples of the step."""
        self.extras.setdefault(str(column), []).extend(json.loads(json.dumps(list(values), default=str)))


def find_needed_columns(function: str) -> set[str]:
    """Return the columns that a function names as parameters without a default."""
    signature = _read_signature(import_custom(function, "function", "function"), follow_wrapped=False)
    required = [
        parameter for parameter in signature.parameters.values() if parameter.default is parameter.empty
    ]
    keyword_kinds = (inspect.Parameter.POSITIONAL_OR_KEYWORD, inspect.Parameter.KEYWORD_ONLY)
    names = {parameter.name for parameter in required if parameter.kind in keyword_kinds}
    return names - {*_ALWAYS_GIVEN, *_CONTEXT, "environments"}


def check_signature(function: str, names: Collection[str]) -> None:
    """Raise ``ConfigError`` unless a reward function accepts these columns and the usual arguments."""
    code = import_custom(function, "function", "function")
    argument_names = sorted({*names, *_ALWAYS_GIVEN, *_find_context_names(code)} - {"prompt"})
    signature = _read_signature(code, follow_wrapped=False)
    try:
        signature.bind(**dict.fromkeys(argument_names))
    except TypeError as error:
        name = function.rpartition(".")[2]
        raise ConfigError(
            f"the reward function {function} does not accept the arguments that it would be called with",
            where=source_of(code),
            expected=f"a function that takes {', '.join(argument_names)}, or **columns for unused ones",
            got=f"{name}{signature}: {error}",
            fix=f"def {name}(completions, **columns), with any of these names before **columns",
        ) from error


def _read_signature(code: Callable[..., Any], *, follow_wrapped: bool) -> inspect.Signature:
    try:
        return inspect.signature(code, follow_wrapped=follow_wrapped)
    except ValueError:  # a compiled function may have no signature
        return inspect.Signature([inspect.Parameter("columns", inspect.Parameter.VAR_KEYWORD)])


def _find_context_names(code: Callable[..., Any]) -> set[str]:
    """Return the names in ``_CONTEXT`` that a function accepts.

    A decorator may forward all its arguments, so the wrapped function's signature counts too.
    """
    wrapper_parameters = _read_signature(code, follow_wrapped=False).parameters
    wrapped_parameters = _read_signature(code, follow_wrapped=True).parameters
    # A name is accepted if both signatures take it, by name or through **kwargs, or if the wrapper names it.
    accepted_by_both = set(_CONTEXT)
    for parameters in (wrapped_parameters, wrapper_parameters):
        has_kwargs = any(parameter.kind == parameter.VAR_KEYWORD for parameter in parameters.values())
        if not has_kwargs:
            accepted_by_both &= parameters.keys()
    return accepted_by_both | (wrapper_parameters.keys() & set(_CONTEXT))


def find_event_loop() -> asyncio.AbstractEventLoop:
    """Return this process's event loop for async rewards and episodes.

    The loop keeps running between calls, so that they can keep connections open.
    """
    with _LOOP_LOCK:
        return _start_loop(os.getpid())


@functools.cache
def _start_loop(_process: int) -> asyncio.AbstractEventLoop:
    """Start an event loop in a background thread. The cache key is the PID, so a fork gets its own loop."""
    loop = asyncio.new_event_loop()
    threading.Thread(target=loop.run_forever, name="event-loop", daemon=True).start()
    return loop


def _wait_for(result: Awaitable[Any]) -> Any:
    async def wait() -> Any:
        try:
            return await result
        except (SystemExit, KeyboardInterrupt) as error:  # these would end the loop, and leave us waiting
            raise RuntimeError(repr(error)) from error

    return asyncio.run_coroutine_threadsafe(wait(), find_event_loop()).result()


def call_reward(
    function: str,
    rows: Sequence[Mapping[str, Any]],
    answers: Mapping[str, list[Any]],
    texts: Sequence[str],
    error_type: type[TokenmillError],
    resumed: str,
    context: RewardContext | None = None,
) -> list[float | None]:
    """Call a reward function, and return each answer's reward, or None where it does not apply.

    Args:
        function: dotted name of the reward function.
        rows: the columns of each answer's row, including ``prompt``.
        answers: further arguments, such as ``completions``.
        texts: the answers, for error messages.
        error_type: the error to raise if the function raises or returns invalid rewards.
        resumed: the work that resumes once the function is fixed, such as ``training``, for messages.
        context: supplies the trainer state, and collects what the function logs.
    """
    names = {name for row in rows for name in row}
    arguments = {name: [row.get(name) for row in rows] for name in names}
    arguments["prompts"] = arguments.pop("prompt")
    arguments |= answers
    context = context or RewardContext()
    code = import_custom(function, "function", "function")
    arguments |= {name: getattr(context, name) for name in _find_context_names(code)}
    try:
        returned = code(**arguments)
        if inspect.isawaitable(returned):
            returned = _wait_for(returned)
    except Exception as error:
        raise error_type(
            f"the reward function {function} raised {type(error).__name__}",
            where=find_user_line(error, function) or "its call",
            expected=f"a function that takes {', '.join(sorted(arguments))}, or **columns for unused ones",
            got=str(error),
            fix=f"fix the function and run the same command again; the {resumed} resumes",
        ) from error
    for column, values in context.extras.items():
        if len(values) != len(texts):
            raise error_type(
                "log_extra needs a value for each answer",
                where=f"{function}, column {column}",
                expected=f"{len(texts)} values",
                got=str(len(values)),
            )
    return _read_rewards(returned, function, texts, error_type)


def _read_rewards(
    returned: Any, function: str, texts: Sequence[str], error_type: type[TokenmillError]
) -> list[float | None]:
    """Check that a reward function returned one finite number or None per answer, and return the list."""
    returned = returned.tolist() if hasattr(returned, "tolist") else returned
    if not isinstance(returned, list | tuple) or len(returned) != len(texts):
        raise error_type(
            "a reward function must return a list with one reward per answer",
            where=function,
            expected=f"{len(texts)} numbers, one for each answer",
            got=f"{returned!r:.200}",
        )
    for value, text in zip(returned, texts, strict=True):
        if value is not None and not (isinstance(value, numbers.Real) and math.isfinite(value)):
            raise error_type(
                "the reward function returned a value that is not a finite number",
                where=f"{function}, for the answer {text!r:.200}",
                expected="a finite number, or None where the reward does not apply",
                got=f"{value!r:.200}",
            )
    return [None if value is None else float(value) for value in returned]


def mean_reward(
    function: str, row: Mapping[str, Any], texts: Sequence[str], ids: Sequence[Sequence[int]]
) -> float:
    """Return the mean of ``reward_samples`` for a problem of an evaluation."""
    return math.fsum(reward_samples(function, row, texts, ids, "evaluation")) / len(texts)


def reward_samples(
    function: str, row: Mapping[str, Any], texts: Sequence[str], ids: Sequence[Sequence[int]], resumed: str
) -> list[float]:
    """Return the reward of each sample of one prompt. ``ids`` is empty for a served model.

    Raises:
        InputError: the function raises, or does not return a number for every answer.
    """
    answers: dict[str, list[Any]] = {"completions": list(texts)}
    if not isinstance(row["prompt"], str):
        answers["completions"] = [[{"role": "assistant", "content": text}] for text in texts]
    if ids:
        answers["completion_ids"] = [list(sample) for sample in ids]
    rewards = call_reward(function, [row] * len(texts), answers, texts, InputError, resumed)
    numeric_rewards = [reward for reward in rewards if reward is not None]
    if len(numeric_rewards) < len(rewards):
        raise InputError(
            "the reward function returned None for an answer, so the answer has no reward",
            where=f"{function}, for the prompt {row['prompt']!r:.200}",
            expected="a number for every answer, so that all answers can be compared",
            got="None",
            fix="return a number, or remove the rows to which the reward does not apply from the file",
        )
    return numeric_rewards
