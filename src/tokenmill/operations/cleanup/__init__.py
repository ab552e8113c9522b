"""The results that ``gc`` removes only on request.

needed       finds what any known run still needs, by the lineage
imports      imported models, which come back from their source when a job needs them
superseded   results of jobs with earlier options or inputs, which may never come back
"""

__all__: list[str] = []
