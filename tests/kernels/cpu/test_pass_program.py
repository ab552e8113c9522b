"""Programs of Numba kernels against torch."""

import numpy as np
import pytest
import torch
from rounding import rounding_limit
from torch.nn import functional
from x86_emulation import emulate

from tokenmill.kernels.cpu import machine_code, paged_attention
from tokenmill.kernels.cpu.pass_program import AttentionOptions, Program
from tokenmill.kernels.packed_products import KINDS, pack, unpacked
from tokenmill.parallel.devices import threads


def rounded(inputs, limit):
    """Reference of the rounding in ``product_code``: blocks of 32 integers with a scale."""
    num_tokens, width = inputs.shape
    blocks = torch.nn.functional.pad(inputs, (0, -width % 32)).view(num_tokens, -1, 32)
    top = blocks.abs().amax(2, keepdim=True)
    integers = (blocks.double() * (torch.tensor(limit) / top)).round().nan_to_num()
    return (integers * top / limit).flatten(1)[:, :width]


@pytest.mark.parametrize("kind", ["float32", "bfloat16", *KINDS])
@pytest.mark.parametrize(("num_rows", "width"), [(1, 3), (12, 64), (31, 100), (200, 1600), (13, 771)])
def test_cpu_program_matmul_is_bitwise_independent_of_token_and_thread_count(kind, num_rows, width):
    torch.manual_seed(0)
    inputs, weight, bias = torch.randn(9, width), torch.randn(num_rows, width), torch.randn(num_rows)
    kept = pack(weight, kind) if kind in KINDS else weight.to(getattr(torch, kind))
    inputs[3] = 0
    seen = inputs
    if kind.startswith("int"):
        seen = rounded(inputs, 127.0 if kind == "int4" else 32767.0)
        assert (seen - inputs).norm() < 0.006 * inputs.norm()
    elif kind == "bfloat16" and machine_code.host().has("avx512bf16") and not width % 32:
        seen = inputs.bfloat16()
    wanted = seen.double() @ (unpacked(kept) if kind in KINDS else kept).double().t() + bias
    program, outputs = Program(), torch.empty(9, num_rows)
    program.multiply(inputs, kept, outputs, bias)
    program.run(9)
    whole = outputs.clone()
    torch.testing.assert_close(whole.double(), wanted, rtol=0, atol=rounding_limit(width, wanted.abs().max()))
    for num_tokens, num_threads in ((1, 1), (1, 3), (2, 2), (3, 1), (5, 3)):
        outputs.zero_()
        with threads(num_threads):
            program.run(num_tokens)
        assert torch.equal(outputs[:num_tokens], whole[:num_tokens])
        assert not outputs[num_tokens:].any()


def test_multithreaded_cpu_program_finishes_each_step_before_the_next():
    shift = torch.eye(256).roll(1, 0)
    program, one, two = Program(), torch.arange(512.0).view(2, 256), torch.empty(2, 256)
    wanted = one.roll(20 * 50, 1)
    for _ in range(25):
        program.multiply(one, shift, two)
        program.multiply(two, shift, one)
    with threads(3):
        for _ in range(20):
            program.run(2)
    assert torch.equal(one, wanted)


@pytest.mark.not_quick
@pytest.mark.parametrize(("num_heads", "width"), [(6, 72), (4, 64), (6, 64), (14, 128)])
def test_cpu_program_attention_matches_the_reference_loops(num_heads, width):
    torch.manual_seed(0)
    heads, memory = [torch.randn(1, n, width) for n in (num_heads, 2, 2)], torch.randn(2, 50, 2, width)
    turns, slots, last = torch.rand(1, 2, width // 2).numpy(), torch.randperm(50)[:43].numpy(), np.array([42])
    copies, kept = tuple(each.numpy().copy() for each in heads), tuple(memory.numpy().copy())
    wanted, found, program = torch.empty(1, num_heads, width), torch.empty(1, num_heads * width), Program()
    paged_attention.keep(copies, (turns[:, 0], turns[:, 1]), np.array([0]), slots[last], kept)
    paged_attention.attend(copies[0], kept, slots[None], last, 1, np.empty(43, np.float32), wanted.numpy())
    program.attend([each.flatten(1) for each in heads], memory, found)
    program.run(1, [slots], turns)
    torch.testing.assert_close(found, wanted.flatten(1))


@pytest.mark.not_quick
@pytest.mark.parametrize(("num_heads", "width"), [(6, 72), (4, 64), (14, 128), (2, 6)])
def test_bfloat16_kv_cache_rounds_only_keys_and_values_in_cpu_attention(num_heads, width):
    torch.manual_seed(0)
    heads, memory = (
        [torch.randn(1, n * width) for n in (num_heads, 2, 2)],
        torch.randn(2, 50, 2, width).bfloat16(),
    )
    turns = torch.tensor([[[1.0], [0.0]]]).repeat(1, 1, width // 2).numpy()
    found = []
    for kept, new in ((memory.float(), [each.bfloat16().float() for each in heads[1:]]), (memory, heads[1:])):
        program, outputs = Program(), torch.empty(1, num_heads * width)
        program.attend([heads[0].clone(), *new], kept, outputs)
        program.run(1, [np.arange(43)], turns)
        found.append(outputs)
    assert torch.equal(*found)


@pytest.mark.not_quick
@pytest.mark.parametrize(("processor", "window"), [("x86-64", 0), ("znver4", 300)])
@pytest.mark.parametrize("shift", [-900.0, 0.0, 900.0])
def test_segmented_cpu_attention_handles_shifted_scores_and_ignores_unused_slots(
    shift, processor, window, monkeypatch
):
    emulate(monkeypatch, processor)
    torch.manual_seed(0)
    # small integers, and a factor that undoes 1 / √D, make the scores exact
    queries, memory = (
        torch.randint(-1, 2, (3, 7, 100)).float(),
        torch.randint(-1, 2, (2, 900, 1, 100)).float(),
    )
    queries[..., 0], memory[0, ..., 0] = shift, 1
    slots = torch.randperm(900).numpy()
    seen = [slots[:769], slots[800:803], slots[:1]]
    memory[:, slots[769:]] = torch.nan
    program, found = Program(), torch.empty(3, 7, 100)
    program.attend(
        [queries.flatten(1)], memory, found.flatten(1), AttentionOptions(factor=10.0, window=window)
    )
    program.run(3, seen, torch.tensor([[[1.0], [0.0]]]).repeat(3, 1, 50).numpy())
    for query, own, mixed in zip(queries, seen, found, strict=True):
        keys, values = memory[:, own[-window:], 0]
        torch.testing.assert_close(mixed, (query @ keys.T).softmax(1) @ values, equal_nan=True)


@pytest.mark.parametrize(
    ("name", "reference"),
    [
        ("silu", functional.silu),
        ("gelu", functional.gelu),
        ("gelu_tanh", lambda x: functional.gelu(x, approximate="tanh")),
        ("sigmoid", torch.sigmoid),
        ("soft_cap", lambda x: 50 * (x / 50).tanh()),
    ],
)
def test_cpu_program_elementwise_functions_match_torch(name, reference):
    sizes = torch.cat([torch.tensor([0, torch.nan]), torch.logspace(-6, 6, 997)])
    inputs, outputs, program = torch.stack([sizes, -sizes]), torch.empty(2, 999), Program()
    program.apply(name, inputs, outputs, factor=50.0)
    program.run(2)
    torch.testing.assert_close(
        outputs, reference(inputs.double()).float(), rtol=5e-7, atol=5e-7, equal_nan=True
    )


def test_nan_with_a_full_mantissa_stays_nan_in_a_bfloat16_kv_cache():
    nans = torch.full((1, 6), 0x7FFFFFFF, dtype=torch.int32).view(torch.float32)
    program, outputs = Program(), torch.empty(1, 6)
    program.attend([torch.ones(1, 6), torch.ones(1, 6), nans], torch.zeros(2, 1, 1, 6).bfloat16(), outputs)
    program.run(1, [np.arange(1)], np.ones((1, 2, 3), np.float32))
    assert outputs.isnan().all()


def test_cpu_program_cache_stays_bounded_over_many_different_token_counts():
    program, rows = Program(), torch.zeros(100, 1)
    program.apply("scale", torch.ones(100, 1), rows, added=rows)
    for num_tokens in [*range(1, 101)] * 2:
        program.run(num_tokens)
    assert rows.flatten().tolist() == [*range(200, 0, -2)]
    assert len(program._parts) < 50
