r"""Reward functions for the rules of DeepSeek-R1 (arXiv:2501.12948), with the scores of huggingface/open-r1.

A recipe names them by their dotted names, in rewards of the kind ``function``.

>>> answers = ["<think>\nAdd.\n</think>\n<answer>\n4\n</answer>", "<think>\nAdd.\n</think>\n4"]
>>> tag_format(answers), tag_count(answers)
([1.0, 0.0], [1.0, 0.5])
"""

from collections.abc import Mapping, Sequence
from typing import Any

from tokenmill.evaluation.grading.math_values import compare_solutions

_Completion = str | Sequence[Mapping[str, Any]]
_TAGS = ("<think>\n", "\n</think>\n", "\n<answer>\n", "\n</answer>")


def accuracy(completions: Sequence[_Completion], solution: Sequence[Any], **_: Any) -> list[float | None]:
    """Return 1 for each answer whose result matches the ``solution`` column, and 0 otherwise.

    The score is None if the solution itself has no result. Unlike the checker ``boxed``, this also searches
    the reasoning, and accepts a formula without a box.
    """
    pairs = zip(map(_read_text, completions), solution, strict=True)
    verdicts = [None if right is None else compare_solutions(text, str(right)) for text, right in pairs]
    return [None if verdict is None else float(verdict) for verdict in verdicts]


def tag_format(completions: Sequence[_Completion], **_: Any) -> list[float]:
    """Return 1 for each answer that starts with a <think> and an <answer> block, each tag on its own line."""
    scores = []
    for text in map(_read_text, completions):
        rest = text.removeprefix(_TAGS[0]).partition("\n</think>\n<answer>\n")[2]
        scores.append(float(text.startswith(_TAGS[0]) and "\n</answer>\n" in f"{rest}\n"))
    return scores


def tag_count(completions: Sequence[_Completion], **_: Any) -> list[float]:
    """Return, for each answer, the share of the four think and answer tags that it has exactly once."""
    return [sum(text.count(tag) == 1 for tag in _TAGS) / len(_TAGS) for text in map(_read_text, completions)]


def _read_text(completion: _Completion) -> str:
    """Return the text of a completion, which is a string or a conversation that ends with the answer."""
    return completion if isinstance(completion, str) else completion[-1].get("content") or ""
