"""Predict the speed and memory of a pretraining job before it runs.

    spec ──► estimate ──► fitting, layout_search ──► speed, memory ──► activations, model_states

``estimate`` builds the tables of ``tokenmill plan``. Before a job is submitted, ``checks`` compares its
options with its inputs, and ``refusal`` with its number of ranks. ``fitting`` has the rule for how full a GPU
may be, which ``job_start`` and ``auto_options`` apply when a job starts. ``scaling_rules`` turns a compute
budget into a model, a batch size, learning rates and steps. ``host_memory`` sizes a rank's memory request.

Planning needs no torch, unless it has to try out custom code or to measure this machine (``calibration``).
The modules that run within a job do import torch.
"""
