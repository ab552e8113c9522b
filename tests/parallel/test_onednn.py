"""oneDNN's matmuls give torch's results, and are chosen only where they are faster."""

import os
import subprocess
import sys
from unittest import mock

import pytest
import torch

from tokenmill.kernels.checking.fast_paths import turned_off
from tokenmill.parallel import onednn
from tokenmill.parallel.linear import OwnMatmuls, linear
from tokenmill.parallel.parts import DimSlice
from tokenmill.parallel.tensor_parallel import ColumnLinear, columns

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


@pytest.mark.parametrize("num_rows", [1, 33])
def test_outputs_and_gradients_equal_those_of_torch(num_rows):
    expected = compute_all(OwnMatmuls(), num_rows)
    torch.testing.assert_close(compute_all(onednn.OneDnnMatmuls(), num_rows), expected, rtol=0, atol=0)


@pytest.mark.parametrize(
    ("num_rows", "mode", "is_used"),
    [
        (64, torch.enable_grad, True),
        (64, torch.inference_mode, True),
        (0, torch.enable_grad, False),
        (1, torch.inference_mode, False),
        (63, torch.inference_mode, False),
        (64, lambda: turned_off(["cpu_kernels"]), False),
        (64, lambda: torch.autocast("cpu"), False),
    ],
    ids=["training", "scoring", "no rows", "one token", "decoding", "fast path off", "autocast"],
)
def test_layers_call_onednn_only_for_many_rows_in_float32(num_rows, mode, is_used):
    layer = ColumnLinear(8, DimSlice(size=4, start=0, end=4))
    torch.nn.init.ones_(layer.weight)
    layer.matmuls = onednn.OneDnnMatmuls()
    with mock.patch.object(onednn, "_multiply_transposed", wraps=onednn._multiply_transposed) as spy, mode():
        inputs = torch.ones(1, num_rows, 8)
        outputs = [layer(inputs), *(columns(inputs, [layer]) if num_rows else ())]
    assert spy.call_count == (2 if is_used else 0)
    assert all((output == 8).all() for output in outputs)


@pytest.mark.slow
def test_onednn_forgets_old_shapes_so_that_its_memory_stays_small():
    script = """
import torch
from tokenmill.parallel import onednn
onednn.is_onednn_faster = lambda: True
onednn.choose_matmuls(torch.nn.Identity(), 256, torch.device("cpu"), torch.float32)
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
        ("AMD EPYC 9555", "AVX512", 128, torch.float32, True),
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


@pytest.mark.parametrize(("hidden_size", "min_rows"), [(128, 256), (256, 64), (4096, 64)])
def test_narrow_models_need_more_rows_for_onednn(monkeypatch, hidden_size, min_rows):
    monkeypatch.setattr(onednn, "is_onednn_faster", lambda: True)
    monkeypatch.setattr(onednn, "_CACHE_LIMITS", {})
    layer = ColumnLinear(8, DimSlice(size=4, start=0, end=4))
    onednn.choose_matmuls(layer, hidden_size, torch.device("cpu"), torch.float32)
    assert layer.find_matmuls(torch.ones(min_rows, 8)) is layer.matmuls
    assert layer.find_matmuls(torch.ones(min_rows - 1, 8)) is None
