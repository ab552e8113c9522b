"""Dataclasses for the request bodies of the OpenAI chat and completions APIs.

``reading.read_body`` builds them from JSON. Their methods translate the options into the engine's terms:
sampling config, penalties and output constraint.
"""

import uuid
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, Literal

from tokenmill.errors import InputError
from tokenmill.inference.api.grammars import Kind, OutputConstraint
from tokenmill.inference.api.reading import UnsupportedOptionError, bounded, check_neutral, without_nulls
from tokenmill.inference.generation.sampling import Penalties, SamplingConfig
from tokenmill.tokens.chat.calls import Tools
from tokenmill.tokens.chat.messages import Chat
from tokenmill.tokens.chat.messages import Message as ChatMessage

MAX_BIAS = 100
"""Limit on the magnitude of a ``logit_bias``."""
_CONSTRAINT_OPTIONS: Mapping[str, tuple[str, Kind]] = {
    "guided_json": ("json", "json_schema"),
    "guided_regex": ("regex", "regex"),
    "guided_choice": ("choice", "choice"),
}
"""For each of vLLM's legacy options, its key in ``structured_outputs`` and its constraint type."""


def random_seed() -> int:
    """Return a random 63-bit seed, for a request that gives none."""
    return uuid.uuid4().int >> 65


@dataclass(frozen=True, kw_only=True)
class Options:
    """Options that chat requests and completion requests share."""

    model: str = ""
    temperature: float = bounded(1.0, 0)
    top_p: float = bounded(1.0, 0, 1)
    top_k: int = bounded(0, -1)
    """0 and -1 keep all tokens."""
    min_p: float = bounded(0.0, 0, 1)
    ignore_eos: bool = False
    """Keep generating after an end-of-sequence token, as throughput benchmarks do."""
    n: int = bounded(1, 1, 128)
    best_of: int = bounded(1, 1)
    """Accepted only up to ``n``, where it has no effect."""
    presence_penalty: float = bounded(0.0, -2, 2)
    frequency_penalty: float = bounded(0.0, -2, 2)
    repetition_penalty: float = bounded(1.0, 0.01, 100)
    logit_bias: dict[str, float] = field(default_factory=dict)
    stop: str | list[str] | None = None
    seed: int | None = None
    stream: bool = False
    stream_options: dict[str, Any] | None = None
    response_format: dict[str, Any] | None = None
    structured_outputs: dict[str, Any] | None = None
    guided_json: dict[str, Any] | str | None = None
    guided_regex: str | None = None
    guided_choice: list[str] | None = None
    user: str = ""
    """Accepted and ignored, like ``metadata``."""
    metadata: dict[str, Any] = field(default_factory=dict)

    def __post_init__(self) -> None:
        self.check()

    def check(self) -> None:
        """Raise InputError for options that do not go together."""
        if self.best_of > self.n:
            check_neutral("best_of", self.best_of)

    def sampling(self) -> SamplingConfig:
        """Return the sampling config. A ``top_p`` of 0 means greedy decoding."""
        return SamplingConfig(
            temperature=self.temperature if self.top_p else 0.0,
            top_p=self.top_p or 1.0,
            top_k=max(self.top_k, 0),
            min_p=self.min_p,
            seed=random_seed() if self.seed is None else self.seed,
        )

    def penalties(self) -> Penalties:
        """Return the penalties and the logit bias. Raises InputError for a malformed ``logit_bias``."""
        for key, value in self.logit_bias.items():
            if not (key.isdecimal() and len(key) < 10 and abs(value) <= MAX_BIAS):
                raise InputError(
                    "invalid token id or value in logit_bias",
                    where="logit_bias",
                    expected=f'{{"TOKEN_ID": a number from -{MAX_BIAS} to {MAX_BIAS}}}',
                    got=f"{key!r:.100}: {value}",
                )
        return Penalties(
            presence=self.presence_penalty,
            frequency=self.frequency_penalty,
            repetition=self.repetition_penalty,
            bias={int(key): value for key, value in self.logit_bias.items() if value},
        )

    def rule(self) -> OutputConstraint | None:
        """Return the request's output constraint, or None if it has none.

        Raises:
            InputError: the constraint type is unknown, or there are several constraints.
        """
        # Each known key is removed as it is read, so the keys that remain are unknown.
        requested = without_nulls(self.structured_outputs or {})
        constraints = [
            OutputConstraint(kind=kind, value=requested.pop(name))
            for name, kind in _CONSTRAINT_OPTIONS.values()
            if name in requested
        ]
        if requested:
            names = ", ".join(name for name, _ in _CONSTRAINT_OPTIONS.values())
            raise InputError(
                "unknown constraint type",
                where="structured_outputs",
                expected=names,
                got=", ".join(requested)[:100],
            )
        for name, (_, kind) in _CONSTRAINT_OPTIONS.items():
            if (value := getattr(self, name)) is not None:
                constraints.append(OutputConstraint(kind=kind, value=value))
        if (schema := _schema_of(self.response_format)) is not None:
            constraints.append(OutputConstraint(kind="json_schema", value=schema))
        if len(constraints) > 1:
            raise InputError(
                "the request has more than one output constraint",
                got=" and ".join(rule.kind for rule in constraints),
            )
        return constraints[0] if constraints else None

    @property
    def stops(self) -> tuple[str, ...]:
        """The non-empty stop sequences."""
        stops = [self.stop] if isinstance(self.stop, str) else self.stop or []
        return tuple(stop for stop in stops if stop)

    @property
    def counts_usage(self) -> bool:
        """Whether the client asked for a final stream event with the token usage."""
        return bool((self.stream_options or {}).get("include_usage"))


def _schema_of(response_format: Mapping[str, Any] | None) -> Any:
    """Return the JSON schema that ``response_format`` asks for, or None for plain text."""
    kind = (response_format or {"type": "text"}).get("type")
    if response_format is None or kind == "text":
        return None
    if kind == "json_object":
        return {"type": "object"}
    wrapper = response_format.get("json_schema") if kind == "json_schema" else None
    schema = wrapper.get("schema") if isinstance(wrapper, dict) else None
    if schema is None:
        # This must not match ``EndpointFault.rejects_field``, or our client would resend without the field.
        raise InputError(
            "response_format has an unknown type, or lacks its schema",
            where="response_format",
            expected='{"type": "json_object"}, or {"type": "json_schema", "json_schema": {"schema": …}}',
            got=str(response_format)[:100],
        )
    return schema


@dataclass(frozen=True, kw_only=True)
class OpenAIMessage:
    """One message of a conversation, with the keys that ``ChatMessage.read`` takes."""

    role: Literal["system", "developer", "user", "assistant", "tool"] | str
    """Some chat templates have further roles."""
    content: str | list[Any] | dict[str, Any] | None = None
    name: Any = None
    tool_calls: Any = None
    tool_call_id: Any = None
    function_call: Any = None
    reasoning: Any = None
    reasoning_content: Any = None
    thinking: Any = None

    def plain(self) -> dict[str, Any]:
        """Return the message as a dict whose content is one string. Raises InputError if malformed."""
        return ChatMessage.read({**vars(self), "content": self.content or ""}, any_role=True).as_dict()


@dataclass(frozen=True, kw_only=True)
class ChatRequest(Options):
    """Body of ``/v1/chat/completions``."""

    messages: list[OpenAIMessage]
    max_tokens: int | None = bounded(None, 1)
    max_completion_tokens: int | None = bounded(None, 1)
    logprobs: bool = False
    top_logprobs: int = bounded(0, 0, 20)
    tools: list[dict[str, Any]] | None = None
    tool_choice: Literal["none", "auto", "required"] | dict[str, Any] | None = None
    parallel_tool_calls: bool | None = None
    chat_template_kwargs: dict[str, Any] | None = None
    reasoning_effort: str | None = None
    continue_final_message: bool = False
    add_generation_prompt: bool | None = None
    """Whether to end the prompt with the start of an assistant message.

    None means yes, unless ``continue_final_message`` is set.
    """
    trained_prompt: bool = True
    """Whether the chat gets the system prompt and template options that the model was trained with."""

    def check(self) -> None:
        """Raise InputError for options that do not go together."""
        super().check()
        if self.continue_final_message and self.add_generation_prompt:
            raise InputError(
                "a reply cannot both continue the final message and begin a new one",
                where="continue_final_message",
                fix="omit add_generation_prompt",
            )

    @property
    def has_generation_prompt(self) -> bool:
        """Whether the prompt ends with the start of a new message."""
        return not self.continue_final_message and self.add_generation_prompt is not False

    @property
    def num_sequences(self) -> int:
        """The number of choices in the response."""
        return self.n

    @property
    def max_new_tokens(self) -> int | None:
        """The limit on generated tokens, or None for as many as fit into the context."""
        return self.max_completion_tokens or self.max_tokens

    @property
    def num_top(self) -> int | None:
        """The number of top log-probabilities per token, or None if the request wants no log-probs."""
        return self.top_logprobs if self.logprobs or self.top_logprobs else None

    def chat(self, template: str, defaults: Mapping[str, Any]) -> Chat:
        """Build the conversation to render, with the request's template options on top of ``defaults``.

        Raises:
            InputError: a message is malformed, or the template does not support ``reasoning_effort``.
        """
        options = {
            **defaults,
            **_effort_options(self.reasoning_effort, template),
            **(self.chat_template_kwargs or {}),
        }
        return Chat.read([message.plain() for message in self.messages], self.tools, options, any_role=True)

    @property
    def forces_call(self) -> bool:
        """Whether ``tool_choice`` requires the reply to be a tool call."""
        return self.tool_choice not in (None, "none", "auto")

    def callable_tools(self, chat: Chat) -> Tools:
        """Return the tools that the reply may call.

        Raises:
            InputError: ``tool_choice`` requires a call, but matches no tool.
        """
        tools = () if self.tool_choice == "none" else chat.tools
        choice = self.tool_choice
        if isinstance(choice, dict):
            function = choice.get("function")
            name = function.get("name") if isinstance(function, dict) else None
            tools = tuple(tool for tool in tools if tool["function"]["name"] == name)
        if self.forces_call and not tools:
            names = ", ".join(tool["function"]["name"] for tool in chat.tools) or "none"
            raise InputError(
                "tool_choice requires a tool call, but matches no tool of the request",
                where="tool_choice",
                expected=f'required, or {{"type": "function", "function": {{"name": …}}}}; tools: {names}',
                got=str(choice)[:100],
            )
        return tools


def _effort_options(effort: str | None, template: str) -> dict[str, Any]:
    """Translate ``reasoning_effort`` into options that the model's chat template understands."""
    if effort is not None and "reasoning_effort" in template:
        return {"reasoning_effort": effort}
    if effort == "none" and "enable_thinking" in template:
        return {"enable_thinking": False}
    if effort is None or (effort == "none" and "think" not in template.lower()):
        return {}
    raise UnsupportedOptionError(
        "this model's chat template does not have this option",
        where="reasoning_effort",
        got=effort[:100],
        fix='omit it; many models accept "chat_template_kwargs": {"enable_thinking": false}',
    )


@dataclass(frozen=True, kw_only=True)
class CompletionRequest(Options):
    """Body of ``/v1/completions``."""

    prompt: str | list[str] | list[int] | list[list[int]] = ""
    max_tokens: int = bounded(16, 0)
    max_completion_tokens: int | None = bounded(None, 1)
    logprobs: int | None = bounded(None, 0, 20)
    echo: bool = False
    add_special_tokens: bool = True
    """Whether to put the tokenizer's BOS token before a text prompt."""

    def check(self) -> None:
        """Raise InputError for options that do not go together, or an empty list of prompts."""
        super().check()
        if not (self.max_new_tokens or self.echo):
            raise InputError(
                "the request asks for no new tokens",
                where="max_tokens",
                fix="set max_tokens to 1 or more, or set echo",
            )
        if self.prompt == []:
            raise InputError("the request has no prompt", where="prompt")

    @property
    def prompts(self) -> list[Any]:
        """The prompts as a list. Each prompt is a string or a list of token ids."""
        is_single_prompt = isinstance(self.prompt, str) or isinstance(self.prompt[0], int)
        return [self.prompt] if is_single_prompt else [*self.prompt]

    @property
    def num_sequences(self) -> int:
        """The number of choices in the response: ``n`` for each prompt."""
        return len(self.prompts) * self.n

    @property
    def max_new_tokens(self) -> int:
        """The limit on generated tokens. With 0, the prompt is only echoed."""
        return self.max_completion_tokens or self.max_tokens

    @property
    def num_top(self) -> int | None:
        """The number of top log-probabilities per token, or None if the request wants no log-probs."""
        return self.logprobs
