"""Check that a quantized GGUF export still gives the answers of the fine-tuned model.

A fine-tuning job records a few held-out questions, with the model's answers before and after training.
``tokenmill export`` calls this module to ask the exported file the same questions.
"""

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from tokenmill.errors import TokenmillError
from tokenmill.inference.configs import EngineConfig
from tokenmill.inference.generation.decoding import Prompt, StoppingCriteria
from tokenmill.inference.generation.sampling import SamplingConfig
from tokenmill.inference.loading import load_model
from tokenmill.models.tuning import Tuning

_KEYS = ("prompt_ids", "before", "after")
"""The keys that an example needs for the check.

Only examples with greedy answers have ``prompt_ids``, since sampled answers cannot be reproduced.
"""
_SPARE_TOKENS = 4  # a model may spell a text in more tokens than the tokenizer does
_CUT = "…"
"""The marker at the end of a recorded answer that was truncated."""


class KeptAnswers(NamedTuple):
    """The result of the check, with a summary for the user in ``text``."""

    text: str
    are_all_kept: bool = False
    """Whether fine-tuning changed some answers, and the file gives all of the fine-tuned answers."""


def describe_kept_answers(url: str, tuning: Tuning) -> KeptAnswers:
    """Answer the recorded questions greedily with a GGUF file, and summarize how the answers compare.

    The summary is empty if no questions were recorded.

    Args:
        url: the GGUF file.
        tuning: the checkpoint's record of its fine-tuning.
    """
    examples = [example for example in tuning.examples if all(key in example for key in _KEYS)]
    if not examples and tuning.examples:
        return KeptAnswers(
            "The file's answers were not checked: fine-tuning recorded no prompts with greedy answers."
        )
    if not examples:
        return KeptAnswers("")
    try:
        answers = _answer(url, examples)
    except TokenmillError as error:  # the file is good even if this machine cannot run it
        return KeptAnswers(f"The file's answers were not checked: {error.what}.")
    pairs = list(zip(answers, examples, strict=True))
    num_same = sum(_is_same(answer, example["after"]) for answer, example in pairs)
    num_as_before = sum(
        _is_same(answer, example["before"]) and not _is_same(answer, example["after"])
        for answer, example in pairs
    )
    num_other = len(pairs) - num_same - num_as_before
    text = (
        f"Of {len(pairs)} held-out questions, the file answers {num_same} word for "
        f"word as the fine-tuned model did, {num_as_before} as the model did before fine-tuning, and "
        f"{num_other} differently from both."
    )
    if num_learned := sum(_is_same(example["after"], example.get("expected")) for example in examples):
        num_right = sum(_is_same(answer, example.get("expected")) for answer, example in pairs)
        text += f" It gives {num_right} of the expected answers; the fine-tuned model gave {num_learned}."
    has_changed = any(example["after"] != example["before"] for example in examples)
    return KeptAnswers(text, has_changed and num_same == len(pairs))


def _answer(url: str, examples: Sequence[Mapping[str, Any]]) -> list[str]:
    loaded = load_model(url, EngineConfig(device="cpu", packed_gguf=True))
    tokenizer = loaded.tokenizer
    prompts = [
        Prompt(name=str(index), ids=tuple(example["prompt_ids"])) for index, example in enumerate(examples)
    ]
    longest = max(len(tokenizer.encode(example[key])) for example in examples for key in ("before", "after"))
    limits = StoppingCriteria(max_new_tokens=longest + _SPARE_TOKENS, stop_ids=tokenizer.special.stop_ids)
    outputs = dict(loaded.engine.texts(prompts, limits=limits, sampling=SamplingConfig()))
    return [tokenizer.decode(outputs[index][0].ids, skip_special=True) for index in range(len(prompts))]


def _is_same(answer: str, recorded: str | None) -> bool:
    """Return whether an answer equals a recorded one, or starts with it if that was truncated."""
    if not recorded:
        return recorded == answer.strip()
    if recorded.endswith(f" {_CUT}"):
        return answer.strip().startswith(recorded.removesuffix(f" {_CUT}"))
    return answer.strip() == recorded
