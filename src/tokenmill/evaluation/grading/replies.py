"""Token limits and stop strings for the replies of base, chat and reasoning models.

    reply = reasoning, if any ──▶ answer ──▶ first stop string ──▶ the rest, which is dropped

Local and remote generation both use this module. A task's stop strings and token limit are designed for a
base model's answer, so they do not apply to reasoning.

>>> answer_of("<think>Question: 8 times 9?</think>72 Question: why?", ["Question:"])
'72 '
"""

from collections.abc import Sequence
from dataclasses import dataclass

from tokenmill.evaluation.grading.answers import PYTHON
from tokenmill.evaluation.tasks.items import Problem
from tokenmill.tokens.chat.formats import REASONING_MARKS
from tokenmill.tokens.chat.parsing import Reply, final_answer

MAX_REASONING_TOKENS = 32_768
"""Default token limit of a reply with reasoning. lm-evaluation-harness uses the same for AIME."""
MIN_CHAT_TOKENS = 1024
"""Minimum default token limit for a chat model, which tends to explain its answer."""
_SEARCHING_JUDGES = ("number", "boxed", "letter", PYTHON)
"""Judges that find an answer within an explanation."""


@dataclass(frozen=True, kw_only=True)
class ModelResponse:
    """A model's sampled replies to one problem."""

    texts: tuple[str, ...]
    """The text of each sample, with its reasoning and without its stop sequence."""
    num_tokens: int
    """Number of generated tokens in all samples."""
    dropped_tokens: int = 0
    """Tokens truncated from the start of the prompt."""
    finish_reasons: tuple[str, ...] = ()
    """For each sample, ``stop`` or the limit that truncated it: ``length`` or ``context``."""
    is_chat: bool = False
    """Whether the problem was sent as a chat message."""
    has_template: bool | None = None
    """Whether the model has a chat template, or None if that is unknown."""
    ids: tuple[tuple[int, ...], ...] = ()
    """The token ids of each sample. Empty for a served model."""
    refusal: str = ""
    """The server's reason if it refused the prompt. The finish reason is then ``refused``."""
    adapted_fields: tuple[tuple[str, str | None], ...] = ()
    """The request fields that the server rejected, each with the name used instead, or None if dropped."""
    replies: tuple[Reply, ...] = ()
    """Each sample parsed as a message, if the problem is graded by its tool calls."""


@dataclass(frozen=True, kw_only=True)
class ReplyLimits:
    """Conditions that end a reply."""

    stops: tuple[str, ...]
    answer_tokens: int
    """Token limit of a reply without reasoning."""
    reasoning_tokens: int
    """Token limit of a reply with reasoning, including its answer."""


def reply_limits(problem: Problem, max_new_tokens: int = 0, *, is_chat: bool = False) -> ReplyLimits:
    """Return the stop strings and token limits for the replies to a problem.

    A ``max_new_tokens`` other than 0 replaces both token limits. A chat model writes whole functions and
    explanations. So its programs get no stop strings, and whitespace does not stop an answer that the judge
    searches for within the text.
    """
    stops = problem.stops
    num_tokens = problem.max_new_tokens
    if is_chat and problem.judge in _SEARCHING_JUDGES:
        stops = () if problem.judge == PYTHON else tuple(stop for stop in stops if stop.strip())
        num_tokens = max(num_tokens, MIN_CHAT_TOKENS)
    return ReplyLimits(
        stops=stops,
        answer_tokens=max_new_tokens or num_tokens,
        reasoning_tokens=max_new_tokens or max(num_tokens, MAX_REASONING_TOKENS),
    )


def answer_of(text: str, stops: Sequence[str] = (), *, is_chat: bool = False) -> str:
    """Return the answer in a reply: the text after the reasoning, up to the first stop string.

    The answer is empty if the reasoning never ends. White space before a chat model's answer does not count
    as a stop string.
    """
    return final_answer(cut_reply(text, stops, is_chat=is_chat))


def cut_reply(text: str, stops: Sequence[str], *, is_chat: bool = False) -> str:
    """Cut a reply at the first stop string in its answer. The reasoning is kept."""
    answer = final_answer(text)
    # White space before the answer must not count as a stop string, in a chat or after reasoning.
    skips_leading_space = is_chat or answer != text
    answer_start = text.rfind(answer.lstrip() if skips_leading_space else answer)
    if answer_start < 0:
        return text
    stop_positions = [text.find(stop, answer_start) for stop in stops]
    return text[: min((position for position in stop_positions if position >= 0), default=len(text))]


def has_reasoning(text: str) -> bool:
    """Whether a reply has reasoning, finished or not."""
    return final_answer(text) != text


def opened_reasoning(prompt: str) -> str:
    """Return the mark with which a prompt opens the reasoning, or an empty string if it has none.

    Callers prepend the mark to the reply. Without it, unfinished reasoning would look like an answer.
    """
    return next(filter(None, (marks.prefill(prompt) for marks in REASONING_MARKS.values())), "")
