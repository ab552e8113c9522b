"""Matmuls whose operands or results have another dtype than the model."""

__all__: list[str] = []
