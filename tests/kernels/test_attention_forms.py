"""On ROCm, a form of attention that fails its check takes another kernel, and all other forms keep theirs."""

import importlib

import pytest
import torch

from tests.support.rocm_attention import OnGpu, RocmOperators
from tokenmill.inference.generation.paged_cache import PagedSpan, PageMemory
from tokenmill.inference.gpu.attention import GpuPass, PassIndices
from tokenmill.kernels.attention import (
    ScoreOptions,
    attention,
    attention_backward,
    attention_reference,
    attention_with_lse,
)
from tokenmill.kernels.attention_cuda import can_compile_attention
from tokenmill.kernels.attention_masks import SlidingWindow, as_spans, packed_sequences
from tokenmill.kernels.checking.fast_paths import job_scope
from tokenmill.kernels.libraries import flash_versions
from tokenmill.kernels.libraries.attention_forms import FLASH_FORMS, AttentionForm, find_form
from tokenmill.kernels.libraries.checks import measure_deviation, passes

CPU = torch.device("cpu")
WINDOW = 12


@pytest.fixture
def rocm(monkeypatch):
    return RocmOperators(monkeypatch)


def random_inputs(num_queries, num_keys):
    random = torch.Generator().manual_seed(0)
    sizes = (4, num_queries), (2, num_keys), (2, num_keys)
    return [torch.randn(1, *size, 8, generator=random).as_subclass(OnGpu) for size in sizes]


def assert_close(actual, expected):
    for found, reference in zip(actual, expected, strict=True):
        torch.testing.assert_close(found.as_subclass(torch.Tensor), reference, atol=1e-4, rtol=1e-4)


def call_and_compare(form):
    """Call attention as a job would in this form, and compare the result with the reference."""
    query_lengths = {"equal": [20, 30], "fewer": [7, 30], "more": [40, 30]}[form.queries]
    mask = SlidingWindow(WINDOW) if form.has_window else None
    if form.is_packed:
        mask = packed_sequences(query_lengths, [20, 30], window=WINDOW if form.has_window else 0, device=CPU)
    inputs = random_inputs(sum(query_lengths), 50)
    leaves = [tensor.as_subclass(torch.Tensor).clone().requires_grad_() for tensor in inputs]
    full_mask = None if form.is_causal else torch.ones(sum(query_lengths), 50, dtype=torch.bool)
    if mask is not None:
        full_mask = as_spans(mask, leaves[0], 50).mask(50)
    expected = attention_reference(*leaves, full_mask)
    grad_out = expected.detach()
    expected_grads = torch.autograd.grad(expected, leaves, grad_out)

    options = {"causal": form.is_causal and mask is None, "mask": mask}
    if form.result == "lse":
        assert find_form("flash", inputs, **options, result="lse") == form
        result = attention_with_lse(*inputs, **options)
        grads = attention_backward(grad_out, *inputs, result, **options)
        assert_close([result[0], *grads], [expected, *expected_grads])
    else:
        out = attention(*(tensor.requires_grad_() for tensor in inputs), mask)
        assert_close([out, *torch.autograd.grad(out, inputs, grad_out)], [expected, *expected_grads])


# For each fault, the forms that must lose FlashAttention's forward operator.
AFFECTED = {
    "none": lambda _: False,
    "window": lambda form: form.has_window and form.queries == "fewer",
    "causal": lambda form: form.is_causal and not form.has_window and form.queries == "fewer",
    "padded_lse": lambda form: form.is_packed and form.result == "lse",
    "everything": lambda _: True,
}


@pytest.mark.parametrize("fault", AFFECTED)
def test_every_form_is_right_and_only_the_affected_forms_fall_back(rocm, fault):
    rocm.faults = {fault}
    for form in FLASH_FORMS:
        # Without a causal mask there is no autograd, and training's self-attention is torch's own call.
        is_self_attention = not (form.is_packed or form.has_window) and form.queries == "equal"
        if form.result == "gradients" and (is_self_attention or not form.is_causal):
            continue
        rocm.calls.clear()
        call_and_compare(form)
        assert ("flash" not in rocm.calls) == AFFECTED[fault](form), form


@pytest.mark.parametrize(("fault", "result"), [("gradients", "gradients"), ("backward", "lse")])
def test_wrong_gradients_cost_only_the_faulty_backward_pass(rocm, fault, result, caplog):
    rocm.faults = {fault}
    call_and_compare(AttentionForm(has_window=True, result=result))
    assert rocm.calls == ["flash"]
    [warning] = caplog.messages
    assert "causal, sliding window, gradients" in warning


@pytest.mark.parametrize("plain", [False, True])
def test_engine_attends_to_the_right_keys_in_later_chunks_of_a_prompt(rocm, plain, caplog):
    rocm.faults = {"window"}
    inputs = random_inputs(60, 60)
    plain_inputs = [tensor.as_subclass(torch.Tensor) for tensor in inputs]
    expected = attention_reference(
        *plain_inputs, as_spans(SlidingWindow(WINDOW), plain_inputs[0], 60).mask(60)
    )
    memory = PageMemory(num_pages=8)
    with job_scope(plain=plain), torch.inference_mode():
        for start in (0, 20, 40):
            indices = PassIndices([PagedSpan(pages=list(range(8)), start=start, end=start + 20)])
            gpu_pass = GpuPass(memory, indices, torch.from_numpy(indices.array), WINDOW)
            query, key, value = (tensor[:, :, start : start + 20] for tensor in inputs)
            out = gpu_pass.attend_window(query, *gpu_pass.update(0, key, value))
            assert_close([out], [expected[:, :, start : start + 20]])

    # The first chunk has as many queries as keys, so it keeps FlashAttention.
    assert rocm.calls == ["flash"]
    [warning] = caplog.messages
    assert "sliding window, fewer queries than keys, output, head dim 8) failed its check" in warning


def test_padded_log_sum_exp_keeps_flash_attention_for_packed_sequences_without_sinks(rocm):
    rocm.faults = {"padded_lse"}
    inputs = random_inputs(50, 50)
    plain_inputs = [tensor.as_subclass(torch.Tensor) for tensor in inputs]
    mask = packed_sequences([20, 30], device=CPU)
    for options in (None, ScoreOptions(sinks=torch.arange(4.0))):
        expected = attention_reference(*plain_inputs, mask.spans.mask(50), options)
        assert_close([attention(*inputs, mask, options)], [expected])
    assert rocm.calls == ["flash"]


@pytest.mark.parametrize(("fault", "stays_in_graph"), [("window", True), ("everything", False)])
def test_self_attention_leaves_a_compiled_graph_only_if_its_form_fails(rocm, fault, stays_in_graph):
    rocm.faults = {fault}
    assert can_compile_attention(torch.ones(1, 4, 5, 8, dtype=torch.bfloat16)) == stays_in_graph


@pytest.mark.slow
def test_check_of_self_attention_runs_while_a_graph_is_traced(monkeypatch):
    compiled = torch.compile(lambda x: x + int(can_compile_attention(x)), backend="eager", fullgraph=True)
    importlib.import_module("torch._functorch.aot_autograd")  # it needs the real operators
    RocmOperators(monkeypatch).faults = {"everything"}
    assert not compiled(torch.zeros(1, 4, 5, 8, dtype=torch.bfloat16)).any()


def test_doctor_names_the_forms_that_fail(rocm):
    rocm.faults = {"window"}
    checks = flash_versions.flash_checks(CPU)
    failed = [check.name for check in checks if measure_deviation(check, CPU) > check.tolerance]
    assert failed == [check.name for check in checks if "sliding window, fewer queries" in check.name] != []


@pytest.mark.parametrize("fault", ["none", "window", "padded_lse"])
def test_flash_attention_3_is_refused_if_any_form_fails(rocm, fault, monkeypatch):
    rocm.faults = {fault}
    monkeypatch.setattr(flash_versions, "_activate", lambda _: None)
    assert passes(flash_versions._build_check("FA3", 8, torch.bfloat16), CPU) == (fault == "none")
