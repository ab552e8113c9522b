"""Alerts: the events of a run, sent to its notification targets while it runs.

    tasks, driver ──> <run>/events/ ──EventLog──> Outbox of each target ──> webhook, mail
    checks ───────────────┘                            └──> <run>/alerts/<target>/: marks of what was sent

log       reads the events as they appear, and describes them
checks    finds what only an observer sees: little disk, a training that makes no steps
outbox    sends every event once to one target, whichever process does it
relay     does all that in the background of a driver, or once for ``tokenmill alerts --send``
"""

__all__: list[str] = []
