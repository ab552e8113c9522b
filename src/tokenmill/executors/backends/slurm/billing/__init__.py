"""SLURM's side of a bill: ``quotes`` predicts what a script is allocated, ``accounting`` asks later."""

__all__: list[str] = []
