"""Predicts the speed and memory of a training before it runs.

    spec ──► estimate ──► fitting, layout_search ──► speed, memory ──► activations, model_states

``estimate`` builds the tables of ``tokenmill plan``, and ``suggestions`` has published scaling laws. Only the
two modules that measure this machine import torch: ``calibration``, and ``size_choice`` for the sizing job.
"""
