"""The program ``python -m tools.faults.kernels`` and its parts."""
