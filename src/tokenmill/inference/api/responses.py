"""OpenAI's Responses API without stored state, as a translation to and from chat completions.

    input items ──▶ messages ──▶ deltas of a chat completion ──▶ events, which build the output items

The server uses this module for ``/v1/responses``, and the batch job for lines with that URL. A response that
is not streamed is built by generating the same events and keeping the final state.

Source: OpenAI's API reference, "Responses" and its streaming events.
"""

import abc
import itertools
import json
import time
import uuid
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Literal

from tokenmill.errors import InputError
from tokenmill.inference.api.bodies import ChatRequest
from tokenmill.inference.api.completions import Completions
from tokenmill.inference.api.reading import (
    UnsupportedOptionError,
    bounded,
    check_neutral,
    read_body,
    without_nulls,
)
from tokenmill.inference.api.response_tools import join_name, read_custom_input, read_tools

Event = dict[str, Any]
# For each type of content part, the key that holds its text.
_TEXT_KEYS = dict.fromkeys(("input_text", "output_text", "text", "reasoning_text", "summary_text"), "text")
_TEXT_KEYS["refusal"] = "refusal"
_AS_IN_CHAT = (
    *("temperature", "top_p", "top_k", "seed", "top_logprobs", "parallel_tool_calls", "chat_template_kwargs"),
    *("presence_penalty", "frequency_penalty", "repetition_penalty", "min_p"),
)
"""Options that the chat API takes under the same name."""
_CALLS = ("function_call", "custom_tool_call")
_VERBOSITY = {"low": "Answer concisely.", "medium": "", "high": "Answer in detail."}
"""The instruction for each value of ``text.verbosity``, since open models have no such control."""


@dataclass(frozen=True, kw_only=True)
class ResponseItem:
    """One input item of a conversation: a message, reasoning, a tool call or a tool's output."""

    type: Literal[
        "message",
        "reasoning",
        "function_call",
        "function_call_output",
        "custom_tool_call",
        "custom_tool_call_output",
    ] = "message"
    role: str = ""
    content: str | list[dict[str, Any]] = ""
    summary: list[dict[str, Any]] = field(default_factory=list)
    call_id: str = ""
    name: str = ""
    namespace: str = ""
    arguments: str = ""
    input: str = ""
    output: str | list[dict[str, Any]] = ""

    @property
    def is_own(self) -> bool:
        """Whether the model wrote this item."""
        return self.type in ("reasoning", *_CALLS) or self.role == "assistant"


@dataclass(frozen=True, kw_only=True)
class ResponsesRequest:
    """Body of ``/v1/responses``."""

    input: list[ResponseItem] | str
    model: str = ""
    instructions: str | None = None
    max_output_tokens: int | None = bounded(None, 1, 1 << 53)
    temperature: float = bounded(1.0, 0)
    top_p: float = bounded(1.0, 0, 1)
    top_k: int = bounded(0, -1)
    min_p: float | None = bounded(None, 0, 1)
    seed: int | None = None
    presence_penalty: float = bounded(0.0, -2, 2)
    frequency_penalty: float = bounded(0.0, -2, 2)
    repetition_penalty: float = bounded(1.0, 0.01, 100)
    top_logprobs: int = bounded(0, 0, 20)
    stream: bool = False
    stream_options: dict[str, Any] | None = None
    """Accepted and ignored."""
    tools: list[dict[str, Any]] = field(default_factory=list)
    tool_choice: Literal["none", "auto", "required"] | dict[str, Any] = "auto"
    parallel_tool_calls: bool = True
    text: dict[str, Any] = field(default_factory=dict)
    reasoning: dict[str, Any] = field(default_factory=dict)
    chat_template_kwargs: dict[str, Any] | None = None
    include: list[str] = field(default_factory=list)
    truncation: Literal["auto", "disabled"] = "disabled"
    """Accepted and ignored. An input that is too long is always rejected, never truncated."""
    metadata: dict[str, Any] = field(default_factory=dict)
    previous_response_id: str = ""
    conversation: str | dict[str, Any] = ""

    def as_chat(self) -> ChatRequest:
        """Translate this request into a chat request. Raises the errors of ``read_body``."""
        return read_body(ChatRequest, self.build_chat_body())

    def build_chat_body(self) -> dict[str, Any]:
        """Return the JSON body of the equivalent chat request.

        Raises:
            InputError: an option is not supported, or the input is malformed.
        """
        if self.previous_response_id or self.conversation:
            raise UnsupportedOptionError(
                "this server does not store responses or conversations",
                where="previous_response_id" if self.previous_response_id else "conversation",
                fix="send the whole conversation as input",
            )
        response_format = self.text.get("format")
        tool_choice = self.tool_choice
        if isinstance(response_format, dict) and response_format.get("type") == "json_schema":
            response_format = {"type": "json_schema", "json_schema": response_format}
        if isinstance(tool_choice, dict) and tool_choice.get("namespace"):
            tool_choice = {"name": join_name(tool_choice["namespace"], tool_choice.get("name"))}
        return {
            **{name: getattr(self, name) for name in _AS_IN_CHAT},
            "messages": self._add_verbosity([*self._messages()]),
            "max_tokens": self.max_output_tokens,
            "logprobs": "message.output_text.logprobs" in self.include,
            "tools": [{"type": "function", "function": tool.function} for tool in read_tools(self.tools)],
            "tool_choice": {"type": "function", "function": tool_choice}
            if isinstance(tool_choice, dict)
            else tool_choice,
            "response_format": response_format,
            "reasoning_effort": self.reasoning.get("effort"),
        }

    def build_batch_body(self, given: Mapping[str, Any]) -> dict[str, Any]:
        """Return the chat request's body for a batch file, without the options that ``given`` omits.

        ``given`` is the original JSON body. For the omitted options, the defaults of the batch job or of the
        served model then apply, as for a line that uses the chat API.
        """
        if self.stream:
            check_neutral("stream", self.stream)
        body = self.build_chat_body() | {"model": self.model}
        unset = {name for name in (*_AS_IN_CHAT, "tool_choice", "model") if given.get(name) is None}
        unset |= {name for name in ("tools", "logprobs") if not body[name]}
        return {name: value for name, value in without_nulls(body).items() if name not in unset}

    def _add_verbosity(self, messages: list[dict[str, Any]]) -> list[dict[str, Any]]:
        """Add the instruction for ``text.verbosity`` to the messages.

        It is appended to an existing system message, since some templates reject a second one.
        """
        verbosity = str(self.text.get("verbosity") or "medium")
        if verbosity not in _VERBOSITY:
            check_neutral("verbosity", verbosity)
        instruction = _VERBOSITY[verbosity]
        if not instruction or not messages:
            return messages
        first, *rest = messages
        if first["role"] in ("system", "developer"):
            return [first | {"content": f"{first['content']}\n\n{instruction}"}, *rest]
        return [{"role": "system", "content": instruction}, *messages]

    def _messages(self) -> Iterator[dict[str, Any]]:
        """Yield the input as chat messages. Consecutive items by the model become one message."""
        if self.instructions:
            yield {"role": "system", "content": self.instructions}
        items = [ResponseItem(role="user", content=self.input)] if isinstance(self.input, str) else self.input
        for is_from_model, group in itertools.groupby(items, lambda item: item.is_own):
            turn = list(group)
            if is_from_model:
                yield _assistant_message(turn)
            else:
                yield from map(_message, turn)


def _function(call: ResponseItem) -> dict[str, str]:
    """Translate a tool call item into the ``function`` object of a chat tool call."""
    is_custom = call.type == "custom_tool_call"
    arguments = json.dumps({"input": call.input}, ensure_ascii=False) if is_custom else call.arguments
    return {"name": join_name(call.namespace, call.name), "arguments": arguments}


def _message(item: ResponseItem) -> dict[str, Any]:
    """Translate a tool's output, or a message that the model did not write, into a chat message."""
    if item.type in ("function_call_output", "custom_tool_call_output"):
        return {"role": "tool", "tool_call_id": item.call_id, "content": _text(item.output)}
    if not item.role:
        raise InputError(
            "an input message has no role", where="input", expected='{"role": "user", "content": …}'
        )
    return {"role": item.role, "content": _text(item.content)}


def _assistant_message(items: Sequence[ResponseItem]) -> dict[str, Any]:
    """Merge the items of one model turn into a single assistant message."""
    return {
        "role": "assistant",
        "content": "\n".join(_text(item.content) for item in items if item.type == "message"),
        "reasoning": "\n".join(
            _text(item.content or item.summary) for item in items if item.type == "reasoning"
        ),
        "tool_calls": [
            {"id": item.call_id, "function": _function(item)} for item in items if item.type in _CALLS
        ],
    }


def _text(content: str | Sequence[Mapping[str, Any]]) -> str:
    """Return the text of an item's content, which is a string or a list of text parts."""
    if isinstance(content, str):
        return content
    texts = []
    for part in content:
        text = part.get(_TEXT_KEYS.get(str(part.get("type")), ""))
        if not isinstance(text, str):
            raise InputError(
                "an item has non-text content",
                where="input",
                expected='a text, or parts like {"type": "input_text", "text": …}',
                got=f"{part!r:.100}",
            )
        texts.append(text)
    return "".join(texts)


class _EventWriter(abc.ABC):
    """Turns the deltas of a chat completion into the stream events of one response.

    At most one output item is open at a time. It is closed when text of another kind, a tool call or the
    finish reason arrives.
    """

    def __init__(self, body: ResponsesRequest, model_name: str, name: str, created: int) -> None:
        self._body = body
        self._model_name = model_name
        self._id = name
        self._created = created
        self._numbers = itertools.count()
        self._reason = ""
        self._output: list[dict[str, Any]] = []
        self._open: dict[str, Any] | None = None
        self._texts: list[str] = []
        self._logprobs: list[dict[str, Any]] = []

    def begin(self) -> list[Event]:
        """Return the events that open the stream."""
        return [
            self._event(kind, response=self._response("in_progress")) for kind in ("created", "in_progress")
        ]

    def add(self, choice: Mapping[str, Any]) -> Iterator[Event]:
        """Yield the events for one delta of a chat completion, or for a complete choice."""
        delta = choice.get("delta") or choice.get("message") or {}
        self._reason = choice["finish_reason"] or ""
        logprobs = (choice["logprobs"] or {}).get("content", [])
        if text := delta.get("reasoning"):
            yield from self._write("reasoning", text)
        is_message_open = self._open is not None and self._open["type"] == "message"
        # A reply that stops without any content still gets a message item, with an empty text.
        needs_message_item = self._reason == "stop" and all(
            item["type"] != "message" for item in self._output
        )
        text = delta.get("content") or ""
        if text or (logprobs and is_message_open) or needs_message_item:
            yield from self._write("message", text, logprobs)
        for call in delta.get("tool_calls", ()):
            yield from self._close("completed")
            yield from self._call(call)
        if self._reason:
            yield from self._close("incomplete" if self._reason == "length" else "completed")

    def end(self, error: str = "") -> Event:
        """Return the event that closes the stream. With an ``error``, it reports a failed response."""
        if error:
            status = "failed"
        elif self._reason == "length":
            status = "incomplete"
        else:
            status = "completed"
        response = self._response(status) | {"usage": self._usage()}
        if error:
            response["error"] = {"code": "server_error", "message": error}
        elif status == "incomplete":
            response["incomplete_details"] = {"reason": "max_output_tokens"}
        return self._event(status, response=response)

    def whole(self, choice: Mapping[str, Any]) -> Any:
        """Return the response object for a complete choice, without streaming."""
        list(self.add(choice))
        return self.end()["response"]

    def _write(self, kind: str, text: str, logprobs: Sequence[dict[str, Any]] = ()) -> Iterator[Event]:
        """Yield the events that append text to a message or reasoning item, opening one if needed."""
        is_message = kind == "message"
        if self._open is None or self._open["type"] != kind:
            yield from self._close("completed")
            item_fields: dict[str, Any] = {"role": "assistant"} if is_message else {"summary": []}
            yield self._begin_item("msg" if is_message else "rs", type=kind, content=[], **item_fields)
            yield self._part_event("content_part.added", part=self._part())
        self._texts.append(text)
        self._logprobs += logprobs
        if is_message:
            yield self._part_event("output_text.delta", delta=text, logprobs=logprobs)
        else:
            yield self._part_event("reasoning_text.delta", delta=text)

    def _part(self) -> dict[str, Any]:
        """Return the content part of the open item, with its text so far."""
        text = "".join(self._texts)
        if self._output[-1]["type"] == "reasoning":
            return {"type": "reasoning_text", "text": text}
        return {"type": "output_text", "text": text, "annotations": [], "logprobs": [*self._logprobs]}

    def _close(self, status: str) -> Iterator[Event]:
        """Yield the events that close the open message or reasoning item, if there is one."""
        if self._open is None:
            return
        part = self._part()
        final_fields = {key: part[key] for key in ("text", "logprobs") if key in part}
        yield self._part_event(f"{part['type']}.done", **final_fields)
        yield self._part_event("content_part.done", part=part)
        yield self._end_item(content=[part], status=status)

    def _call(self, call: Mapping[str, Any]) -> Iterator[Event]:
        """Yield all events of one tool call, from opening its output item to closing it."""
        name = call["function"]["name"]
        arguments = call["function"]["arguments"]
        tool = next((tool for tool in read_tools(self._body.tools) if tool.function["name"] == name), None)
        names = {"call_id": call["id"], **(tool.names if tool else {"name": name})}
        if tool and tool.is_custom:
            text = read_custom_input(arguments)
            yield self._begin_item("ctc", type="custom_tool_call", **names, input="")
            yield self._item_event("custom_tool_call_input.delta", delta=text)
            yield self._item_event("custom_tool_call_input.done", input=text)
            yield self._end_item(input=text, status="completed")
            return
        yield self._begin_item("fc", type="function_call", **names, arguments="")
        yield self._item_event("function_call_arguments.delta", delta=arguments)
        yield self._item_event("function_call_arguments.done", name=names["name"], arguments=arguments)
        yield self._end_item(arguments=arguments, status="completed")

    def _begin_item(self, prefix: str, **fields: Any) -> Event:
        self._open = {"id": f"{prefix}_{self._id}{len(self._output)}", "status": "in_progress", **fields}
        self._output.append(self._open)
        return self._event("output_item.added", output_index=len(self._output) - 1, item=self._open)

    def _end_item(self, **fields: Any) -> Event:
        self._output[-1] = {**self._output[-1], **fields}
        self._open = None
        self._texts = []
        self._logprobs = []
        return self._event("output_item.done", output_index=len(self._output) - 1, item=self._output[-1])

    def _part_event(self, kind: str, **fields: Any) -> Event:
        return self._item_event(kind, content_index=0, **fields)

    def _item_event(self, kind: str, **fields: Any) -> Event:
        return self._event(kind, item_id=self._output[-1]["id"], output_index=len(self._output) - 1, **fields)

    def _event(self, kind: str, **fields: Any) -> Event:
        return {"type": f"response.{kind}", "sequence_number": next(self._numbers), **fields}

    @abc.abstractmethod
    def _count_tokens(self) -> tuple[Mapping[str, int], int]:
        """Return the usage of the chat completion, and the number of reasoning tokens."""

    def _usage(self) -> dict[str, Any]:
        usage, num_reasoning = self._count_tokens()
        return {
            "input_tokens": usage["prompt_tokens"],
            "input_tokens_details": {"cached_tokens": 0, "cache_write_tokens": 0},
            "output_tokens": usage["completion_tokens"],
            "output_tokens_details": {"reasoning_tokens": min(num_reasoning, usage["completion_tokens"])},
            "total_tokens": usage["total_tokens"],
        }

    def _response(self, status: str) -> dict[str, Any]:
        echoed = ("instructions", "max_output_tokens", "metadata", "parallel_tool_calls", "temperature")
        return {
            "id": f"resp_{self._id}",
            "object": "response",
            "created_at": self._created,
            "model": self._model_name,
            "status": status,
            "output": [*self._output],
            **dict.fromkeys(("error", "incomplete_details", "previous_response_id", "usage")),
            **{name: getattr(self._body, name) for name in (*echoed, "tool_choice", "tools", "top_p")},
            "text": {"format": self._body.text.get("format") or {"type": "text"}},
            "reasoning": {"effort": self._body.reasoning.get("effort"), "summary": None},
            "store": False,
            "truncation": "disabled",
        }


class ResponseEvents(_EventWriter):
    """The stream events of a response that a model in this process generates."""

    def __init__(self, body: ResponsesRequest, completions: Completions) -> None:
        super().__init__(body, completions.model.name, uuid.uuid4().hex, int(time.time()))
        self._completions = completions

    def _count_tokens(self) -> tuple[Mapping[str, int], int]:
        encode = self._completions.model.tokenizer.encode
        reasoning_parts = [
            part for item in self._output if item["type"] == "reasoning" for part in item["content"]
        ]
        return self._completions.usage, sum(len(encode(part["text"])) for part in reasoning_parts)


class _FinishedEvents(_EventWriter):
    """The events for a finished chat completion, which may come from any server."""

    def __init__(self, body: ResponsesRequest, completion: Mapping[str, Any], name: str) -> None:
        super().__init__(body, completion.get("model", body.model), name, completion.get("created", 0))
        self._reported = completion.get("usage") or {}

    def _count_tokens(self) -> tuple[Mapping[str, int], int]:
        usage = {key: self._reported.get(key) or 0 for key in ("prompt_tokens", "completion_tokens")}
        details = self._reported.get("completion_tokens_details") or {}
        return usage | {"total_tokens": sum(usage.values())}, details.get("reasoning_tokens") or 0


def build_response(body: ResponsesRequest, completion: Mapping[str, Any], name: str) -> Any:
    """Translate a finished chat completion into the response object for ``body``.

    ``name`` becomes part of the response's id.
    """
    choice = completion["choices"][0]
    message = choice.get("message") or {}
    normalized_choice = {
        "message": {
            "content": message.get("content"),
            "reasoning": message.get("reasoning") or message.get("reasoning_content"),
            "tool_calls": message.get("tool_calls") or (),
        },
        "logprobs": choice.get("logprobs"),
        "finish_reason": choice.get("finish_reason") or "stop",
    }
    return _FinishedEvents(body, completion, name).whole(normalized_choice)
