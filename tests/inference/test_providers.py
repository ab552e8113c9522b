"""The errors of hosted APIs, worded as their users report them, mean the same to every caller."""

import json
from collections import Counter
from contextlib import suppress
from dataclasses import replace

import numpy as np
import pytest
from served import serving

import tokenmill
from tokenmill.alignment.reinforcement.judge import JudgeHistory, rate_cases
from tokenmill.config.values import plain
from tokenmill.errors import ConfigError, EndpointError, InputError
from tokenmill.evaluation.evaluate_config import GenerativeConfig
from tokenmill.evaluation.remote import remote_generator
from tokenmill.evaluation.tasks.items import Problem
from tokenmill.inference.batch.backends import EndpointBackend
from tokenmill.inference.batch.rows import BatchRequest
from tokenmill.inference.configs import EndpointConfig
from tokenmill.inference.endpoint import Clock, Endpoint, TextPrompt, sender
from tokenmill.inference.generation.sampling import SamplingConfig
from tokenmill.storage.retries import Backoff


def error(message, status=400, **fields):
    return status, {"error": {"message": message, **fields}}


def reply(text='{"score": 9}', reason="stop", **fields):
    return 200, {"choices": [{"message": {"content": text}, "finish_reason": reason, **fields}]}


FILTERED = error("The response was filtered", param="prompt", code="content_filter")
NO_MAX_TOKENS = error(
    "Unsupported parameter: 'max_tokens' is not supported with this model. "
    "Use 'max_completion_tokens' instead."
)
NO_TEMPERATURE = error("Unsupported value: 'temperature' does not support 0 with this model.")
FAULTS = {
    "Anthropic, overload": ("transient", error("Overloaded", 529, type="overloaded_error")),
    "Cloudflare": ("transient", (524, b"error code: 524")),
    "Alibaba, per minute": ("transient", error("Allocated quota exceeded", 429, code="insufficient_quota")),
    "gateway": ("transient", error("Provider returned error", 200, code=502)),
    "gateway, no status": ("transient", (200, {"error": "upstream failed"})),
    "gateway, midway": ("transient", reply("Half", "error", error={"code": 502, "message": "lost"})),
    "vLLM, shutdown": ("transient", reply("Half", "abort")),
    "Azure, prompt": ("prompt", FILTERED),
    "Azure, reply": ("prompt", reply('{"score": 9', "content_filter")),
    "OpenRouter, moderation": ("prompt", error('Your input was flagged for "violence"', 403)),
    "vLLM, context": ("prompt", error("'max_tokens' or 'max_completion_tokens' is too large: 9.")),
    "gateway, context": ("prompt", error("Too many tokens", 200, code="context_length_exceeded")),
    "a prompt's words": ("prompt", error("Unsupported image: a stop sign at a high temperature")),
    "no credit": ("account", error("Insufficient Balance", 402)),
    "gateway, no credit": ("account", error("Insufficient credits", 200, code=402)),
    "Anthropic, no credit": ("account", error("Your credit balance is too low to access the Anthropic API.")),
    "Google, key": ("account", (400, [error("API key not valid. Please pass a valid API key.")[1]])),
    "redirect": ("account", (308, b"")),
    "not an API": ("account", (405, {"detail": "Method Not Allowed"})),
}
REJECTIONS = [
    ("max_tokens", NO_MAX_TOKENS),  # OpenAI
    ("temperature", NO_TEMPERATURE),
    ("min_p", error("Unrecognized request argument supplied: min_p")),
    ("temperature", error("Provider returned error", metadata={"raw": json.dumps(NO_TEMPERATURE[1])})),
    ("temperature", error("invalid temperature: only 1 is allowed for this model")),  # Moonshot
    ("top_p", error("`temperature` and `top_p` cannot both be specified for this model.")),  # Anthropic
    ("response_format", error("response_format.json_schema.strict: Field required")),
    ("response_format", error("This response_format type is unavailable now")),  # DeepSeek
    ("seed", (400, [error('Invalid JSON payload received. Unknown name "seed": Cannot find field.')[1]])),
    ("seed", (422, {"detail": [{"loc": ["body", "seed"], "msg": "Extra inputs are not permitted"}]})),
    ("top_k", error("property 'top_k' is unsupported, did you mean 'top_p'?")),  # Groq
    ("stop", (400, {"error": "Argument not supported on this model: stop"})),  # xAI
    ("stop", (400, {"error": "Model grok-4.5 does not support parameter stop."})),
]
BODY = {name: 1 for name, _ in REJECTIONS} | {"stop": ["}"]}


@pytest.fixture
def server(monkeypatch):
    monkeypatch.setattr(sender, "_BACKOFF", Backoff(first_seconds=0, max_seconds=0))
    with serving() as found:
        found.config = EndpointConfig(
            base_url=found.url, model="m", api="chat", num_connections=1, num_retries=1
        )
        yield found


def play(server, *responses, **headers):
    """Let the server give these responses, and then sound ones."""
    server.received.clear()
    server.faults = [
        lambda handler, each=each: handler.answer(*each, **headers) for each in (*responses, *[reply()] * 3)
    ]


def is_generated(config):
    with Endpoint(config) as endpoint:
        prompts = [TextPrompt(name="p", text="a")]
        [[text]] = endpoint.generate(prompts, max_new_tokens=9, sampling=SamplingConfig(), may_refuse=True)
    return not text.refusal


def is_rated(config):
    counts = Counter()
    [score] = rate_cases(config, "Rate.", ["a"], {"max_tokens": 9}, counts)
    assert counts["judge_refused"] == np.isnan(score)
    return score == 1


def is_row_answered(config, adapts=True):
    backend = EndpointBackend(config, lambda: None, adapts=adapts)
    try:
        [(_, answer)] = backend.answers(iter([BatchRequest(row=0, name="p", api="chat", body=BODY)]))
    finally:
        backend.close()
    return "reason" not in answer


@pytest.mark.not_quick
@pytest.mark.parametrize("name", FAULTS)
def test_evaluation_judge_and_batch_classify_each_provider_error_the_same_way(server, name):
    kind, response = FAULTS[name]
    for caller in (is_generated, is_rated, is_row_answered):
        play(server, response)
        try:
            found = "transient" if caller(server.config) else "prompt"
        except ConfigError:
            found = "account"
        assert (found, len(server.received)) == (kind, 2 if kind == "transient" else 1), caller


@pytest.mark.not_quick
def test_endpoint_retries_and_waits_match_the_openai_client(server, monkeypatch):
    openai = pytest.importorskip("openai")
    monkeypatch.setenv("no_proxy", "127.0.0.1")
    pauses = []
    monkeypatch.setattr("time.sleep", pauses.append)
    cases = [((status, {}), {}) for status in range(400, 600)]
    cases += [(response, {}) for _, response in FAULTS.values() if response[0] >= 400]
    cases += [((n, {}), {"x_should_retry": word}) for n in (400, 401, 429, 500) for word in ("true", "false")]
    cases += [((429, {}), {"retry_after_ms": "2500"})]
    different = []
    with (
        openai.OpenAI(base_url=server.url, api_key="none", max_retries=1) as client,
        Endpoint(server.config, Clock(sleep=pauses.append)) as endpoint,
    ):
        for response, headers in cases:
            seen = []
            for ask in (
                lambda: client.chat.completions.create(model="m", messages=[]),
                lambda: endpoint.ask("p", {}),
            ):
                play(server, response, Retry_After="7", **headers)
                pauses.clear()
                with suppress(openai.APIStatusError, ConfigError, EndpointError):
                    ask()
                seen.append((len(server.received), sum(pauses)))
            if seen[0] != seen[1]:
                different.append(response[0])
    assert different == [425]  # Too Early, which RFC 8470 lets a client retry


def test_persistent_overload_raises_but_a_repeated_error_reply_counts_as_a_refusal(server):
    play(server, *[error("Overloaded", 529)] * 2)
    with pytest.raises(EndpointError, match="529 Overloaded"):
        is_generated(server.config)
    play(server, *[reply("Half", "insufficient_system_resource")] * 2)
    with pytest.raises(EndpointError, match="insufficient_system_resource"):
        is_generated(server.config)
    play(server, *[reply("Half", "error")] * 2)
    assert not is_generated(server.config)
    play(server, *[reply("Half", "error")] * 2)
    problem = Problem(id="p", task="t", prompt_version="1", query="Hi", answers=("a",), judge="reply")
    with Endpoint(server.config) as endpoint, pytest.raises(InputError, match="--max-refused-share"):
        list(remote_generator(endpoint, GenerativeConfig())([problem]))


@pytest.mark.parametrize(("name", "value"), [("temperature", 0.5), ("top_k", 1), ("response_format", 1)])
def test_rejected_field_that_changes_the_answers_is_an_error(server, name, value):
    play(server, dict(REJECTIONS)[name])
    with Endpoint(server.config) as endpoint, pytest.raises(ConfigError, match=f"{name}: null"):
        endpoint.ask("p", {name: value}, needs_format=True)


@pytest.mark.parametrize(
    ("name", "rejection"), [row for row in REJECTIONS if row[0] not in ("min_p", "top_k")]
)
def test_request_field_rejected_by_the_api_is_renamed_or_dropped_and_remembered(
    server, caplog, name, rejection
):
    play(server, rejection)
    adapted = {}
    for _ in range(2):
        with Endpoint(server.config, adapted_fields=adapted) as endpoint:
            [choice] = endpoint.ask("p", BODY)["choices"]
    new = "max_completion_tokens" if name == "max_tokens" else None
    assert adapted == {name: new}
    first, second, third = server.received
    assert first.keys() ^ second.keys() == {name, new or name}
    assert second == third
    assert caplog.text.count("rejects some request fields") == 1
    assert choice["message"]["content"].endswith("9" if name == "stop" else "}")


def test_request_field_change_that_does_not_fix_the_api_error_is_not_remembered(server):
    with Endpoint(server.config) as endpoint:
        play(server, NO_TEMPERATURE, NO_TEMPERATURE)
        assert endpoint.ask("p", BODY).kind == "prompt"
        play(server, NO_MAX_TOKENS, error("Unknown parameter: 'max_completion_tokens'."))
        with pytest.raises(ConfigError, match="max_completion_tokens: null"):
            endpoint.ask("p", BODY)
    assert not endpoint.adapted_fields


def test_max_completion_tokens_in_extra_body_replaces_the_default_max_tokens(server):
    play(server)
    assert is_generated(replace(server.config, extra_body={"max_completion_tokens": 99}))
    assert [name for name in server.received[0] if "tokens" in name] == ["max_completion_tokens"]


def test_user_supplied_request_fields_are_not_dropped_when_the_api_rejects_them(server):
    play(server, NO_TEMPERATURE)
    assert not is_row_answered(server.config, adapts=False)
    play(server, NO_TEMPERATURE)
    with pytest.raises(ConfigError, match="rejects the field temperature"):
        is_rated(replace(server.config, extra_body={"temperature": 0.5}))


@pytest.mark.parametrize("extra", [{"stream": True}, {"messages": None}, {"seed": float("nan")}, {"a": {1}}])
def test_endpoint_config_rejects_an_invalid_extra_body(server, extra):
    assert "extra_body" not in plain(server.config)  # released jobs keep their identities
    with pytest.raises(ConfigError, match="where: extra_body"):
        replace(server.config, extra_body=extra)


def test_judge_refusals_are_tolerated_early_but_fail_above_max_refused_share():
    history = JudgeHistory()
    history.add(32, 16, num_samples=8, max_share=0.2)
    history.add(4, 0, num_samples=1, max_share=0.2)
    history.add(780, 92, num_samples=8, max_share=0.2)
    with pytest.raises(InputError, match=r"(?s)208 refusals in 916 answers.*max_refused_share=1"):
        history.add(100, 100, num_samples=8, max_share=0.2)


@pytest.mark.not_quick
def test_hosted_reasoning_model_is_evaluated_and_results_record_the_adapted_fields(server, tmp_path):
    rows = tmp_path / "quiz.jsonl"
    rows.write_text('{"prompt": "How many?", "completion": "seven"}\n')
    no_room = error("Could not finish the message because max_tokens or model output limit was reached.")
    play(server, NO_MAX_TOKENS, NO_TEMPERATURE, no_room, error("max_tokens is too large"), reply("seven"))
    extra = {"reasoning_effort": "low", "seed": None}
    options = {"run_dir": tmp_path / "run", "executor": "local", "quiet": True, "temperature": 1}
    done = tokenmill.evaluate("m", endpoint=server.url, tasks=rows, extra_body=extra, **options)
    assert done.rows[0]["value"] == 1
    assert "temperature is left out" in " ".join(done.warnings)
    assert [body["max_completion_tokens"] for body in server.received[2:]] == [256, 32768, 16384]
    assert all(body["reasoning_effort"] == "low" and "seed" not in body for body in server.received)
    [results] = [
        json.loads(path.read_text()) for path in tmp_path.glob("run/latest/results-m/results/*.json")
    ]
    assert results["config"]["endpoint"]["extra_body"] == extra
    adapted = results["tasks"]["quiz"]["adapted_fields"]
    assert adapted == {"max_tokens": "max_completion_tokens", "temperature": None}
