"""Numerical kernels. Each file has a plain reference, a fused version, and the choice between them.

    rope ──► attention ──► flash      norm      swiglu      cross_entropy      grouped_mm      ssd      adamw
             plain tensors and numbers in, tensors out: no configs, no modules, no state
                  jit: Triton, where it is installed      cpu/: Numba kernels for a CPU

``attention`` chooses among ``attention_cuda``, ``flash`` and ``attention_tiled``, for the masks of
``attention_masks``. ``paged_flash`` reads a paged KV cache, and ``random_normal`` samples initial weights.
Recurrent layers consist of ``convolution`` and either ``gated_delta`` or ``ssd``. Kernels of external
libraries (``fla_library``, ``flash_versions``) are used only after ``checks`` has compared them with the
reference on the job's GPU.

The reference runs on CPUs, in float64 and under torch.compile, and Triton kernels run on GPUs. Where Numba is
installed, single-threaded inference and training on a CPU use Numba kernels for norm, rope and swiglu.
``packed_products`` multiplies by quantized weights, on a GPU with the kernels of ``packed_triton``.

>>> import torch
>>> from tokenmill.kernels.norm import rms_norm
>>> rms_norm(torch.tensor([[3.0, 4.0]]), torch.ones(2), 0.0).square().mean().round().item()
1.0
"""

SSD_CHUNK = 64
"""Chunk length of Mamba-2's scan. It is defined here so that memory estimates need not import torch."""
DELTA_CHUNK = 64
"""Chunk length of the gated delta rule, defined here for the same reason."""
