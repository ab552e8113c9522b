"""The program ``python -m tools.bench.gpu_step`` and its parts."""
