"""The program ``python -m tools.compare.vllm_loader`` and its parts."""
