"""Sizes that kernels share with the estimates of memory, which import no torch."""

__all__: list[str] = []

CHUNK_VALUES = {"cpu": 1 << 25, "cuda": 1 << 28}
"""Scores of a chunk: 128 MiB and 1 GiB in float32."""
BLOCK = 64
"""Weights that share a scale in a quantized matrix."""
CPU_QUERY_TILE = 32
"""Queries that a CPU's attention takes at a time in training."""
