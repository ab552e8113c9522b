"""Numba kernels for CPUs.

one thread        one_thread ─▶ numba_ops; paged_attention
quantized matmul  shared_products ─▶ numba_packed ─▶ vector_code
a forward pass    pass_program ─▶ pass_steps ─▶ tile_code; atomics synchronises its threads
allocator         memory
"""
