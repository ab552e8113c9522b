"""A CPU updates large parameters in slices, with the same bits."""

import copy

import torch

from tokenmill.kernels.adamw import AdamWConstants, Tensors, update_reference, update_together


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
