"""oneDNN's matmuls give torch's results, and are chosen only where they are faster."""

import os
import subprocess
import sys
from unittest import mock

import pytest
import torch
from tools.lib.alignment_jobs import metrics_of, run_job

from tokenmill.alignment import onednn, session
from tokenmill.kernels.checking.fast_paths import turned_off
from tokenmill.models.presets import preset
from tokenmill.parallel.linear import OwnMatmuls, linear

pytestmark = pytest.mark.skipif(not torch.backends.mkldnn.is_available(), reason="torch lacks oneDNN")


def compute_all(matmuls, num_rows):
    generator = torch.Generator().manual_seed(0)

    def draw(*shape):
        """Return small integers, whose sums are exact in any order."""
        return torch.randint(-8, 8, shape, generator=generator).float()

    rows = draw(num_rows, 80)[:, :40]  # not contiguous
    weights = [draw(24, 40), draw(7, 40)]
    grads = [draw(num_rows, 24), draw(1, 1).expand(num_rows, 7)]
    overwritten = torch.full((24, 40), torch.nan)
    accumulated = draw(24, 40)
    assert matmuls.weight_gradient(grads[0], rows, (overwritten, False)) is None
    assert matmuls.weight_gradient(grads[0], rows, (accumulated, True)) is None
    leaves = [rows.clone().requires_grad_(), weights[0].clone().requires_grad_()]
    return [
        *matmuls.outputs(rows, weights),
        matmuls.input_gradient(grads, weights),
        matmuls.weight_gradient(grads[1], rows, None),
        overwritten,
        accumulated,
        *torch.autograd.grad(linear(*leaves, matmuls), leaves, grads[0]),
    ]


@pytest.mark.parametrize("num_rows", [0, 1, 33])
def test_outputs_and_gradients_equal_those_of_torch(num_rows):
    expected = compute_all(OwnMatmuls(), num_rows)
    torch.testing.assert_close(compute_all(onednn.OneDnnMatmuls(), num_rows), expected, rtol=0, atol=0)


def test_onednn_is_not_called_while_its_fast_path_is_off(monkeypatch):
    monkeypatch.setattr(onednn, "_multiply_transposed", None)
    with turned_off(["cpu_kernels"]):
        torch.testing.assert_close(compute_all(onednn.OneDnnMatmuls(), 5), compute_all(OwnMatmuls(), 5))


@pytest.mark.skipif(not hasattr(torch.ops.mkldnn, "_linear_pointwise"), reason="torch lacks the operator")
@pytest.mark.parametrize(
    ("options", "has_onednn_layers"),
    # LoRA replaces every linear layer of a block by a frozen one, which keeps MKL even without an adapter.
    [({}, True), ({"lora": {"rank": 2, "layers": ["query", "value"]}}, False)],
    ids=["full", "lora"],
)
def test_sft_has_the_same_losses_with_and_without_onednn(
    options, has_onednn_layers, small, tmp_path, monkeypatch
):
    num_steps = 3
    config = {"num_steps": num_steps, "batch_size": 4, "learning_rate": 0.01, "heldout_examples": 0}
    config |= {"check_general_ability": False, "check_first_step": False, **options}
    monkeypatch.setattr(onednn, "_CACHE_LIMITS", {})  # they would stay in the environment of later tests

    def train(*, uses_onednn):
        monkeypatch.setattr(session, "suits_onednn", lambda *_: uses_onednn)
        operator = torch.ops.mkldnn._linear_pointwise
        with mock.patch.object(torch.ops.mkldnn, "_linear_pointwise", wraps=operator) as spy:
            outputs = run_job("sft", config, tmp_path / str(uses_onednn), **small["conversations"])
        assert spy.called == (uses_onednn and has_onednn_layers)
        return [(record["loss"], record["gradient_norm"]) for record in metrics_of(outputs)]

    expected = train(uses_onednn=False)
    assert len(expected) == num_steps
    # The libraries differ in the order of their sums. Two orders of n terms differ by at most n * eps times
    # the sum of the terms' sizes. We allow that for the model's widest layer, once for each step.
    rtol = num_steps * preset("test", 320).intermediate_size * torch.finfo(torch.float32).eps
    actual = train(uses_onednn=True)
    torch.testing.assert_close(actual, expected, rtol=rtol, atol=0)


@pytest.mark.slow
def test_onednn_forgets_old_shapes_so_that_its_memory_stays_small():
    script = """
import torch
from tokenmill.alignment import onednn
onednn.use_onednn([])
for num_rows in [*range(2, 102), 2]:
    print("next shape", flush=True)
    onednn.OneDnnMatmuls().outputs(torch.ones(num_rows, 8), [torch.ones(8, 8)])
"""
    variables = os.environ | {"ONEDNN_VERBOSE": "profile_create"}
    output = subprocess.check_output([sys.executable, "-c", script], env=variables, text=True)
    assert "create:cache_miss" in output.rpartition("next shape")[2]


@pytest.mark.parametrize(
    ("processor", "capability", "hidden_size", "dtype", "expected"),
    [
        ("AMD EPYC 9555", "AVX512", 576, torch.float32, True),
        ("AMD EPYC 7763", "AVX2", 576, torch.float32, False),
        ("Intel(R) Xeon(R) Gold 6338", "AVX512", 576, torch.float32, False),
        ("AMD EPYC 9555", "AVX512", 64, torch.float32, False),
        ("AMD EPYC 9555", "AVX512", 576, torch.bfloat16, False),
    ],
)
def test_onednn_is_chosen_for_wide_float32_models_on_amd_with_avx512(
    monkeypatch, processor, capability, hidden_size, dtype, expected
):
    monkeypatch.setattr(onednn.system, "read_processor_name", lambda: processor)
    monkeypatch.setattr(torch.backends.cpu, "get_cpu_capability", lambda: capability)
    assert onednn.suits_onednn(hidden_size, torch.device("cpu"), dtype) == expected
