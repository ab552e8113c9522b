"""Kernels for CPUs, compiled by Numba or directly by the LLVM that comes with it.

The modules by purpose, where an arrow means "uses" and only the main uses are shown:

    single-thread operations    one_thread ─▶ numba_ops; paged_attention
    single-thread training      training_ops ─▶ training_code ─▶ step_code
    quantized matmuls           panel_products ─▶ product_code ─▶ machine_code; panels (the weight layout)
    a whole forward pass        pass_program ─▶ float_products, product_code; atomics (thread synchronisation)
    its steps besides matmuls   attention_code, row_code, recurrent_code ─▶ step_code ─▶ machine_code
    malloc settings             memory
"""
