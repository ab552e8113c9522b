"""The work of ``tokenmill remove``, which deletes given documents from all files of a run.

This package connects the search and rewriting in ``data.removal`` with training jobs, executors and reports.
An *entry* is one thing to remove, such as a domain or a text, and a *hit* is a stored document that matches
an entry.

    entries      the options that say what to remove
    running      list the hits of a request, or remove them
    decoding     the search steps that need tokenizers
    readers      the jobs of other runs that read a run's files
    other_runs   notes on the runs that a run reads, and on those that read it
    listing      the result as plain values, and as text
    starting     the check at the start of a run for what a removal forbids
"""
