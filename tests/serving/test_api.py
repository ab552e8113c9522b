"""The options of OpenAI's and TGI's APIs, their errors, and the same requests in a batch file."""

import json
import random
from collections import Counter
from collections.abc import Iterator
from dataclasses import replace
from typing import Any

import pytest
from chat_models import chat_tokenizer, family
from fastapi.testclient import TestClient
from scripted_model import ScriptedBatcher
from small_service import make_service

from tokenmill.inference.api.bodies import ChatRequest, CompletionRequest
from tokenmill.inference.api.completions import ApiModel, Completions
from tokenmill.inference.api.reading import read_body
from tokenmill.inference.batch.backends import EngineBackend
from tokenmill.inference.batch.body import completions_of, finished_choice
from tokenmill.inference.batch.config import BatchConfig
from tokenmill.inference.batch.rows import BatchRequest
from tokenmill.inference.generation.batching import Batcher
from tokenmill.inference.generation.sampling import Penalties
from tokenmill.inference.generation.sequences import SequenceState, TextRequest
from tokenmill.inference.speculative.drafts import NgramDraft
from tokenmill.serving.app import make_app
from tokenmill.serving.service import Service
from tokenmill.tokens.special import END_TOKEN

CHAT, TEXT = "/v1/chat/completions", "/v1/completions"
TALK = [{"role": "user", "content": "the cat"}]
BODIES: dict[str, dict[str, Any]] = {
    CHAT: {"messages": TALK, "max_tokens": 4},
    TEXT: {"prompt": "the cat", "max_tokens": 4},
    "/v1/responses": {"input": TALK, "max_output_tokens": 4},
    "/generate": {"inputs": "the cat", "parameters": {"max_new_tokens": 4}},
    "/generate_stream": {"inputs": "the cat", "parameters": {"max_new_tokens": 4}},
    "/tokenize": {"prompt": "the cat"},
    "/detokenize": {"tokens": [70]},
}


@pytest.fixture(scope="module")
def client() -> Iterator[Any]:
    with TestClient(make_app(make_service())) as found:
        yield found


def post(client: TestClient, path: str, **body: Any) -> Any:
    found = client.post(path, json={**BODIES[path], **body})
    assert found.status_code == 200, found.text
    if "event-stream" not in found.headers["content-type"]:
        return found.json()
    return [json.loads(line[5:]) for line in found.text.splitlines() if line.startswith("data: {")]


def fields(client: TestClient, path: str) -> list[str]:
    """Names of a route's options, from the server's own schema."""
    schema = client.get("/openapi.json").json()
    body = schema["paths"][path]["post"]["requestBody"]["content"]["application/json"]["schema"]
    name = "Parameters" if "generate" in path else body.get("$ref", "").rpartition("/")[2]
    return list(schema["components"]["schemas"].get(name, body)["properties"])


@pytest.mark.not_quick
@pytest.mark.parametrize("path", [CHAT, TEXT, "/v1/responses", "/generate"])
def test_server_accepts_null_for_every_optional_request_field(client, path):
    nulls = dict.fromkeys(fields(client, path))
    post(
        client,
        path,
        **({"parameters": nulls, "stream": None} if path == "/generate" else nulls | BODIES[path]),
    )


@pytest.mark.not_quick
@pytest.mark.parametrize("path", [CHAT, TEXT, "/v1/responses"])
def test_request_sampling_options_override_defaults_from_generation_config(client, path):
    def text(server, **options):
        found = post(server, path, seed=5, client_metadata={"a": "b"}, **options)
        return found["output"][0]["content"] if "output" in found else found["choices"]

    service = make_service()
    service.model = replace(service.model, generation_config={"do_sample": True, "top_k": 1})
    with TestClient(make_app(service)) as own:
        assert text(own) == text(own, top_k=None) == text(client, temperature=0) == text(client, min_p=1)
        assert text(own, top_k=0) == text(client) != text(own)
        assert own.get("/v1/models/small").json()["sampling_defaults"] == {"top_k": 1, "temperature": 1}


def test_server_accepts_request_options_that_have_no_effect(client):
    neutral = {"service_tier": "auto", "prompt_cache_key": "a", "modalities": ["text"], "store": True}
    neutral |= {"top_k": -1, "repetition_penalty": 1, "min_p": 0.0, "best_of": 1, "stop_token_ids": []}
    neutral |= {"add_generation_prompt": True, "reasoning_effort": "none", "max_tokens": 4.0, "top_p": 0}
    assert post(client, CHAT, **neutral)["choices"] == post(client, CHAT, temperature=0)["choices"]


@pytest.mark.parametrize(
    ("path", "body", "param", "code"),
    [
        (CHAT, {"messages": TALK * 40}, "messages", "context_length_exceeded"),
        (TEXT, {"prompt": "cat " * 20_000}, "prompt", "context_length_exceeded"),
        (TEXT, {"prompt": [[70], [70] * 64]}, "prompt", "context_length_exceeded"),
        ("/v1/responses", {"input": "cat " * 99}, "messages", "context_length_exceeded"),
        ("/v1/responses", {"previous_response_id": "a"}, "previous_response_id", "unsupported_parameter"),
        ("/v1/responses", {"tools": [{"type": "web_search"}]}, "tools", "unsupported_parameter"),
        ("/v1/responses", {"max_output_tokens": 1e30}, "max_output_tokens", None),
        (TEXT, {"best_of": 2}, "best_of", "unsupported_parameter"),
        (CHAT, {"temperature": "hot"}, "temperature", None),
        (CHAT, {"presence_penalty": 3}, "presence_penalty", None),
        (CHAT, {"messages": [{"content": "a"}]}, "messages.0.role", None),
        (CHAT, {"logit_bias": {"300": 1}}, "logit_bias", None),
        (CHAT, {"logit_bias": {"cat": 1}}, "logit_bias", None),
        (
            CHAT,
            {"continue_final_message": True, "add_generation_prompt": True},
            "continue_final_message",
            None,
        ),
        (TEXT, {"prompt": [[70] * 60] * 4, "n": 128, "echo": True, "logprobs": 20}, "echo", None),
    ],
)
def test_invalid_request_error_names_the_parameter_and_has_a_code(client, path, body, param, code):
    found = client.post(path, json={**BODIES[path], **body})
    error = found.json()["error"]
    assert (found.status_code, error["param"], error["code"]) == (400, param, code)
    assert ("maximum context length" in error["message"]) == (code == "context_length_exceeded")


def test_models_endpoint_returns_model_by_name_or_404(client):
    assert client.get("/v1/models/small").json() == client.get("/v1/models").json()["data"][0]
    missing = client.get("/v1/models/owner/other")
    assert (missing.status_code, missing.json()["error"]["code"]) == (404, "model_not_found")


@pytest.mark.not_quick
def test_logit_bias_and_repetition_penalties_change_generated_tokens(client):
    def text(**body: Any) -> str:
        return post(client, TEXT, max_tokens=4, temperature=0, **body)["choices"][0]["text"]

    [a] = post(client, "/tokenize", prompt="a")["tokens"]
    assert (text(logit_bias={a: 100}), text() == "aaaa") == ("aaaa", False)
    model, found = client.app.state.service.model, []
    for penalties in (None, Penalties(frequency=-2), Penalties(presence=2), Penalties(repetition=100)):
        request = TextRequest(name="", ids=(70, 71) * 4, max_new_tokens=30, penalties=penalties)
        plain, drafted = (_generate(model.engine, request, draft) for draft in (None, NgramDraft(3)))
        assert plain == drafted
        found.append(len(set(plain)))
    assert found[1] < found[0] <= found[2] <= found[3] == 30
    assert len({text(), text(frequency_penalty=-2, presence_penalty=-2, repetition_penalty=0.1)}) == 2


def _generate(engine: Any, request: TextRequest, draft: Any = None) -> list[int]:
    with Batcher(engine, draft=draft) as batcher:
        sequence = batcher.add(request)
        while not sequence.finish_reason:
            batcher.step()
    return sequence.ids


def test_special_tokens_are_parsed_in_raw_prompts_but_not_in_chat_messages(client):
    prompt = f"the{END_TOKEN}cat"
    ids = post(client, "/tokenize", prompt=prompt)["tokens"]
    tokenizer = client.app.state.service.model.tokenizer
    assert tokenizer.end_id in ids
    assert post(client, TEXT, prompt=prompt)["usage"]["prompt_tokens"] == len(ids)
    details = post(client, "/generate", inputs=prompt, parameters={"decoder_input_details": True})["details"]
    assert [token["id"] for token in details["prefill"]] == ids
    row = BatchRequest(row=0, name="a", api="completions", body={"prompt": prompt})

    def prepare(row: BatchRequest, config: BatchConfig) -> Completions:
        return completions_of(row, tokenizer, config, tokenizer.vocab_size, 1000)

    assert prepare(row, BatchConfig(format="openai")).requests[0].ids == tuple(ids)
    assert tokenizer.end_id not in prepare(row, BatchConfig()).requests[0].ids
    row = BatchRequest(row=0, name="a", api="chat", body={"messages": [{"role": "user", "content": prompt}]})
    chat = prepare(row, BatchConfig(format="openai"))
    [request] = chat.requests
    assert tokenizer.end_id not in request.ids
    assert chat.response([finished_choice(chat, 0, SequenceState(request))])["id"] == "chatcmpl-a"


@pytest.mark.parametrize(("trim", "end"), [("", "It is "), ("| trim", "It is")])
def test_continue_final_message_leaves_last_assistant_turn_open(trim, end):
    tokenizer = chat_tokenizer(
        "{% for m in messages %}<|start|>{{ m.content " + trim + " }}<|end|>{% endfor %}"
        "{{ '<|start|>' if add_generation_prompt }}"
    )
    model = ApiModel(name="", tokenizer=tokenizer, vocab_size=tokenizer.vocab_size, max_tokens=99)

    def prompt(**options: Any) -> str:
        body = read_body(
            ChatRequest, {"messages": [*TALK, {"role": "assistant", "content": "It is "}], **options}
        )
        return tokenizer.decode(Completions(body, model).requests[0].ids)

    assert prompt(continue_final_message=True) == f"<|start|>the cat<|end|><|start|>{end}"
    assert prompt(add_generation_prompt=False) == f"<|start|>the cat<|end|><|start|>{end}<|end|>"


@pytest.mark.not_quick
def test_streamed_tokens_and_logprob_bytes_concatenate_to_the_answer_text():
    reply = "Good ☕ to\u2028you"
    batcher: Any = ScriptedBatcher(family("plain"), lambda _: reply)
    with TestClient(make_app(Service(batcher.model, max_requests=8, batcher=batcher))) as client:
        for stops, text in (([], reply), (["you!"], reply), (["to"], "Good ☕ ")):
            events = post(client, "/generate_stream", parameters={"stop": stops})
            printed = "".join(each["token"]["text"] for each in events if not each["token"]["special"])
            assert printed == events[-1]["generated_text"] == text
        scores = post(client, CHAT, max_tokens=99, logprobs=True)["choices"][0]["logprobs"]["content"]
        assert bytes(byte for each in scores for byte in each["bytes"]).decode() == reply
        assert (
            "bytes:\\xe2" in post(client, TEXT, max_tokens=99, logprobs=0)["choices"][0]["logprobs"]["tokens"]
        )


def test_tokenize_endpoint_returns_tgi_format_with_byte_offsets_for_inputs_field(client, monkeypatch):
    text = f"the café ☕{END_TOKEN} cat"
    tokens = post(client, "/tokenize", prompt=None, inputs=text, parameters={})
    assert [token["id"] for token in tokens] == post(client, "/tokenize", prompt=text)["tokens"]
    pieces = {(token["start"], token["stop"]): token["text"] for token in tokens}
    assert all(text.encode()[start:stop].decode() == piece for (start, stop), piece in pieces.items())
    assert "".join(pieces.values()) == text
    assert "prompt or inputs" in client.post("/tokenize", json={}).json()["error"]
    monkeypatch.setattr("tokenmill.serving.tokenization._MAX_TGI_TOKENS", 3)
    assert client.post("/tokenize", json={"inputs": text}).status_code == 400


@pytest.mark.not_quick
def test_every_option_of_tgi_has_its_effect_or_is_refused(client):
    def ask(**options: Any) -> Any:
        return client.post(
            "/generate", json={"inputs": "cat sat", "parameters": {"details": True, **options}}
        )

    plain = ask().json()
    assert ask(best_of=1, watermark=False, unknown=None).json() == plain
    assert "max_tokens" in ask(max_tokens=1).json()["error"]
    for name, value in (("repetition_penalty", 5), ("frequency_penalty", -2)):
        assert ask(**{name: value}).json()["generated_text"] != plain["generated_text"]
    details = ask(truncate=1, top_n_tokens=2, decoder_input_details=True).json()["details"]
    assert [token["text"] for token in details["prefill"]] == [" sat"]
    assert [top[0]["id"] for top in details["top_tokens"]] == [token["id"] for token in details["tokens"]]
    for name, value in (("best_of", 2), ("typical_p", 0.5), ("watermark", True), ("adapter_id", "a")):
        found = ask(**{name: value})
        assert (found.status_code, found.json()["error_type"], name in found.text) == (
            422,
            "validation",
            True,
        )


@pytest.mark.not_quick
def test_batch_file_requests_give_same_responses_as_the_server(client):
    reply = {"role": "assistant", "content": "sat", "refusal": None, "annotations": [{"a": 1}]}
    bodies = [
        (TEXT, {"prompt": [[70, 71], [72]], "n": 2, "echo": True, "logprobs": 1}),
        (TEXT, {"prompt": ["the", "cat"], "echo": True, "logprobs": 0, "max_tokens": 0}),
        (TEXT, {"guided_choice": ["mat"], "max_tokens": 9, "stop": None, "service_tier": "auto"}),
        (CHAT, {"messages": [*TALK, reply, *TALK], "logit_bias": {"70": 9}, "logprobs": True}),
    ]
    rows = [
        BatchRequest(
            row=row,
            name=str(row),
            api="chat" if path == CHAT else "completions",
            body={**BODIES[path], **body, "temperature": 0},
        )
        for row, (path, body) in enumerate(bodies)
    ]
    model = client.app.state.service.model
    backend = EngineBackend(model.engine, model.tokenizer, BatchConfig(format="openai"), lambda: None)
    answers = {request.row: answer["response"] for request, answer in backend.answers(iter(rows))}
    for row, (path, _) in zip(rows, bodies, strict=True):
        served = post(client, path, **row.body)
        assert answers[row.row]["choices"] == _rounded(served["choices"])
        assert answers[row.row]["usage"] == served["usage"]


def _rounded(value: Any) -> Any:
    """A JSON value whose fractions equal any that are close."""
    return json.loads(json.dumps(value), parse_float=lambda text: pytest.approx(float(text), abs=1e-3))


def test_completion_prompt_may_be_text_token_ids_or_a_list_of_either():
    for prompt, count in (("a", 1), (["a", "b"], 2), ([1, 2], 1), ([[1], [2, 3]], 2)):
        assert read_body(CompletionRequest, {"prompt": prompt}).num_sequences == count


ODD = [None, True, False, 0, 1, 2, -1, 20, 10**30, 0.5, 1e-320, 1e308, float("inf"), float("nan")]
ODD += [
    "",
    "a",
    "auto",
    "required",
    "\ud800",
    "\ufdd0",
    "\0☕",
    "70",
    [],
    [""],
    ["a"],
    [70],
    [[]],
    {},
    {"70": 100},
]
KEYS = [
    "type",
    "role",
    "content",
    "function",
    "name",
    "parameters",
    "json",
    "regex",
    "choice",
    "value",
    "format",
]
KEYS += ["json_schema", "schema", "text", "tool_calls", "arguments", "effort", "output", "call_id", "summary"]
WORDS = [
    "user",
    "assistant",
    "tool",
    "function",
    "function_call",
    "reasoning",
    "json_schema",
    "regex",
    "text",
]


def odd_value(rng: random.Random, depth: int = 0) -> Any:
    kind = rng.randrange(10) if depth < 3 else 9
    if kind < 2:
        return {rng.choice(KEYS): odd_value(rng, depth + 1) for _ in range(rng.randrange(1, 4))}
    if kind == 2:
        return [{"role": rng.choice(WORDS), "content": "a", rng.choice(KEYS): odd_value(rng, depth + 1)}]
    return [odd_value(rng, depth + 1)] if kind == 3 else rng.choice(ODD + WORDS)


@pytest.mark.not_quick
@pytest.mark.parametrize("count", [pytest.param(40, id="few"), pytest.param(1200, marks=pytest.mark.slow)])
@pytest.mark.parametrize("path", BODIES)
def test_fuzzed_request_options_never_cause_a_server_error(client, path, count):
    rng, names, statuses = random.Random(path), fields(client, path), Counter[int]()
    for _ in range(count):
        options = {name: odd_value(rng) for name in rng.sample(names, min(rng.choice((1, 1, 2)), len(names)))}
        if "generate" in path:
            options = {"parameters": {"max_new_tokens": 4, **options}}
        body = json.dumps({**BODIES[path], **options})
        found = client.post(path, content=body, headers={"content-type": "application/json"})
        assert found.status_code in (200, 400, 422), (body, found.text)
        assert found.status_code != 200 or '"error": "' not in found.text, (body, found.text)
        assert found.status_code != 200 or "server_error" not in found.text, (body, found.text)
        statuses[found.status_code] += 1
    assert len(statuses) == 2
    post(client, path)
