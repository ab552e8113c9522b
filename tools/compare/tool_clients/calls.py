"""The usual calls of five client packages; each function returns what the model has answered in the end."""

import asyncio
import json
from collections.abc import Callable
from importlib import import_module
from typing import Any

from pydantic import BaseModel

from tokenmill.alignment.reinforcement.calculator import calculate
from tokenmill.alignment.reinforcement.environments import schema_of

TOOLS = [schema_of("calculate", calculate)]
MAX_TURNS = 4
OPTIONS = {"temperature": 0, "max_tokens": 200}


class Product(BaseModel):  # type: ignore[misc]
    """A structured answer."""

    product: int


def _user(question: str) -> list[Any]:
    return [{"role": "user", "content": question}]


def _openai(url: str, *, is_strict: bool = True) -> Any:
    """A client; a strict one validates every response and event against the package's types."""
    return import_module("openai").OpenAI(base_url=url, api_key="none", _strict_response_validation=is_strict)


def _langchain(url: str, **options: Any) -> Any:
    chat = import_module("langchain_openai").ChatOpenAI
    return chat(base_url=url, api_key="none", model="served", **OPTIONS, **options)


def _litellm(url: str, messages: list[Any], **options: Any) -> Any:
    package: Any = import_module("litellm")
    package.telemetry, package.suppress_debug_info = False, True
    return package.completion("openai/served", messages, api_base=url, api_key="none", **OPTIONS, **options)


def _hub(url: str) -> Any:
    return import_module("huggingface_hub").InferenceClient(base_url=url, api_key="none")


def _chat_loop(question: str, reply: Callable[[list[Any]], Any]) -> str:
    """The answer after one call or more; else empty."""
    messages = _user(question)
    for turn in range(MAX_TURNS):
        messages.append(message := reply(messages))
        if not message.tool_calls:
            return str(message.content) if turn else ""
        for call in message.tool_calls:
            result = calculate(**json.loads(call.function.arguments))
            messages.append({"role": "tool", "tool_call_id": call.id, "content": result})
    return ""


def openai_chat(url: str, question: str, *, is_streamed: bool) -> str:
    """A loop of tool calls."""
    create = _openai(url).chat.completions.create

    def reply(messages: list[Any]) -> Any:
        found = create(model="", messages=messages, tools=TOOLS, stream=is_streamed, **OPTIONS)
        if is_streamed:
            state = import_module("openai.lib.streaming.chat").ChatCompletionStreamState()
            for chunk in found:
                state.handle_chunk(chunk)
            found = state.get_final_completion()
        return found.choices[0].message

    return _chat_loop(question, reply)


def openai_responses(url: str, question: str, *, is_streamed: bool) -> str:
    """A loop of tool calls."""
    responses = _openai(url).responses
    items, tools = _user(question), [{"type": "function", **TOOLS[0]["function"]}]
    for turn in range(MAX_TURNS):
        request = {"model": "", "input": items, "tools": tools, "temperature": 0}
        if is_streamed:
            with responses.stream(**request) as stream:
                found = stream.get_final_response()
        else:
            found = responses.create(**request)
        if not (calls := [item for item in found.output if item.type == "function_call"]):
            return str(found.output_text) if turn else ""
        items += found.output
        for call in calls:
            result = calculate(**json.loads(call.arguments))
            items.append({"type": "function_call_output", "call_id": call.call_id, "output": result})
    return ""


def langchain(url: str, question: str, *, is_streamed: bool, **options: Any) -> str:
    """A loop of tool calls."""
    model, messages = _langchain(url, **options).bind_tools(TOOLS), _user(question)
    for turn in range(MAX_TURNS):
        first, *rest = model.stream(messages) if is_streamed else [model.invoke(messages)]
        messages.append(message := sum(rest, first))
        if not message.tool_calls:
            return str(message.text) if turn else ""
        messages += [
            {"role": "tool", "tool_call_id": call["id"], "content": calculate(**call["args"])}
            for call in message.tool_calls
        ]
    return ""


def litellm(url: str, question: str, *, is_streamed: bool) -> str:
    """A loop of tool calls."""

    def reply(messages: list[Any]) -> Any:
        found = _litellm(url, messages, tools=TOOLS, stream=is_streamed)
        whole = import_module("litellm").stream_chunk_builder([*found]) if is_streamed else found
        return whole.choices[0].message

    return _chat_loop(question, reply)


def agent(url: str, question: str, *, is_streamed: bool, model: str = "OpenAIResponsesModel") -> str:
    """A run of an agent with one tool."""
    agents = import_module("agents")
    agents.set_tracing_disabled(True)

    async def run() -> str:
        async with import_module("openai").AsyncOpenAI(base_url=url, api_key="none") as client:
            served, tools = getattr(agents, model)("served", client), [agents.function_tool(calculate)]
            one = agents.Agent(name="a", instructions="Use the calculator.", model=served, tools=tools)
            if not is_streamed:
                return str((await agents.Runner.run(one, question)).final_output)
            result = agents.Runner.run_streamed(one, question)
            async for _ in result.stream_events():
                pass
            return str(result.final_output)

    return asyncio.run(run())


def hub_chat(url: str, question: str, *, is_streamed: bool) -> str:
    """A loop of tool calls."""

    def reply(messages: list[Any]) -> Any:
        found = _hub(url).chat_completion(messages, tools=TOOLS, stream=is_streamed, **OPTIONS)
        if not is_streamed:
            return found.choices[0].message
        deltas = [chunk.choices[0].delta for chunk in found]
        text = "".join(delta.content or "" for delta in deltas)
        kind = import_module("huggingface_hub").ChatCompletionOutputMessage
        return kind(role="assistant", content=text, tool_calls=deltas[-1].tool_calls)

    return _chat_loop(question, reply)


def _raises(kind: type[Exception], call: Callable[[], object]) -> bool:
    try:
        call()
    except kind:
        return True
    return False


def other_calls(url: str, question: str) -> dict[str, Callable[[], bool]]:
    """Name -> a call that checks its own result, with any model that has a chat template."""
    client, talk, long = _openai(url), _user(question), _user("word " * 300_000)
    [card], hub = client.models.list().data, _hub(url.removesuffix("/v1"))
    text = {"prompt": question, "max_new_tokens": 20}
    complete = {"model": "", "prompt": question, "presence_penalty": 0.5, "logit_bias": {"70": -1}, **OPTIONS}
    completions = _openai(
        url, is_strict=False
    ).completions  # its type has no null for a chunk's finish_reason
    parsed = {"model": "", "temperature": 0}
    return {
        "openai, a model by name": lambda: client.models.retrieve(card.id) == card,
        "openai, completions": lambda: (
            completions.create(**complete, n=None).choices[0].text
            == "".join(chunk.choices[0].text for chunk in completions.create(**complete, stream=True))
        ),
        "openai, chat parse": lambda: bool(
            client.chat.completions.parse(**parsed, messages=talk, response_format=Product)
            .choices[0]
            .message.parsed
        ),
        "openai, responses parse": lambda: bool(
            client.responses.parse(**parsed, input=question, text_format=Product).output_parsed
        ),
        "langchain-openai, structured output": lambda: bool(
            _langchain(url).with_structured_output(Product).invoke(question)
        ),
        "litellm, a full context": lambda: _raises(
            import_module("litellm").ContextWindowExceededError, lambda: _litellm(url, long)
        ),
        "huggingface_hub, text generation": lambda: (
            hub.text_generation(**text, details=True).generated_text
            == "".join(hub.text_generation(**text, stream=True))
        ),
        "huggingface_hub, an invalid option": lambda: _raises(
            import_module("huggingface_hub.errors").ValidationError,
            lambda: hub.text_generation(**text, typical_p=0.5),
        ),
    }
