"""A check of a quantized file by the held-out questions that its fine-tuning has recorded."""

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from tokenmill.errors import TokenmillError
from tokenmill.inference.engine import EngineConfig
from tokenmill.inference.generation.decoding import Prompt, StoppingCriteria
from tokenmill.inference.generation.sampling import SamplingConfig
from tokenmill.inference.loading import load_model
from tokenmill.models.tuning import Tuning

__all__: list[str] = []

_KEYS = ("prompt_ids", "before", "after")
"""Only greedy answers are recorded with ``prompt_ids``; sampled ones cannot be repeated."""
_SPARE_TOKENS = 4  # a model may spell a text in more tokens than the tokenizer does
_CUT = "…"
"""Ends a recorded answer that was cut off."""


class KeptAnswers(NamedTuple):
    """Result of the check."""

    text: str
    are_all_kept: bool = False
    """Whether the fine-tuning has changed some of the answers, and the file repeats all of them."""


def describe_kept_answers(url: str, tuning: Tuning) -> KeptAnswers:
    """Answer the recorded questions greedily with a GGUF file, and describe that; no text without questions.

    Args:
        url: the file.
        tuning: what the checkpoint records of its fine-tuning.
    """
    examples = [each for each in tuning.examples if all(key in each for key in _KEYS)]
    if not examples and tuning.examples:
        return KeptAnswers(
            "The file's answers were not checked: the training has recorded no prompts with greedy answers."
        )
    if not examples:
        return KeptAnswers("")
    try:
        answers = _answer(url, examples)
    except TokenmillError as error:  # the file is good even if this machine cannot run it
        return KeptAnswers(f"The file's answers were not checked: {error.what}.")
    pairs = list(zip(answers, examples, strict=True))
    num_same = sum(_is_same(answer, each["after"]) for answer, each in pairs)
    num_undone = sum(
        _is_same(answer, each["before"]) and not _is_same(answer, each["after"]) for answer, each in pairs
    )
    num_other = len(pairs) - num_same - num_undone
    text = (
        f"Of {len(pairs)} held-out questions, the file answers {num_same} word for "
        f"word as the fine-tuned model did, {num_undone} as before the fine-tuning, and {num_other} "
        "otherwise."
    )
    if num_learned := sum(_is_same(each["after"], each.get("expected")) for each in examples):
        num_right = sum(_is_same(answer, each.get("expected")) for answer, each in pairs)
        text += f" It gives {num_right} of the expected answers, the fine-tuned model {num_learned}."
    has_changed = any(each["after"] != each["before"] for each in examples)
    return KeptAnswers(text, has_changed and num_same == len(pairs))


def _answer(url: str, examples: Sequence[Mapping[str, Any]]) -> list[str]:
    loaded = load_model(url, EngineConfig(device="cpu", packed_gguf=True))
    tokenizer = loaded.tokenizer
    prompts = [Prompt(name=str(index), ids=tuple(each["prompt_ids"])) for index, each in enumerate(examples)]
    longest = max(len(tokenizer.encode(each[key])) for each in examples for key in ("before", "after"))
    limits = StoppingCriteria(max_new_tokens=longest + _SPARE_TOKENS, stop_ids=tokenizer.special.stop_ids)
    outputs = dict(loaded.engine.texts(prompts, limits=limits, sampling=SamplingConfig()))
    return [tokenizer.decode(outputs[index][0].ids, skip_special=True) for index in range(len(prompts))]


def _is_same(answer: str, recorded: str | None) -> bool:
    if not recorded:
        return recorded == answer.strip()
    if recorded.endswith(f" {_CUT}"):
        return answer.strip().startswith(recorded.removesuffix(f" {_CUT}"))
    return answer.strip() == recorded
