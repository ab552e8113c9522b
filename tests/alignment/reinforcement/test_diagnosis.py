"""RL training reports each reward term, groups with equal rewards, tool errors and episodes."""

import json
import math
from types import SimpleNamespace

import pytest
import torch
from tools.lib.alignment_jobs import METHODS, VOWELS, Ladder, metrics_of, run_task, task_of

from tokenmill.alignment.reinforcement.diagnosis import ScoredBatch, describe_rewards, list_turns
from tokenmill.alignment.reinforcement.multi_turn.trajectories import Episode
from tokenmill.alignment.reinforcement.on_policy_config import OnPolicyConfig
from tokenmill.alignment.reinforcement.reward_samples import RewardSample
from tokenmill.alignment.reinforcement.rewards import name_terms
from tokenmill.cli.dashboard.query import Query
from tokenmill.cli.dashboard.views.episodes import render_episodes
from tokenmill.config.values import build, plain
from tokenmill.errors import ConfigError, FormatError
from tokenmill.operations.curves.episode_files import list_episode_steps, read_episodes, write_episodes

SCRIPT = "<script>window.ran=1</script>"


@pytest.mark.not_quick
def test_rl_training_reports_reward_terms_tool_errors_and_episodes(small, tmp_path, monkeypatch):
    def up(self):
        """Climb."""
        raise OSError(SCRIPT)

    # Train for one step with a tool that always raises, and with two rewards besides the environment's.
    monkeypatch.setattr(Ladder, "up", up)
    monkeypatch.setattr("tokenmill.alignment.reinforcement.diagnosis._MIN_FAILED_CALLS", 1000)
    monkeypatch.setattr(
        "tools.lib.alignment_jobs.vowels", lambda completions, **_: [len(each) for each in completions]
    )
    config = METHODS["environment"][2] | {"batch_size": 8, "num_steps": 1, "heldout_examples": 4}
    config |= {"rewards": [VOWELS | {"weight": 2}, {"kind": "length", "name": "brief"}]}
    task = task_of(tmp_path, small["caller"])
    [record] = metrics_of(run_task("on_policy", config, task))

    # The metrics give each reward term by name, and the total reward is their weighted sum.
    for values, prefix in ((record, ""), (record, "heldout_"), (record["before"], "heldout_")):
        vowels, brief, height = (values[f"{prefix}reward/{n}"] for n in ("vowels", "brief", "environment"))
        assert values[f"{prefix}reward"] == pytest.approx(2 * vowels + brief + height)
    assert record["reward_0_function"] == record["reward/vowels"]
    [error] = record["tool_errors"]
    assert error["count"] == pytest.approx(record["tool_error_share"] * 8 * record["sampling_rounds"])

    # The report lists the terms, warns of the tool's error, and shows the best and the worst episode.
    figures = {each["title"].removesuffix(tmp_path.name): each for each in task.report.figures}
    assert "reward/brief" in [row[0] for row in figures["Training of "]["rows"]]
    assert "held-out reward/vowels" in [row[0] for row in figures["Before and after "]["rows"]]
    [[warning]] = figures["Warnings of the tools of "]["rows"]
    message, _, line = warning.partition(" at ")
    assert message == f"In {error['count']} episodes, first in step 1: up raised OSError('{SCRIPT}')"
    assert "test_diagnosis.py" in line
    best, worst = figures["Episodes of step 1"]["items"]
    rewards = [float(each["note"].split(",")[0].split()[1]) for each in (best, worst)]
    assert rewards[0] > record["reward"] > rewards[1]
    assert "[call of up]\n{}\n\n[result of up]\n" in best["text"]

    # The episodes page escapes the HTML in the tool's error message.
    run = SimpleNamespace(now=SimpleNamespace(folder=lambda _: SimpleNamespace(url=task.job_url)))
    run.redactor = SimpleNamespace(value=lambda value: value)
    page = str(render_episodes(SimpleNamespace(run=run, job="a", label="a"), Query([("step", "7")])))
    assert "Episodes of step 1 of a" in page
    assert "&lt;script&gt;" in page
    assert "<script" not in page


def test_reward_terms_get_unique_metric_names_without_changing_serialized_config():
    rewards = [VOWELS, VOWELS, {"kind": "checker"}, {"kind": "length", "name": "environment"}]
    config = build(OnPolicyConfig, {"rewards": rewards}, "config")
    assert name_terms(config.rewards) == ["vowels", "vowels_2", "number", "environment_2"]
    assert "name" not in plain(config.rewards[0])
    with pytest.raises(ConfigError, match="cannot be used as a metric name"):
        build(OnPolicyConfig, {"rewards": [VOWELS | {"name": "a/b"}]}, "config")


def test_reward_std_metrics_ignore_groups_with_missing_rewards():
    tables = ([[1.0, 1.0], [0.0, 2.0]], [[1.0, 1.0], [math.nan, 5.0]])
    found = describe_rewards([ScoredBatch([], torch.tensor(each), {}) for each in tables])
    assert found == pytest.approx({"reward_std": 0.4**0.5, "frac_reward_zero_std": 2 / 3})


@pytest.mark.parametrize("count", [1, 500])
def test_long_episode_transcript_is_truncated_in_the_middle(count):
    messages = [{"role": "tool", "content": "\ud800" + "x" * 100_000 + "end"}] * count
    episode = Episode(prompt=[], messages=messages)
    turns = list_turns(RewardSample({"prompt": "go"}, [1], "", is_finished=True, episode=episode))
    assert len(turns) == min(count + 1, 101)
    assert turns[0] == {"role": "prompt", "text": "go"}
    assert "characters are left out" in turns[-1]["text"]
    assert turns[-1]["text"].endswith("end")
    assert 39_000 < len("".join(each["text"] for each in turns).encode()) < 46_000


def test_episode_files_are_listed_by_step_and_damaged_or_unknown_versions_are_rejected(tmp_path):
    episodes = [{"title": "Best", "note": "reward 1", "turns": [{"role": "user", "text": "go"}]}]
    assert list_episode_steps(str(tmp_path)) == []
    for step in (10, 9):
        write_episodes(str(tmp_path), step, episodes)
    assert list_episode_steps(str(tmp_path)) == [9, 10]
    path = tmp_path / "episodes/9.json"
    assert json.loads(path.read_text()) == {"version": 1, "episodes": episodes}
    for text, message in (("", "damaged"), ('{"version": 2, "episodes": []}', "unknown version")):
        path.write_text(text)
        with pytest.raises(FormatError, match=message):
            read_episodes(str(tmp_path), 9)
