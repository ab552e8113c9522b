"""Rewards get a trial on data rows before training. A teacher must share the student's token ids."""

import json
import os
import sys
from dataclasses import replace

import pytest
import torch
from public_python import python_for_all
from tools.lib.alignment_jobs import (
    METHODS,
    ROWS,
    VOWELS,
    files,
    metrics_of,
    run_job,
    write_model,
    write_rows,
)

import tokenmill
from tokenmill.alignment.examples import Answer, Example
from tokenmill.alignment.reinforcement.rewards import CheckerReward
from tokenmill.alignment.reinforcement.teacher import score_by_teacher
from tokenmill.errors import ConfigError, IdentityError, InputError
from tokenmill.evaluation.grading.sandbox import Sandbox, SandboxConfig
from tokenmill.models.checkpoint import tensor_files

PYTHON = {"kind": "checker", "checker": "python", "column": "tests", "sandbox": {"allow": True}}
JUDGE = {"kind": "judge", "endpoint": {"base_url": "http://127.0.0.1:9/v1", "model": "never asked"}}
FUNCTION = {"kind": "function", "function": "tools.lib.reward_forms.of_task"}
SHORT = {"batch_size": 8, "num_steps": 2, "heldout_points": 0}


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    path = tmp_path_factory.mktemp("trial")
    write_model(path)
    return path


def plan(folder, reward, rows):
    write_rows(folder / "rows.jsonl", [{"question": f"Problem {n}", **row} for n, row in enumerate(rows)])
    names = {"model": "model", "tokenizer": "tokenizer.json", "problems": "rows.jsonl"}
    settings = {f"inputs.{key}": str(folder / name) for key, name in names.items()}
    settings |= {"jobs.policy.config.rewards": [reward], "jobs.examples.config.chat_template": "plain"}
    return tokenmill.plan("verifiable-rewards", str(folder / "run"), settings)


@pytest.mark.parametrize(
    ("reward", "row", "words"),
    [
        ({"kind": "checker"}, {"result": "7"}, "lack the column.*jobs.policy.config.rewards.checker.column"),
        ({"kind": "checker", "column": "a.c"}, {"a": {"b": 7}}, "lack the column"),
        ({"kind": "checker"}, {"answer": {"value": 7}}, "cannot read the column answer.*dict"),
        (PYTHON, {"tests": [{"in": "1"}]}, "cannot read the column tests"),
        (PYTHON, {"tests": "def check(f):\n    assert f()"}, "an empty program passes"),
        (PYTHON, {"tests": [{"input": "1", "output": ""}]}, "an empty program passes"),
        (FUNCTION, {"task": "math"}, "does not accept the arguments.*ground_truth"),
        (JUDGE | {"template": "{{ gold }} {{ completion }}"}, {}, "'gold' is undefined"),
    ],
)
def test_plan_rejects_reward_that_fails_its_trial_on_data_rows(folder, reward, row, words):
    if reward is PYTHON and not Sandbox(SandboxConfig(allow=True)).is_confined():
        pytest.skip("a plan runs programs only in a confined sandbox")
    with pytest.raises((ConfigError, InputError), match=f"(?s){words}"):
        plan(folder, reward, [row] * 3)


@pytest.mark.skipif(not sys.platform.startswith("linux"), reason="programs run on Linux only")
def test_python_checker_trial_in_weak_sandbox_runs_in_job_but_not_in_plan(monkeypatch):
    if os.getuid() == 0:
        monkeypatch.setattr(sys, "executable", python_for_all())
    reward = CheckerReward(checker="python", sandbox=SandboxConfig(allow=True, isolation="limits"))
    rows = [{"prompt": "Double it.", "answer": "assert True"}]
    reward.try_rows(rows, has_episodes=False, is_plan=True)
    with pytest.raises(InputError, match="an empty program passes"):
        reward.try_rows(rows, has_episodes=False, is_plan=False)


def test_reward_trial_accepts_column_that_first_appears_in_later_rows(folder):
    plan(folder, FUNCTION, [{"task": "a"}] * 40 + [{"task": "b", "ground_truth": "7"}])


def test_job_rejects_reward_function_with_wrong_arguments_before_sampling(small, tmp_path, monkeypatch):
    monkeypatch.setattr("tokenmill.alignment.reinforcement.on_policy.OnPolicy.evaluate", None)
    module, kind, own = METHODS["grpo"]
    with pytest.raises(ConfigError, match="does not accept the arguments"):
        run_job(module, own | SHORT | {"rewards": [FUNCTION]}, tmp_path, **small[kind])


def test_reward_functions_can_read_trainer_state_and_log_metrics(small, tmp_path):
    module, kind, own = METHODS["grpo"]
    rewards = [VOWELS, {"kind": "function", "function": "tools.lib.reward_forms.logs"}]
    records = metrics_of(run_job(module, own | SHORT | {"rewards": rewards}, tmp_path, **small[kind]))
    assert [each["logged_stage"] for each in records] == [0.5, 1.5]  # as in TRL
    assert all(each["logged_size"] > 0 for each in records[-1]["samples"])


@pytest.mark.parametrize("is_swapped", [False, True])
def test_distillation_teacher_needs_same_token_ids_but_not_identical_tokenizer_file(
    small, tmp_path, is_swapped
):
    # Export the student to serve as its own teacher.
    student = small["prompts"]
    export = "tokenmill.training.checkpointing.pretrained.run_export"
    own = {name: student[name] for name in ("checkpoint", "tokenizer")}
    published = files(type(tmp_path)(run_job(export, {}, tmp_path / "export", **own)["model"][0].url).parent)
    [path] = [type(tmp_path)(each.url) for each in published if each.name == "tokenizer.json"]

    # Reformat the teacher's tokenizer file, and in one case swap the ids of two tokens.
    values = json.loads(path.read_text())
    if is_swapped:
        vocabulary = values["model"]["vocab"]
        vocabulary["a"], vocabulary["b"] = vocabulary["b"], vocabulary["a"]
    path.write_text(json.dumps(values, indent=3))

    # Prepare the settings of the plan and the inputs of the job.
    write_model(tmp_path)
    write_rows(tmp_path / "rows.jsonl", ROWS)
    names = {"model": "model", "tokenizer": "tokenizer.json", "prompts": "rows.jsonl", "teacher": path.parent}
    settings = {f"inputs.{key}": str(tmp_path / name) for key, name in names.items()}
    entry = export.replace("export", "import")
    teacher = run_job(entry, {}, tmp_path / "import", model=files(path.parent))["checkpoint"]
    module, _, config = METHODS["distill"]
    config = config | SHORT | {"num_steps": 1}

    # Both the plan and the job reject swapped ids, and accept a file that is only reformatted.
    if is_swapped:
        with pytest.raises(ConfigError, match="another tokenizer"):
            tokenmill.plan("distill", str(tmp_path / "run"), settings)
        with pytest.raises(IdentityError, match="another tokenizer"):
            run_job(module, config, tmp_path / "job", **student, teacher=teacher)
    else:
        tokenmill.plan("distill", str(tmp_path / "run"), settings)
        [record] = metrics_of(run_job(module, config, tmp_path / "job", **student, teacher=teacher))
        assert abs(record["kl"]) < 0.1  # the teacher is the student


def test_distillation_allows_student_with_more_vocabulary_padding_than_teacher(small, tmp_path):
    source = tensor_files.open_pieces(small["prompts"]["checkpoint"])
    size = source.state.model["vocab_size"]
    boxes = {}
    for name, values in source.tensors().items():
        padded = torch.cat([values, values]) if len(values) == size else values
        boxes[name if name.startswith("model.") else f"model.{name}"] = tensor_files.Box.whole(padded)
    url = str(tmp_path / "student")
    state = replace(source.state, model={**source.state.model, "vocab_size": 2 * size})
    tensor_files.write_index(url, state, [tensor_files.write_shard(url, 0, boxes)])
    module, kind, config = METHODS["distill"]
    inputs = small[kind] | {"checkpoint": files(tmp_path / "student")}
    [record] = metrics_of(run_job(module, config | SHORT | {"num_steps": 1}, tmp_path / "job", **inputs))
    assert record["kl"] > 3 * record["length"]  # half of the ids are padding


def test_teacher_penalizes_vocabulary_padding_ids_only_at_scored_positions():
    def score(examples):
        assert examples[0].answers[0].ids == [1, 2, 0]
        return [torch.tensor([-1.0, -2.0])]

    examples = [Example([1], [Answer([1, 2, 9], mask=[1, 0, 1])])]
    assert score_by_teacher(score, examples, 9, [torch.tensor([-3.0, -4.0])])[0].tolist() == [-1, -14]
