"""Several environments in one run, among them those of other libraries.

members, and an adapter for each library ─▶ kinds ─▶ tasks

The job ``tasks`` writes the rows of all environments. Each row names its own, in which ``episodes`` runs it.
"""

__all__: list[str] = []
