"""Matmuls whose operands or results have a different dtype from the model: FP8, or float32 results."""
