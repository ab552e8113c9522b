"""Replies of base, chat and thinking models: their limits, and the answer within them.

    reply = reasoning, if any ──▶ answer ──▶ first stop string ──▶ the rest, which is dropped

A task's stop strings and token limit are made for a base model's answer. They do not apply to reasoning.

>>> answer_of("<think>Question: 8 times 9?</think>72 Question: why?", ["Question:"])
'72 '
"""

from collections.abc import Sequence
from dataclasses import dataclass

from tokenmill.evaluation.grading.answers import PYTHON
from tokenmill.evaluation.tasks.items import Problem
from tokenmill.tokens.chat.formats import REASONING_MARKS
from tokenmill.tokens.chat.parsing import Reply, final_answer

__all__ = [
    "MAX_REASONING_TOKENS",
    "MIN_CHAT_TOKENS",
    "ModelResponse",
    "ReplyLimits",
    "answer_of",
    "cut_reply",
    "has_reasoning",
    "opened_reasoning",
    "reply_limits",
]

MAX_REASONING_TOKENS = 32_768
"""Default limit of a reply with reasoning; that of lm-evaluation-harness for AIME."""
MIN_CHAT_TOKENS = 1024
"""Least default limit of a chat model, which explains its answer."""
_SEARCHING_JUDGES = ("number", "boxed", "letter", PYTHON)
"""Judges that find an answer within an explanation."""


@dataclass(frozen=True, kw_only=True)
class ModelResponse:
    """Answers to one problem."""

    texts: tuple[str, ...]
    """Every sample, with its reasoning and without its stop sequence."""
    num_tokens: int
    """New tokens of all answers."""
    dropped_tokens: int = 0
    """Tokens truncated from the start of the prompt."""
    finish_reasons: tuple[str, ...] = ()
    """For every sample ``stop``, or the limit that truncated it: ``length`` or ``context``."""
    is_chat: bool = False
    """Whether the problem was a user's message."""
    has_template: bool | None = None
    """Whether the model has a chat template; None if that is unknown."""
    ids: tuple[tuple[int, ...], ...] = ()
    """Tokens of every sample; a served model gives none."""
    refusal: str = ""
    """The server's reason, if it has refused the prompt; the finish reason is then ``refused``."""
    replies: tuple[Reply, ...] = ()
    """Every sample as a message, if the problem checks tool calls."""


@dataclass(frozen=True, kw_only=True)
class ReplyLimits:
    """Conditions that end a reply."""

    stops: tuple[str, ...]
    answer_tokens: int
    """Limit of a reply without reasoning."""
    reasoning_tokens: int
    """Limit of a reply with reasoning, its answer included."""


def reply_limits(problem: Problem, max_new_tokens: int = 0, *, is_chat: bool = False) -> ReplyLimits:
    """Limits of the replies to a problem; ``max_new_tokens``, unless it is 0, replaces both token limits.

    A chat model writes whole functions and explanations, so no stop string ends its program, and no line
    break ends an answer that the judge searches for.
    """
    stops, num_tokens = problem.stops, problem.max_new_tokens
    if is_chat and problem.judge in _SEARCHING_JUDGES:
        stops = () if problem.judge == PYTHON else tuple(stop for stop in stops if stop.strip())
        num_tokens = max(num_tokens, MIN_CHAT_TOKENS)
    return ReplyLimits(
        stops=stops,
        answer_tokens=max_new_tokens or num_tokens,
        reasoning_tokens=max_new_tokens or max(num_tokens, MAX_REASONING_TOKENS),
    )


def answer_of(text: str, stops: Sequence[str] = (), *, is_chat: bool = False) -> str:
    """The answer of a reply: what follows the reasoning, up to the first stop string.

    It is empty if the reasoning never ends. White space before a chat model's answer stops nothing.
    """
    return final_answer(cut_reply(text, stops, is_chat=is_chat))


def cut_reply(text: str, stops: Sequence[str], *, is_chat: bool = False) -> str:
    """A reply with its reasoning, up to the first stop string of its answer."""
    answer = final_answer(text)
    start = text.rfind(answer.lstrip() if is_chat or answer != text else answer)
    ends = (text.find(stop, start) for stop in stops if start >= 0)
    return text[: min((end for end in ends if end >= 0), default=len(text))]


def has_reasoning(text: str) -> bool:
    """Whether a reply has reasoning, finished or not."""
    return final_answer(text) != text


def opened_reasoning(prompt: str) -> str:
    """The mark with which a prompt opens the reasoning; without it unfinished reasoning is like an answer."""
    return next(filter(None, (marks.prefill(prompt) for marks in REASONING_MARKS.values())), "")
