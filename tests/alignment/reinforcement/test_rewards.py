"""Functions, checkers and judges give numbers, say that they have none, or fail with a message."""

import json
import math
from collections import Counter

import numpy as np
import pytest
from served import serving

from tokenmill.alignment.reinforcement.rewards import (
    CheckerReward,
    FunctionReward,
    JudgeReward,
    LengthReward,
    RewardSample,
)
from tokenmill.errors import ConfigError, EndpointError, TrainingError
from tokenmill.evaluation.grading.sandbox import SandboxConfig
from tokenmill.inference.configs import EndpointConfig


def sample(text, **columns):
    return RewardSample({"prompt": "why?", **columns}, [1] * len(text), text, is_finished=text.endswith("."))


@pytest.fixture
def reward_of(monkeypatch):
    def make(function):
        monkeypatch.setattr("lib.alignment_jobs.vowels", function)
        return FunctionReward(function="lib.alignment_jobs.vowels")

    return make


def test_a_function_gets_what_trl_gives(reward_of):
    seen, messages = {}, [{"role": "user", "content": "so?"}]
    reward = reward_of(lambda **given: seen.update(given) or np.array([1, 2]))
    assert reward.scores([sample("a", level=3), sample("b", prompt=messages)]) == [1.0, 2.0]
    completions = ["a", [{"role": "assistant", "content": "b"}]]
    assert seen == {
        "prompts": ["why?", messages],
        "completions": completions,
        "completion_ids": [[1], [1]],
        "level": [3, None],
    }


@pytest.mark.parametrize(
    ("function", "words"),
    [
        (lambda **_: [math.nan], "not a number"),
        (lambda **_: ["1"], "not a number"),
        (lambda **_: 1.0, "must return a list"),
        (lambda **_: [1, 2], "must return a list"),
        (lambda **_: 1 / 0, r"(?s)ZeroDivisionError.*test_rewards.py line"),
        (lambda text: [1], "takes completion_ids, completions, prompts"),
    ],
)
def test_a_function_that_fails(reward_of, function, words):
    with pytest.raises(TrainingError, match=words):
        reward_of(function).scores([sample("a")])


def test_lengths():
    samples = [sample(text) for text in ("abc.", "a.", "abcd", "abcdefghi.")]
    assert LengthReward(target_tokens=4).scores(samples) == [0, -0.5, -1, -1]
    assert LengthReward().scores(samples) == [0, 0, -1, 0]


def test_numbers():
    samples = [sample("It is 72.", answer=each) for each in ("48+24\n#### 72", None, 72.0, 0, [1, 72])]
    np.testing.assert_equal(CheckerReward().scores(samples), [1, math.nan, 1, 0, 1])


def test_checkers_read_nested_columns_and_no_reasoning():
    texts = ("<think>7?</think>$36.00", "<think>36", "<think>36?</think>No idea.")
    samples = [sample(text, reward_model={"ground_truth": "36"}) for text in texts]
    assert CheckerReward(column="reward_model.ground_truth").scores(samples) == [1, 0, 0]
    assert CheckerReward().scores([sample("0.00001", answer=1e-5)]) == [1]


def test_an_answer_that_keeps_the_checker_busy_has_no_reward(monkeypatch):
    monkeypatch.setattr(
        "tokenmill.evaluation.grading.answers.compare_values", lambda answer, _: (answer, None)
    )
    counts = Counter()
    np.testing.assert_equal(CheckerReward().scores([sample("1", answer=1)], counts), [math.nan])
    assert counts == {"checker_timeout": 1}


def test_programs():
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


def test_a_judge_rates_or_does_not_or_is_down(monkeypatch):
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
