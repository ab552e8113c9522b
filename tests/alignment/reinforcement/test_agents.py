"""Requests of an agent are recorded with the policy's exact token ids, and training uses them."""

import json
import math
import threading
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from urllib.parse import urlsplit

import agent_programs
import pytest
import torch
from agent_programs import UP, ask, post, user
from alignment_ranks import gradients
from tools.lib.alignment_jobs import CALL, metrics_of, run_job, task_of
from tools.lib.ranks import pool, succeeded
from tools.lib.vllm_stand_in import COMMAND

from tokenmill.alignment.examples import MESSAGES_COLUMN, Answer, Example, JoinedAnswer
from tokenmill.alignment.joined_answers import SplitAnswers, keep_last_sequences
from tokenmill.alignment.reinforcement import rollouts
from tokenmill.alignment.reinforcement.environments import EnvironmentConfig
from tokenmill.alignment.reinforcement.episodes import Episodes, episodes_of
from tokenmill.alignment.reinforcement.multi_turn import agent_episodes
from tokenmill.errors import ConfigError, TrainingError
from tokenmill.parallel.collectives import alone
from tokenmill.tokens.files import load_tokenizer
from tokenmill.training.parallel_config import ParallelConfig

ROOT = Path(__file__).parents[3]
TRAINING = {"method": "grpo", "rewards": [], "batch_size": 4, "num_samples": 2, "max_new_tokens": 4}
TRAINING |= {"num_steps": 2, "learning_rate": 0.01, "temperature": 0.8, "heldout_examples": 0}
TRAINING |= {"environment": {"agent": "agent_programs.forgetful", "max_added_tokens": 200}}


@pytest.fixture
def tokenizer(small):
    return load_tokenizer(small["caller"]["tokenizer"])


@pytest.fixture
def play(tokenizer, monkeypatch):
    """Run an agent against replies in ids that encoding would not give; returns the example and the turns."""

    def run(agent, *texts, row=None, **options):
        script, turns = iter(texts), []

        def generate(new):
            turns.extend(new)
            replies = [[token for sign in next(script) for token in tokenizer.encode(sign)] for _ in new]
            return [[Answer([*ids, tokenizer.end_id], logprobs=[-1.0] * (len(ids) + 1))] for ids in replies]

        if callable(agent):
            monkeypatch.setattr(agent_programs, "custom", agent)
        name = "custom" if callable(agent) else agent
        config = EnvironmentConfig(agent=f"agent_programs.{name}", **options)
        episodes = Episodes(config, tokenizer, alone(torch.device("cpu")), 100)
        return episodes.run({"a": row or {"prompt": "go"}}, 1, 0, generate)[0], turns

    return run


def test_agent_continuation_keeps_token_ids_and_edited_history_starts_new_sequence(
    play, tokenizer, caplog, monkeypatch
):
    monkeypatch.setattr(agent_episodes, "_warned", set())
    texts = ["the river", "one", "two", "three"]
    example, turns = play("forgetful", *texts)
    assert Example.parse(example.line()).answers == example.answers
    parts = example.answers[0].split(example.prompt)
    sequences = [(*each.prompt, *each.answers[0].ids) for each in parts]
    for turn, sequence in zip(turns, [sequences[0], *sequences], strict=True):
        assert tuple(turn.ids) == sequence[: len(turn.ids)]
    first = sequences[0][: len(turns[0].ids) + len(texts[0]) + 1]
    assert first == sequences[1][: len(first)]
    assert tokenizer.encode(tokenizer.decode(first)) != list(first)
    scored = [zip(each.answers[0].ids, each.answers[0].mask, strict=True) for each in parts]
    learnt = [tokenizer.decode([token for token, own in each if own], skip_special=True) for each in scored]
    assert learnt == ["the riverone", "two", "three"]
    [episode] = episodes_of(example)
    assert episode.terms == {"vowels": episode.reward}
    assert "option temperature is ignored" in caplog.text


def test_agent_gets_a_plain_prompt_and_its_requests_get_the_system_prompt(play, tokenizer):
    def agent(row, endpoint):
        assert row == {"prompt": "go"}
        ask(endpoint, [user(row["prompt"])])

    messages = [{"role": "system", "content": "Be brief."}, user("go")]
    _, [turn] = play(agent, "one", row={"prompt": "go", MESSAGES_COLUMN: messages})
    assert "Be brief." in tokenizer.decode(turn.ids)


def test_agent_endpoint_returns_tool_calls_and_honors_stop_strings(play, tokenizer):
    def agent(row, endpoint):
        messages = [user("go"), ask(endpoint, [user("go")], tools=[UP])]
        [call] = messages[-1]["tool_calls"]
        messages.append({"role": "tool", "tool_call_id": call["id"], "content": "3"})
        messages.append(ask(endpoint, messages, tools=[UP], stop=["Obs"]))
        assert messages[-1]["content"] == "up "
        ask(endpoint, [*messages, user("well")], tools=[UP])

    example, _ = play(agent, CALL, "up Obs: 4", "end")
    first, second = example.answers[0].split(example.prompt)
    assert tokenizer.decode(first.answers[0].ids).endswith("3\n</tool_response>\n\nAssistant:\nup Obs")
    assert "Obs" not in tokenizer.decode(second.prompt)
    assert len(example.answers[0].logprobs) == example.answers[0].num_scored
    assert [(each.num_calls, each.score) for each in episodes_of(example)] == [(1, None)]


def test_agent_endpoint_rejects_unauthorized_unsupported_and_over_limit_requests(play):
    found, endpoints = [], []

    def agent(row, endpoint):
        endpoints.append(endpoint)
        found.append(post(replace(endpoint, api_key="other"), [user("go")]))
        found.append(post(endpoint, [user("go")], "/responses"))
        found.append(post(endpoint, [user("go")], n=2))
        found.append(post(endpoint, [user("go")], response_format={"type": "json_object"}))
        found.append(post(endpoint, [user("go")], tools=[UP], tool_choice="required"))
        found.append(post(endpoint, [user("go " * 3000)]))
        found.extend(post(endpoint, [user("go")]) for _ in range(2))

    _, turns = play(agent, "yes", max_requests=4)
    assert [status for status, _ in found] == [401, 404, 400, 400, 400, 400, 200, 400]
    assert [body["error"]["param"] for _, body in found[2:5]] == ["n", "response_format", "tool_choice"]
    assert found[5][1]["error"]["code"] == "context_length_exceeded"
    assert len(turns) == 1
    url = urlsplit(endpoints[0].base_url)
    assert url.hostname == "127.0.0.1"
    assert "agent-server" not in [each.name for each in threading.enumerate()]


@pytest.mark.parametrize(
    ("agent", "options", "words"),
    [
        (lambda row, endpoint: row["secret"], {}, r"raised KeyError.*test_agents.py"),
        (lambda row, endpoint: 1.0, {}, "without getting a reply from the policy"),
        (lambda row, endpoint: ask(endpoint, [user("go")]), {}, "not a number"),
        (
            lambda row, endpoint: {"a b": len(ask(endpoint, [user("go")]))},
            {},
            "cannot be used as a metric name",
        ),
        ("spinning", {"timeout_seconds": 0.05}, "spinning hangs.*timeout_seconds=0.5"),
        ("sleeping", {"timeout_seconds": 0.05}, "sleeping hangs"),
    ],
)
def test_failing_agent_raises_training_error_with_the_cause(play, agent, options, words):
    with pytest.raises(TrainingError, match=f"(?s){words}"):
        play(agent, "yes", **options)


@pytest.mark.parametrize(
    ("options", "words"),
    [({"agent": "agent_programs.user"}, "a row and an endpoint"), ({"num_threads": 2}, "no effect")],
)
def test_invalid_agent_environment_options_are_rejected(options, words):
    with pytest.raises(ConfigError, match=words):
        EnvironmentConfig(**{"agent": "agent_programs.forgetful"} | options)


def test_answer_split_into_sequences_has_same_loss_and_gradient_as_unsplit_answer():
    weights = torch.linspace(-1, 1, 10, dtype=torch.float64, requires_grad=True)
    joined = JoinedAnswer([1, 2, 3, 4, 5, 6, 7], [1, 0, 1, 0, 1, 0, 1], starts=[3, 5])
    examples = [Example([0], [joined, Answer([8, 9], [1, 1])])]

    def score(own):
        answers = [answer for each in own for answer in each.answers]
        return [weights[[token for token, flag in zip(a.ids, a.mask, strict=True) if flag]] for a in answers]

    def loss(number, outputs):
        return {"loss": (number + 2) * (outputs * torch.arange(len(outputs))).sum().exp()}

    assert [(e.prompt, e.answers[0].ids) for e in keep_last_sequences(examples)] == [
        ([6], [7]),
        ([0], [8, 9]),
    ]
    split = SplitAnswers(examples)
    torch.testing.assert_close(split.join(score(split.examples)), score(examples))
    own = split.build_loss(loss, lambda pieces: [each.detach() for each in score(pieces)])
    found = sum(own(*each)["loss"] for each in enumerate(score(split.examples)))
    expected = sum(loss(*each)["loss"] for each in enumerate(score(examples)))
    torch.testing.assert_close(found, expected)
    torch.testing.assert_close(*(torch.autograd.grad(each, weights) for each in (found, expected)))


def steps_of(outputs):
    return [each for each in metrics_of(outputs) if "log_ratio" in each]


@pytest.mark.slow
def test_logprobs_recorded_for_agent_match_trainer_logprobs(small, tmp_path):
    inputs = small["caller"]
    outputs = run_job("on_policy", TRAINING | {"heldout_examples": 2}, tmp_path / "a", **inputs)
    records = steps_of(outputs)
    assert max(each["log_ratio"] for each in records) < 1e-4 < abs(records[-1]["kl"])
    for prefix in ("", "heldout_"):
        assert records[-1][f"{prefix}reward/environment/vowels"] == pytest.approx(
            records[-1][f"{prefix}reward"]
        )
    config = {key: TRAINING[key] for key in ("rewards", "environment", "max_new_tokens")}
    config |= {"models": {"a": ["a"]}, "max_prompts": 2, "num_samples": 1}
    found = run_job("comparison", config, tmp_path / "b", **inputs, a=outputs["checkpoint"])
    [table] = [each.url for each in found["comparison"] if each.name.endswith("table.json")]
    assert all(math.isfinite(each["reward"]["mean"]) for each in json.loads(Path(table).read_text()))


@pytest.mark.slow
@pytest.mark.parametrize(("sampler", "metric"), [("engine", "log_ratio"), ("vllm", "sampler_mismatch")])
def test_agent_logprobs_from_separate_rollout_job_match_trainer_logprobs(
    small, tmp_path, monkeypatch, sampler, metric
):
    config = TRAINING | {"rollouts": {"sampler": sampler, "num_parts": 2, "max_staleness": 0}}
    own = {"trainer": "a", "definition": {"config": config}}
    if sampler == "vllm":
        own["vllm"] = {"command": COMMAND}
    folders = {
        "a": SimpleNamespace(at=lambda _: task_of(tmp_path / "a", {}).progress_url, num_shards=lambda: 0)
    }
    monkeypatch.setattr(rollouts, "folders_of", lambda *_: folders)
    monkeypatch.setattr(rollouts, "_FAILED_SECONDS", 0.0)
    inputs = small["caller"]
    with ThreadPoolExecutor(1) as threads:
        array = threads.submit(run_job, "rollouts", own, tmp_path / "b", **inputs)
        outputs = run_job("on_policy", config, tmp_path / "a", **inputs)
    array.result()
    assert max(each[metric] for each in steps_of(outputs)) < 1e-4


@pytest.mark.slow
def test_agent_logprobs_match_trainer_logprobs_under_tensor_parallelism(small, tmp_path):
    config, mesh = TRAINING | {"parallel": {"tp": 2}}, ParallelConfig(tp=2).mesh(2)
    [(_, outputs), _] = succeeded(
        pool(2).run(gradients, "on_policy", config, tmp_path, small["caller"], mesh=mesh)
    )
    assert max(each["log_ratio"] for each in steps_of(outputs)) < 1e-4


def test_official_openai_client_streams_tool_call_from_agent_endpoint(play):
    openai = pytest.importorskip("openai")

    async def agent(row, endpoint):
        async with openai.AsyncOpenAI(base_url=endpoint.base_url, api_key=endpoint.api_key) as client:
            options = {"model": endpoint.model, "tools": [UP]}
            state = pytest.importorskip("openai.lib.streaming.chat").ChatCompletionStreamState()
            async for chunk in await client.chat.completions.create(
                messages=[user("go")], stream=True, **options
            ):
                state.handle_chunk(chunk)
            reply = state.get_final_completion().choices[0].message
            result = {"role": "tool", "tool_call_id": reply.tool_calls[0].id, "content": "3"}
            response = await client.chat.completions.create(messages=[user("go"), reply, result], **options)
        return float(response.choices[0].message.content)

    example, _ = play(agent, CALL, "7")
    assert (type(example.answers[0]), episodes_of(example)[0].reward) == (Answer, 7.0)
