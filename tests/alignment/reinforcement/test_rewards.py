"""Reward functions, checkers and judges return a score, return NaN, or fail with a message."""

import asyncio
import functools
import json
import math
from collections import Counter

import numpy as np
import pytest
from served import serving
from tools.lib.reward_forms import COMPLETIONS, RESPONSE_TEMPLATE, TEMPLATE, build_tokenizer

from tokenmill.alignment.examples import Answer, Example
from tokenmill.alignment.reinforcement.multi_turn.trajectories import Episode
from tokenmill.alignment.reinforcement.reward_samples import RewardSample, samples_of
from tokenmill.alignment.reinforcement.rewards import CheckerReward, FunctionReward, JudgeReward, LengthReward
from tokenmill.errors import ConfigError, EndpointError, InputError, TrainingError
from tokenmill.evaluation.grading.sandbox import SandboxConfig
from tokenmill.inference.configs import EndpointConfig
from tokenmill.tokens.tokenizer import Tokenizer


def sample(text, **columns):
    return RewardSample({"prompt": "why?", **columns}, [1] * len(text), text, is_finished=text.endswith("."))


@pytest.fixture
def reward_of(monkeypatch):
    def make(function):
        monkeypatch.setattr("tools.lib.alignment_jobs.vowels", function)
        return FunctionReward(function="tools.lib.alignment_jobs.vowels")

    return make


def test_reward_function_receives_the_same_arguments_as_in_trl(reward_of):
    seen, messages = {}, [{"role": "user", "content": "so?"}]
    reward = reward_of(lambda **given: seen.update(given) or np.array([1, 2]))
    assert reward.scores([sample("a", level=3), sample("b", prompt=messages)]) == [1.0, 2.0]
    completions = ["a", [{"role": "assistant", "content": "b"}]]
    assert seen.pop("trainer_state").global_step == 0
    assert callable(seen.pop("log_metric"))
    assert callable(seen.pop("log_extra"))
    assert seen == {
        "prompts": ["why?", messages],
        "completions": completions,
        "completion_ids": [[1], [1]],
        "level": [3, None],
    }


@pytest.mark.parametrize(
    ("function", "words"),
    [
        (lambda **_: [math.nan], "not a finite number"),
        (lambda **_: ["1"], "not a finite number"),
        (lambda **_: 1.0, "must return a list"),
        (lambda **_: [1, 2], "must return a list"),
        (lambda **_: 1 / 0, r"(?s)ZeroDivisionError.*test_rewards.py line"),
        (lambda log_extra, **_: log_extra("a", [1, 2]), "a value for each answer"),
        (lambda text: [1], "takes completion_ids, completions, prompts"),
    ],
)
def test_failing_reward_function_raises_training_error(reward_of, function, words):
    with pytest.raises(TrainingError, match=words):
        reward_of(function).scores([sample("a")])


def test_length_reward_penalizes_unfinished_answers_and_distance_from_target():
    samples = [sample(text) for text in ("abc.", "a.", "abcd", "abcdefghi.")]
    assert LengthReward(target_tokens=4).scores(samples) == [0, -0.5, -1, -1]
    assert LengthReward().scores(samples) == [0, 0, -1, 0]


def test_number_checker_accepts_text_number_or_list_as_gold_and_gives_nan_without_gold():
    samples = [sample("It is 72.", answer=each) for each in ("48+24\n#### 72", None, 72.0, 0, [1, 72])]
    np.testing.assert_equal(CheckerReward().scores(samples), [1, math.nan, 1, 0, 1])


def test_checker_reward_reads_nested_columns_and_ignores_reasoning_text():
    texts = ("<think>7?</think>$36.00", "<think>36", "<think>36?</think>No idea.")
    samples = [sample(text, reward_model={"ground_truth": "36"}) for text in texts]
    assert CheckerReward(column="reward_model.ground_truth").scores(samples) == [1, 0, 0]
    assert CheckerReward().scores([sample("0.00001", answer=1e-5)]) == [1]


def test_checker_timeout_gives_nan_reward_and_is_counted(monkeypatch):
    monkeypatch.setattr(
        "tokenmill.evaluation.grading.answers.compare_values", lambda answer, _: (answer, None)
    )
    counts = Counter()
    np.testing.assert_equal(CheckerReward().scores([sample("1", answer=1)], counts), [math.nan])
    assert counts == {"checker_timeout": 1}


@pytest.mark.not_quick
def test_python_checker_requires_sandbox_permission_and_runs_tests_on_final_code():
    with pytest.raises(ConfigError, match="allow"):
        CheckerReward(checker="python")
    samples = [
        sample(
            f"```\nx = 3\n```</think>So:\n```python\nx = {x}\n```\nDone.",
            answer=["assert x", "assert x == 2"],
        )
        for x in (2, 3)
    ]
    assert CheckerReward(checker="python", sandbox=SandboxConfig(allow=True)).scores(samples) == [1, 0]


def test_judge_reward_scales_ratings_gives_nan_for_invalid_ones_and_raises_when_down(monkeypatch):
    def chat(asked):  # replies with the answer that it is to rate
        content = json.loads(asked["messages"][1]["content"])["answer"]
        return {"choices": [{"message": {"content": content}, "finish_reason": "stop"}]}

    monkeypatch.setattr("served.chat", chat)
    samples = [sample(text) for text in ('{"score": 9}', '{"score":3}', '{"score": 10}', "fine")]
    with serving() as server:
        address = f"http://127.0.0.1:{server.server_port}/v1"
        judge = JudgeReward(endpoint=EndpointConfig(base_url=address, model="toy", num_retries=0))
        np.testing.assert_equal(judge.scores(samples), [1, 0.25, math.nan, math.nan])
    with pytest.raises(EndpointError):
        judge.scores(samples)


def test_reward_function_without_kwargs_receives_only_its_named_arguments(reward_of):
    def named(prompts, completions, completion_ids, level):
        return level

    @functools.wraps(named)
    def decorated(*arguments, **columns):
        return named(*arguments, **columns)

    def scheduled(prompts, completions, completion_ids, level, trainer_state):
        return [level[0] + trainer_state.global_step]

    for function in (named, decorated, scheduled):
        assert reward_of(function).scores([sample("a", level=3)]) == [3]


def test_async_reward_functions_share_one_event_loop_that_survives_their_errors(reward_of):
    loops = []

    async def waits(completions, **_):
        loops.append(asyncio.get_running_loop())
        if completions == ["exit"]:
            raise SystemExit
        return [1 / len(text) for text in completions]

    reward = reward_of(waits)
    for text, words in (("", r"(?s)ZeroDivisionError.*test_rewards.py line"), ("exit", "SystemExit")):
        with pytest.raises(TrainingError, match=words):
            reward.scores([sample(text)])
    assert reward.scores([sample("ab")]) == [0.5]
    assert len(set(loops)) == 1


@pytest.mark.parametrize("described", [{}, {"response_template": RESPONSE_TEMPLATE}])
def test_reward_function_gets_reasoning_separated_from_answer_by_special_tokens(reward_of, described):
    backend = build_tokenizer()
    config = {"eos_token": "</s>", "chat_template": TEMPLATE, **described}
    files = {"tokenizer_config.json": json.dumps(config).encode()}
    tokenizer = Tokenizer(backend.to_str().encode(), files=files)
    answers = [Answer(backend.encode(COMPLETIONS[0]).ids)]
    prompts = ("why?", [{"role": "user", "content": "why?"}])
    seen = {}
    reward_of(lambda **given: seen.update(given) or [0, 0]).scores(
        samples_of([Example([9], answers, {"prompt": each}) for each in prompts], tokenizer)
    )
    message = {"role": "assistant", "content": "7 it is", "reasoning_content": "Perhaps 4"}
    assert seen["completions"] == ["[THINK]Perhaps 4[/THINK]7 it is", [message]]


def test_checker_counts_gold_of_unsupported_type_as_unreadable_and_gives_nan(caplog):
    counts = Counter()
    samples = [sample("7", answer={"value": 7}), sample("7", answer=7)]
    np.testing.assert_equal(CheckerReward().scores(samples, counts), [math.nan, 1])
    assert counts == {"unreadable_row": 1}
    assert "dict {'value': 7}" in caplog.text


def test_judge_reward_supports_reasoning_judges_episode_turns_and_column_templates(monkeypatch):
    requests = []

    def chat(asked):
        requests.append(asked)
        if asked["max_tokens"] < 200:
            return {"choices": [{"message": {"content": '<think>{"score": 1}?'}, "finish_reason": "length"}]}
        content = '<think>{"score": 1}? No.</think>{"score": 9}'
        return {"choices": [{"message": {"content": content}, "finish_reason": "stop"}]}

    monkeypatch.setattr("served.chat", chat)
    turns = [{"role": "tool", "content": "7"}, {"role": "assistant", "content": "7."}]
    episode = Episode(prompt=[], messages=[turns[0], {**turns[1], "reasoning_content": "secret"}])

    # The judge sees the turns of an episode without the policy's reasoning.
    with serving() as server:
        endpoint = EndpointConfig(base_url=f"http://127.0.0.1:{server.server_port}/v1", model="toy")
        judge = functools.partial(JudgeReward, endpoint=endpoint)
        assert judge().scores([sample("7.")._replace(episode=episode)]) == [1]
        assert json.loads(requests[-1]["messages"][1]["content"])["turns"] == turns

        # A template reads columns. A row without the column, or a truncated reply, gives NaN and is counted.
        counts, options = Counter(), {"enable_thinking": False}
        templated = judge(template="{{ prompt }} {{ answer }} {{ completion }}", chat_template_kwargs=options)
        scores = templated.scores([sample("{{ answer }}", answer=["{% x"]), sample("a")], counts)
        np.testing.assert_equal(scores, [1, math.nan])
        assert requests[-1]["messages"][1]["content"] == 'why? ["{% x"] {{ answer }}'
        assert requests[-1]["chat_template_kwargs"] == options
        np.testing.assert_equal(judge(max_tokens=32).scores([sample("a")], counts), [math.nan])
        assert counts == {"unreadable_row": 1, "judge_truncated": 1}

    # A template that does not parse, or leaves out the completion, is rejected.
    for template, words in (
        ("{{ completion", "has a syntax error"),
        ("{{ answer }}", "does not include the answer"),
    ):
        with pytest.raises(ConfigError, match=words):
            judge(template=template)


def test_judge_template_trial_allows_episode_turns_but_rejects_missing_columns():
    endpoint = EndpointConfig(base_url="http://127.0.0.1:9/v1", model="never asked")
    judge = JudgeReward(endpoint=endpoint, template="{{ gold }} {{ turns[-2].content }}")
    judge.try_rows([{"prompt": "Go.", "gold": 1}], has_episodes=True, is_plan=True)
    for row, has_episodes in (({"prompt": "Go."}, True), ({"prompt": "Go.", "gold": 1}, False)):
        with pytest.raises(InputError, match="does not fit the rows"):
            judge.try_rows([row], has_episodes=has_episodes, is_plan=True)
    mistyped = JudgeReward(endpoint=endpoint, template="It returns {{ completion }} {{ gold.typo }}")
    with pytest.raises(InputError, match="typo"):
        mistyped.try_rows([{"prompt": "Go.", "gold": 1}], has_episodes=True, is_plan=True)
