"""A change at ``resume`` gives the weights of a plain loop with transformers that makes the same change.

Each step takes all the data, so that the loop need not know tokenmill's order of samples.
"""

import json
from pathlib import Path

import numpy as np
import pytest
import torch
from resumed_runs import STEPS, tokenmill, write_inputs, write_recipe, write_tokens
from safetensors.torch import load_file
from tools.lib.alignment_jobs import ROWS
from transformers import AutoModelForCausalLM

pytestmark = pytest.mark.not_quick

CHANGE_STEP = 2
SEQ_LEN = 16
BEFORE = {"lr": 0.01, "weight-decay": 0.1, "max-grad-norm": 1.0}
CHANGES = {"lr": 0.002, "weight-decay": 3.0, "max-grad-norm": 0.02}
IGNORED = -100


def prepare_pretraining(folder):
    ids = np.random.default_rng(0).integers(1, 300, 4 * (SEQ_LEN + 1) - 1).tolist()
    (folder / "a.tokens").unlink()
    write_tokens(folder / "a.tokens", [ids])
    end_id = np.fromfile(folder / "a.tokens", "<u2", len(ids) + 1, offset=128)[-1]
    rows = torch.tensor([*ids, int(end_id)]).reshape(4, SEQ_LEN + 1)
    schedule = {"shape": "constant", "warmup_steps": 1}
    recipe = write_recipe(folder, "pretraining", packing="chunks", schedule=schedule, keep_initial=True)
    return recipe, lambda: [(row, row) for row in rows], "run:train.initial"


def prepare_tuning(folder):
    recipe = write_recipe(folder, "sft", schedule="constant", num_warmup_steps=1, batch_size=len(ROWS))
    recipe.write_text(recipe.read_text().replace('"heldout_share": 0.2', '"heldout_share": 0'))

    def read_examples():
        [path] = Path("run").glob("jobs/examples-*/data/examples/train-*")
        for line in path.read_text().splitlines()[1:]:
            example = json.loads(line)
            [answer] = example["answers"]
            labels = [IGNORED] * len(example["prompt"]) + answer["ids"]
            yield torch.tensor(example["prompt"] + answer["ids"]), torch.tensor(labels)

    return recipe, read_examples, "model"


def train_with_torch(folder, examples, changes):
    model = AutoModelForCausalLM.from_pretrained(folder, dtype=torch.float32)
    matrices = [each for each in model.parameters() if each.dim() > 1]
    vectors = [each for each in model.parameters() if each.dim() == 1]
    optimizer = torch.optim.AdamW([{"params": matrices}, {"params": vectors}], betas=(0.9, 0.95), eps=1e-4)
    num_labels = sum(int((labels[1:] != IGNORED).sum()) for _, labels in examples)
    for step in range(1, STEPS + 1):
        options = BEFORE | changes if step > CHANGE_STEP else BEFORE
        for group, weight_decay in zip(optimizer.param_groups, (options["weight-decay"], 0), strict=True):
            group.update(lr=options["lr"], weight_decay=weight_decay)
        optimizer.zero_grad()
        for ids, labels in examples:
            logits = model(ids[None, :-1]).logits[0]
            (torch.nn.functional.cross_entropy(logits, labels[1:], reduction="sum") / num_labels).backward()
        torch.nn.utils.clip_grad_norm_(model.parameters(), options["max-grad-norm"])
        optimizer.step()
    return model.state_dict()


def spell(options):
    return " ".join(f"--{name} {value}" for name, value in options.items())


@pytest.mark.parametrize("prepare", [prepare_pretraining, prepare_tuning])
@pytest.mark.slow
def test_changing_lr_weight_decay_or_clipping_at_resume_matches_plain_torch_loop(
    prepare, tmp_path, monkeypatch
):
    monkeypatch.chdir(tmp_path)
    write_inputs(tmp_path)
    recipe, read_examples, initial = prepare(tmp_path)
    # A larger eps keeps Adam from turning the rounding of tiny gradients into whole steps.
    options = f"{spell(BEFORE)} --set train.optimizer.eps=1e-4 --save-total-limit 9"
    tokenmill(f"run {recipe} --run-dir run {options}")
    export = "--dtype float32 --tokenizer tokenizer.json"
    tokenmill(f"export {initial} initial {export}")
    examples = list(read_examples())
    unchanged = train_with_torch("initial", examples, {})
    for name, value in CHANGES.items():
        tokenmill(f"resume run --from-step {CHANGE_STEP} {spell(BEFORE | {name: value})}")
        tokenmill(f"export run {name} {export}")
        weights = load_file(f"{name}/model.safetensors")
        expected = train_with_torch("initial", examples, {name: value})
        torch.testing.assert_close(weights, {key: expected[key] for key in weights}, rtol=0, atol=2e-5)
        assert max((weights[key] - unchanged[key]).abs().max() for key in weights) > 2e-3
