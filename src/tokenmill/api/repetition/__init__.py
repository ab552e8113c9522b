"""The facts that ``record`` and ``repeat`` need beyond a run's record.

``changed_trainings`` finds the trainings that the last command does not describe, and ``options`` keeps the
arguments of a repetition.
"""

__all__: list[str] = []
