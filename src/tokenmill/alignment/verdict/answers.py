"""Generate greedy answers to held-out questions, for the verdict of a fine-tuning job.

``alignment.offline`` calls this module for the base model and the final model. A few answers are *shown* to
the user as samples. If the expected answers can be checked automatically, a checker of ``tokenmill evaluate``
also *scores* a larger set, and the share of right answers is compared with chance.
"""

import functools
import math
import os
from collections import Counter
from collections.abc import Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from tokenmill.alignment.configs import TuningConfig
from tokenmill.alignment.examples import Answer, Example, Examples
from tokenmill.alignment.model import ExampleModel
from tokenmill.alignment.session import Session
from tokenmill.alignment.verdict import probes
from tokenmill.alignment.verdict.chance import compare_with_chance, draw_blocks
from tokenmill.alignment.verdict.evidence import Probes
from tokenmill.alignment.verdict.scores import RIGHT, Scores, has_question, number_questions
from tokenmill.errors import ConfigError, TokenmillError
from tokenmill.inference.generation.detokenise import new_text
from tokenmill.tokens.prompts import prompt_ids
from tokenmill.tokens.tokenizer import Tokenizer

if TYPE_CHECKING:
    from tokenmill.evaluation.grading.checkers import Checker


_MAX_SHOWN_TOKENS = 64
_MIN_ANSWER_TOKENS = 24
"""Smallest token limit of a reply. The base model may write a sentence where one word is expected."""
_MAX_EXPECTED_TOKENS = 256
"""Rows with a longer expected answer are not scored, which bounds the time that the verdict takes."""
_MAX_PAIRS = 1024
"""Budget of (reply, expected answer) pairs that the permutation test grades."""
_MIN_LEAD_ERRORS = 1.645
"""Required lead over chance, in standard errors. This is a one-sided 95 % bound."""


def probe_answers(session: Session, model: ExampleModel, heldout: Examples, config: TuningConfig) -> Probes:
    """Generate the model's sample answers and scored answers. This is a collective operation.

    If no answers can be generated, the result's ``remark`` gives the reason.
    """
    tokenizer = session.tokenizer
    batch = heldout.spread(config.heldout_examples)
    shown_examples = probes.choose_questions(batch, config.num_shown_answers)
    shown = [_cut_turn(example, 0, tokenizer) for example in shown_examples]
    try:
        scored, checker = choose_scored(batch, tokenizer, config.num_scored_answers)
    except Exception as error:  # all ranks read the same rows, and so fail alike
        return _report_failure(session, "the expected answers cannot be read", error)
    shown_limit = min(_MAX_SHOWN_TOKENS, _find_limit(shown))
    limits = {tuple(turn.prompt): shown_limit for turn in shown}
    # All scored rows get the same token limit. A limit per row would leak the expected answer's length.
    limits |= dict.fromkeys((tuple(turn.prompt) for turn in scored), max(shown_limit, _find_limit(scored)))
    if not limits:
        return Probes()
    if obstacle := probes.find_sampling_obstacle(session, model, 1, max(limits.values())):
        return Probes(remark=f"No answers are shown or scored, since {obstacle}.")
    try:
        replies = probes.answer_greedily(session, model, limits)
    except Exception as error:  # a model may train but fail to generate, which must not lose the result
        if probes.is_divided(session, model) and not isinstance(error, ConfigError):
            raise  # other ranks may wait for this one
        return _report_failure(session, "the model cannot sample", error)
    scored_replies = [replies[tuple(turn.prompt)] for turn in scored]
    try:
        graded = grade_replies(scored, scored_replies, checker, tokenizer) if checker else Probes()
    except Exception as error:  # a diverged model may write anything
        return _report_failure(session, "the checker failed", error)
    system_prompt = heldout.origin.get("system_prompt", "")
    answers = [
        _describe_answer(turn, replies[tuple(turn.prompt)][:shown_limit], tokenizer, system_prompt)
        for turn in shown
    ]
    return replace(graded, answers=answers)


def has_long_answers(heldout: Examples, tokenizer: Tokenizer, config: TuningConfig) -> bool:
    """Return whether ``probe_answers`` will generate long answers for scoring, which can take minutes."""
    batch = heldout.spread(config.heldout_examples)
    try:
        scored, _ = choose_scored(batch, tokenizer, config.num_scored_answers)
    except Exception:  # probe_answers reports it
        return False
    return _find_limit(scored) > _MAX_SHOWN_TOKENS


def _report_failure(session: Session, reason: str, error: Exception) -> Probes:
    session.task.log.warning("the verdict shows no sample answers because of this error", exc_info=error)
    cause = error.what if isinstance(error, TokenmillError) else type(error).__name__
    return Probes(remark=f"No answers are shown or scored, since {reason}: {cause}.")


def choose_scored(
    examples: Sequence[Example], tokenizer: Tokenizer, count: int
) -> tuple[list[Example], "Checker | None"]:
    """Choose at most ``count`` turns whose answers can be checked, and return them with their checker.

    The first assistant turns of the conversations are tried first, since they hold the tool calls, and then
    the last turns. Returns ``([], None)`` if neither can be checked.
    """
    # Imported here so that the first training step does not wait for it.
    from tokenmill.evaluation.grading.checkers import choose_checker

    desirable = [
        example for example in examples if has_question(example) and example.columns.get("label", True)
    ]
    first_turns = [_cut_turn(example, 0, tokenizer) for example in desirable]
    last_turns = [_cut_turn(example, -1, tokenizer) for example in desirable]
    candidates = [first_turns] if first_turns == last_turns else [first_turns, last_turns]
    for turns in candidates:
        usable = [turn for turn in turns if _is_scorable(turn.answers[0].ids, tokenizer)]
        texts = [new_text(tokenizer, turn.answers[0].ids[:-1]) for turn in usable]
        # A turn that is the same in all multi-turn conversations, such as a greeting, is not worth scoring.
        is_greeting = first_turns != last_turns and len(set(texts)) == 1
        # Score these turns only if more than half of them can be scored.
        if not count or is_greeting or 2 * len(usable) <= len(turns):
            continue
        if checker := choose_checker(texts, tokenizer):
            size = min(count, len(usable))
            return [usable[index * len(usable) // size] for index in range(size)], checker
    return [], None


def grade_replies(
    turns: Sequence[Example], replies: Sequence[Sequence[int]], checker: "Checker", tokenizer: Tokenizer
) -> Probes:
    """Grade each reply, and estimate the share of replies that would be right by chance.

    A reply that was cut off counts as wrong.
    """
    expected = [new_text(tokenizer, turn.answers[0].ids[:-1]) for turn in turns]
    texts = [new_text(tokenizer, ids[:-1]) if _has_end(ids, tokenizer) else None for ids in replies]

    @functools.cache
    def score(text: str | None, wanted: str) -> float:
        return float(text is not None and checker.grade(text, wanted).right)

    questions = number_questions(turns)
    blocks = draw_blocks(questions, _MAX_PAIRS)
    chance = compare_with_chance(
        [[[score(texts[i], expected[j]) for j in block] for i in block] for block in blocks]
    )
    # The permutation test uses one row per question, but the lead over chance must hold for the share that
    # the verdict shows, which covers all rows.
    values = list(map(score, texts, expected))
    accuracy = sum(values) / len(values)
    # A second baseline always gives the most common answer. Answers are counted as the checker extracts
    # them, since different texts can be equal to it: a checker of tool calls sees all prose as one answer.
    forms = [checker.grade(answer, answer).extracted for answer in expected]
    [(commonest_form, _)] = Counter(forms).most_common(1)
    commonest = expected[forms.index(commonest_form)]
    constant_accuracy = sum(score(commonest, answer) for answer in expected) / len(expected)
    min_lead = _MIN_LEAD_ERRORS * math.sqrt(accuracy * (1 - accuracy) / len(set(questions)))
    return Probes(
        right=Scores(
            values={RIGHT: [*values]}, metric=RIGHT, weights=[1.0] * len(turns), questions=questions
        ),
        chance=replace(chance, own=accuracy, blind=max(chance.blind, constant_accuracy), min_lead=min_lead),
        num_cut_off=texts.count(None),
    )


def _cut_turn(example: Example, turn_index: int, tokenizer: Tokenizer) -> Example:
    """Return an example whose answer is the assistant's turn at ``turn_index``.

    Everything before that turn becomes the prompt.
    """
    answer = example.answers[0]
    # The trailing 0 ends the last turn, and also serves as ``mask[-1]`` for position 0.
    mask = [*(answer.mask or [1] * len(answer.ids)), 0]
    starts = [position for position, is_scored in enumerate(mask) if is_scored and not mask[position - 1]]
    start = starts[turn_index]
    ids = answer.ids[start : mask.index(0, start)]
    if not _has_end(ids, tokenizer):  # with loss_on: completion, what follows the turn is scored too
        ends = (position + 1 for position, token in enumerate(ids) if token in tokenizer.special.stop_ids)
        ids = ids[: next(ends, None)]
    return replace(example, prompt=[*example.prompt, *answer.ids[:start]], answers=[Answer(ids)])


def _has_end(ids: Sequence[int], tokenizer: Tokenizer) -> bool:
    return bool(ids) and ids[-1] in tokenizer.special.stop_ids


def _is_scorable(ids: Sequence[int], tokenizer: Tokenizer) -> bool:
    return len(ids) <= _MAX_EXPECTED_TOKENS and _has_end(ids, tokenizer)


def _find_limit(turns: Sequence[Example]) -> int:
    """Return the token limit for replies, which is twice the longest expected answer or the minimum."""
    return max([_MIN_ANSWER_TOKENS, *(2 * len(turn.answers[0].ids) for turn in turns)])


def _describe_answer(
    turn: Example, reply: Sequence[int], tokenizer: Tokenizer, system_prompt: str
) -> dict[str, Any]:
    return {
        "prompt": probes.shorten_question(find_question(turn.prompt, tokenizer, system_prompt)),
        "prompt_ids": list(turn.prompt),
        "expected": _decode_answer(turn.answers[0].ids[:_MAX_SHOWN_TOKENS], tokenizer),
        "answer": _decode_answer(reply, tokenizer),
    }


def _decode_answer(ids: Sequence[int], tokenizer: Tokenizer) -> str:
    text = tokenizer.decode(ids, skip_special=True).strip()
    return f"{text} …" if ids and not _has_end(ids, tokenizer) else text


# Recovering the user's last message. A sample answer is shown with it, but training examples keep only token
# ids. To work with any chat template, the template is rendered with marker strings as messages. The text
# between the markers is the template's own, and is then searched for in the decoded prompt.

_SYSTEM = "markersystemtext"
_USER = "markerusertext"
_ANSWER = "markeranswertext"
_NEXT = "markernexttext"


def find_question(ids: Sequence[int], tokenizer: Tokenizer, system_prompt: str = "") -> str:
    """Return the user's last message in a prompt, or the whole prompt if it does not fit the chat template.

    ``system_prompt`` is the system prompt that the rows share. Some templates put it into the user's turn.
    """
    one_turn = _render(tokenizer, "", _USER)
    three_turns = _render(tokenizer, "", _USER, _ANSWER, _NEXT)
    before_reply = one_turn.partition(_USER)[2]
    # Options such as enable_thinking change only what follows the opening of the assistant's turn.
    before_answer = _between(three_turns, _USER, _ANSWER) or before_reply
    closing = os.path.commonprefix([before_reply, before_answer])  # noqa: RUF071 - texts, not paths
    text = tokenizer.decode(ids)
    # ``closing`` is the template's text after a user message. Cut it off, then find where the message starts:
    # after an earlier answer, after the opening of the prompt, or after an unknown system prompt.
    if closing.strip() and closing.rstrip() in text:
        text = text.rpartition(closing.rstrip())[0]
        after_answer = _between(three_turns, _ANSWER, _NEXT)
        if after_answer.strip() and after_answer in text:
            return text.rpartition(after_answer)[2].strip()
        for rendered in (_render(tokenizer, system_prompt, _USER), one_turn):
            opening = rendered.partition(_USER)[0]
            if opening and text.startswith(opening):
                return text.removeprefix(opening).strip()
        after_system = _between(_render(tokenizer, _SYSTEM, _USER), _SYSTEM, _USER)
        if after_system.strip() and after_system in text:
            return text.partition(after_system)[2].strip()
    return tokenizer.decode(ids, skip_special=True).strip()


def _render(tokenizer: Tokenizer, system: str, *turns: str) -> str:
    """Render a conversation with the chat template, and return it as it looks after decoding.

    Decoding may add spaces. Returns an empty string if the conversation cannot be rendered.
    """
    messages = [{"role": "system", "content": system}] if system else []
    for index, turn in enumerate(turns):
        messages.append({"role": "assistant" if index % 2 else "user", "content": turn})
    try:
        return tokenizer.decode(prompt_ids(tokenizer, messages))
    except TokenmillError:
        return ""


def _between(text: str, first: str, second: str) -> str:
    between, found, _ = text.partition(first)[2].partition(second)
    return between if found else ""
