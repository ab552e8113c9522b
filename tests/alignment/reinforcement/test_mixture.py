"""Environments from Reasoning Gym, OpenEnv and verifiers, and weighted mixtures of environments."""

import asyncio
import contextlib
import itertools
import json
import random
import time
from collections import Counter
from http.client import HTTPConnection
from pathlib import Path
from urllib.parse import urlsplit

import agent_programs
import numpy as np
import pytest
import torch
from tools.lib.alignment_jobs import CALL, run_job, write_model, write_rows

import tokenmill
from tokenmill.alignment.examples import Answer, Example
from tokenmill.alignment.reinforcement.diagnosis import check_groups
from tokenmill.alignment.reinforcement.environments import EnvironmentConfig
from tokenmill.alignment.reinforcement.episodes import Episodes, episodes_of
from tokenmill.alignment.reinforcement.mixture import openenv_adapter
from tokenmill.alignment.reinforcement.mixture.reasoning_gym_process import DatasetProcess
from tokenmill.alignment.verdict.scores import number_questions
from tokenmill.config import values
from tokenmill.config.values import Place
from tokenmill.errors import ConfigError, InputError, TrainingError
from tokenmill.executors.frozen.modules import _dotted_names
from tokenmill.parallel.collectives import alone
from tokenmill.tokens.files import load_tokenizer

ROOT = Path(__file__).parents[3]
TASKS = "tokenmill.alignment.reinforcement.mixture.tasks.run"
SUMS = {"kind": "reasoning_gym", "dataset": "chain_sum", "num_tasks": 4}
AGENT = {"kind": "agent", "function": "agent_programs.forgetful"}
TOOLS = {"kind": "tools", "factory": "tools.lib.alignment_jobs.Ladder"}
ECHO = {"kind": "verifiers", "taskset": "echo-taskset"}


def build(*members, **options):
    return values.build(EnvironmentConfig, {"mixture": list(members), **options}, Place("environment"))


@pytest.fixture
def list_rows(tmp_path_factory):
    def run(*members, problems=()):
        folder = tmp_path_factory.mktemp("tasks")
        inputs = {"problems": write_rows(folder / "rows.jsonl", problems)} if problems else {}
        [piece] = run_job(TASKS, {"environments": list(members)}, folder / "job", **inputs)["rows"]
        rows = map(json.loads, Path(piece.url).read_text().splitlines())
        return sorted(rows, key=lambda row: row.get("task_number", 0))

    return run


@pytest.fixture
def play(small, list_rows):
    """Play a task against scripted replies; returns its episodes."""
    tokenizer = load_tokenizer(small["caller"]["tokenizer"])

    def run(member, *texts, number=0, num_samples=1, changes=(), **options):
        script = iter(texts)

        def generate(turns):
            replies = [[*tokenizer.encode(next(script)), tokenizer.end_id] for _ in turns]
            return [[Answer(ids, logprobs=[-1.0] * len(ids))] for ids in replies]

        row = list_rows(member)[number] | dict(changes)
        episodes = Episodes(build(member, **options), tokenizer, alone(torch.device("cpu")), 200)
        return episodes_of(episodes.run({"a": row}, num_samples, 0, generate)[0])

    return run


@pytest.fixture
def games():
    pytest.importorskip("openenv")
    return pytest.importorskip("tools.lib.openenv_games")


@pytest.fixture
def verifiers(monkeypatch, tmp_path):
    found = pytest.importorskip("verifiers.v1")
    monkeypatch.setattr("verifiers.v1.runtimes.subprocess.CACHE_DIR", tmp_path)
    return found


def texts_of(episode):
    return [each["content"] for each in (*episode.prompt, *episode.messages)]


@pytest.mark.slow_except("chain_sum")
@pytest.mark.parametrize("dataset", ["chain_sum", "countdown"])
def test_reasoning_gym_rewards_match_the_library_score_answer(dataset, play):
    gym = pytest.importorskip("reasoning_gym")
    theirs = gym.create_dataset(dataset, seed=7, size=4)
    entry, member = theirs[2], SUMS | {"dataset": dataset, "seed": 7, "allow_code": dataset == "countdown"}
    for answer in (entry["answer"], f"{entry['answer']} or so", "0"):
        [episode] = play(member, f"Hm. <answer>{answer}</answer>", number=2)
        assert episode.terms == {dataset: theirs.score_answer(answer, entry)}
        assert texts_of(episode)[:2] == [gym.utils.SYSTEM_PROMPTS["default"], entry["question"]]
    assert play(member, entry["answer"], number=2)[0].reward == theirs.score_answer(None, entry)
    assert play(member | {"system_prompt": ""}, entry["answer"], number=2)[0].reward == 1


def test_reasoning_gym_verifier_that_raises_or_times_out_gives_zero_reward(play, caplog):
    pytest.importorskip("reasoning_gym")
    caplog.set_level("INFO")
    [episode] = play(SUMS | {"dataset": "prime_factorization", "system_prompt": ""}, "abc")
    assert (episode.reward, "ValueError" in caplog.text) == (0, True)
    member = SUMS | {"dataset": "spiral_matrix", "system_prompt": "", "allow_code": True}
    [episode] = play(member, "__import__('signal').raise_signal(14)")  # as the alarm does
    assert (episode.reward, "no score within" in caplog.text) == (0, True)
    assert not play(member, "1")[0].has_failed


def test_reasoning_gym_verifier_that_also_fails_for_the_right_answer_fails_the_episode(play, monkeypatch):
    pytest.importorskip("reasoning_gym")
    ask = DatasetProcess.ask
    broken = {"score": 0.0, "error": "KeyError"}
    monkeypatch.setattr(
        DatasetProcess,
        "ask",
        lambda process, request: broken if "answer" in request else ask(process, request),
    )
    with pytest.raises(TrainingError, match="even for the right answer"):
        play(SUMS, "<answer>1</answer>")


def test_reasoning_gym_tasks_do_not_depend_on_process_or_request_order():
    pytest.importorskip("reasoning_gym")
    found = []
    for numbers in ([0, 1, 2], [2, 1, 0]):
        with contextlib.closing(
            DatasetProcess({"name": "isomorphic_strings", "seed": 0, "size": 3})
        ) as process:
            found.append({number: process.ask({"number": number}) for number in numbers})
    assert found[0] == found[1]


def test_reasoning_gym_basic_arithmetic_does_not_require_allow_code():
    pytest.importorskip("reasoning_gym")
    [member] = build(SUMS | {"dataset": "basic_arithmetic"}).mixture
    member.check()
    assert not member.allow_code


def test_reasoning_gym_task_that_changed_since_run_start_raises_an_error(play):
    pytest.importorskip("reasoning_gym")
    with pytest.raises(TrainingError, match="has changed since the run started"):
        play(SUMS, changes={"task_key": "other"})


@pytest.mark.parametrize(
    ("change", "words"),
    [
        ({"dataset": "chain_sun"}, "chain_sum"),
        ({"options": {"digits": 2}}, "its options are .*max_digits"),
        ({"options": {"min_digits": 9, "max_digits": 1}}, "max_digits must be"),
        ({"options": {"seed": 2}}, "next to `dataset`"),
        ({"dataset": "n_queens"}, "allow_code"),
        ({"system_prompt": "simpel"}, "simple"),
    ],
)
def test_invalid_reasoning_gym_options_are_rejected(change, words):
    pytest.importorskip("reasoning_gym")
    with pytest.raises(ConfigError, match=words):
        build(SUMS | change).mixture[0].check()


@pytest.mark.slow
def test_openenv_text_game_yields_turns_and_rewards_and_reports_server_errors(games, play):
    with games.serve_game("text", 1) as url:
        member = {"kind": "openenv", "url": url, "num_tasks": 8}
        [episode] = play(member | {"observation_key": "message"}, "3", "hm", "7", number=7)
        assert texts_of(episode) == ["Guess my digit.", "3", "Higher.", "hm", "Say one digit.", "7"]
        assert episode.terms == {"openenv": 1.5}
        [episode] = play(member | {"max_turns": 1}, "3", number=7)
        assert (texts_of(episode), episode.reward) == (['{"message": "Guess my digit."}', "3"], 0.5)
        [episode] = play(member, "3" + " and so on" * 25, max_added_tokens=1, number=7)
        assert episode.reward == 0.5
        with pytest.raises(TrainingError, match="the game has crashed"):
            play(member, "crash")
        with pytest.raises(ConfigError, match=r"'text'(.|\n)*message"):
            play(member | {"observation_key": "text"})
    with pytest.raises(TrainingError, match="the OpenEnv server does not answer"):
        play(member)


@pytest.mark.parametrize("limit", [1, 6])
def test_openenv_episodes_wait_for_a_free_server_session(limit, games, play):
    with games.serve_game("text", 2) as url:
        member = {"kind": "openenv", "url": url, "num_tasks": 1, "max_concurrent_episodes": limit}
        assert [each.reward for each in play(member, *"0" * 6, num_samples=6)] == [1.0] * 6


def test_openenv_reset_timeout_error_names_the_server_url(games, list_rows, monkeypatch):
    monkeypatch.setattr(openenv_adapter, "_TRIAL_SECONDS", 0.5)
    monkeypatch.setattr(openenv_adapter.OpenEnvAdapter, "_try_reset", lambda _: asyncio.Event().wait())
    with (
        games.serve_game("text", 1) as url,
        pytest.raises(TrainingError, match=rf"hangs in reset(.|\n)*{url}"),
    ):
        list_rows({"kind": "openenv", "url": url})


def test_invalid_openenv_action_returns_error_to_policy_and_episode_continues(games, play):
    with games.serve_game("json", 1) as url:
        member = {"kind": "openenv", "url": url, "num_tasks": 1}
        [episode] = play(member, "0", '{"digit": "x"}', 'So:\n```json\n{"digit": 0}\n```')
    schema, _, _, not_json, _, unfit, _ = texts_of(episode)
    assert '"digit"' in schema
    assert (not_json[:6], unfit[:6], episode.reward) == ("Error:", "Error:", 1.0)


@pytest.mark.filterwarnings("ignore:Accessing `Tool.inputSchema`")  # by OpenEnv 0.4
def test_policy_can_call_mcp_tools_of_openenv_server(games, play):
    call = '<tool_call>\n{"name": "add", "arguments": {"a": 2, "b": 3}}\n</tool_call>'
    with games.serve_game("tools", 1) as url:
        [episode] = play({"kind": "openenv", "url": url, "num_tasks": 1}, call, "It is 5.")
    assert (texts_of(episode)[-2:], episode.reward) == (["5", "It is 5."], 0.25)


@pytest.mark.slow
def test_verifiers_weighted_rewards_are_reported_as_separate_reward_terms(verifiers, play, list_rows):
    [episode] = play(ECHO, "two", number=1)
    assert episode.terms == {"echo-taskset": 2.5, "echo-taskset.repeated": 2.0, "echo-taskset.short": 0.5}
    assert texts_of(episode) == ["Say two.", "two"]
    assert play(ECHO | {"options": {"taskset": {"words": ["three"]}}}, "three")[0].reward == 2.0
    first, second, third = (row["task_key"] for row in list_rows(ECHO))
    assert first == third != second
    rows = list_rows(ECHO | {"options": {"taskset": {"has_own_keys": True}}})
    assert len({row["task_key"] for row in rows}) == 3
    with pytest.raises(TrainingError, match="the reward has crashed"):
        play(ECHO, "crash")


@pytest.mark.parametrize("player", [{}, {"runtime": {}}])
def test_verifiers_uses_local_subprocess_runtime_and_null_harness(player, verifiers):
    assert verifiers.AgentConfig().runtime.type == "prime"  # the default that is replaced
    options = {"taskset": {"base_url": "http://127.0.0.1:1"}, "player": player}
    [member] = build({"kind": "verifiers", "taskset": "openenv", "options": options}).mixture
    player = member._build_config().player
    assert (player.runtime.type, player.harness.id) == ("subprocess", "null")


@pytest.mark.parametrize(
    ("change", "words"),
    [
        ({"options": {"agent": {"harness": {"id": "bash"}}}}, "you must choose a runtime"),
        ({"options": {"taskset": {"task": {"judges": [{"id": "reference"}]}}}}, r"judges\.0\.base_url"),
        (
            {"options": {"agent": {"harness": {"id": "bash"}, "runtime": {"memory": 4}}}},
            "must choose a runtime",
        ),
        ({"options": {"agent": {"runtime": {"cpu": 2}}}}, "cpu"),
        ({"options": {"id": "user-sim"}}, "exactly one role"),
        ({"options": {"agent": {"max_turn": 2}}}, "max_turn"),
        ({"taskset": "no-such-taskset"}, "PYTHONPATH"),
    ],
)
def test_unsafe_or_unsupported_verifiers_options_are_rejected(change, words, verifiers):
    with pytest.raises(ConfigError, match=words):
        build(ECHO | change).mixture[0].check()


def test_verifiers_environment_is_rejected_when_policy_requests_would_go_through_a_proxy(
    verifiers, list_rows, monkeypatch
):
    monkeypatch.setenv("http_proxy", "http://127.0.0.1:1")
    monkeypatch.setenv("no_proxy", "example.invalid")
    with pytest.raises(ConfigError, match="export no_proxy"):
        list_rows(ECHO)


def test_verifiers_taskset_and_harness_are_detected_as_user_modules_of_the_run():
    member = {
        "kind": "verifiers",
        "taskset": "me/My-Tasks@1.0",
        "options": {"agent": {"harness": {"id": "loop"}}},
    }
    assert {name.partition(".")[0] for name in _dotted_names([member])} == {"my_tasks", "loop"}


@pytest.fixture
def play_rows(small):
    tokenizer = load_tokenizer(small["caller"]["tokenizer"])

    def run(environment, name, num_samples):
        def generate(turns):
            return [[Answer([tokenizer.end_id], logprobs=[-1.0])] for _ in turns]

        rows = {"a": {"prompt": "Go.", "environment": name, "task_key": "a"}}
        episodes = Episodes(environment, tokenizer, alone(torch.device("cpu")), 200)
        return episodes.run(rows, num_samples, 0, generate)

    return run


@pytest.mark.parametrize("members", [[TOOLS], [TOOLS, AGENT]])
def test_episodes_of_a_prompt_get_the_same_random_task_with_and_without_a_mixture(members, play_rows):
    [plain] = play_rows(EnvironmentConfig(factory=TOOLS["factory"]), "", 8)
    before = random.getstate()
    [mixed] = play_rows(build(*members), "Ladder", 8)
    assert random.getstate() == before
    assert [each.prompt for each in episodes_of(mixed)] == [episodes_of(plain)[0].prompt] * 8


def test_failed_episode_is_retried_and_without_retries_the_error_names_the_cause(play_rows, monkeypatch):
    calls = itertools.count()

    def flaky(row, endpoint):
        if next(calls) % 5 == 0:
            raise ConnectionError("the game is away")
        agent_programs.ask(endpoint, [agent_programs.user("go")])
        return np.True_

    monkeypatch.setattr(agent_programs, "custom", flaky)
    member = {"kind": "agent", "function": "agent_programs.custom"}
    found = episodes_of(play_rows(build(member, num_retries=1), "agent_programs", 4)[0])
    assert [each.score for each in found] == [1.0] * 4
    assert [name for each in found for name in each.problems] == ["episode_retried"]
    with pytest.raises(TrainingError, match=r"the game is away(.|\n)*num_retries"):
        check_groups(play_rows(build(member), "agent_programs", 4), 1)


def test_an_agent_that_repeats_a_refused_request_times_out(play_rows, monkeypatch):
    def stubborn(row, endpoint):
        body = json.dumps({"model": endpoint.model, "messages": [agent_programs.user("go")]})
        headers = {"Authorization": f"Bearer {endpoint.api_key}"}
        # One connection, since an interrupt between the opening of one and its use would leak it.
        with contextlib.closing(HTTPConnection(urlsplit(endpoint.base_url).netloc)) as connection:
            while True:
                connection.request("POST", "/v1/chat/completions", body, headers)
                connection.getresponse().read()
                time.sleep(0.05)

    monkeypatch.setattr(agent_programs, "custom", stubborn)
    member = {"kind": "agent", "function": "agent_programs.custom"}
    with pytest.raises(TrainingError, match="hangs"):
        play_rows(build(member, max_requests=1, timeout_seconds=1), "agent_programs", 1)


def test_environment_weights_set_each_environments_share_of_rows(list_rows):
    problems = [{"prompt": "Go.", "n": n, "environment": "Ladder"} for n in range(12)]
    problems += [{"prompt": "Go.", "n": n, "environment": "agent_programs"} for n in range(5)]
    rows = list_rows(TOOLS, AGENT | {"weight": 3}, problems=problems)
    assert Counter(row["environment"] for row in rows) == {"Ladder": 12, "agent_programs": 36}
    assert len({row["task_key"] for row in rows}) == 17
    assert len({row["environment"] for row in rows[:12]}) == 2


@pytest.mark.parametrize(
    ("members", "problems", "words"),
    [
        ([], [], "no environment is configured"),
        ([AGENT], [], "--problems FILE"),
        ([AGENT, AGENT], [], "2 environments are called agent_programs"),
        ([SUMS], [{"prompt": "Go."}], "no environment reads the input rows"),
        ([AGENT, TOOLS], [{"prompt": "Go."}], "does not name its environment"),
        ([AGENT, TOOLS], [{"prompt": "Go.", "environment": "Ladder"}], "agent_programs has no tasks"),
        ([AGENT | {"weight": 0}], [], "weight"),
    ],
)
def test_invalid_environment_mixture_is_rejected(members, problems, words, list_rows):
    with pytest.raises((ConfigError, InputError), match=words):
        list_rows(*members, problems=problems)


def test_rows_with_the_same_task_key_count_as_one_question_for_confidence_intervals():
    rows = [{"environment": "a", "task_key": key, "task_number": n} for n, key in enumerate("xyx")]
    assert number_questions([Example([1, 2], (), row) for row in rows], by_row=True) == [0, 1, 0]


def test_environment_mixture_rejects_rows_not_prepared_by_environments_recipe():
    with pytest.raises(InputError, match="use the recipe `environments`"):
        build(AGENT).find_member({"prompt": "Go.", "environment": "agent_programs"})


def test_grpo_guide_contains_the_example_agent_source_verbatim():
    page = (ROOT / "docs/guide/grpo.md").read_text()
    assert (ROOT / "tests/examples/agents/guessing.py").read_text() in page


def test_example_agent_trains_in_a_mixture_with_a_tool_environment_and_is_evaluated(tmp_path, monkeypatch):
    pytest.importorskip("openai")
    monkeypatch.syspath_prepend(ROOT / "tests/examples/agents")

    # Write a model and problems for two environments: the manual's guessing agent and the Ladder tools.
    write_model(tmp_path, call=CALL)
    rows = [{"prompt": "Guess my digit.", "secret": n, "environment": "guessing"} for n in range(10)]
    rows += [{"prompt": "Count.", "n": n, "environment": "Ladder"} for n in range(10)]
    write_rows(tmp_path / "games.jsonl", rows)
    files = {"model": "model", "tokenizer": "tokenizer.json", "problems": "games.jsonl"}
    settings = {f"inputs.{name}": str(tmp_path / path) for name, path in files.items()}
    settings["environments"] = [{"kind": "agent", "function": "guessing.play"}, TOOLS]
    settings |= {"jobs.examples.config.chat_template": "plain", "jobs.examples.config.heldout_share": 0.5}
    training = {
        "num_steps": 1,
        "batch_size": 12,
        "num_samples": 2,
        "num_minibatches": 1,
        "max_new_tokens": 30,
    }
    training = {f"jobs.policy.config.{name}": value for name, value in training.items()}
    training["jobs.compare.config.num_samples"] = 1

    # Train for one step. The metrics have the held-out reward terms of both environments.
    tokenmill.run("environments", tmp_path / "run", settings | training, executor="local", quiet=True)
    [path] = (tmp_path / "run/latest/policy/metrics").iterdir()
    record = json.loads(path.read_text())
    assert record["log_ratio"] < 1e-4
    terms = {"environment/guessing", "environment/guessing.solved", "environment/Ladder"}
    assert {f"heldout_reward/{name}" for name in terms} <= record["before"].keys()

    # Evaluate the untrained model with the recipe that only evaluates.
    settings |= {"jobs.score.config.num_samples": 1, "jobs.score.config.max_new_tokens": 30}
    tokenmill.run("evaluate-environments", tmp_path / "score", settings, executor="local", quiet=True)
    [compared] = (tmp_path / "run/latest/compare/comparison").glob("table*")
    [scored] = (tmp_path / "score/latest/score/comparison").glob("table*")
    [alone_row], [start, _] = json.loads(scored.read_text()), json.loads(compared.read_text())

    # The checkpoint records the mixture, and both recipes have scored the same number of prompts.
    index = json.loads((tmp_path / "run/latest/policy/checkpoint/index.json").read_text())
    assert index["extra"]["tuning"]["options"]["environments"] == "guessing (weight 1), Ladder (weight 1)"
    assert terms <= start["terms"].keys()
    assert alone_row["num_prompts"] == start["num_prompts"]
