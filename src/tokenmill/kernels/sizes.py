"""Block and chunk sizes that the kernels share with the memory estimates.

They are in their own module because the estimates must not import torch.
"""

CHUNK_VALUES = {"cpu": 1 << 25, "cuda": 1 << 28}
"""Logits per chunk in ``log_probabilities``, by device type: 128 MiB and 1 GiB in float32."""
BLOCK = 64
"""Number of weights that share one scale in a quantized matrix."""
CPU_QUERY_TILE = 32
"""Number of queries that CPU attention processes at a time during training."""
