"""The program ``python -m tools.compare.vllm_protocol`` and its parts."""
