"""Numerical kernels: one file each, with the plain reference, the fused version and the choice between them.

    rope ──► attention ──► flash      norm      swiglu      cross_entropy      grouped_mm      ssd      adamw
             plain tensors and numbers in, tensors out: no configs, no modules, no state
                  jit: Triton, where it is installed      one_thread: machine code for a CPU

What is written out serves CPUs, float64 and torch.compile; Triton's kernels serve GPUs. Where Numba is
installed, inference on one thread of a CPU takes norm, rope and swiglu in machine code.
``pass_program`` runs a whole pass of a decoder so, by the kernels of ``pass_steps`` and ``tile_code``.

>>> import torch
>>> from tokenmill.kernels.norm import rms_norm
>>> rms_norm(torch.tensor([[3.0, 4.0]]), torch.ones(2), 0.0).square().mean().round().item()
1.0
"""

SSD_CHUNK = 64
"""Positions that the scan of Mamba-2 takes at once: its memory depends on them, and plans have no torch."""
