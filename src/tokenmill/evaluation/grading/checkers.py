"""Choose a rule-based judge for a task by looking at its expected answers.

Fine-tuning jobs use this to score a model on held-out rows, for which no task definition names a judge.

>>> checker = choose_checker(['{"size": 2, "color": "red"}'])
>>> checker.kind, checker.grade('{"color":"red","size":2}', '{"size": 2, "color": "red"}').right
('json', True)
>>> choose_checker(["The sky is blue because air scatters short waves more."]) is None
True
"""

import re
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Literal

from tokenmill.evaluation.grading.answers import JUDGES, GradedAnswer, grade_calls, last_boxed, read_json
from tokenmill.evaluation.grading.tool_calls import parse_local
from tokenmill.tokens.chat.parsing import final_answer
from tokenmill.tokens.tokenizer import Tokenizer

Kind = Literal["labels", "numbers", "json", "tool_calls"]
_JUDGE_NAMES = {"labels": "exact", "numbers": "number", "json": "json"}
_PLAIN_NUMBER = re.compile(r"-?\$?([1-9][0-9]{0,2}(,[0-9]{3})+|[1-9][0-9]*|0)(\.[0-9]+)?")
"""A number without a leading zero. A text such as 007 is a code that differs from 7."""
_MAX_LABEL_WORDS = 4
_MAX_LABEL_BYTES = 60  # for scripts without spaces
_MIN_ROWS_PER_LABEL = 3
_MIN_SHORT_SHARE = 0.9  # a few classes may have long names


@dataclass(frozen=True)
class Checker:
    """Grades a model's replies against expected answers, with one of the evaluation's judges."""

    kind: Kind
    tokenizer: Tokenizer | None = None
    """The model's tokenizer, which defines the markup of tool calls. Needed only for ``tool_calls``."""

    def grade(self, reply: str, expected: str) -> GradedAnswer:
        """Grade a reply against the expected answer. Reasoning is not graded.

        Both texts must be as the model writes them, with all special tokens except the stop token.
        """
        if self.kind != "tool_calls":
            return JUDGES[_JUDGE_NAMES[self.kind]](final_answer(reply), [final_answer(expected)])
        assert self.tokenizer is not None
        graded = grade_calls(
            parse_local(self.tokenizer, reply), parse_local(self.tokenizer, expected).message.tool_calls
        )
        # Require an exact match, since BFCL's rules accept "6*3" for "6/3" and these callers show only one
        # score.
        return replace(graded, right=bool(graded.scores["call_exact_match"]))


def choose_checker(expected: Sequence[str], tokenizer: Tokenizer | None = None) -> Checker | None:
    """Return the checker that fits the expected answers, or None if they are free text.

    Tool calls are recognized only if the model's ``tokenizer`` is given. If any answer has a tool call, the
    plain-text answers count as rows that expect no call.
    """
    if tokenizer is not None and any(parse_local(tokenizer, text).message.tool_calls for text in expected):
        return Checker("tool_calls", tokenizer)
    answers = [final_answer(text).strip() for text in expected]
    answers = [answer for answer in answers if answer]
    if not answers:
        return None
    values = (last_boxed(answer) or answer.rpartition("#### ")[2] for answer in answers)
    if all(_PLAIN_NUMBER.fullmatch(value) for value in values):
        return Checker("numbers")
    if all((read_json(answer) or "").startswith(("{", "[")) for answer in answers):
        return Checker("json")
    # Labels are mostly short, or else repeat often.
    are_short = sum(map(_is_short, answers)) >= _MIN_SHORT_SHARE * len(answers)
    are_repeated = len(set(answers)) * _MIN_ROWS_PER_LABEL <= len(answers)
    return Checker("labels") if are_short or are_repeated else None


def _is_short(answer: str) -> bool:
    return len(answer.split()) <= _MAX_LABEL_WORDS and len(answer.encode()) <= _MAX_LABEL_BYTES
