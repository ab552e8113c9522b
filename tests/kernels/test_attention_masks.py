"""Tests that every mask representation, and the tiled fallback, match attention with a boolean mask."""

import pytest
import torch

from tokenmill.kernels import attention_tiled, jit
from tokenmill.kernels.attention import ScoreOptions, attention, attention_reference, attention_with_lse
from tokenmill.kernels.attention_masks import SlidingWindow, packed_sequences

CPU = torch.device("cpu")


def bools(query_lengths, key_lengths, window=99):
    blocks = [
        torch.tensor(
            [[0 <= keys - queries + row - key < window for key in range(keys)] for row in range(queries)]
        )
        .reshape(queries, keys)
        .bool()
        for queries, keys in zip(query_lengths, key_lengths, strict=True)
    ]
    return torch.block_diag(*blocks)


MASKS = {
    "causal": (None, bools([7], [11])),
    "window": (SlidingWindow(3), bools([7], [11], 3)),
    "wide window": (SlidingWindow(11), bools([7], [11])),
    "packed": (packed_sequences([1, 0, 6], [3, 1, 7], device=CPU), bools([1, 0, 6], [3, 1, 7])),
    "packed, window": (packed_sequences([2, 5], [5, 6], window=2, device=CPU), bools([2, 5], [5, 6], 2)),
    "bools": (bools([3, 4], [4, 7]),) * 2,
}


@pytest.fixture
def inputs(monkeypatch):
    monkeypatch.setattr(attention_tiled, "MAX_SCORES", 3 * 4 * 11)  # tiles of three queries
    generator = torch.Generator().manual_seed(0)
    shapes = (1, 4, 7, 8), (1, 2, 11, 8), (1, 2, 11, 8)
    return [
        torch.randn(shape, generator=generator, dtype=torch.float64, requires_grad=True) for shape in shapes
    ]


def with_gradients(out, inputs):
    return out, *torch.autograd.grad(out, inputs, out.detach())


@pytest.mark.parametrize("name", MASKS)
@pytest.mark.parametrize("options", [None, ScoreOptions(2.0, torch.ones(4, dtype=torch.float64))])
def test_attention_values_and_gradients_match_the_reference_for_every_mask_form(inputs, name, options):
    mask, seen = MASKS[name]
    expected = with_gradients(attention_reference(*inputs, seen, options), inputs)
    torch.testing.assert_close(with_gradients(attention(*inputs, mask, options), inputs), expected)


@pytest.mark.parametrize("name", MASKS)
def test_cpu_and_tiled_attention_return_the_correct_log_sum_exp(inputs, name):
    mask, seen = MASKS[name]
    with torch.no_grad():
        scores = inputs[0] @ inputs[1].repeat_interleave(2, dim=1).mT / 8**0.5
        expected = attention_reference(*inputs, seen), scores.masked_fill(~seen, -torch.inf).logsumexp(-1)
        torch.testing.assert_close(attention_with_lse(*inputs, causal=mask is None, mask=mask), expected)
        tiled = attention_tiled.tiled_forward(inputs, mask, causal=mask is None, soft_cap=0.0)
    torch.testing.assert_close(tiled, expected)


@pytest.mark.parametrize(
    ("capability", "compiler", "reason"), [((7, 5), "gcc", "capability 7.5"), ((9, 0), None, "no C compiler")]
)
def test_triton_is_disabled_with_a_reason_for_an_old_gpu_or_missing_compiler(
    monkeypatch, caplog, capability, compiler, reason
):
    triton = pytest.importorskip("triton")
    monkeypatch.setattr(jit, "triton", triton)
    monkeypatch.delenv("CC", raising=False)
    monkeypatch.setattr(torch.cuda, "get_device_capability", lambda: capability)
    monkeypatch.setattr("shutil.which", lambda _: compiler)
    monkeypatch.setattr(jit.logging.getLogger("tokenmill.kernels"), "handlers", [caplog.handler])
    assert reason in jit.triton_obstacle.__wrapped__()
    assert "falling back from Triton kernels" in caplog.text
