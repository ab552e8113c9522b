"""Checkpoints of a training.

checkpointer ─▶ saving; previous_run finds a run to extend; pretrained imports and exports models;
exportable refuses an export that other programs could not load; new_tokens grows a model's vocabulary
"""

__all__: list[str] = []
