"""Training with custom classes, compared with a plain torch loop in float64."""

import logging
from dataclasses import replace

import pytest
import torch
from custom_training import config_of, plain_torch, train_with
from tools.lib.ranks import pool, succeeded
from training_programs import MODEL, task_for
from training_runs import files, metrics, plots

from tokenmill.config.values import plain
from tokenmill.errors import ConfigError, TokenmillError
from tokenmill.models.checkpoint import tensor_files
from tokenmill.models.layer_configs import ExpertsConfig
from tokenmill.training.optimization.optimizer_config import OptimizerConfig
from tokenmill.training.optimization.table import entry_of
from tokenmill.training.training_loop import train

IDEAS = {
    "model": plain(replace(MODEL, tied_embeddings=False)),
    "optimizer": {"kind": "own_ideas.training.Lion", "options": {"betas": [0.8, 0.9]}},
    "losses": [{"kind": "own_ideas.training.ConfidencePenalty", "weight": 0.3}],
    "schedule": {"shape": {"kind": "own_ideas.training.PowerDecay"}, "warmup_steps": 2},
    "callbacks": [{"kind": "own_ideas.training.Progress"}],
}
WHOLE = {
    "optimizer": {"kind": "custom_training.Whitened"},
    "model": plain(replace(MODEL, tied_embeddings=True)),
    "losses": [{"kind": "custom_training.Focal"}],
    "cross_entropy_weight": 0,
}
TORCH = {
    "SGD": {"weight_decay": 0.01, "options": {"momentum": 0.9, "dampening": 0.5}},
    "Adam": {"options": {"amsgrad": True}},
    "Muon": {"applies_to": "hidden_matrices"},
    "Rprop": {"weight_decay": 0},
} | {
    name: {}
    for name in ("Adadelta", "Adafactor", "Adagrad", "AdamW", "Adamax", "ASGD", "NAdam", "RAdam", "RMSprop")
}
LAYOUTS = {
    "replicas": {"sharding": "none"},
    "zero1": {"sharding": "optimizer"},
    "fsdp": {"sharding": "parameters"},
    "tp": {"tp": 2, "sequence_parallel": True},
    "pp": {"pp": 2},
    "cp": {"cp": 2},
}


def run(folder, inputs, values, *, stop_after=0, parallel=None):
    if parallel is None:
        return train_with(0, str(folder), inputs, values, stop_after, 1)
    values = values | {"parallel": parallel, "microbatch_size": 1}
    return succeeded(pool(2).each(train_with, str(folder), inputs, values, stop_after, 2))[0]


def weights(folder):
    return tensor_files.open_folder(str(folder / "progress/step-000004")).tensors()


def assert_is_plain_torch(folder, inputs, values, limit=1e-9):
    ours = weights(folder)
    for name, expected in plain_torch(config_of(**values), inputs["tokens"]).items():
        torch.testing.assert_close(
            ours[name], expected, rtol=0, atol=limit, msg=lambda text, name=name: f"{name}: {text}"
        )


def test_tests_cover_every_torch_optimizer_except_lbfgs_and_sparse_adam():
    classes = {name for name in torch.optim.__all__ if name[0].isupper()}
    assert classes - set(TORCH) == {"Optimizer", "LBFGS", "SparseAdam"}


@pytest.mark.slow_except("SGD")
@pytest.mark.parametrize("name", TORCH)
def test_torch_optimizer_under_fsdp_resumed_on_one_rank_matches_plain_torch(name, tmp_path, inputs):
    values = {"optimizer": {"kind": f"torch.optim.{name}", **TORCH[name]}}
    assert run(tmp_path, inputs, values, stop_after=2, parallel=LAYOUTS["fsdp"]).stopped
    run(tmp_path, inputs, values)
    # torch's Muon works in bfloat16, in which a difference in the last bit of a gradient can grow
    assert_is_plain_torch(tmp_path, inputs, values, 1e-3 if name == "Muon" else 1e-9)


@pytest.mark.slow
@pytest.mark.parametrize("layout", ["zero1", "fsdp"])
@pytest.mark.parametrize("case", ["ideas", "whole"])
def test_custom_classes_match_plain_torch_on_three_then_five_then_two_replicas(
    case, layout, tmp_path, inputs
):
    values = IDEAS if case == "ideas" else WHOLE
    divided = values | {"parallel": LAYOUTS[layout], "microbatch_size": 2}  # four microbatches
    for num_ranks, stop_after in ((3, 1), (5, 1), (2, 0)):
        succeeded(pool(num_ranks).each(train_with, str(tmp_path), inputs, divided, stop_after, num_ranks))
    assert_is_plain_torch(tmp_path, inputs, values)


@pytest.mark.slow_except("ideas-pp")
@pytest.mark.parametrize("layout", LAYOUTS)
@pytest.mark.parametrize("case", ["ideas", "whole"])
def test_custom_classes_match_plain_torch_across_resumes_in_different_layouts(case, layout, tmp_path, inputs):
    values = IDEAS if case == "ideas" else WHOLE
    assert run(tmp_path, inputs, values, stop_after=1).stopped
    assert run(tmp_path, inputs, values, stop_after=2, parallel=LAYOUTS[layout]).stopped
    run(tmp_path, inputs, values)
    assert_is_plain_torch(tmp_path, inputs, values)


@pytest.mark.slow
@pytest.mark.parametrize("parallel", [{"ep": 2}, {"tp": 2}, LAYOUTS["fsdp"]], ids=str)
def test_whole_matrix_optimizer_gives_same_expert_weights_in_every_parallel_layout(
    parallel, tmp_path, inputs
):
    experts = ExpertsConfig(num_experts=4, num_active=2, intermediate_size=8, has_biases=True)
    values = {"optimizer": WHOLE["optimizer"], "model": plain(replace(MODEL, experts=experts))}
    values |= {"microbatch_size": 1}
    run(tmp_path / "one", inputs, values)
    assert run(tmp_path / "two", inputs, values, stop_after=2, parallel=parallel).stopped
    run(tmp_path / "two", inputs, values)
    torch.testing.assert_close(weights(tmp_path / "two"), weights(tmp_path / "one"), rtol=0, atol=1e-9)


@pytest.mark.slow
@pytest.mark.parametrize(
    "parallel",
    [
        {"tp": 2, "sharding": "none"},
        {"tp": 4},
        {"pp": 2, "sharding": "gradients"},
        {"sharding": "parameters", "shard_group_size": 2},
    ],
    ids=str,
)
def test_custom_classes_on_four_ranks_match_plain_torch(parallel, tmp_path, inputs):
    for name, values in {"ideas": IDEAS, "whole": WHOLE}.items():
        divided = values | {"parallel": parallel, "microbatch_size": 1}
        assert succeeded(pool(4).each(train_with, str(tmp_path / name), inputs, divided, 2, 4))[0].stopped
        run(tmp_path / name, inputs, values)
        assert_is_plain_torch(tmp_path / name, inputs, values)


@pytest.mark.slow_except("ideas")
@pytest.mark.parametrize("case", ["ideas", "whole"])
def test_training_with_custom_classes_resumes_to_identical_checkpoint_and_metrics(case, tmp_path, inputs):
    values = IDEAS | (WHOLE if case == "whole" else {}) | {"dtype": "bfloat16"}
    straight = run(tmp_path / "straight", inputs, values)
    assert run(tmp_path / "parts", inputs, values, stop_after=1).stopped
    resumed = run(tmp_path / "parts", inputs, values)
    assert files(tmp_path / "parts", 4) == files(tmp_path / "straight", 4)
    last = [metrics(*each)[-1] for each in ((straight, tmp_path / "straight"), (resumed, tmp_path / "parts"))]
    assert last[0]["Progress/smooth_loss"] == last[1]["Progress/smooth_loss"] != last[1]["loss"]


class Recorder:
    def __init__(self):
        self.records = []

    def log(self, metrics, *, step):
        self.records.append(metrics)

    def close(self):
        pass


def test_custom_loss_and_callback_metrics_appear_in_log_report_and_trackers(tmp_path, inputs, caplog):
    task, tracked = task_for(str(tmp_path), inputs), Recorder()
    with caplog.at_level(logging.INFO):
        train(config_of(**IDEAS), task, tracked)
    last = tracked.records[-1]
    assert last["loss"] == pytest.approx(
        last["loss/cross_entropy"] + last["loss/ConfidencePenalty"], abs=1e-12
    )
    norm = torch.cat([value.flatten() for value in weights(tmp_path).values()]).norm()
    assert last["Progress/weight_norm"] == pytest.approx(float(norm), rel=1e-12)
    assert last["learning_rate"] == pytest.approx(1e-3 * 0.5**0.5)
    assert f"Progress/weight_norm {norm:.4g}" in caplog.text
    stored = torch.tensor(last["Progress/smooth_loss"], dtype=torch.float32).item()
    assert plots(tmp_path)["Progress/smooth_loss"]["training"][-1] == [4, stored]


@pytest.mark.slow
@pytest.mark.parametrize("layout", LAYOUTS)
def test_custom_metrics_are_the_same_in_every_parallel_layout(layout, tmp_path, inputs):
    values = IDEAS | {"model": WHOLE["model"]}
    one = metrics(run(tmp_path / "one", inputs, values), tmp_path / "one")[-1]
    two = metrics(run(tmp_path / "two", inputs, values, parallel=LAYOUTS[layout]), tmp_path / "two")[-1]
    keys = [key for key in one if "/" in key]
    assert len(keys) == 4
    assert [two[key] for key in keys] == pytest.approx([one[key] for key in keys], rel=1e-9)


def test_frozen_parameter_is_not_updated_by_custom_optimizer(tmp_path, inputs):
    rules = [{"names": "embed", "frozen": True}]
    run(tmp_path, inputs, {"optimizer": {"kind": "torch.optim.Rprop", "weight_decay": 0, "rules": rules}})
    early = tensor_files.open_folder(str(tmp_path / "progress/step-000002")).tensors()
    assert [name for name, value in weights(tmp_path).items() if value.equal(early[name])] == ["embed.weight"]


def test_torch_adamw_matches_built_in_adamw_under_mup(tmp_path, inputs):
    values = {"model": plain(replace(MODEL, mup_base_hidden_size=MODEL.hidden_size // 4))}
    optimizer = {"kind": "torch.optim.AdamW", "options": {"betas": [0.9, 0.95]}}
    run(tmp_path / "ours", inputs, values)
    run(tmp_path / "torch", inputs, values | {"optimizer": optimizer})
    torch.testing.assert_close(weights(tmp_path / "torch"), weights(tmp_path / "ours"), rtol=0, atol=1e-9)


@pytest.mark.parametrize("name", sorted(TORCH.keys() - {"Rprop"}))
def test_optimizer_probe_detects_whether_weight_decay_scales_with_learning_rate(name):
    entry = entry_of(OptimizerConfig(kind=f"torch.optim.{name}", **TORCH[name]))
    assert entry.scales_decay == (name in ("AdamW", "Adafactor", "ASGD", "Muon", "SGD"))


def bad_callback(fault):
    return {"callbacks": [{"kind": "custom_training.BadCallback", "fault": fault}]}


@pytest.mark.parametrize(
    ("fault", "message"),
    [
        ("field", "changes its own attributes"),
        ("tensor", "cannot be saved in a checkpoint"),
        ("text", "returned invalid metrics"),
    ],
)
def test_faulty_callback_is_refused_with_its_source_line_step_and_rank(fault, message, tmp_path, inputs):
    with pytest.raises(ConfigError, match=rf"{message}[\s\S]*custom_training.py line \d+, step 1 on rank 0"):
        run(tmp_path, inputs, bad_callback(fault))


def test_callback_state_that_differs_between_ranks_is_refused(tmp_path, inputs):
    for error in pool(2).each(train_with, str(tmp_path), inputs, bad_callback("rank"), 0, 2):
        assert "has a different state than on rank 0" in str(error)


def test_exception_in_callback_is_reported_with_source_line_step_and_rank(tmp_path, inputs):
    with pytest.raises(TokenmillError, match=r"raised KeyError\n.*training.py line \d+, step 1 on rank 0"):
        run(tmp_path, inputs, bad_callback("raises"))
