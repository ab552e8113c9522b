"""Documents that raise an error, crash a task or stall it: how they are found, so that a shard can skip them.

    watch      an attempt notes which block works on which document
    stalls     a document that takes too long is shown in the status, and then ends the attempt
    attempts   what an attempt has found goes into its record
    isolation  after a task has died, attempts run in a child process, whose parent sees where it dies
    faults     the records of a shard's attempts decide what the next attempt skips

``data.guard`` is the side of the entries.

>>> from tokenmill.executors.documents.faults import FaultSearch
>>> FaultSearch().skipped
{}
"""

__all__: list[str] = []
