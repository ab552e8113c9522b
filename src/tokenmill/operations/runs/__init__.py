"""Runs as wholes.

disk        the sizes of runs and caches, and their imports and superseded results
listing     find the runs below folders, and poll a summary of each
remaining   the progress and the remaining time of a run, from those of its jobs
table       summaries as a table in the terminal
"""

__all__: list[str] = []
