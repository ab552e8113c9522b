"""Optimizer rules in fine-tuning: frozen parameters, checks in the plan, and notes in the report."""

from pathlib import Path

import pytest
import torch
from tools.lib.alignment_jobs import ROWS, metrics_of, run_job, run_task, task_of, write_rows
from typer.testing import CliRunner

from tokenmill.cli import app
from tokenmill.models.checkpoint.tensor_files import open_pieces

SHORT = {"num_steps": 2, "batch_size": 2, "learning_rate": 0.01, "heldout_examples": 0}


def notes_of(task, title):
    return [row[0] for each in task.report.figures if each["title"].startswith(title) for row in each["rows"]]


@pytest.mark.not_quick
@pytest.mark.parametrize("dtype", ["float32", "bfloat16"])
@pytest.mark.parametrize(("module", "kind"), [("sft", "conversations"), ("dpo", "preferences")])
def test_optimizer_rule_freezes_matching_parameters_and_all_others_are_updated(
    module, kind, dtype, small, tmp_path
):
    optimizer = {"weight_decay": 0.1, "rules": [{"names": "embed_tokens|q_proj", "frozen": True}]}
    task = task_of(tmp_path, small[kind])
    outputs = run_task(module, SHORT | {"dtype": dtype, "optimizer": optimizer}, task)
    before, after = (open_pieces(each["checkpoint"]).tensors() for each in (small[kind], outputs))
    frozen = {"embed.weight", "layers.0.attention.query.weight", "layers.1.attention.query.weight"}
    assert {name for name in before if torch.equal(before[name], after[name])} - {"head.weight"} == frozen
    [note] = notes_of(task, "Options of the optimizer")
    assert f"freeze {sum(before[name].numel() for name in frozen):,} of" in note


@pytest.mark.not_quick
def test_squared_gradient_norms_of_complementary_frozen_sets_sum_to_the_total(small, tmp_path):
    def first_norm(name, *rules):
        config = SHORT | {"optimizer": {"rules": list(rules)}} if rules else SHORT
        return metrics_of(run_job("sft", config, tmp_path / name, **small["conversations"]))[0][
            "gradient_norm"
        ]

    outside = first_norm("outside", {"names": "q_proj", "frozen": True})
    inside = first_norm("inside", {"names": "q_proj"}, {"frozen": True})
    assert min(outside, inside) > 0.01
    assert outside**2 + inside**2 == pytest.approx(first_norm("all") ** 2, rel=1e-5)


def test_report_warns_of_optimizer_rule_that_matches_only_weights_frozen_by_lora(small, tmp_path):
    rules = [{"names": "embed_tokens", "learning_rate_factor": 2.0}]
    task = task_of(tmp_path, small["conversations"])
    run_task("sft", SHORT | {"lora": {"rank": 2}, "optimizer": {"rules": rules}}, task)
    warning = "optimizer.rules[0] applies to no trainable parameter: embed_tokens"
    assert notes_of(task, "Warnings of the optimizer") == [warning]


@pytest.mark.not_quick
@pytest.mark.parametrize(
    ("names", "lora", "refusal"),
    [
        ("q_proj", False, ""),
        ("lora_B", True, ""),
        ("lora_a", True, ""),
        ("lora_B", False, "applies to no parameter"),
        ("qproj", True, "applies to no parameter"),
        ("self_attn|mlp", False, "rules.0.names_of=huggingface"),
    ],
)
def test_plan_rejects_optimizer_rules_that_the_job_would_reject(names, lora, refusal, small, tmp_path):
    inputs = small["conversations"]
    write_rows(tmp_path / "rows.jsonl", ROWS)
    settings = [
        f"inputs.model={Path(inputs['checkpoint'][0].url).parent}",
        f"inputs.tokenizer={inputs['tokenizer'][0].url}",
        f"inputs.conversations={tmp_path}/rows.jsonl",
        "jobs.examples.config.chat_template=plain",
        f"jobs.sft.config.optimizer.rules=[{{names: '{names}', frozen: true}}]",
        *(["jobs.sft.config.lora.rank=2"] if lora else []),
    ]
    words = ["plan", "sft", "--run-dir", str(tmp_path / "run"), "--executor", "local"]
    result = CliRunner().invoke(app, [*words, *(f"--set={each}" for each in settings)])
    assert result.exit_code == (1 if refusal else 0), result.output
    assert refusal in result.output
    assert not refusal or "job sft: " in result.output or "jobs.sft." in result.output
