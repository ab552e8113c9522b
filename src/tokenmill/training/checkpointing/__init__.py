"""Checkpoints of a training.

checkpointer ─▶ saving; previous_run finds a run to extend; pretrained has the jobs that import and export
models, with their options in pretrained_config and their work in importing and exporting;
exportable refuses an export that other programs could not load; new_tokens grows a model's vocabulary
"""

__all__: list[str] = []
