"""Guesses of how a run began, for the folders of releases before 0.5, which have no record.

``jobs`` needs only the folder. ``editions`` and ``choices`` need a command too: they build candidate jobs and
probe for their folders. Nothing here writes; the next driver records the result. Later releases add no
candidates. A run that ``run_recipe`` began has a record without choices, which are guessed too.

``kinds`` and ``homes`` guess the lineage of jobs from before 0.6. ``identities`` has a rule by which the
folders of jobs are named, which is needed before any record.
"""

__all__: list[str] = []
