"""Tests of attention values and gradients: the fused kernel, the reference, and a loop over queries."""

import pytest
import torch
from torch import Tensor

from tokenmill.kernels.attention import (
    ScoreOptions,
    attention,
    attention_backward,
    attention_by_hand,
    attention_fused,
    attention_reference,
    attention_with_lse,
)
from tokenmill.kernels.attention_masks import causal_mask, document_spans

KERNELS = {"reference": attention_reference, "fused": attention_fused, "choice": attention}


def inputs(num_queries: int, num_keys: int, heads: tuple[int, int], dtype: torch.dtype) -> list[Tensor]:
    generator = torch.Generator().manual_seed(0)
    shapes = [(2, heads[0], num_queries, 8), (2, heads[1], num_keys, 8), (2, heads[1], num_keys, 8)]
    return [torch.randn(shape, generator=generator, dtype=torch.float64).to(dtype) for shape in shapes]


def slow(query: Tensor, key: Tensor, value: Tensor, mask: Tensor) -> Tensor:
    """One query at a time, straight from the formula."""
    group = query.shape[1] // key.shape[1]
    result = torch.empty_like(query)
    for batch in range(query.shape[0]):
        for head in range(query.shape[1]):
            for place in range(query.shape[2]):
                keys = key[batch, head // group][mask[batch, place]]
                values = value[batch, head // group][mask[batch, place]]
                weights = (keys @ query[batch, head, place] / 8**0.5).softmax(0)
                result[batch, head, place] = weights @ values
    return result


@pytest.mark.parametrize("kernel", KERNELS.values(), ids=KERNELS.keys())
@pytest.mark.parametrize("heads", [(4, 4), (4, 2), (4, 1)])
@pytest.mark.parametrize(("num_queries", "num_keys"), [(6, 6), (1, 6), (3, 6)])
def test_causal_attention_matches_a_loop_over_queries(
    kernel: object, heads: tuple[int, int], num_queries: int, num_keys: int
) -> None:
    assert callable(kernel)
    query, key, value = inputs(num_queries, num_keys, heads, torch.float64)
    rows = [
        [place <= num_keys - num_queries + row for place in range(num_keys)] for row in range(num_queries)
    ]
    mask = torch.tensor(rows).expand(2, -1, -1)
    torch.testing.assert_close(
        kernel(query, key, value), slow(query, key, value, mask), rtol=1e-12, atol=1e-12
    )


@pytest.mark.parametrize("kernel", KERNELS.values(), ids=KERNELS.keys())
def test_attention_with_a_boolean_mask_matches_a_loop_over_queries(kernel: object) -> None:
    assert callable(kernel)
    query, key, value = inputs(5, 7, (4, 2), torch.float64)
    mask = torch.rand(2, 1, 5, 7, generator=torch.Generator().manual_seed(1)) < 0.5
    mask[..., 0] = True
    want = slow(query, key, value, mask[:, 0])
    torch.testing.assert_close(kernel(query, key, value, mask), want, rtol=1e-12, atol=1e-12)


@pytest.mark.parametrize(
    ("dtype", "tolerance"), [(torch.float64, 1e-12), (torch.float32, 1e-5), (torch.bfloat16, 3e-2)]
)
def test_fused_attention_gradients_match_the_float64_reference(dtype: torch.dtype, tolerance: float) -> None:
    exact = [value.requires_grad_() for value in inputs(6, 6, (4, 2), torch.float64)]
    weights = torch.randn(2, 4, 6, 8, generator=torch.Generator().manual_seed(2), dtype=torch.float64)
    want = torch.autograd.grad((attention_reference(*exact) * weights).sum(), exact)
    short = [value.requires_grad_() for value in inputs(6, 6, (4, 2), dtype)]
    got = torch.autograd.grad((attention_fused(*short) * weights.to(dtype)).sum(), short)
    for mine, theirs in zip(got, want, strict=True):
        assert mine.dtype == dtype
        assert (mine.double() - theirs).norm() <= tolerance * theirs.norm()


def test_reference_attention_accumulates_bfloat16_inputs_in_float32() -> None:
    query, key, value = inputs(64, 64, (4, 4), torch.float64)
    short = attention_reference(*(part.bfloat16() for part in (query, key, value)))
    assert short.dtype == torch.bfloat16
    rounded = attention_reference(*(part.bfloat16().double() for part in (query, key, value)))
    torch.testing.assert_close(short.double(), rounded, rtol=2**-8, atol=1e-6)


def test_causal_mask_with_a_kv_cache_aligns_the_last_query_with_the_last_key() -> None:
    assert causal_mask(2, 4, torch.device("cpu")).tolist() == [[True] * 3 + [False], [True] * 4]


@pytest.mark.parametrize("heads", [(4, 4), (4, 2)])
@pytest.mark.parametrize("visible", ["all", "causal", "mask"])
def test_attention_with_log_sum_exp_and_its_backward_match_the_reference(
    heads: tuple[int, int], visible: str
) -> None:
    parts = [part.requires_grad_() for part in inputs(5, 7, heads, torch.float64)]
    mask = torch.rand(2, 1, 5, 7, generator=torch.Generator().manual_seed(1)) < 0.5
    mask[..., 0] = True
    chosen = mask if visible == "mask" else None
    full = {"all": torch.ones(5, 7, dtype=torch.bool), "causal": None, "mask": mask}[visible]
    query, key, value = parts
    want = attention_reference(query, key, value, full)
    grad_out = torch.randn(want.shape, generator=torch.Generator().manual_seed(2), dtype=torch.float64)
    gradients = torch.autograd.grad(want, parts, grad_out)
    with torch.no_grad():
        causal = visible == "causal"
        out, lse = attention_with_lse(query, key, value, causal=causal, mask=chosen)
        got = attention_backward(grad_out, query, key, value, (out, lse), causal=causal, mask=chosen)
    torch.testing.assert_close(out, want, rtol=1e-12, atol=1e-12)
    assert lse.shape == out.shape[:-1]
    for mine, theirs in zip(got, gradients, strict=True):
        torch.testing.assert_close(mine, theirs, rtol=1e-12, atol=1e-12)


def test_attention_over_key_chunks_merges_into_full_attention_and_gradients() -> None:
    query, key, value = inputs(6, 6, (4, 2), torch.float64)
    out, lse = attention_with_lse(query, key, value, causal=True)
    mask = causal_mask(6, 6, query.device)
    slices = [slice(0, 2), slice(2, 6)]
    parts = [attention_with_lse(query, key[..., s, :], value[..., s, :], mask=mask[:, s]) for s in slices]
    assert parts[1][1][..., :2].isneginf().all()  # the first queries see nothing of the second part
    assert parts[1][0][..., :2, :].eq(0).all()
    merged = torch.logaddexp(parts[0][1], parts[1][1])
    torch.testing.assert_close(merged, lse, rtol=1e-13, atol=1e-13)
    mixed = sum(part * (share - merged).exp()[..., None] for part, share in parts)
    torch.testing.assert_close(mixed, out, rtol=1e-13, atol=1e-13)
    grad_out = torch.randn(out.shape, generator=torch.Generator().manual_seed(2), dtype=torch.float64)
    whole = attention_backward(grad_out, query, key, value, (out, lse), causal=True)
    shares = [
        attention_backward(grad_out, query, key[..., s, :], value[..., s, :], (out, lse), mask=mask[:, s])
        for s in slices
    ]
    torch.testing.assert_close(shares[0][0] + shares[1][0], whole[0], rtol=1e-12, atol=1e-12)
    for place in (1, 2):
        joined = torch.cat([share[place] for share in shares], dim=-2)
        torch.testing.assert_close(joined, whole[place], rtol=1e-12, atol=1e-12)


@pytest.mark.parametrize("causal", [True, False])
def test_document_mask_prevents_attention_across_documents(causal: bool) -> None:
    documents = torch.tensor([[5, 5, 2, 2, 2, 7], [1, 1, 1, 1, 1, 1]])
    seen = documents[:, :, None] == documents[:, None, :]
    if causal:
        seen = seen & causal_mask(6, 6, documents.device)
    spans = document_spans(documents, causal=causal)
    assert torch.equal(spans.mask(6)[:, 0], seen)
    assert spans.first.dtype == spans.end.dtype == torch.int32
    query, key, value = inputs(6, 6, (4, 2), torch.float64)
    want = slow(query, key, value, seen)
    torch.testing.assert_close(attention(query, key, value, spans), want, rtol=1e-12, atol=1e-12)
    out, lse = attention_with_lse(query, key, value, mask=spans)
    torch.testing.assert_close(out, want, rtol=1e-12, atol=1e-12)
    got = attention_backward(query, query, key, value, (out, lse), mask=spans)
    same = attention_backward(query, query, key, value, (out, lse), mask=spans.mask(6))
    assert all(torch.equal(one, other) for one, other in zip(got, same, strict=True))


def test_spans_without_causality_end_with_their_document() -> None:
    spans = document_spans(torch.tensor([[0, 0, 1, 1, 1, 2]]), causal=False)
    assert spans.end.tolist() == [[2, 2, 5, 5, 5, 6]]


@pytest.mark.parametrize("heads", [(4, 4), (4, 2)])
def test_attention_with_manual_backward_matches_the_reference(heads: tuple[int, int]) -> None:
    tensors = [tensor.requires_grad_() for tensor in inputs(6, 6, heads, torch.float64)]
    factor = torch.randn(2, heads[0], 6, 8, generator=torch.Generator().manual_seed(1), dtype=torch.float64)
    found = []
    for kernel in (attention_reference, attention_by_hand):
        mixed = kernel(*tensors)
        found.append([mixed, *torch.autograd.grad((mixed * factor).sum(), tensors)])
    for want, got in zip(*found, strict=True):
        assert want.abs().max() > 0.1
        torch.testing.assert_close(got, want, rtol=1e-12, atol=1e-12)


def test_manual_attention_is_used_only_for_short_float32_inputs_at_medium_precision(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def refused(*_: Tensor) -> Tensor:
        raise AssertionError

    monkeypatch.setattr("tokenmill.kernels.attention.attention_by_hand", refused)
    attention(*inputs(6, 6, (1, 1), torch.float32))
    monkeypatch.setattr("torch.get_float32_matmul_precision", lambda: "medium")
    attention(*inputs(1025, 1025, (1, 1), torch.float32))
    attention(*inputs(1, 6, (1, 1), torch.float32))
    attention(*inputs(6, 6, (1, 1), torch.float64))
    with pytest.raises(AssertionError):
        attention(*inputs(6, 6, (1, 1), torch.float32))


@pytest.mark.parametrize("soft_cap", [0.0, 0.7])
@pytest.mark.parametrize("has_sinks", [True, False])
def test_attention_with_soft_cap_and_sinks_matches_the_reference(soft_cap: float, has_sinks: bool) -> None:
    tensors = [tensor.requires_grad_() for tensor in inputs(6, 6, (4, 2), torch.float64)]
    sinks = torch.tensor([0.5, -1.0, 2.0, 0.0], dtype=torch.float64, requires_grad=True)
    options = ScoreOptions(soft_cap, sinks if has_sinks else None)
    leaves = [*tensors, sinks] if has_sinks else tensors
    documents = document_spans(torch.tensor([[0, 0, 1, 1, 1, 1]] * 2))
    for mask in (None, documents, documents.mask(6)):
        written_out = mask if mask is None else documents.mask(6)
        want = attention_reference(*tensors, written_out, options)
        got = attention(*tensors, mask, options)
        found = [
            [mixed, *torch.autograd.grad((mixed * torch.arange(8)).sum(), leaves)] for mixed in (want, got)
        ]
        for wanted, gotten in zip(*found, strict=True):
            assert wanted.abs().max() > 0.01
            torch.testing.assert_close(gotten, wanted, rtol=1e-12, atol=1e-12)


def test_attention_sink_acts_as_an_extra_key_with_zero_value() -> None:
    query, key, value = inputs(6, 6, (2, 2), torch.float64)
    sinks = torch.tensor([0.3, -2.0], dtype=torch.float64)
    scores = (query @ key.transpose(-1, -2) / 8**0.5).masked_fill(
        ~causal_mask(6, 6, query.device), -torch.inf
    )
    weights = scores.exp() / (scores.exp().sum(-1, keepdim=True) + sinks.exp()[:, None, None])
    got = attention(query, key, value, options=ScoreOptions(sinks=sinks))
    torch.testing.assert_close(got, weights @ value, rtol=1e-12, atol=1e-12)
