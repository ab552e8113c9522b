"""``RUN@STEP``, an unfinished run and a copied checkpoint can all be given as a model."""

import json
import random
import shutil
from pathlib import Path

import pytest
import torch
from resumed_runs import open_last_state, tokenmill
from safetensors.torch import load_file

from tokenmill.inference.resolving import resolve_model
from tokenmill.models.checkpoint import tensor_files
from tokenmill.run_folder.files.checkpoint_index import list_steps

pytestmark = pytest.mark.not_quick

TRAIN = (
    "run llama-10m --data docs.jsonl --vocab-size 300 --validation-share 0.2 --set train.preset=test "
    "--seq-len 32 --batch-size 4 --ntasks 1 --warmup-steps 1 --save-steps 2 --steps 20"
)


@pytest.fixture(scope="module")
def stopped(tmp_path_factory):
    folder = tmp_path_factory.mktemp("names")
    generator = random.Random(0)
    words = ["".join(generator.choices("abcdefgh", k=generator.randint(2, 6))) for _ in range(200)]
    rows = [{"text": " ".join(generator.choices(words, k=120))} for _ in range(60)]
    (folder / "docs.jsonl").write_text("".join(f"{json.dumps(row)}\n" for row in rows))
    item = {"task": "a", "id": "1", "query": words[0], "choices": words[1:3], "gold": 0}
    (folder / "items.jsonl").write_text(f"{json.dumps(item)}\n")
    with pytest.MonkeyPatch.context() as patch:
        patch.chdir(folder)
        tokenmill(f"{TRAIN} -o run --seed 7 --keep-steps 4 --stop-at-step 10")
    return folder


@pytest.fixture(autouse=True)
def project(stopped, tmp_path, monkeypatch):
    monkeypatch.chdir(shutil.copytree(stopped, tmp_path / "project", symlinks=True))


def step_of(name):
    return tensor_files.open_folder(resolve_model(name).url).state.step


def test_run_at_step_resolves_to_that_checkpoint_unless_such_a_path_exists():
    assert [step_of(name) for name in ("run", "run@4", "run/@8", "run:train@4")] == [10, 4, 8, 4]
    shutil.copytree(resolve_model("run@8").url, "run@4")
    assert step_of("run@4") == 8


def test_copied_checkpoint_can_be_exported_and_used_without_its_run():
    tokenmill("export run@4 named")
    shutil.copytree(resolve_model("run@4").url, "copied")
    shutil.rmtree("run")
    tokenmill("export copied exported")
    torch.testing.assert_close(load_file("exported/model.safetensors"), load_file("named/model.safetensors"))
    assert Path("exported/tokenizer.json").read_bytes() == Path("named/tokenizer.json").read_bytes()
    tokenmill("generate copied abc --max-new-tokens 2")


def test_unfinished_training_run_can_be_evaluated_by_its_run_name():
    printed = tokenmill("evaluate run --tasks items.jsonl")
    assert "the weights are those of step 10" in printed
    tokenmill("run evaluate --model run --items items.jsonl -o scores")
    names = {path.name.partition(".")[0] for path in Path("scores/latest").glob("*/results/step-*")}
    assert names == {"step-000004", "step-000008", "step-000010"}


def test_unfinished_run_is_no_model_for_new_data_until_its_step_is_named():
    command = "run batch --data docs.jsonl -o answers --dry-run --model"
    assert "name its newest checkpoint: run@10" in tokenmill(f"{command} run", code=1)
    tokenmill(f"{command} run@10")


def test_checkpoint_in_use_by_a_command_survives_resume_and_gc():
    url = resolve_model("run").url
    tokenmill("resume run")
    tokenmill("gc run")
    assert tensor_files.open_folder(url).state.step == 10
    assert list_steps(url.rpartition("/")[0])[:3] == [4, 8, 10]


def test_resume_from_checkpoint_refuses_other_tokens():
    command = f"{TRAIN} -o again --resume-from-checkpoint run@8 --set heldout_share=0.5"
    assert "the checkpoint was trained on other data" in tokenmill(command, code=1)


def test_resume_from_checkpoint_inherits_the_seed_and_reproduces_the_weights():
    tokenmill(f"{TRAIN} -o again --resume-from-checkpoint run@8 --stop-at-step 10")
    again = open_last_state("again")
    assert again.state.extra["config"]["seed"] == 7
    torch.testing.assert_close(again.tensors(), open_last_state("run").tensors(), rtol=0, atol=0)
