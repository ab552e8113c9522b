"""Isolation of requests: limits, hosts and origins, clients that leave, and failures."""

import asyncio
import json
import sys
import threading
from collections.abc import Iterator
from typing import Any

import numpy as np
import pytest
from fastapi.testclient import TestClient
from small_service import make_service

from tokenmill.cli import serve
from tokenmill.errors import ConfigError, ContextLengthError, EndpointError
from tokenmill.inference.api import grammars
from tokenmill.inference.generation import batching
from tokenmill.inference.generation.sampling import SamplingConfig
from tokenmill.inference.generation.sequences import TextRequest
from tokenmill.serving import guard, masks
from tokenmill.serving import service as service_module
from tokenmill.serving.app import make_app
from tokenmill.serving.service import LARGE_BODY_BYTES, Service
from tokenmill.tokens.prompts import prompt_ids

PATH, JSON = "/v1/completions", {"Content-Type": "application/json"}
SHORT = {"prompt": "the cat", "max_tokens": 2, "temperature": 0}
LARGE = json.dumps(SHORT).encode().ljust(2 * LARGE_BODY_BYTES)


class Panic(BaseException):
    """As Rust extensions raise it."""


def panic(*_: Any) -> Any:
    raise Panic("gone")


@pytest.fixture(scope="module")
def service() -> Service:
    return make_service()


@pytest.fixture(scope="module")
def client(service: Service) -> Iterator[TestClient]:
    app = make_app(service, allowed_hosts=["Proxy.example"], allowed_origins=["http://page.example"])
    with TestClient(app) as found:
        yield found


async def exchange(client: TestClient, pieces: list[bytes], *, num_read: int = 0, ends: bool = True) -> int:
    """Status for a body in chunks; with ``num_read`` the client leaves after so many messages."""
    messages: asyncio.Queue[Any] = asyncio.Queue()
    for number, piece in enumerate(pieces, start=1):
        has_more = number < len(pieces) or not ends
        messages.put_nowait({"type": "http.request", "body": piece, "more_body": has_more})
    sent: list[Any] = []

    async def send(message: Any) -> None:
        sent.append(message)
        if len(sent) == num_read:
            messages.put_nowait({"type": "http.disconnect"})
            await asyncio.Event().wait()

    scope = {"type": "http", "method": "POST", "path": PATH, "query_string": b""}
    await client.app({**scope, "headers": [(b"content-type", b"application/json")]}, messages.get, send)
    return sent[0]["status"]


def test_chunked_request_body_is_accepted_unless_too_large_or_stalled(
    client: TestClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert asyncio.run(exchange(client, [LARGE[:9], LARGE[9:]])) == 200
    assert asyncio.run(exchange(client, [LARGE] * 129, ends=False)) == 413
    monkeypatch.setattr(guard, "MAX_STALL_SECONDS", 0.0)
    assert asyncio.run(exchange(client, [b"{"], ends=False)) == 408


@pytest.mark.parametrize(
    ("body", "status"),
    [
        pytest.param(b'{"prompt": [' + b"1," * guard.MAX_BODY_VALUES + b"1]}", 413, id="values"),
        pytest.param(b'{"prompt": [' + b"[]," * guard.MAX_BODY_CONTAINERS + b"[]]}", 413, id="arrays"),
        pytest.param(b'{"prompt": ' + b"[" * 5000 + b"]" * 5000 + b"}", 400, id="depth"),
        pytest.param(json.dumps({**SHORT, "user": '"[\\' * (1 << 17)}).encode(), 200, id="in a text"),
        pytest.param(json.dumps({"prompt": ["a"] * 5000, "n": 128}).encode(), 400, id="sequences"),
    ],
)
def test_server_enforces_limits_on_request_body(client: TestClient, body: bytes, status: int) -> None:
    assert client.post(PATH, content=body, headers=JSON).status_code == status


def test_structured_output_request_without_llguidance_names_the_extra_to_install(
    client: TestClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(sys.modules, "llguidance", None)
    assert client.post(PATH, json=SHORT).status_code == 200
    refused = client.post(PATH, json=SHORT | {"guided_regex": "a+"})
    assert refused.status_code == 400
    assert "pip install 'tokenmill[structured]'" in refused.text


@pytest.mark.not_quick
def test_overly_complex_grammar_is_refused_with_400(client: TestClient) -> None:
    def chain(length: int) -> dict[str, Any]:
        links = {str(n): {"type": "array", "items": {"$ref": f"#/$defs/{n + 1}"}} for n in range(length)}
        return {"guided_json": {"$ref": "#/$defs/0", "$defs": {**links, str(length): {}}}}

    assert client.post(PATH, json=SHORT | chain(30)).status_code == 200
    wide = {"guided_choice": [f"a{n}" for n in range(3000)], "max_tokens": 9}
    reasons = {
        "nested too deeply": chain(3000),
        "characters": {"guided_regex": "a" * (1 << 20)},
        "simplify": wide,
    }
    for reason, options in reasons.items():
        refused = client.post(PATH, json=SHORT | options)
        assert (refused.status_code, reason in refused.text) == (400, True)


@pytest.mark.parametrize(
    ("module", "limit", "reason"),
    [(masks, "MAX_EXCESS_SECONDS", "token masks takes"), (grammars, "_MAX_COPY_SECONDS", "too large for 2")],
)
def test_grammar_that_exceeds_time_limit_is_refused_with_400(
    client: TestClient, module: Any, limit: str, reason: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(module, limit, -1.0)
    refused = client.post(PATH, json={**SHORT, "guided_regex": "a+", "n": 2})
    assert (refused.status_code, reason in refused.text) == (400, True)


def test_request_body_over_shared_memory_budget_gets_429(
    client: TestClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(guard, "MAX_HELD_BYTES", 3 * len(LARGE))
    refused = client.post(PATH, content=LARGE.ljust(2 * len(LARGE)), headers=JSON)
    assert (refused.status_code, refused.headers["retry-after"]) == (429, "1")
    assert [client.post(PATH, content=LARGE, headers=JSON).status_code for _ in range(2)] == [200, 200]


def test_small_requests_are_not_blocked_by_a_large_request(client: TestClient, service: Service) -> None:
    release = threading.Event()
    service._large_worker.submit(release.wait)
    try:
        assert client.post(PATH, json=SHORT).status_code == client.get("/health").status_code == 200
    finally:
        release.set()


def test_prompt_far_over_context_length_is_refused_before_it_is_fully_tokenized(service: Service) -> None:
    tokenizer, text = service.model.tokenizer, "the cat " * 20_000
    for prompt in (text, [{"role": "user", "content": text}]):
        with pytest.raises(ContextLengthError, match=r"160,\d+ characters"):
            prompt_ids(tokenizer, prompt, max_tokens=64)
    ids = prompt_ids(tokenizer, text)
    assert prompt_ids(tokenizer, text, max_tokens=len(ids)) == ids


def test_server_without_api_key_refuses_unknown_host_header_and_non_json_body(client: TestClient) -> None:
    hosts = {"localhost:80": 200, "127.0.0.1": 200, "[::1]:80": 200, "proxy.example:80": 200}
    hosts |= {"pages.example": 403, "localhost.pages.example": 403, "127.0.0.1.pages.example:80": 403}
    assert {host: client.get("/v1/models", headers={"Host": host}).status_code for host in hosts} == hosts
    disguised = client.post(PATH, content=LARGE, headers={"Content-Type": "text/plain; application/json"})
    assert disguised.status_code == 415


def test_cors_headers_are_sent_only_to_allowed_origins(service: Service) -> None:
    page, header = "http://page.example", "access-control-allow-origin"
    client = TestClient(make_app(service, key="secret", allowed_origins=serve._origins(f"{page}/,app://x")))
    asks = {"Access-Control-Request-Method": "POST", "Access-Control-Request-Headers": "authorization"}
    assert client.options(PATH, headers={"Origin": page, **asks}).headers[header] == page
    assert header not in client.options(PATH, headers={"Origin": "http://other.example", **asks}).headers
    refused = client.post(PATH, json=SHORT, headers={"Origin": page})
    assert (refused.status_code, refused.headers[header]) == (401, page)
    assert client.get("/health", headers={"Host": "node.example"}).status_code == 200
    assert header not in TestClient(make_app(service)).get("/health", headers={"Origin": page}).headers
    with pytest.raises(ConfigError, match="not a valid CORS origin"):
        serve._origins("localhost:3000")


def test_request_with_many_prompts_runs_a_limited_number_at_a_time(
    client: TestClient, service: Service, monkeypatch: pytest.MonkeyPatch
) -> None:
    alone = [client.post(PATH, json={**SHORT, "prompt": [n]}).json()["choices"][0]["text"] for n in (70, 99)]
    step, counts = service._batcher.step, []
    monkeypatch.setattr(service._batcher, "step", lambda: counts.append(service.num_open) or step())
    choices = client.post(PATH, json={**SHORT, "prompt": [[70], [99]] * 10}).json()["choices"]
    assert [choice["text"] for choice in choices] == alone * 10
    assert max(counts) == 4


def test_disconnected_or_stalled_stream_frees_its_request_slot(
    client: TestClient, service: Service, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def leave(num_read: int) -> tuple[int, int]:
        body = json.dumps({"prompt": "the", "max_tokens": 60, "n": 8, "stream": True}).encode()
        await exchange(client, [body], num_read=num_read)
        return service.num_open, service.num_admitted  # before the loop can collect a generator

    assert {asyncio.run(leave(num_read)) for num_read in (1, 2, 7)} == {(0, 0)}
    monkeypatch.setattr(guard, "MAX_STALL_SECONDS", 0.0)
    monkeypatch.setattr(guard._Exchange, "_wait_for_disconnect", lambda _: asyncio.Event().wait())
    assert asyncio.run(leave(3)) == (0, 0)


async def tokens(service: Service, **options: Any) -> list[int]:
    request = TextRequest(name="a", ids=(70, 71), max_new_tokens=20, **options)
    return [token async for _, delta in service.answers([request], ()) for token in delta.ids]


def test_slow_streaming_client_still_receives_every_token(
    service: Service, monkeypatch: pytest.MonkeyPatch
) -> None:
    wanted = asyncio.run(tokens(service))
    step = service._batcher.step
    monkeypatch.setattr(service._batcher, "step", lambda: [text for _ in range(20) for text in step()])
    monkeypatch.setattr(service_module, "_MAX_DELTA_TOKENS", 3)
    assert asyncio.run(tokens(service)) == wanted


def test_scoring_a_long_prompt_lets_generation_run_between_its_chunks(
    service: Service, monkeypatch: pytest.MonkeyPatch
) -> None:
    ids, between, counts = range(70, 130), service._between_chunks, []
    monkeypatch.setattr(service._batcher, "batch_tokens", 16)
    wanted = [asyncio.run(service.score(ids, 1)), asyncio.run(tokens(service))]
    has_joined = threading.Event()

    def count(scoring: Any) -> None:
        has_joined.wait()
        between(scoring)
        counts.append(service.num_tokens)

    async def both() -> Any:
        running = asyncio.gather(service.score(ids, 1), tokens(service))
        await asyncio.sleep(0)
        has_joined.set()
        return await running

    monkeypatch.setattr(service, "_between_chunks", count)
    assert asyncio.run(both()) == wanted
    assert counts == [counts[0] + n for n in range(3)]


NO_TOKEN = {"allowed": lambda _: np.zeros(300, bool), "sampling": SamplingConfig(temperature=1.0)}


@pytest.mark.filterwarnings("ignore:invalid value")
@pytest.mark.parametrize(
    ("options", "on_device"),
    [({"allowed": panic}, False), ({"is_over": lambda _: 1 / 0}, False), (NO_TOKEN, False), (NO_TOKEN, True)],
)
def test_error_in_one_sequence_does_not_affect_other_sequences_in_the_batch(
    service: Service, options: dict[str, Any], on_device: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(batching, "uses_gpu", lambda _: on_device)

    async def both() -> Any:
        return await asyncio.gather(tokens(service, **options), tokens(service), return_exceptions=True)

    bad, good = asyncio.run(both())
    assert isinstance(bad, EndpointError)
    assert good == asyncio.run(tokens(service))
    assert (service.problem, service.num_open, service._batcher.num_growing) == ("", 0, 0)


def test_crash_of_model_thread_fails_requests_and_stops_the_server(monkeypatch: pytest.MonkeyPatch) -> None:
    service = make_service()
    monkeypatch.setattr(service._batcher, "step", panic)
    for _ in range(2):
        with pytest.raises(EndpointError, match="Panic: gone"):
            asyncio.run(tokens(service))
    with (
        serve._listen("127.0.0.1", 0) as listening,
        pytest.raises(EndpointError, match="the model has failed"),
    ):
        serve._run(service, make_app(service), listening, "critical")
    service.close()


def test_hanging_decode_step_fails_the_request_with_timeout_error(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(service_module, "_WATCH_SECONDS", 0.01)
    service = make_service()

    def hang() -> Any:
        service._ticked -= 1000
        raise service.failure.result()

    monkeypatch.setattr(service._batcher, "step", hang)
    with pytest.raises(EndpointError, match="has not returned"):
        asyncio.run(tokens(service))
    service.close()
