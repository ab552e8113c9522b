"""Bodies of requests to OpenAI's API.

Unsupported options are rejected by name, unless their value has no effect.
"""

from collections.abc import Mapping
from typing import Any

from pydantic import BaseModel, ConfigDict, Field

from tokenmill.errors import InputError
from tokenmill.serving.grammars import Kind, OutputConstraint
from tokenmill.serving.protocol import RequestBody

_NEUTRAL: Mapping[str, tuple[Any, ...]] = {
    "frequency_penalty": (0,),
    "presence_penalty": (0,),
    "logit_bias": ({},),
    "best_of": (1,),
    "suffix": ("",),
    "tools": ([],),
    "tool_choice": ("none", "auto"),
    "store": (False,),
    "parallel_tool_calls": (True, False),
}
"""Unsupported option -> values that have no effect."""
_HAS_NO_EFFECT = ("user", "metadata")


_RULES: Mapping[str, tuple[str, Kind]] = {
    "guided_json": ("json", "json_schema"),
    "guided_regex": ("regex", "regex"),
    "guided_choice": ("choice", "choice"),
}
"""vLLM's legacy option -> its key in ``structured_outputs``, and the constraint type."""


class Options(RequestBody):
    """Options that both kinds of requests have."""

    model_config = ConfigDict(extra="allow")

    model: str = ""
    temperature: float = Field(default=1.0, ge=0, allow_inf_nan=False)
    top_p: float = Field(default=1.0, gt=0, le=1)
    top_k: int = Field(default=0, ge=0)
    n: int = Field(default=1, ge=1, le=128)
    stop: str | list[str] | None = None
    seed: int | None = None
    stream: bool = False
    stream_options: dict[str, Any] | None = None
    response_format: dict[str, Any] | None = None
    structured_outputs: dict[str, Any] | None = None
    guided_json: dict[str, Any] | str | None = None
    guided_regex: str | None = None
    guided_choice: list[str] | None = None

    def check(self) -> None:
        """Refuse options that would change the answer and are not supported.

        Raises:
            InputError: there is one.
        """
        for name, value in (self.model_extra or {}).items():
            if value is None or name in _HAS_NO_EFFECT or value in _NEUTRAL.get(name, ()):
                continue
            raise InputError("an option that this server does not support", where=name, got=str(value)[:100])

    def rule(self) -> OutputConstraint | None:
        """Output constraint of the request, if any.

        Raises:
            InputError: the constraint type is unknown, or there are several constraints.
        """
        requested = {
            key: value for key, value in (self.structured_outputs or {}).items() if value is not None
        }
        rules = [
            OutputConstraint(kind=kind, value=requested.pop(name))
            for name, kind in _RULES.values()
            if name in requested
        ]
        if requested:
            names = ", ".join(name for name, _ in _RULES.values())
            raise InputError(
                "unknown constraint type",
                where="structured_outputs",
                expected=names,
                got=", ".join(requested),
            )
        for name, (_, kind) in _RULES.items():
            if (value := getattr(self, name)) is not None:
                rules.append(OutputConstraint(kind=kind, value=value))
        if (schema := _schema_of(self.response_format)) is not None:
            rules.append(OutputConstraint(kind="json_schema", value=schema))
        if len(rules) > 1:
            raise InputError("more than one output constraint", got=" and ".join(rule.kind for rule in rules))
        return rules[0] if rules else None

    @property
    def stops(self) -> tuple[str, ...]:
        """Stop sequences."""
        stops = [self.stop] if isinstance(self.stop, str) else self.stop or []
        return tuple(stop for stop in stops if stop)

    @property
    def counts_usage(self) -> bool:
        """Whether a stream ends with the number of tokens."""
        return bool((self.stream_options or {}).get("include_usage"))


def _schema_of(response_format: Mapping[str, Any] | None) -> Any:
    """The JSON schema that an answer is to have; None: it is plain text."""
    kind = (response_format or {"type": "text"}).get("type")
    if response_format is None or kind == "text":
        return None
    if kind == "json_object":
        return {"type": "object"}
    named = response_format.get("json_schema") if kind == "json_schema" else None
    schema = named.get("schema") if isinstance(named, dict) else None
    if schema is None:
        raise InputError(
            "an answer in this format is not supported",
            where="response_format",
            expected='{"type": "json_object"}, or {"type": "json_schema", "json_schema": {"schema": …}}',
            got=str(response_format)[:100],
        )
    return schema


class OpenAIMessage(BaseModel):
    """A turn of a conversation."""

    role: str
    content: str | list[dict[str, Any]]

    def plain(self) -> dict[str, str]:
        """The turn with its content as one text.

        Raises:
            InputError: a part of it is not text.
        """
        if isinstance(self.content, str):
            return {"role": self.role, "content": self.content}
        for part in self.content:
            if part.get("type") != "text" or "text" not in part:
                raise InputError(
                    "a message has non-text content",
                    expected='{"type": "text", "text": …}',
                    got=str(part)[:100],
                )
        return {"role": self.role, "content": "".join(str(part["text"]) for part in self.content)}


class ChatRequest(Options):
    """Body of ``/v1/chat/completions``."""

    messages: list[OpenAIMessage] = Field(min_length=1)
    max_tokens: int | None = Field(default=None, ge=1)
    max_completion_tokens: int | None = Field(default=None, ge=1)
    logprobs: bool = False
    top_logprobs: int = Field(default=0, ge=0, le=20)


class CompletionRequest(Options):
    """Body of ``/v1/completions``."""

    prompt: str | list[str] | list[int] | list[list[int]] = ""
    max_tokens: int = Field(default=16, ge=0)
    logprobs: int | None = Field(default=None, ge=0, le=20)
    echo: bool = False
