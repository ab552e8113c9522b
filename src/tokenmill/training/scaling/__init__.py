"""From a compute budget to a training, and back.

    rules           budget ──► model, batch size, learning rates, steps
    ladder ──► fit  small trainings around those rules ──► power laws, and a prediction for a budget

No module here imports torch before a training runs.
"""

__all__: list[str] = []
