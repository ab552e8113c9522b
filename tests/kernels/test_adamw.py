"""The ways to update: in slices with the same bits, and by torch's fused kernel once it passes its check."""

import copy

import pytest
import torch

from tokenmill.kernels import adamw
from tokenmill.kernels.adamw import AdamWConstants, Tensors, update_fused, update_reference, update_together
from tokenmill.kernels.checking.fast_paths import turned_off
from tokenmill.kernels.libraries import checks

NO_GPU = pytest.mark.skipif(not torch.cuda.is_available(), reason="no GPU")


def test_slices_equal_the_reference():
    shapes = [(7,), (1001, 333), (), (2, 200_001), (0, 4)]
    names = ("masters", "means", "squares", "gradients")
    sliced = Tensors(**{name: [torch.rand(shape) for shape in shapes] for name in names})
    whole = copy.deepcopy(sliced)
    constants = AdamWConstants(
        beta1=0.9,
        beta2=0.95,
        eps=1e-8,
        decay=0.01,
        learning_rate=0.1,
        scale=0.5,
        mean_bias=0.1,
        square_bias=0.05,
    )
    update_together(sliced, constants)
    update_reference(whole, constants)
    torch.testing.assert_close(vars(sliced), vars(whole), rtol=0, atol=0)


@pytest.mark.parametrize("device", ["cpu", pytest.param("cuda", marks=[pytest.mark.gpu, NO_GPU])])
@pytest.mark.parametrize(
    "changes",
    [
        {},
        {"scale": 1.0},
        {"scale": 0.0},
        {"learning_rate": 0.0},
        {"decay": 0.0},
        {"beta1": 0.0},
        {"eps": 0.5},
    ],
    ids=str,
)
def test_the_fused_kernel_follows_the_reference_in_float64(changes, device):
    options = {"beta1": 0.9, "beta2": 0.999, "eps": 1e-8, "decay": 0.01, "learning_rate": 0.1, "scale": 0.3}
    options |= changes
    sizes = [500, 1, 0, 64]
    drawn = torch.randn(6, sum(sizes), generator=torch.Generator().manual_seed(0))

    def train(update, values):
        state = {"masters": values[0], "means": values[0] * 0, "squares": values[0] * 0}
        for step, gradient in enumerate(values[1:], 1):
            lists = {
                name: list(each.split(sizes)) for name, each in (state | {"gradients": gradient}).items()
            }
            biases = {"mean_bias": 1 - options["beta1"] ** step, "square_bias": 1 - options["beta2"] ** step}
            update(Tensors(**lists), AdamWConstants(**options, **biases))
        return {name: each.double().cpu() for name, each in state.items()}

    expected = train(update_reference, drawn.double())
    torch.testing.assert_close(train(update_fused, drawn.to(device)), expected, rtol=1e-5, atol=1e-5)


@pytest.fixture
def as_on_a_gpu(monkeypatch):
    monkeypatch.setattr(adamw, "_suits_fused", lambda _: True)
    monkeypatch.setattr(checks, "_verdicts", {})
    return Tensors(**{name: [torch.ones(3)] for name in ("masters", "means", "squares", "gradients")})


def test_a_sound_fused_kernel_is_used_unless_it_is_off(as_on_a_gpu):
    assert adamw.choose_update(as_on_a_gpu) is update_fused
    with turned_off(["adamw"]):
        assert adamw.choose_update(as_on_a_gpu) is update_together


@pytest.mark.parametrize("name", ["lr", "beta1", "beta2", "weight_decay", "eps", "grad_scale"])
def test_a_fused_kernel_with_a_constant_a_thousandth_off_is_not_used(name, as_on_a_gpu, monkeypatch, caplog):
    def wrong(*lists, **options):
        torch._fused_adamw_(*lists, **options | {name: options[name] * 1.001})

    wrong._schema = torch.ops.aten._fused_adamw_.default._schema
    monkeypatch.setattr(torch.ops.aten._fused_adamw_, "default", wrong)
    assert adamw.choose_update(as_on_a_gpu) is update_together
    assert "torch's fused AdamW failed its check" in caplog.text
    assert "expected a deviation of at most 1e-05" in caplog.text
