"""Kernels from other libraries, each used only after a self-check on the job's GPU."""
