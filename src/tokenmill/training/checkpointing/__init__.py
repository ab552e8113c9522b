"""Checkpoints of a training.

checkpointer ─▶ saving; previous_run finds a run to extend; pretrained imports and exports models
"""

__all__: list[str] = []
