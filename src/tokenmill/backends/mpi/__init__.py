"""The MPI back end.

executor ─▶ start (the launcher's command) ─▶ rank (one process) ─▶ world (collectives)
"""

__all__: list[str] = []
