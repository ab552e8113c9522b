"""Tools and reasoning in the server, in batch files and in ``tokenmill chat``, with a scripted model."""

import asyncio
import contextlib
import io
import json
from collections.abc import Iterator
from typing import Any

import pytest
from chat_models import TEMPLATES, TOOLS, family
from fastapi.testclient import TestClient
from scripted_model import ScriptedBatcher
from tools.lib.served_app import served_app

from tokenmill.api.model import Model
from tokenmill.api.model_options import TextOptions
from tokenmill.cli import chat as chat_command
from tokenmill.cli.conversation.session import ChatSession
from tokenmill.data.document import Document
from tokenmill.inference.batch.backends import EngineBackend
from tokenmill.inference.batch.config import BatchConfig
from tokenmill.inference.batch.rows import BatchRequest, read_sample, reject_empty
from tokenmill.serving.app import make_app
from tokenmill.serving.service import Service
from tokenmill.tokens.chat.messages import Chat

ASKED = [{"role": "user", "content": "Twice 2?"}]
CALL = '<tool_call>\n{"name": "twice", "arguments": {"a": 2}}\n</tool_call>'
THOUGHT = "<think>\nHm.\n</think>\n\n"
NAMED = {"type": "function", "function": {"name": "half"}}


@contextlib.contextmanager
def served(name: str, reply: str, **options: Any) -> Iterator[tuple[TestClient, list[str]]]:
    """A client of a model that always wants to give one reply, and the prompts that it has read."""
    prompts: list[str] = []
    batcher: Any = ScriptedBatcher(family(name), lambda prompt: prompts.append(prompt) or reply)
    with TestClient(make_app(Service(batcher.model, max_requests=8, batcher=batcher), **options)) as client:
        yield client, prompts


def ask(client: TestClient, **body: Any) -> Any:
    return client.post("/v1/chat/completions", json={"messages": ASKED, **body})


def choice(client: TestClient, **body: Any) -> Any:
    found = ask(client, **body)
    assert found.status_code == 200, found.text
    return found.json()["choices"][0]


def calls_of(message: Any) -> list[tuple[str, Any]]:
    functions = [call["function"] for call in message.get("tool_calls", ())]
    return [(each["name"], json.loads(each["arguments"])) for each in functions]


def test_reasoning_and_parallel_tool_calls_are_parsed_with_and_without_streaming() -> None:
    with served("qwen", f"{THOUGHT}Wait.\n{CALL}\n{CALL}") as (client, prompts):
        whole, lines = choice(client, tools=TOOLS), ask(client, tools=TOOLS, stream=True).text.split("\n\n")
        message = whole["message"]
        assert (message["reasoning"], message["content"], whole["finish_reason"]) == (
            "Hm.",
            "Wait.",
            "tool_calls",
        )
        assert calls_of(message) == [("twice", {"a": 2})] * 2
        parts = [json.loads(line.removeprefix("data: "))["choices"][0] for line in lines[:-2]]
        for key in ("reasoning", "reasoning_content", "content"):
            assert "".join(part["delta"].get(key, "") for part in parts) == message[key]
        assert (calls_of(parts[-1]["delta"]), parts[-1]["finish_reason"]) == (calls_of(message), "tool_calls")
        assert [call["index"] for call in parts[-1]["delta"]["tool_calls"]] == [0, 1]
        results = [
            {"role": "tool", "tool_call_id": call["id"], "content": "4"} for call in message["tool_calls"]
        ]
        choice(client, tools=TOOLS, messages=[*ASKED, {**message, "content": None}, *results])
        assert f"{CALL}\n{CALL}<|end|><|start|>tool\n4<|end|><|start|>tool\n4" in prompts[-1]
        assert len(calls_of(choice(client, tools=TOOLS, parallel_tool_calls=False)["message"])) == 1
        assert CALL in choice(client, tools=TOOLS, tool_choice="none")["message"]["content"]
        assert "half" in prompts[-1]


def test_ignore_eos_generates_up_to_the_limit() -> None:
    with served("qwen", "Hi") as (client, _):
        found = ask(client, ignore_eos=True, max_tokens=20).json()
        assert (found["usage"]["completion_tokens"], found["choices"][0]["message"]["content"]) == (20, "Hi")
        assert ask(client, ignore_eos=True, guided_regex="a").json()["error"]["param"] == "ignore_eos"


def test_responses_api_supports_custom_tools_namespaces_and_verbosity() -> None:
    grammar = {"type": "grammar", "syntax": "regex", "definition": "x+"}
    space = {"type": "namespace", "name": "math", "tools": [{"type": "function", **TOOLS[0]["function"]}]}
    tools = [{"type": "custom", "name": "patch", "format": grammar}, space]
    body = {"input": ASKED, "tools": tools, "text": {"verbosity": "low"}}
    patch = CALL.replace("twice", "patch").replace('"a": 2', '"input": "xx"')
    reply = f"{patch}\n{CALL.replace('twice', 'math__twice')}"
    with served("qwen", reply) as (client, prompts):
        custom, function = client.post("/v1/responses", json=body).json()["output"]
        assert (custom["type"], custom["name"], custom["input"]) == ("custom_tool_call", "patch", "xx")
        assert (function["namespace"], function["name"], function["arguments"]) == (
            "math",
            "twice",
            '{"a": 2}',
        )
        assert all(part in prompts[-1] for part in ("x+", "math__twice", "concisely"))
        calls = [custom, function]
        results = [
            {"type": f"{one['type']}_output", "call_id": one["call_id"], "output": "4"} for one in calls
        ]
        again = client.post("/v1/responses", json={**body, "input": ASKED + calls + results, "stream": True})
        assert f"{reply}<|end|><|start|>tool\n4<|end|><|start|>tool\n4" in prompts[-1]
        assert "event: response.custom_tool_call_input.done" in again.text
        for wrong in ({"tools": 1}, {"tools": [space]}, {"tools": [{"type": "custom"}]}, {"name": None}):
            assert client.post("/v1/responses", json={**body, "tools": [space | wrong]}).status_code == 400


def test_verbosity_instruction_is_appended_to_existing_system_message() -> None:
    body = {"input": [{"role": "system", "content": "Rules."}, *ASKED], "text": {"verbosity": "low"}}
    with served("qwen", "Hi") as (client, prompts):
        assert client.post("/v1/responses", json=body).status_code == 200
        assert "Rules.\n\nAnswer concisely." in prompts[-1]


def test_responses_api_returns_reasoning_text_and_tool_calls_as_output_items() -> None:
    body = {
        "input": ASKED,
        "instructions": "Be brief.",
        "tools": [{"type": "function", **TOOLS[0]["function"]}],
    }
    with served("qwen", f"{THOUGHT}Wait.\n{CALL}\n{CALL}") as (client, prompts):
        whole = client.post("/v1/responses", json=body).json()
        thought, message, *calls = whole["output"]
        assert (thought["content"][0]["text"], message["content"][0]["text"]) == ("Hm.", "Wait.")
        assert [(call["name"], call["arguments"]) for call in calls] == [("twice", '{"a": 2}')] * 2
        assert (whole["status"], whole["usage"]["output_tokens_details"]["reasoning_tokens"]) == (
            "completed",
            3,
        )
        lines = client.post("/v1/responses", json={**body, "stream": True}).text.splitlines()
        events = [json.loads(line.removeprefix("data: ")) for line in lines[1::3]]
        assert [f"event: {each['type']}" for each in events] == lines[::3]
        assert [each["sequence_number"] for each in events] == [*range(len(events))]
        done = [each["item"] for each in events if each["type"] == "response.output_item.done"]
        assert (done, events[-1]["type"]) == (events[-1]["response"]["output"], "response.completed")
        deltas = [each for each in events if "delta" in each]
        texts = ["".join(each["delta"] for each in deltas if each["item_id"] == item["id"]) for item in done]
        assert texts == ["Hm.", "Wait.", '{"a": 2}', '{"a": 2}']
        results = [
            {"type": "function_call_output", "call_id": call["call_id"], "output": "4"} for call in calls
        ]
        items = [*ASKED, *whole["output"], *results]
        cut = client.post("/v1/responses", json={**body, "input": items, "max_output_tokens": 4}).json()
        assert f"{CALL}\n{CALL}<|end|><|start|>tool\n4<|end|><|start|>tool\n4" in prompts[-1]
        assert "Be brief." in prompts[-1]
        assert (cut["status"], cut["incomplete_details"]) == ("incomplete", {"reason": "max_output_tokens"})
        forced = client.post(
            "/v1/responses", json={**body, "tool_choice": {"type": "function", "name": "twice"}}
        )
        assert [item["type"] for item in forced.json()["output"]] == ["function_call"]


def test_gpt_oss_final_channel_becomes_content_and_analysis_becomes_reasoning() -> None:
    reply = "<|channel|>analysis<|message|>Greet.<|end|><|start|>assistant<|channel|>final<|message|>Hi!"
    with served("harmony", reply) as (client, _):
        message = choice(client)["message"]
    assert (message["reasoning"], message["content"]) == ("Greet.", "Hi!")


@pytest.mark.not_quick
@pytest.mark.parametrize("name", [name for name in TEMPLATES if name != "plain"])
def test_forced_tool_call_follows_the_tool_schema(name: str) -> None:
    with served(name, "Hm.\n</think>\n\nNo call.") as (client, _):
        for wanted, names in (("required", {"twice", "half"}), (NAMED, {"half"})):
            found = choice(client, tools=TOOLS, tool_choice=wanted)
            assert (found["finish_reason"], found["message"]["content"]) == ("tool_calls", None)
            for called, arguments in calls_of(found["message"]):
                assert called in names
                assert arguments["a"] in range(10)
                assert arguments.get("unit", "m") in ("m", "s")
    assert found["message"].get("reasoning") == ("Hm." if name == "deepseek" else None)


@pytest.mark.not_quick
def test_constrained_decoding_preserves_valid_tool_calls_and_reasoning() -> None:
    form = {"type": "json_schema", "json_schema": {"schema": {"enum": [4]}}}
    with served("qwen", f"{CALL}\n{CALL}") as (client, _):
        for options in ({"tool_choice": "required"}, {"response_format": form}):
            assert calls_of(choice(client, tools=TOOLS, **options)["message"]) == [("twice", {"a": 2})] * 2
    with served("deepseek", "Hm.\n</think>4") as (client, _):
        for tools in (TOOLS, None):
            message = choice(client, tools=tools, response_format=form)["message"]
            assert (message["reasoning"], message["content"]) == ("Hm.", "4")


def test_chat_template_kwargs_of_request_override_server_defaults() -> None:
    with served("qwen", "4", template_options={"enable_thinking": False}) as (client, prompts):
        choice(client)
        choice(client, chat_template_kwargs={"enable_thinking": True})
    assert [prompt.endswith("</think>\n\n") for prompt in prompts] == [True, False]


def test_metrics_count_malformed_tool_calls_and_unfinished_reasoning() -> None:
    with served("qwen", THOUGHT + CALL.replace("2", "two")) as (client, _):
        cut, malformed = choice(client, max_tokens=4), choice(client, tools=TOOLS)
        assert (cut["finish_reason"], cut["message"]["content"]) == ("length", "")
        assert (malformed["finish_reason"], "two" in malformed["message"]["content"]) == ("stop", True)
        counts = client.get("/metrics").text.splitlines()
    assert {"tokenmill_malformed_calls_total 1", "tokenmill_unfinished_reasoning_total 1"} <= set(counts)


@pytest.mark.not_quick
def test_invalid_tool_and_template_requests_get_400_with_reason() -> None:
    broken = {"role": "assistant", "tool_calls": [{"function": {"name": "twice", "arguments": "{a"}}]}
    impossible = [{"name": "twice", "parameters": {"properties": {"a": {"type": "nothing"}}}}]
    refused = {
        "plain": [({"tools": TOOLS}, "cannot express tools")],
        "unknown": [({"tools": TOOLS}, "response_template")],
        "qwen": [
            ({"messages": [*ASKED, broken]}, "not a JSON object"),
            ({"messages": [*ASKED, {"role": "tool", "content": "4"}]}, "has no matching tool call"),
            ({"tool_choice": "required"}, "matches no tool of the request"),
            ({"tools": TOOLS[:1], "tool_choice": NAMED}, "tools: twice"),
            ({"tools": impossible, "tool_choice": "required"}, "Invalid type: nothing"),
            ({"tools": TOOLS, "guided_regex": "a"}, "cannot be combined"),
            ({"chat_template_kwargs": {"messages": []}}, "chat_template_kwargs"),
            ({"reasoning_effort": "low"}, "reasoning_effort"),
        ],
    }
    for name, cases in refused.items():
        with served(name, "") as (client, _):
            for body, message in cases:
                found = ask(client, **body)
                assert (found.status_code, message in found.json()["error"]["message"]) == (400, True), body


def test_batch_inference_separates_tool_calls_and_reasoning_from_content() -> None:
    batcher: Any = ScriptedBatcher(
        family("qwen"), lambda prompt: CALL if "</think>" in prompt else THOUGHT + "4"
    )
    config = BatchConfig(as_chat=True, chat_template_kwargs={"enable_thinking": True})
    quick = {"tools": TOOLS, "chat_template_kwargs": {"enable_thinking": False}}
    bodies = [quick, {}, {"max_tokens": 4}, {"tools": TOOLS, "tool_choice": "required"}]
    asked = (
        BatchRequest(row=row, name=str(row), api="chat", body={"messages": ASKED, **body})
        for row, body in enumerate(bodies)
    )
    backend = EngineBackend(batcher.model.engine, family("qwen"), config, lambda: None, batcher)
    answers = {request.row: reject_empty(answer) for request, answer in backend.answers(asked)}
    [called] = answers[0]["response"]["choices"]
    assert (calls_of(called["message"]), called["finish_reason"]) == ([("twice", {"a": 2})], "tool_calls")
    columns = read_sample(answers[1], config).add_to(Document(id="1", text="Twice 2?"), "answer").metadata
    assert (columns["answer"], columns["answer_reasoning"]) == ("4", "Hm.")
    assert answers[2]["reason"] == "unfinished_reasoning"
    assert answers[3]["response"]["choices"][0]["finish_reason"] == "tool_calls"


def test_chat_command_prints_reasoning_to_stderr_and_answer_to_stdout(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    batcher: Any = ScriptedBatcher(family("qwen"), lambda prompt: f"{THOUGHT}Turn {prompt.count('user')}.")
    monkeypatch.setattr("sys.stdin", io.StringIO("A\nB\n/reset\nC\n"))
    model = Model(batcher.model, batcher)
    chat_command._answer_lines(
        ChatSession(model=model, chat=Chat(()), options=TextOptions(), context_tokens=4096)
    )
    shown = capsys.readouterr()
    assert (shown.out, shown.err.count("Hm.\n\n")) == ("Turn 1.\nTurn 2.\nTurn 1.\n", 3)


def test_tgi_chat_response_format_is_used_only_for_requests_from_tgi_client() -> None:
    some = dict.fromkeys(["repetition_penalty", "logit_bias", "top_logprobs", "n", "tool_choice"])
    nulls = some | dict.fromkeys(["frequency_penalty", "presence_penalty", "logprobs", "max_tokens"])
    nulls |= dict.fromkeys(["seed", "temperature", "top_p"])
    with served("qwen", f"Wait.\n{CALL}\n{CALL}") as (client, _):
        assert ask(client, model="tgi", tools=TOOLS, **nulls).json()["system_fingerprint"]
        events = ask(client, model="tgi", tools=TOOLS, stream=True, **nulls).text.strip().split("\n\n")
        usual = ask(client, model="tgi", tools=TOOLS, stream=True, **some).text
    chunks = [json.loads(each.removeprefix("data: ")) for each in events]
    deltas = [chunk["choices"][0]["delta"] for chunk in chunks if chunk["system_fingerprint"]]
    assert {delta["role"] for delta in deltas} == {"assistant"}
    assert [delta["tool_calls"]["index"] for delta in deltas if delta["tool_calls"]] == [0, 1]
    assert usual.endswith("data: [DONE]\n\n")
    assert usual.count('"role"') == 1


@pytest.mark.not_quick
@pytest.mark.filterwarnings("ignore::DeprecationWarning")
def test_real_tgi_python_client_can_chat_stream_and_call_tools(monkeypatch: pytest.MonkeyPatch) -> None:
    # No extra can hold it, because it pins an old huggingface-hub.
    tgi = pytest.importorskip("text_generation", reason="install text-generation with --no-deps")
    monkeypatch.setenv("no_proxy", "*")
    batcher: Any = ScriptedBatcher(
        family("qwen"), lambda prompt: f"{CALL}\n{CALL}" if "half" in prompt else f"{THOUGHT}Four ☕"
    )

    async def chat(url: str) -> tuple[Any, list[Any]]:
        client = tgi.AsyncClient(url)
        return await client.chat(ASKED), [each async for each in await client.chat(ASKED, stream=True)]

    with served_app(make_app(Service(batcher.model, max_requests=8, batcher=batcher))) as url:
        client = tgi.Client(url)
        for whole, chunks in (
            (client.chat(ASKED), list(client.chat(ASKED, stream=True))),
            asyncio.run(chat(url)),
        ):
            assert whole.choices[0].message.content == "Four ☕"
            assert "".join(chunk.choices[0].delta.content or "" for chunk in chunks) == "Four ☕"
            assert chunks[-1].choices[0].finish_reason == "stop"
        assert len(client.chat(ASKED, tools=TOOLS).choices[0].message.tool_calls) == 2
        calls = [chunk.choices[0].delta.tool_calls for chunk in client.chat(ASKED, tools=TOOLS, stream=True)]
        assert [call.function.name for call in calls if call] == ["twice", "twice"]
        with pytest.raises(tgi.errors.BadRequestError, match="top_p"):
            client.chat(ASKED, top_p=7)
