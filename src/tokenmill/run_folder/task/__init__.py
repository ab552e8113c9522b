"""The parts of the ``Task`` that an entry receives.

world            collectives between the ranks of a gang, through files
pace             durations of activities, for hang detection
clock            timeouts that do not run during a suspension
document_watch   the document that an attempt works on; document_faults decides which ones it skips
"""

__all__: list[str] = []
