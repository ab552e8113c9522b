"""Arguments and results of an ``Endpoint``."""

from dataclasses import dataclass, field
from typing import Any

from tokenmill.tokens.chat.messages import Chat

REFUSED = "refused"
"""Finish reason of a prompt that the server has refused."""


@dataclass(frozen=True, kw_only=True)
class TextScoreRequest:
    """Context and continuations to score."""

    context: str
    """The text before the continuations. It may be empty if the server prepends a BOS token."""
    continuations: tuple[str, ...]
    """Texts to score, none of them empty."""
    name: str = ""
    """The request's name in messages, such as the name of a benchmark item."""


@dataclass(frozen=True, kw_only=True)
class TextScore:
    """Score of a continuation."""

    logprob: float
    """Log-probability in nats."""
    is_greedy: bool | None
    """Whether greedy decoding would produce the continuation. None if the server does not report it."""
    num_tokens: int
    """The number of tokens that were scored."""
    is_straddling: bool
    """Whether the first scored token starts in the context, and so spans the boundary."""


@dataclass(frozen=True, kw_only=True)
class TextPrompt:
    """Prompt to continue."""

    name: str
    """A unique name for the prompt, which seeds the sampling."""
    text: str
    """The prompt's text. A chat API gets it as a user message."""
    chat: Chat | None = field(default=None, hash=False)
    """A conversation that a chat API gets in place of the text."""


@dataclass(frozen=True, kw_only=True)
class GeneratedText:
    """A generated continuation."""

    text: str
    """Generated text without the stop string; may be empty."""
    finish_reason: str
    """The finish reason that the server reported, such as stop, length or content_filter."""
    reasoning: str = ""
    """Reasoning that the server reports apart from the text."""
    refusal: str = ""
    """Status and message of the server, if the finish reason is ``REFUSED``."""
    tool_calls: tuple[Any, ...] = field(default=(), hash=False)
    """The tool calls exactly as the chat API sent them, so they may be malformed."""
    is_too_long: bool = False
    """Whether a refused prompt may be accepted with fewer new tokens."""
    is_server_error: bool = False
    """Whether the refusal is an error of the server that has persisted through all retries."""
