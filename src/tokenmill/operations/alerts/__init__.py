"""Send the events of a run to its notification targets as alerts, while the run is in progress.

tasks, driver ──> <run>/events/ ──EventLog──> Outbox of each target ──> webhook, mail
checks ───────────────┘                            └──> <run>/alerts/<target>/: marks of what was sent

log       reads new events and formats them
checks    detects problems that no task reports: low disk space and stalled training
outbox    sends each event once to one target, even if several processes try
relay     runs the other three in a driver's background, or once for ``tokenmill alerts --send``
webhook   posts a message to a webhook
"""
