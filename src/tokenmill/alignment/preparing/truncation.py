"""Truncate examples to a maximum length, keeping the same ids and masks as TRL's trainers."""

from dataclasses import replace

from tokenmill.alignment.examples import Answer, CutAnswer, Example
from tokenmill.alignment.preparing.config import PrepareConfig
from tokenmill.tokens.chat.row_formats import RowError


def describe_truncation(config: PrepareConfig) -> str:
    """Return the note on truncated rows, with the limits that can cut them."""
    limits = [f"max_tokens={config.max_tokens}"] if config.truncation != "none" else []
    if config.max_prompt_tokens:
        limits.append(f"max_prompt_tokens={config.max_prompt_tokens}")
    return f"Some rows are truncated to {' or '.join(limits)}"


def truncate_row(examples: list[Example], config: PrepareConfig) -> list[Example]:
    """Return a row's examples, truncated to the config's limits.

    Raises:
        RowError: the row is too long and truncation is off, or leaves nothing to train on.
    """
    if config.max_prompt_tokens:
        examples = [
            replace(example, prompt=example.prompt[-config.max_prompt_tokens :]) for example in examples
        ]
    longest = max(example.longest_tokens for example in examples)
    if longest <= config.limit_tokens:
        return examples
    detail = f"{longest:,} tokens, max_tokens is {config.max_tokens}"
    if config.truncation == "none":
        raise RowError("too_long", detail)
    keep = _keep_start if config.truncation == "keep_start" else _keep_end
    truncated = [keep(example, config.limit_tokens) for example in examples]
    learned = [example for example in truncated if all(answer.num_scored for answer in example.answers)]
    if learned:
        return learned
    raise RowError("too_long", f"{detail}, and truncation would remove a whole answer")


def _keep_start(example: Example, max_tokens: int) -> Example:
    max_answer_tokens = max(0, max_tokens - len(example.prompt))
    answers = [
        Answer(answer.ids[:max_answer_tokens], answer.mask[:max_answer_tokens]) for answer in example.answers
    ]
    return replace(example, answers=answers)


def _keep_end(example: Example, max_tokens: int) -> Example:
    """Keep the last ``max_tokens`` of the prompt plus each answer.

    A longer answer therefore sees less of the prompt.
    """
    if example.longest_tokens <= max_tokens:
        return example
    answers = []
    for original in example.answers:
        first_id, *ids = [*example.prompt, *original.ids][-max_tokens:]
        _, *mask = [*[0] * len(example.prompt), *(original.mask or [1] * len(original.ids))][-max_tokens:]
        answers.append(CutAnswer(ids, mask, first_id=first_id))
    first = answers[0]
    if len(answers) > 1 or not first.num_scored:
        return replace(example, prompt=[first.first_id], answers=answers)
    # A single answer needs no ``CutAnswer``: its unscored start can be the example's prompt.
    start = first.num_context
    answer = Answer(first.ids[start:], () if all(first.mask[start:]) else first.mask[start:])
    return replace(example, prompt=[first.first_id, *first.ids[:start]], answers=[answer])
