"""Tests of the endpoint client: scoring, generation, retries, proxies and secrets.

``served.py`` provides the mock server.
"""

import base64
import datetime
import json
import math
import random
import ssl
import subprocess
import sys
import traceback
import urllib.request
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import pytest
from served import (
    START,
    VOCABULARY,
    WORDS,
    Dialect,
    Handler,
    Server,
    completion,
    continue_run,
    encode,
    logprobs_after,
    serving,
    text_of,
)

from tokenmill.config.values import build
from tokenmill.errors import ConfigError, EndpointError, InputError
from tokenmill.inference.configs import EndpointConfig
from tokenmill.inference.connections import ConnectionPool
from tokenmill.inference.endpoint import (
    Clock,
    Endpoint,
    TextPrompt,
    TextScore,
    TextScoreRequest,
)
from tokenmill.inference.generation.sampling import SamplingConfig
from tokenmill.operations.alerts import webhook
from tokenmill.storage.network.proxies import find_proxy
from tokenmill.storage.web_client import Access, WebClient

KEY = "sk-0123456789abcdef"


def oracle(context: str, continuation: str, *, start: bool) -> TextScore:
    """Score of the tokens that are not wholly in the context."""
    ids, before = encode(context + continuation), len(context.encode())
    ends = [sum(len(VOCABULARY[token]) for token in ids[: place + 1]) for place in range(len(ids))]
    first = next(place for place, end in enumerate(ends) if end > before)
    known = [START] * start
    expected = [logprobs_after(known + ids[:place]) for place in range(first, len(ids))]
    found = [row[token] for row, token in zip(expected, ids[first:], strict=True)]
    return TextScore(
        logprob=math.fsum(found),
        is_greedy=all(max(row) == value for row, value in zip(expected, found, strict=True)),
        num_tokens=len(found),
        is_straddling=(ends[first - 1] if first else 0) < before,
    )


@pytest.fixture
def server(monkeypatch: pytest.MonkeyPatch) -> Iterator[Server]:
    for name in ("http_proxy", "https_proxy", "no_proxy", "HTTP_PROXY", "HTTPS_PROXY", "NO_PROXY"):
        monkeypatch.delenv(name, raising=False)
    with serving() as found:
        yield found


@dataclass
class FakeTime:
    """A clock that only pauses move."""

    seconds: float = 0.0
    pauses: list[float] = field(default_factory=list)

    def sleep(self, seconds: float) -> None:
        self.pauses.append(seconds)
        self.seconds += seconds

    @property
    def clock(self) -> Clock:
        return Clock(now=lambda: self.seconds, sleep=self.sleep)


def connect(server: Server, time: FakeTime | None = None, **values: Any) -> Endpoint:
    config = EndpointConfig(**{"base_url": server.url, "model": "small", "num_connections": 1, **values})
    return Endpoint(config, (time or FakeTime()).clock)


ONE = TextScoreRequest(context="the a", continuations=(" ab",), name="item 7")


def score(endpoint: Endpoint, request: TextScoreRequest = ONE) -> TextScore:
    with endpoint:
        [[found]] = endpoint.loglikelihood([request])
    return found


def is_same(found: TextScore, expected: TextScore) -> bool:
    return found == TextScore(**{**vars(expected), "logprob": pytest.approx(expected.logprob, abs=1e-9)})


# --- log-likelihoods

DIALECTS = {
    "plain": Dialect(),
    "a token before every text": Dialect(start="<s>"),
    "spaces lost": Dialect(start="<s>", spell=lambda token: token.decode(errors="replace").removeprefix(" ")),
    "parts of characters lost": Dialect(start="<s>", spell=lambda token: token.decode(errors="ignore")),
}


@pytest.mark.not_quick
@pytest.mark.parametrize("name", DIALECTS)
def test_endpoint_loglikelihoods_match_the_reference_for_each_server_dialect(
    server: Server, name: str
) -> None:
    server.dialect = DIALECTS[name]
    draw = random.Random(3)

    def text(most: int) -> str:
        return "".join(draw.choice([*WORDS, "😀", "ж"]) for _ in range(draw.randint(1, most)))

    requests = [
        TextScoreRequest(
            context="the" + text(8), continuations=tuple(text(5) for _ in range(draw.randint(1, 3)))
        )
        for _ in range(40)
    ]
    with connect(server, num_connections=4) as endpoint:
        scores = endpoint.loglikelihood(requests)
    expected = [
        tuple(
            oracle(request.context, text, start=bool(server.dialect.start)) for text in request.continuations
        )
        for request in requests
    ]
    for request, left, right in zip(requests, scores, expected, strict=True):
        assert all(map(is_same, left, right)), (request, left, right)
    straddling = sum(score.is_straddling for found in expected for score in found)
    assert straddling > 1
    assert endpoint.counters.values["endpoint/straddling"] == straddling


def test_endpoint_sends_the_context_separately_only_if_echoed_tokens_lose_text(server: Server) -> None:
    request = TextScoreRequest(context="the a", continuations=(" ab", " the"))
    for dialect, prompts in (
        ("plain", ["the a ab", "the a the"]),
        ("spaces lost", ["the a ab", "the a", "the a the"]),
    ):
        server.dialect = DIALECTS[dialect]
        with connect(server) as endpoint:
            endpoint.loglikelihood([request])
        assert [asked["prompt"] for asked in server.received] == prompts
        server.received.clear()


def test_endpoint_scores_report_whether_a_continuation_is_greedy(server: Server) -> None:
    with connect(server) as endpoint:
        [[text]] = endpoint.generate(
            [TextPrompt(name="", text="the")], max_new_tokens=1, sampling=SamplingConfig()
        )
        other = "a" if text.text != "a" else "b"
        [scores] = endpoint.loglikelihood([TextScoreRequest(context="the", continuations=(text.text, other))])
    assert [score.is_greedy for score in scores] == [True, False]


def test_endpoint_scoring_with_empty_context_requires_the_server_to_add_a_bos_token(server: Server) -> None:
    request = TextScoreRequest(context="", continuations=("the ab",))
    with pytest.raises(
        InputError, match=r"request 0, continuation 0\n.*None for token 0, 'the'\n.*begin the context"
    ):
        score(connect(server), request)
    server.dialect = DIALECTS["a token before every text"]
    assert is_same(score(connect(server), request), oracle("", "the ab", start=True))


def test_endpoint_without_top_logprobs_scores_with_is_greedy_unknown(server: Server) -> None:
    def without_tops(answer: dict[str, Any]) -> dict[str, Any]:
        del answer["choices"][0]["logprobs"]["top_logprobs"]
        return answer

    server.dialect = Dialect(change=without_tops)
    found = score(connect(server))
    assert found.is_greedy is None
    assert found.logprob == pytest.approx(oracle("the a", " ab", start=False).logprob)


def only_new_tokens(answer: dict[str, Any]) -> dict[str, Any]:
    found = answer["choices"][0]["logprobs"]
    found.update({key: values[-1:] for key, values in found.items()})
    return answer


def no_logprobs(answer: dict[str, Any]) -> dict[str, Any]:
    answer["choices"][0]["logprobs"] = None
    return answer


@pytest.mark.parametrize("change", [only_new_tokens, no_logprobs])
def test_scoring_on_a_server_without_prompt_logprobs_raises_input_error(server: Server, change: Any) -> None:
    server.dialect = Dialect(change=change)
    with pytest.raises(InputError, match=r"item 7, continuation 0\n(.*\n)*.*for generative tasks only"):
        score(connect(server))


def test_scoring_fails_clearly_on_a_server_without_echo_and_on_a_chat_api(server: Server) -> None:
    server.faults = [lambda handler: handler.answer(400, {"error": {"message": "Only no echo is supported"}})]
    with pytest.raises(InputError, match=r"Only no echo is supported\n.*for generative tasks only"):
        score(connect(server))
    with pytest.raises(ConfigError, match=r"a chat API .*\n(.*\n)*.*for generative tasks only"):
        score(connect(server, api="chat"))
    assert len(server.received) == 1


@pytest.mark.parametrize("value", [None, math.nan, -math.inf])
def test_endpoint_rejects_invalid_token_logprobs_from_the_server(server: Server, value: Any) -> None:
    def spoil(answer: dict[str, Any]) -> dict[str, Any]:
        answer["choices"][0]["logprobs"]["token_logprobs"][2] = value
        return answer

    server.dialect = Dialect(change=spoil)
    with pytest.raises(
        InputError, match=rf"item 7, continuation 0\n.*{value} for token 2, ' ab'\n.*served model"
    ):
        score(connect(server))


def test_endpoint_rejects_an_empty_continuation_before_sending_a_request(server: Server) -> None:
    with pytest.raises(InputError, match="continuation to score is empty"):
        score(connect(server), TextScoreRequest(context="a", continuations=("b", "")))
    assert not server.received


# --- texts


@pytest.mark.parametrize("api", ["completions", "chat"])
def test_endpoint_greedy_generation_returns_the_texts_of_the_served_model(server: Server, api: str) -> None:
    prompts = [TextPrompt(name=str(index), text=text) for index, text in enumerate(("the", "ab", "a.", "b"))]
    with connect(server, api=api, num_connections=3) as endpoint:
        found = endpoint.generate(prompts, max_new_tokens=5, sampling=SamplingConfig(), num_samples=2)
    for prompt, texts in zip(prompts, found, strict=True):
        new, reason = continue_run({"max_tokens": 5, "temperature": 0}, encode(prompt.text))
        expected = text_of(new)
        assert [(text.text, text.finish_reason) for text in texts] == [(expected, reason)] * 2
    assert len(server.received) == len(prompts)
    assert endpoint.counters.values["endpoint/completion_tokens"] == 20


def test_endpoint_samples_are_distinct_and_reproducible_in_any_prompt_order(server: Server) -> None:
    prompts = [TextPrompt(name="x", text="the"), TextPrompt(name="y", text="the")]
    sampling = SamplingConfig(temperature=1.0, top_p=0.9, top_k=50, seed=4)
    with connect(server, num_connections=4) as endpoint:
        first, again = (
            endpoint.generate(order, max_new_tokens=6, sampling=sampling, num_samples=3)
            for order in (prompts, prompts[::-1])
        )
    assert first == again[::-1]
    assert len({text for texts in first for text in texts}) == 6
    assert {(asked["temperature"], asked["top_p"], asked["top_k"]) for asked in server.received} == {
        (1.0, 0.9, 50)
    }


def test_endpoint_cuts_text_at_all_stop_strings_although_only_four_are_sent(server: Server) -> None:
    def say(*words: str) -> Callable[[Handler], None]:
        return lambda handler: handler.answer(
            200, {"choices": [{"text": word, "finish_reason": "length"} for word in words]}
        )

    server.faults = [say("one\nQ: two"), say("one"), say("")]
    stops = ["1", "2", "3", "4", "Q:", "\n"]
    prompts = [TextPrompt(name=str(index), text="") for index in range(3)]
    with connect(server) as endpoint:
        found = endpoint.generate(prompts, max_new_tokens=9, sampling=SamplingConfig(), stops=stops)
    assert [(text.text, text.finish_reason) for [text] in found] == [
        ("one", "stop"),
        ("one", "length"),
        ("", "length"),
    ]
    assert server.received[0]["stop"] == stops[:4]


@pytest.mark.parametrize(
    ("answer", "got"),
    [
        ({"choices": []}, "0 choices"),
        ({"choices": [{"text": "a"}, {"text": "b"}]}, "2 choices"),
        ({"message": "no model"}, "0 choices: .*no model"),
        (["a"], "0 choices"),
        ({"choices": [{"index": 0}]}, "none: .*index"),
    ],
)
def test_endpoint_rejects_a_malformed_generation_response(server: Server, answer: Any, got: str) -> None:
    server.faults = [lambda handler: handler.answer(200, answer)]
    with connect(server) as endpoint, pytest.raises(InputError, match=rf"p7/0\n(.*\n)*.*{got}"):
        endpoint.generate([TextPrompt(name="p7", text="a")], max_new_tokens=1, sampling=SamplingConfig())


def test_chat_response_with_null_content_becomes_an_empty_text(server: Server) -> None:
    choice = {"message": {"role": "assistant", "content": None}, "finish_reason": "content_filter"}
    server.faults = [lambda handler: handler.answer(200, {"choices": [choice]})]
    with connect(server, api="chat") as endpoint:
        [[text]] = endpoint.generate(
            [TextPrompt(name="", text="a")], max_new_tokens=1, sampling=SamplingConfig()
        )
    assert (text.text, text.finish_reason) == ("", "content_filter")


# --- faults


def busy(status: int, **headers: str) -> Callable[[Handler], None]:
    return lambda handler: handler.answer(status, {"detail": "busy"}, **headers)


def cut_short(handler: Handler) -> None:
    handler.send_response(200)
    handler.send_header("Content-Length", "1000")
    handler.end_headers()
    handler.wfile.write(b'{"choices": [')
    handler.close_connection = True


def hang_up(handler: Handler) -> None:
    handler.close_connection = True


def stay_silent(handler: Handler) -> None:
    handler.connection.settimeout(10)
    assert not handler.rfile.read(1)  # until the client has had enough
    handler.close_connection = True


FAULTS = {
    "429": busy(429),
    "500": busy(500),
    "502": lambda handler: handler.answer(502, b"<html>Bad Gateway</html>"),
    "503": busy(503),
    "504": busy(504),
    "not JSON": lambda handler: handler.answer(200, b'{"choices": [}'),
    "cut short": cut_short,
    "hung up": hang_up,
    "silent": stay_silent,
}


@pytest.mark.not_quick
@pytest.mark.parametrize("name", FAULTS)
def test_endpoint_retries_transient_server_faults(server: Server, name: str) -> None:
    server.faults = [FAULTS[name]] * 2
    time = FakeTime()
    endpoint = connect(server, time, timeout_seconds=0.1 if name == "silent" else 10)
    assert is_same(score(endpoint), oracle("the a", " ab", start=False))
    values = endpoint.counters.values
    assert (values["endpoint/requests"], values["endpoint/retries"]) == (3, 2)
    assert values["endpoint/waited_seconds"] == pytest.approx(sum(time.pauses))
    assert values["endpoint/prompt_tokens"] == 3


def test_endpoint_retry_backoff_is_exponential_with_deterministic_jitter(server: Server) -> None:
    pauses = []
    for _ in range(2):
        server.faults = [busy(503)] * 10
        time = FakeTime()
        score(connect(server, time))
        pauses.append(time.pauses)
    assert pauses[0] == pauses[1]
    longest = [min(0.5 * 2**tries, 60) for tries in range(10)]
    assert all(most / 2 <= pause <= most for pause, most in zip(pauses[0], longest, strict=True))
    server.faults = [busy(503)]
    time = FakeTime()
    score(connect(server, time), TextScoreRequest(context="the", continuations=("a",), name="item 8"))
    assert time.pauses[0] != pauses[0][0]


def test_endpoint_honours_the_retry_after_header(server: Server) -> None:
    def until(handler: Handler) -> None:
        handler.send_response_only(429)
        for name, text in (("Date", "12:00:00"), ("Retry-After", "12:01:30")):
            handler.send_header(name, f"Fri, 02 Jan 2026 {text} GMT")
        handler.send_header("Content-Length", "0")
        handler.end_headers()

    server.faults = [busy(429, Retry_After="20"), until, busy(503, Retry_After="soon")]
    time = FakeTime()
    score(connect(server, time))
    assert [pause // 10 for pause in time.pauses] == [2, 9, 0]


@pytest.mark.parametrize(
    ("values", "fault", "got"),
    [
        ({"num_retries": 2}, busy(500), "3 tries in . s; the last: 500 busy"),
        ({"total_seconds": 20}, busy(503), r"\d tries in 1?\d s; the last: 503 busy"),
        (
            {"total_seconds": 600},
            busy(429, Retry_After="3600"),
            "1 tries in 0 s; the last: 429 busy, retry after 3600 s",
        ),
    ],
)
def test_endpoint_gives_up_when_its_retry_limits_are_reached(
    server: Server, values: Any, fault: Any, got: str
) -> None:
    server.faults = [fault] * 20
    with pytest.raises(EndpointError, match=rf"item 7, continuation 0\n.*{got}"):
        score(connect(server, **values))


def test_refused_connection_raises_endpoint_error_after_the_retries(server: Server) -> None:
    server.socket.close()
    with pytest.raises(EndpointError, match=r"2 tries .*ConnectionRefusedError"):
        score(connect(server, num_retries=1))


@pytest.mark.parametrize(
    ("status", "kind", "fix"),
    [
        (400, InputError, "problem that the server reports"),
        (401, ConfigError, "secrets"),
        (403, ConfigError, "key"),
        (404, ConfigError, "base_url"),
    ],
)
def test_permanent_http_error_is_raised_without_retry_and_quotes_the_server(
    server: Server, status: int, kind: Any, fix: str
) -> None:
    server.faults = [lambda handler: handler.answer(status, {"error": {"message": "the words", "type": "x"}})]
    with pytest.raises(kind, match=rf"item 7, continuation 0\n.*{status} the words\n.*{fix}"):
        score(connect(server))
    assert len(server.received) == 1


def test_permanent_error_of_one_request_stops_the_retries_of_concurrent_requests(server: Server) -> None:
    def answer(handler: Handler) -> None:
        is_first = server.received[-1]["prompt"] == "a"
        handler.answer(400 if is_first else 503, {})

    server.faults = [answer] * 3000
    prompts = [TextPrompt(name=text, text=text) for text in ("a", "b")]
    clock = Clock(now=lambda: 0.0, sleep=lambda _: None)
    config = EndpointConfig(base_url=server.url, model="small", num_connections=2, num_retries=2000)
    with Endpoint(config, clock) as endpoint, pytest.raises(InputError):
        endpoint.generate(prompts, max_new_tokens=1, sampling=SamplingConfig())
    assert len(server.received) < 1000


# --- connections


def test_endpoint_returns_results_in_request_order_despite_reordered_responses(server: Server) -> None:
    requests = [TextScoreRequest(context=text, continuations=(" ab",)) for text in ("the", "a", "b", "abc")]
    server.turns = [request.context + " ab" for request in requests][::-1]
    with connect(server, num_connections=4) as endpoint:
        scores = endpoint.loglikelihood(requests)
    with server.turn:  # the server ends a turn after it has responded
        assert server.turn.wait_for(lambda: not server.turns, 10)
    for request, [found] in zip(requests, scores, strict=True):
        assert is_same(found, oracle(request.context, " ab", start=False))


@pytest.mark.not_quick
def test_endpoint_reuses_http_connections(server: Server) -> None:
    requests = [TextScoreRequest(context="the", continuations=("a", "b"))] * 10
    with connect(server, num_connections=2) as endpoint:
        for _ in range(3):
            endpoint.loglikelihood(requests)
    assert len(server.received) == 60
    assert len(server.clients) <= 2


def test_endpoint_reconnects_after_an_idle_close_without_counting_a_retry(server: Server) -> None:
    def answer_and_close(handler: Handler) -> None:
        handler.answer(200, completion(server.received[-1], server.dialect))
        handler.close_connection = True

    server.faults = [answer_and_close] * 3
    with connect(server, num_retries=0) as endpoint:
        for _ in range(3):
            endpoint.loglikelihood([ONE])
    assert "endpoint/retries" not in endpoint.counters.values
    assert len(server.clients) == 3


def test_endpoint_respects_http_proxy_and_no_proxy(server: Server, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("http_proxy", server.url.removesuffix("/v1"))
    score(connect(server, base_url="http://model.invalid:81/v1/"))
    assert server.targets == ["http://model.invalid:81/v1/completions"]
    monkeypatch.setenv("no_proxy", "model.invalid")
    assert find_proxy(urlsplit("http://model.invalid:81/v1")) is None


@pytest.mark.parametrize("host", ["127.0.0.1", "localhost"])
def test_endpoint_bypasses_the_proxy_for_loopback_addresses(
    server: Server, monkeypatch: pytest.MonkeyPatch, host: str
) -> None:
    monkeypatch.setenv("http_proxy", server.url.removesuffix("/v1"))
    score(connect(server, base_url=server.url.replace("127.0.0.1", host)))
    assert server.targets == ["/v1/completions"]  # a proxy gets the whole URL
    assert ConnectionPool("http://[::1]:81/v1", "", 1)._route.proxy is None


def certificate(folder: Path) -> str:
    """Files of a self-signed certificate for model.invalid and of its key."""
    x509 = pytest.importorskip("cryptography.x509")
    from cryptography.hazmat.primitives import hashes, serialization
    from cryptography.hazmat.primitives.asymmetric import ec

    key = ec.generate_private_key(ec.SECP256R1())
    name = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, "model.invalid")])
    now = datetime.datetime.now(datetime.UTC)
    unsigned = x509.CertificateBuilder(
        name, name, key.public_key(), 1, now - datetime.timedelta(1), now + datetime.timedelta(1)
    )
    alternatives = x509.SubjectAlternativeName([x509.DNSName("model.invalid")])
    signed = unsigned.add_extension(alternatives, critical=False).sign(key, hashes.SHA256())
    secret = key.private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )
    path = folder / "certificate.pem"
    path.write_bytes(signed.public_bytes(serialization.Encoding.PEM) + secret)
    return str(path)


@pytest.mark.not_quick
def test_endpoint_verifies_tls_certificates_and_honours_ssl_cert_file(
    server: Server, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    path = certificate(tmp_path)
    server.tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    server.tls.load_cert_chain(path)
    monkeypatch.setenv("https_proxy", server.url.removesuffix("/v1"))
    with pytest.raises(ConfigError, match=r"certificate is not trusted\n(.*\n)*.*SSL_CERT_FILE"):
        score(connect(server, base_url="https://model.invalid/v1"))
    with pytest.raises(InputError, match="certificate is not trusted"):
        WebClient().read("https://model.invalid/a", Access(), "a download")
    monkeypatch.setenv("SSL_CERT_FILE", path)
    assert is_same(
        score(connect(server, base_url="https://model.invalid/v1")), oracle("the a", " ab", start=False)
    )
    assert server.targets == ["CONNECT model.invalid:443"] * 3 + ["/v1/completions"]


def proxy_logins(headers: list[dict[str, str]]) -> list[str | None]:
    return [{name.lower(): text for name, text in one.items()}.get("proxy-authorization") for one in headers]


@pytest.mark.not_quick
@pytest.mark.parametrize("scheme", ["http", "https"])
@pytest.mark.parametrize(
    ("before_host", "login"),
    [
        ("http://me:sesame@", "me:sesame"),
        ("me:sesame@", "me:sesame"),
        ("http://m%40e:p%40ss%3A%2F%25%C3%A9@", "m@e:p@ss:/%é"),
        ("http://me:a/b#c?d:e@f@", "me:a/b#c?d:e@f"),
        ("http://me@", None),
        ("http://", None),
    ],
)
def test_endpoint_and_webhook_send_the_same_proxy_credentials_as_urllib(
    server: Server, monkeypatch: pytest.MonkeyPatch, tmp_path: Path, scheme: str, before_host: str, login: Any
) -> None:
    path = certificate(tmp_path)
    server.tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    server.tls.load_cert_chain(path)
    monkeypatch.setenv("SSL_CERT_FILE", path)
    monkeypatch.setenv(f"{scheme}_proxy", f"{before_host}127.0.0.1:{server.server_port}")
    body = json.dumps({"prompt": "a", "max_tokens": 1, "temperature": 0}).encode()
    urllib.request.build_opener().open(f"{scheme}://model.invalid/v1/completions", body).close()
    score(connect(server, base_url=f"{scheme}://model.invalid/v1"))
    url = f"{scheme}://model.invalid/v1/completions"
    webhook.post(webhook.parse_url(url), body, 60)
    of_urllib, own, of_webhook = proxy_logins(server.tunnel_headers if scheme == "https" else server.headers)
    assert own == of_webhook == of_urllib == (login and f"Basic {base64.b64encode(login.encode()).decode()}")
    if scheme == "https":  # these headers went through the tunnel, to the server
        assert proxy_logins(server.headers) == [None] * 3


@pytest.mark.not_quick
@pytest.mark.parametrize("scheme", ["http", "https"])
@pytest.mark.parametrize(("status", "kind"), [(407, ConfigError), (503, EndpointError)])
def test_proxy_password_never_appears_in_errors_or_logs(
    server: Server, monkeypatch: pytest.MonkeyPatch, caplog: Any, scheme: str, status: int, kind: Any
) -> None:
    forms = ["open%40sesame", "open@sesame", base64.b64encode(b"me:open@sesame").decode()]
    echo = f"wrong login {' '.join(forms)}"
    server.tunnel_refusal = status, echo
    server.faults = [lambda handler: handler.answer(status, echo.encode())] * 2
    monkeypatch.setenv(f"{scheme}_proxy", f"http://me:{forms[0]}@127.0.0.1:{server.server_port}")
    with pytest.raises(kind, match=f"{status} wrong login") as caught:
        score(connect(server, base_url=f"{scheme}://model.invalid/v1", num_retries=1))
    shown = "".join(traceback.format_exception(caught.value)) + caplog.text
    assert [form for form in forms if form in shown] == []
    assert ("https_proxy=" in caught.value.fix, len(server.targets)) == (
        (True, 1) if status == 407 else (False, 2)
    )


def test_malformed_proxy_url_is_rejected_without_showing_its_value(
    server: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("http_proxy", "http://me:sesame")
    with pytest.raises(ConfigError, match=r"the proxy address is invalid\n.*http_proxy") as caught:
        connect(server, base_url="http://model.invalid/v1")
    assert "sesame" not in "".join(traceback.format_exception(caught.value))


# --- key and config


def test_api_key_is_sent_as_a_bearer_token_and_masked_in_errors_and_logs(
    server: Server, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setenv("MODEL_KEY", KEY + "\n")
    words = f"Incorrect API key provided: {KEY}"
    for status in (503, 401, 200):
        server.faults.append(lambda handler, status=status: handler.answer(status, {"message": words}))  # type: ignore[misc] # a default binds the value
    endpoint = connect(server, key_variable="MODEL_KEY")
    for kind in (ConfigError, InputError):
        with pytest.raises(kind, match=r"\*\*\*") as caught:
            score(endpoint)
        assert KEY not in "".join(traceback.format_exception(caught.value))
    assert "503 Incorrect API key provided: ***" in caplog.text
    assert KEY not in caplog.text
    assert KEY not in repr(vars(endpoint.config))
    assert [headers["Authorization"] for headers in server.headers] == [f"Bearer {KEY}"] * 3
    server.headers.clear()
    score(connect(server))
    assert "Authorization" not in server.headers[0]


@pytest.mark.parametrize("value", ["", "zwei\nzeilen", "schlüssel"])
def test_empty_or_invalid_api_key_is_rejected_without_showing_its_value(
    monkeypatch: pytest.MonkeyPatch, value: str
) -> None:
    monkeypatch.setenv("MODEL_KEY", value)
    with pytest.raises(
        ConfigError, match=r"key is missing.*\n.*MODEL_KEY\n(.*\n)*.*secrets: {MODEL_KEY: FILE}"
    ) as caught:
        Endpoint(EndpointConfig(base_url="http://host/v1", model="m", key_variable="MODEL_KEY"))
    assert not value or value not in str(caught.value)


@pytest.mark.parametrize(
    ("values", "where"),
    [
        ({"base_url": "localhost:8000/v1"}, "base_url"),
        ({"base_url": "http://me:hunter2@host/v1"}, "base_url"),
        ({"base_url": "http://host/v1?key=hunter2"}, "base_url"),
        ({"base_url": "http://host/v 1"}, "base_url"),
        ({"api": "responses"}, "api"),
        ({"num_connections": 0}, "num_connections"),
        ({"timeout_seconds": 0}, "timeout_seconds"),
    ],
)
def test_endpoint_rejects_invalid_configs_without_leaking_passwords(values: Any, where: str) -> None:
    with pytest.raises(ConfigError, match=f"where: {where}") as caught:
        Endpoint(EndpointConfig(**{"base_url": "http://host", "model": "m", **values}))
    assert "hunter2" not in str(caught.value)


@pytest.mark.parametrize(
    ("max_new_tokens", "num_samples", "where"), [(0, 1, "max_new"), (1, 0, "num_samples")]
)
def test_endpoint_generate_rejects_zero_new_tokens_or_zero_samples(
    server: Server, max_new_tokens: int, num_samples: int, where: str
) -> None:
    with connect(server) as endpoint, pytest.raises(ConfigError, match=f"where: {where}"):
        endpoint.generate(
            [], max_new_tokens=max_new_tokens, sampling=SamplingConfig(), num_samples=num_samples
        )


def test_endpoint_config_is_built_from_yaml_values() -> None:
    values = {"base_url": "http://[::1]:8000/v1", "model": "small", "api": "chat", "num_connections": 4}
    Endpoint(build(EndpointConfig, values, "job evaluate, config")).close()


@pytest.mark.not_quick
def test_endpoint_module_imports_without_torch() -> None:
    code = "import sys; sys.modules['torch'] = None; import tokenmill.inference.endpoint"
    subprocess.run([sys.executable, "-c", code], check=True)
