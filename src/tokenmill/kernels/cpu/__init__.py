"""Kernels for CPUs, compiled by Numba and its LLVM.

one thread        one_thread ─▶ numba_ops; paged_attention
training on it    training_ops ─▶ training_code ─▶ step_code
quantized matmul  panel_products ─▶ product_code ─▶ machine_code; panels is the layout of the weights
a forward pass    pass_program ─▶ float_products, product_code; atomics synchronises its threads
its other steps   attention_code, row_code, recurrent_code ─▶ step_code ─▶ machine_code
allocator         memory
"""

__all__: list[str] = []
