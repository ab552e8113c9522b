"""The program ``python -m tools.compare.converted_trainings`` and its parts."""
