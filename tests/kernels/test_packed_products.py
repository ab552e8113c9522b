"""Tests that matmuls with quantized weights match matmuls with the dequantized weights."""

import itertools
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch
from rounding import rounding_limit
from torch.nn import functional

from tokenmill.inference.quantization.quantised import QuantisedLinear
from tokenmill.kernels import packed_products
from tokenmill.kernels.cpu import panel_products
from tokenmill.kernels.packed_products import KINDS, NF4, PackedWeight, pack, product, unpacked
from tokenmill.kernels.sizes import BLOCK


def steps(packed: PackedWeight) -> torch.Tensor:
    """Largest distance between neighbours among the values that each block can have."""
    widest = max(after - before for before, after in itertools.pairwise(NF4))
    return packed.scales * (widest if packed.kind == "nf4" else 1.0)


@pytest.mark.parametrize("kind", KINDS)
def test_weight_quantization_error_is_at_most_half_a_step(kind: str) -> None:
    weight = torch.randn(5, 100, generator=torch.Generator().manual_seed(0))
    weight[1] = 0
    packed = pack(weight, kind)
    error = functional.pad((unpacked(packed) - weight).abs(), (0, 28)).view(5, 2, BLOCK).amax(-1)
    assert (error <= steps(packed) / 2 + 1e-6).all()
    assert (unpacked(packed)[1] == 0).all()
    assert torch.equal(unpacked(packed, 2, 4), unpacked(packed)[2:4])


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize(("num_inputs", "width"), [(1, 128), (1, 100), (7, 100), (40, 100)])
def test_quantized_matmul_matches_the_matmul_with_dequantized_weights(
    kind: str, num_inputs: int, width: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    generator = torch.Generator().manual_seed(1)
    weight, inputs = (
        torch.randn(33, width, generator=generator),
        torch.randn(num_inputs, width, generator=generator),
    )
    packed = pack(weight, kind)
    wanted = inputs @ unpacked(packed).t()
    limit = rounding_limit(width, wanted.abs().max())
    torch.testing.assert_close(product(inputs, packed), wanted, rtol=0, atol=limit)
    monkeypatch.setattr(panel_products, "_THREAD_PRODUCTS", 500)
    monkeypatch.setattr(panel_products, "_MAX_INPUTS", 16)
    monkeypatch.setattr(packed_products, "_PART_VALUES", 1000)
    monkeypatch.setattr(torch, "get_num_threads", lambda: 3)
    torch.testing.assert_close(product(inputs, packed), wanted, rtol=0, atol=limit)
    layer = QuantisedLinear(weight, None, kind)
    torch.testing.assert_close(layer(inputs), wanted, rtol=0, atol=limit)
    found = product(inputs.bfloat16()[None], pack(weight, kind))
    torch.testing.assert_close(found[0].float(), wanted, rtol=0, atol=0.3)


def test_quantized_linear_layer_is_thread_safe() -> None:
    layer, inputs = QuantisedLinear(torch.randn(900, 256), None, "int8"), torch.randn(16, 1, 256)
    want = [layer(row) for row in inputs]
    with ThreadPoolExecutor(4) as threads:
        for _ in range(20):
            got = threads.map(layer, inputs)
            assert all(torch.equal(one, other) for one, other in zip(got, want, strict=True))
