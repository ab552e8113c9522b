"""Released code that tokenmill itself no longer uses. It is kept so that users' programs keep working.

Nothing else in tokenmill imports this package: ``moved.txt`` maps the released names to it. It gets fixes,
but no features. Each module names its successor, as does the table in docs/reference/older-runs.md.

The exception is ``unrecorded``, which supplies facts that cannot be read from a run's record.
"""
