"""Inference on tensor parallel ranks.

model_ranks (rank 0 starts the others) ─▶ rank_processes; lockstep makes the same calls on all
"""

__all__: list[str] = []
