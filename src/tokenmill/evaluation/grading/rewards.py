"""Reward functions, called as TRL calls them, in reinforcement learning and as judges of an evaluation."""

import math
import numbers
from collections.abc import Mapping, Sequence
from typing import Any

from tokenmill.custom import find_user_line, import_custom
from tokenmill.errors import InputError, TokenmillError

__all__: list[str] = []


def call_reward(
    function: str,
    rows: Sequence[Mapping[str, Any]],
    answers: Mapping[str, list[Any]],
    texts: Sequence[str],
    error_type: type[TokenmillError],
    resumed: str,
) -> list[float | None]:
    """Return the reward of each answer, or None where the function does not apply.

    Args:
        function: its dotted name.
        rows: the columns of each answer's row, with its ``prompt``.
        answers: further arguments, such as ``completions``.
        texts: the answers, for messages.
        error_type: raised if the function raises, or gives no numbers.
        resumed: the work that continues once the function is fixed, such as ``training``.
    """
    names = {name for row in rows for name in row}
    arguments = {name: [row.get(name) for row in rows] for name in names}
    arguments["prompts"] = arguments.pop("prompt")
    arguments |= answers
    try:
        found = import_custom(function, "function", "function")(**arguments)
    except Exception as error:
        raise error_type(
            f"the reward {function} raised {type(error).__name__}",
            where=find_user_line(error, function) or "its call",
            expected=f"a function that takes {', '.join(sorted(arguments))}, or **columns for the rest",
            got=str(error),
            fix=f"fix it and run the same command again; the {resumed} resumes",
        ) from error
    found = found.tolist() if hasattr(found, "tolist") else found
    if not isinstance(found, list | tuple) or len(found) != len(texts):
        raise error_type(
            "a reward function must return a list",
            where=function,
            expected=f"{len(texts)} numbers, one for each answer",
            got=f"{found!r:.200}",
        )
    for value, text in zip(found, texts, strict=True):
        if value is not None and not (isinstance(value, numbers.Real) and math.isfinite(value)):
            raise error_type(
                "a reward is not a number",
                where=f"{function}, for the answer {text!r:.200}",
                expected="a finite number, or None where the reward does not apply",
                got=f"{value!r:.200}",
            )
    return [None if value is None else float(value) for value in found]


def mean_reward(
    function: str, row: Mapping[str, Any], texts: Sequence[str], ids: Sequence[Sequence[int]]
) -> float:
    """Return the mean reward of the samples of one problem; a served model has no ``ids``.

    Raises:
        InputError: the function raises, or gives an answer no number.
    """
    answers: dict[str, list[Any]] = {"completions": list(texts)}
    if not isinstance(row["prompt"], str):
        answers["completions"] = [[{"role": "assistant", "content": text}] for text in texts]
    if ids:
        answers["completion_ids"] = [list(each) for each in ids]
    rewards = call_reward(function, [row] * len(texts), answers, texts, InputError, "evaluation")
    known = [reward for reward in rewards if reward is not None]
    if len(known) < len(rewards):
        raise InputError(
            "an answer has no reward",
            where=f"{function}, for the prompt {row['prompt']!r:.200}",
            expected="a number for every answer, so that all models are scored on the same rows",
            got="None",
            fix="return a number, or take the rows to which it does not apply out of the file",
        )
    return math.fsum(known) / len(known)
