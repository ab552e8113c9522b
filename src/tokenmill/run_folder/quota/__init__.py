"""Keep a run within the file system's quotas on files and bytes.

To *fold* small files is to pack them into archives. To *release* an output is to delete its files once no job
needs them. The modules are::

    attempts        reads and writes the records and logs of attempts, folded or not
    journals        one summary file of attempts per worker pool
    folding         folds a job's files while it runs and when it is complete
    intermediates   selects the outputs that ``--release`` releases, and finds their readers
    release         deletes those outputs once their readers are complete
    sharing         hard links between equal imports of a model
    full            the error message for a full disk or quota
"""
