"""Predicts the speed and memory of a training before it runs.

    spec ──► estimate ──► fitting, layout_search ──► speed, memory ──► activations, model_states

``estimate`` builds the tables of ``tokenmill plan``. ``checks`` compares a training with its inputs before
the queue, and ``refusal`` with its number of ranks. Torch is
imported only to measure this machine: by ``calibration``, and by ``size_choice`` for the sizing job.
"""
