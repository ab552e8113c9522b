"""Find the results that `tokenmill gc` removes only when an option asks for it.

needed       follows the lineage to find the job folders that any known run still needs
imports      imported models, which are imported again when a job needs them
superseded   results of jobs with earlier options or inputs, which may not be reproducible
objects      stored Python objects of earlier calls
caches       the parts of the user's cache that can be computed again
"""
