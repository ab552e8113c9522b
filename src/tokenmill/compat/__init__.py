"""Released code that tokenmill itself no longer uses. It stays so that users' programs keep working.

Nothing else in tokenmill imports this package: ``moved.txt`` leads from the released names to it. It gets
fixes, but no features. Each module names its successor, as does the table of docs/reference/older-runs.md.

The exception is ``unrecorded``, which has what cannot be read from a run's record.
"""

__all__: list[str] = []
