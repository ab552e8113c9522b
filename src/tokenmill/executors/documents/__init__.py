"""Find the documents that raise an error, crash a task or stall it, so that a shard can skip them.

    stalls     shows a slow document in the status, and ends the attempt if it takes too long
    attempts   saves an attempt's findings about bad documents in its record

``run_folder.task.document_watch`` tracks which block is processing which document, and
``run_folder.task.document_faults`` decides what the next attempt skips. After a task has died,
``executors.isolation`` runs attempts in a child process, so that the parent sees on which document it dies.
The entries of data jobs take part through ``data.guard``.

An exception in ``process`` takes two further attempts, of which one passes the documents one at a time. A
hang takes two as well. A segmentation fault, an abort, a kill or a hang that holds the GIL takes three, which
use a child process.
"""
