"""Documents that raise an error, crash a task or stall it: how they are found, so that a shard can skip them.

    stalls     a document that takes too long is shown in the status, and then ends the attempt
    attempts   what an attempt has found goes into its record

``run_folder.task.document_watch`` notes which block works on which document, and ``document_faults`` beside
it decides what the next attempt skips. After a task has died, ``executors.isolation`` runs attempts in a
child process, whose parent sees where it dies. ``data.guard`` is the side of the entries.
"""

__all__: list[str] = []
