"""Kernels for CPUs, compiled by Numba and its LLVM.

one thread        one_thread ─▶ numba_ops; paged_attention
quantized matmul  panel_products ─▶ product_code ─▶ machine_code; panels is the layout of the weights
a forward pass    pass_program ─▶ pass_steps ─▶ tile_code, product_code; atomics synchronises its threads
allocator         memory
"""

__all__: list[str] = []
