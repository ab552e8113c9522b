"""Episodes keep their sampled token ids, mask tool results, survive failing tools, and resume."""

import asyncio
import contextlib
import itertools
import math
import threading
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from types import SimpleNamespace
from typing import Literal

import pytest
import torch
from tools.lib import alignment_jobs
from tools.lib.alignment_jobs import (
    CALL,
    LADDER,
    METHODS,
    VOWELS,
    Ladder,
    metrics_of,
    run_job,
    run_task,
    task_of,
)

from tokenmill.alignment.examples import Answer
from tokenmill.alignment.reinforcement import rollouts
from tokenmill.alignment.reinforcement.calculator import calculate
from tokenmill.alignment.reinforcement.environments import EnvironmentConfig, schema_of
from tokenmill.alignment.reinforcement.episodes import Episodes, episodes_of
from tokenmill.alignment.reinforcement.multi_turn.tool_episodes import ToolEpisode
from tokenmill.alignment.reinforcement.reward_samples import samples_of
from tokenmill.alignment.reinforcement.rewards import FunctionReward
from tokenmill.errors import ConfigError, InputError, TrainingError
from tokenmill.models.checkpoint import tensor_files
from tokenmill.parallel.collectives import alone
from tokenmill.run_folder.jobs.job import TaskStopped
from tokenmill.tokens.files import load_tokenizer
from tokenmill.tokens.special import TEMPLATE_NAME
from tokenmill.tokens.tokenizer import Tokenizer


@pytest.fixture
def tokenizer(small):
    return load_tokenizer(small["caller"]["tokenizer"])


def scripted(tokenizer, *texts, num_samples=1, max_new_tokens=900, **options):
    """An example whose turns are some texts, in ids that encoding these would not give."""
    script = iter(texts)

    def generate(turns):
        ids = [*(each for sign in next(script) for each in tokenizer.encode(sign)), tokenizer.end_id]
        cut = [ids[: turn.max_new_tokens] for turn in turns]
        return [[Answer(own, logprobs=[-1.0] * len(own))] for own in cut]

    ranks = alone(torch.device("cpu"))
    episodes = Episodes(EnvironmentConfig(**LADDER | options), tokenizer, ranks, max_new_tokens)
    [example] = episodes.run({"a": {"prompt": "go"}}, num_samples, 0, generate)
    return replace(example, columns={"prompt": "go", **example.columns})


def text_of(tokenizer, answer, mask):
    return tokenizer.decode(
        [token for token, own in zip(answer.ids, answer.mask, strict=True) if own == mask]
    )


def test_episode_keeps_sampled_token_ids_and_masks_tool_results(tokenizer, monkeypatch):
    texts = [f"<think>why not</think>{CALL}", f"{CALL}\n{CALL}", "<think>3?</think>river"]
    example = scripted(tokenizer, *texts)
    [answer], [sample] = example.answers, samples_of([example], tokenizer)
    end = tokenizer.token(tokenizer.end_id)
    assert text_of(tokenizer, answer, 1) == "".join(text + end for text in texts)
    assert answer.num_scored == len(answer.logprobs) == sum(len(text) + 1 for text in texts)
    heights = [each["content"] for each in sample.episode.messages if each["role"] == "tool"]
    results = [f"Tool:\n<tool_response>\n{height}\n</tool_response>\n\n" for height in heights]
    assert text_of(tokenizer, answer, 0) == "{}Assistant:\n{}{}Assistant:\n".format(*results)
    assert (sample.final, sample.is_finished, sample.episode.score) == ("river", True, int(heights[-1]))
    assert sample.question.startswith("user: go from ")
    assert '"name": "up"' in tokenizer.decode(example.prompt)
    seen = {}
    monkeypatch.setattr(alignment_jobs, "vowels", lambda **given: seen.update(given) or [0])
    FunctionReward(function=VOWELS["function"]).scores([sample])
    assert seen["environments"][0].height == int(heights[-1])
    assert [each["role"][0] for each in seen["completions"][0]] == list("atatta")


def test_prompt_text_that_differs_between_episodes_is_masked_from_loss(tokenizer, monkeypatch):
    texts = iter("12")
    monkeypatch.setattr(Ladder, "reset", lambda self, **_: next(texts))
    monkeypatch.setattr(Ladder, "get_reward", lambda self: None)
    example = scripted(tokenizer, "yes", num_samples=2)
    assert tokenizer.decode(example.prompt).endswith("go")
    assert [text_of(tokenizer, each, 0) for each in example.answers] == [f"{n}\n\nAssistant:\n" for n in "12"]


@pytest.mark.parametrize(
    ("texts", "options", "problems", "is_finished"),
    [
        ([CALL.replace("{}", "{oh")], {}, ["malformed_call"], True),
        ([CALL.replace("up", "down"), "no"], {}, ["unknown_tool"], True),
        ([CALL.replace("{}", '{"by": 1}'), "no"], {}, ["tool_error"], True),
        ([f"<think>{CALL}"], {}, ["unfinished_reasoning"], True),
        ([CALL] * 3, {}, ["too_many_turns"], False),
        ([CALL], {"max_new_tokens": len(CALL) + 9}, [], False),
        ([CALL], {"max_new_tokens": len(CALL)}, [], False),
    ],
)
def test_episode_records_problems_of_invalid_turns(tokenizer, texts, options, problems, is_finished):
    example = scripted(tokenizer, *texts, **options)
    [sample] = samples_of([example], tokenizer)
    assert (sample.problems, sample.is_finished) == (problems, is_finished)
    assert example.answers[0].mask[-1] == 1


def test_hanging_tool_times_out_and_episode_gets_nan_reward(tokenizer, monkeypatch):
    threads = []

    def up(self):
        """Never return."""
        threads.append(threading.current_thread())
        while True:
            pass

    monkeypatch.setattr(Ladder, "up", up)
    monkeypatch.setattr(ToolEpisode, "_own", lambda _, __, call: call())
    monkeypatch.setattr("tokenmill.alignment.reinforcement.episodes.check_failures", lambda *_: None)
    [sample] = samples_of([scripted(tokenizer, CALL, timeout_seconds=0.05)], tokenizer)
    assert (sample.problems, math.isnan(sample.episode.score)) == (["tool_timeout"], True)
    for thread in threads:
        thread.join()


def test_async_tool_is_awaited_and_its_result_enters_the_episode(tokenizer, monkeypatch):
    async def up(self):
        """Climb."""
        return "top"

    monkeypatch.setattr(Ladder, "up", up)
    assert "\ntop\n" in tokenizer.decode(scripted(tokenizer, CALL, "yes").answers[0].ids)


@pytest.mark.parametrize(
    ("name", "function", "error", "words"),
    [
        ("reset", lambda self: "", TrainingError, "raised TypeError in reset"),
        (
            "reset",
            lambda self, **_: vars(self).update(height=0) or "long " * 2000,
            TrainingError,
            "max_added",
        ),
        ("get_reward", lambda self: "1", TrainingError, "not a number"),
        ("up", lambda self: 1, ConfigError, "no description"),
        ("up", lambda self, by: 1, ConfigError, "no hint for 'by'"),
    ],
)
def test_environment_with_faulty_method_raises_an_error(tokenizer, monkeypatch, name, function, error, words):
    monkeypatch.setattr(Ladder, name, function)
    with pytest.raises(error, match=words):
        scripted(tokenizer, "yes")


def test_each_episode_uses_one_thread_and_async_tools_share_one_event_loop(tokenizer, monkeypatch):
    threads, loops = {}, []

    def note(self, **_):
        threads.setdefault(self, []).append(threading.current_thread())

    async def up(self):
        """Climb."""
        loops.append(asyncio.get_running_loop())

    for name in ("__init__", "reset", "get_reward", "close"):
        monkeypatch.setattr(Ladder, name, note, raising=False)
    monkeypatch.setattr(Ladder, "up", up)
    scripted(tokenizer, CALL, CALL, "yes", num_samples=2)
    assert [(len(own), len(set(own))) for own in threads.values()] == [(4, 1)] * 2
    assert (len(loops), len(set(loops)), loops[0].is_running()) == (4, 1, True)
    assert [each["function"]["name"] for each in EnvironmentConfig(**LADDER).schemas()] == ["up"]


@pytest.mark.parametrize("num_threads", [1, 2])
@pytest.mark.parametrize("fault", ["none", "reset", "get_reward", "number", "sampler"])
def test_every_opened_environment_is_closed_once_even_after_errors(
    tokenizer, monkeypatch, fault, num_threads
):
    opened, closed = [], []
    monkeypatch.setattr(Ladder, "__init__", lambda self, *_: opened.append(self))
    monkeypatch.setattr(Ladder, "close", lambda self, *_: closed.append(self), raising=False)
    if fault in ("reset", "get_reward"):
        monkeypatch.setattr(Ladder, fault, lambda self, **_: 1 / 0)
    if fault == "number":
        monkeypatch.setattr(Ladder, "get_reward", lambda self: "1")
    texts = [None] if fault == "sampler" else ["yes"] * 3
    with contextlib.nullcontext() if fault == "none" else pytest.raises((TrainingError, TypeError)):
        scripted(tokenizer, *texts, num_samples=3, num_threads=num_threads)
    assert set(closed) == set(opened) != set()
    assert len(closed) == len(opened)


def test_slow_tool_call_does_not_block_other_episodes(tokenizer, monkeypatch):
    other_has_ended, first = threading.Event(), threading.Lock()

    def up(self):
        """Climb; the first call returns only after another episode's end."""
        return first.acquire(blocking=False) and other_has_ended.wait()

    monkeypatch.setattr(Ladder, "up", up)
    monkeypatch.setattr(Ladder, "close", lambda self: other_has_ended.set(), raising=False)

    def generate(turns):
        texts = [CALL if turn.name.endswith("/0") else "yes" for turn in turns]
        return [[Answer([*tokenizer.encode(text), tokenizer.end_id])] for text in texts]

    episodes = Episodes(
        EnvironmentConfig(**LADDER, num_threads=2), tokenizer, alone(torch.device("cpu")), 900
    )
    [example] = episodes.run({"a": {"prompt": "go"}}, 2, 0, generate)
    assert sorted(each.messages[1]["content"] for each in episodes_of(example)) == ["False", "True"]


@pytest.mark.not_quick
def test_failed_episodes_are_skipped_unless_they_exceed_max_failed_share(small, tmp_path, monkeypatch):
    numbers = itertools.count()

    def reset(self, **_):
        self.height = 1 / (next(numbers) % 8)

    monkeypatch.setattr(Ladder, "reset", reset)
    monkeypatch.setattr(alignment_jobs, "vowels", lambda environments, **_: [e.height for e in environments])
    config = METHODS["environment"][2] | {"batch_size": 8, "num_steps": 1, "heldout_examples": 2}
    config |= {"dynamic_sampling": False, "rewards": [VOWELS], "mask_truncated_completions": False}
    [record, *_] = [
        each
        for each in metrics_of(run_job("on_policy", config, tmp_path / "a", **small["caller"]))
        if each["step"] == 1
    ]
    assert (record["episode_error"], record["unscored_prompts"]) == (1, 1)
    config["environment"] = LADDER | {"max_failed_share": 0}
    with pytest.raises(TrainingError, match=r"(?s)ZeroDivisionError in reset.*test_environments.py"):
        run_job("on_policy", config, tmp_path / "b", **small["caller"])


@pytest.mark.not_quick
def test_training_fails_with_the_cause_when_all_tool_calls_fail(small, tmp_path, monkeypatch):
    def up(self):
        """Climb."""
        raise ConnectionError("no route to the ladder")

    monkeypatch.setattr(Ladder, "up", up)
    config = METHODS["environment"][2] | {"batch_size": 16, "num_steps": 1, "heldout_examples": 0}
    with pytest.raises(TrainingError, match=r"(?s)tool calls have failed.*no route to the ladder"):
        run_job("on_policy", config, tmp_path, **small["caller"])


def test_chat_template_without_tool_support_is_rejected(tokenizer):
    template = b"{% for message in messages %}{{ message.content }}{% endfor %}"
    with pytest.raises(InputError, match="tools"):
        scripted(Tokenizer(tokenizer.data, files={TEMPLATE_NAME: template}), "yes")


def test_tool_schemas_match_transformers_get_json_schema():
    def search(words: list[str], order: Literal["new", "old"], top: int | None = 3, by: int | str = 1) -> str:
        """Search the archive.

        Args:
            words: Words that must occur,
                all of them.
            order: Order of the results.
            top: Most results.
            by: A key.

        Returns:
            The titles.
        """

    schemas = pytest.importorskip("transformers.utils.chat_template_utils")
    for function in (search, calculate):
        assert schema_of(function.__name__, function) == schemas.get_json_schema(function)


def test_calculator_tool_evaluates_arithmetic_and_rejects_other_or_oversized_input():
    assert [calculate(text) for text in ("0.1 + 0.2", "-2^10 // 3", " 7 % 4")] == ["0.3", "-342", "3"]
    for text in ("9**9**9", "abs(1)", "'a' * 9", "1+" * 600):
        with pytest.raises(ValueError, match=r"too large|not arithmetic|characters"):
            calculate(text)


@pytest.mark.slow_except("loss0")
@pytest.mark.not_quick
@pytest.mark.parametrize("loss", [{}, {"loss_type": "bnpo", "bnpo_set_size": 3, "bnpo_shuffled_sets": 2}])
def test_tool_use_training_learns_from_sampled_tokens_and_resumes_bit_exactly(small, tmp_path, loss):
    config = METHODS["environment"][2] | {"batch_size": 4, "num_steps": 3, "learning_rate": 0.001}
    config |= {"num_passes": 1, "heldout_examples": 2, **loss}
    stops = iter([False, False, True]).__next__
    with pytest.raises(TaskStopped):
        run_task("on_policy", config, replace(task_of(tmp_path / "a", small["caller"]), stop_requested=stops))
    resumed, whole = (run_job("on_policy", config, tmp_path / name, **small["caller"]) for name in "ab")
    weights = [tensor_files.open_pieces(each["checkpoint"]).tensors() for each in (resumed, whole)]
    torch.testing.assert_close(*weights, rtol=0, atol=0)
    records = metrics_of(whole)
    assert max(each["log_ratio"] for each in records) < 1e-4  # sampling and learning read the same ids
    assert min(each["tool_calls"] for each in records) > 0
    assert sum(each["sampling_rounds"] for each in records[:2]) > 2
    assert [each["masked_answers"] for each in records] == [each["truncated"] for each in records]


@pytest.mark.slow
def test_separate_rollout_job_produces_same_episodes_as_sampling_in_trainer(small, tmp_path, monkeypatch):
    config = METHODS["environment"][2] | {"batch_size": 8, "num_steps": 1, "dynamic_sampling": False}
    [alone] = metrics_of(run_job("on_policy", config, tmp_path / "a", **small["caller"]))
    config |= {"rollouts": {"num_parts": 2, "timeout_seconds": 60}, "heldout_examples": 0}
    trainer = task_of(tmp_path / "b", small["caller"])
    folders = {"b": SimpleNamespace(at=lambda _: trainer.progress_url, num_shards=lambda: 0)}
    monkeypatch.setattr(rollouts, "folders_of", lambda *_: folders)
    with ThreadPoolExecutor(1) as pool:
        own = {"trainer": "b", "definition": {"config": config}}
        array = pool.submit(run_job, "rollouts", own, tmp_path / "c", **small["caller"])
        [record] = metrics_of(run_task("on_policy", config, trainer))
        array.result()
    assert (record["samples"], record["tool_calls"]) == (alone["samples"], alone["tool_calls"])
