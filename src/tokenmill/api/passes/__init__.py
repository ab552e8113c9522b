"""The passes over a run's files, for the commands and for ``Run``; ``operations.passes`` has their steps.

runner     where steps run, their plan and their bill
commands   the passes as functions
"""

__all__: list[str] = []
