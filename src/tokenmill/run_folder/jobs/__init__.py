"""The definitions of recipes and jobs, as a run folder records them.

job        ``Recipe``, ``Job``, and the ``Task`` that an entry receives
ports      an entry's inputs, outputs and role; workload has its cost for each byte of input
sources    the origin of each input
plan       cuts the inputs into shards; sizes chooses their size where the recipe names none

budget, hardware, sweep and tracking are the other sections of a recorded recipe.
document_ends finds the last jobs that write documents.
"""

__all__: list[str] = []
