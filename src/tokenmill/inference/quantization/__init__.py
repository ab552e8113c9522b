"""Quantization of weights: at run time (``quantised``), or of a checkpoint by the job ``gptq``."""

__all__: list[str] = []
