"""Muon against torch's, and within a run; every layout is in test_parity.py."""

from dataclasses import replace

import pytest
import torch
from training_programs import MODEL, changed, one_world
from training_runs import files, one

from tokenmill.errors import ConfigError
from tokenmill.models.checkpoint import tensor_files
from tokenmill.models.layer_configs import ExpertsConfig
from tokenmill.parallel import whole_matrices
from tokenmill.training.optimization.muon import orthogonalise
from tokenmill.training.optimization.mup import optimizer_for
from tokenmill.training.optimization.optimizer_config import OptimizerConfig
from tokenmill.training.optimization.update import build_optimizer
from tokenmill.training.parallel_config import ParallelConfig
from tokenmill.training.parallel_model import ParallelModel

MUON = OptimizerConfig(kind="muon")
EXPERTS = replace(
    MODEL, experts=ExpertsConfig(num_experts=4, num_active=2, intermediate_size=8, has_biases=True)
)


def stepped(sizes, config):
    """First weights, gradients of three steps, and the optimizer after them."""
    model = ParallelModel(sizes, one_world(), ParallelConfig(), microbatch_size=1, seq_len=4)
    optimizer = build_optimizer(model.buckets, config, model.layout.everyone)
    weights = {name: rows.values for name, rows in model.buckets[0].rows.items()}
    first, draw = {name: value.clone() for name, value in weights.items()}, torch.Generator().manual_seed(0)
    steps = [
        {name: torch.randn(each.shape, generator=draw) for name, each in first.items()} for _ in range(3)
    ]
    for gradients in steps:
        optimizer.step({name: value.clone() for name, value in gradients.items()}, learning_rate=0.02)
    return first, steps, weights, optimizer


@pytest.mark.parametrize("scaling", ["match_rms_adamw", "original"])
def test_muon_matches_torch_muon_within_bfloat16_rounding(scaling):
    first, steps, weights, _ = stepped(MODEL, replace(MUON, muon_scaling=scaling))
    for name in ("layers.0.mlp.up.weight", "layers.0.mlp.down.weight", "layers.1.attention.key.weight"):
        theirs = torch.nn.Parameter(first[name].clone())
        peer = torch.optim.Muon([theirs], lr=0.02, adjust_lr_fn=scaling)
        for gradients in steps:
            theirs.grad = gradients[name].clone()
            peer.step()
        assert (weights[name] - theirs).norm() < 0.02 * (theirs - first[name]).norm(), name


def test_muon_orthogonalization_changes_only_the_singular_values():
    stack = torch.randn(3, 9, 5, dtype=torch.float64, generator=torch.Generator().manual_seed(0))
    left, values, right = torch.linalg.svd(stack, full_matrices=False)
    values = values / values.norm(dim=1, keepdim=True)
    for _ in range(5):
        values = 3.4445 * values - 4.7750 * values**3 + 2.0315 * values**5
    torch.testing.assert_close(orthogonalise(stack), left * values[:, None] @ right, rtol=0, atol=1e-12)
    assert not orthogonalise(torch.zeros(4, 4)).any()


def test_muon_applies_only_to_hidden_matrices_and_is_independent_of_chunking(monkeypatch):
    *_, weights, optimizer = stepped(EXPERTS, MUON)
    kinds = {name.removeprefix("layers.0."): set(state) for name, state in optimizer.state().items()}
    assert kinds["mlp.gate"] == kinds["attention.query.weight"] == {"momentum"}
    for name in ("embed.weight", "mlp.router.weight", "mlp.gate_bias", "mlp_norm.weight"):
        assert kinds[name] == {"mean", "square"}
    monkeypatch.setattr(whole_matrices, "MAX_ROUND_VALUES", 600)  # two experts
    torch.testing.assert_close(stepped(EXPERTS, MUON)[2], weights)


def test_mup_learning_rate_factor_for_muon_depends_on_its_scaling_mode():
    wide = replace(MODEL, mup_base_hidden_size=8)
    assert optimizer_for(MUON, wide).rules[1].learning_rate_factor == 0.5
    assert optimizer_for(replace(MUON, muon_scaling="original"), wide).rules[1].learning_rate_factor == 1


@pytest.mark.not_quick
def test_muon_training_resumes_bitwise_and_its_state_is_refused_by_adamw(tmp_path, inputs):
    config = changed(optimizer=MUON, dtype="bfloat16", num_steps=4)
    one(tmp_path / "whole", inputs, config)
    assert one(tmp_path / "parts", inputs, config, stop_after=1).stopped
    one(tmp_path / "parts", inputs, config)
    assert files(tmp_path / "parts", 4) == files(tmp_path / "whole", 4)
    saved = tensor_files.open_folder(str(tmp_path / "whole/progress/step-000004"))
    assert "optimizer.master.layers.0.mlp.up.weight" in saved.names
    start = inputs | {"checkpoint": list(saved.files.values())}
    with pytest.raises(ConfigError, match=r"state of another optimizer[\s\S]*optimizer.kind=muon"):
        one(tmp_path / "other", start, changed(start="state", dtype="bfloat16"))
