"""Predicts the speed and memory of a training before it runs.

    spec ──► estimate ──► fitting, layout_search ──► speed, memory ──► activations, model_states

``estimate`` builds the tables of ``tokenmill plan``. ``checks`` compares a training with its inputs before
the queue, and ``refusal`` with its number of ranks. ``fitting`` has the one rule for how full a GPU may be;
``job_start`` and ``auto_options`` apply it when a job starts. Only these two and ``calibration``, which
measures this machine, import torch, so a plan need not. ``scaling_rules`` turns a compute budget into a
model, a batch size, learning rates and steps.
"""

__all__: list[str] = []
