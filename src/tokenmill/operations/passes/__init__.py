"""Passes over the files of a run, such as ``verify`` and ``remove``, as sharded jobs.

    command ──► items ──► a step, in this process or as a job ──► results ──► command ──► the next step

The command lists files and adds results up; all that reads their content is a *step*. It is no fixed recipe,
since the results of one step decide which files the next one reads. ``api.passes`` chooses the executor.

    steps      a step as an entry, its job, and the files of its items and results
    folders    the folders of unfinished passes, and their removal
"""

__all__: list[str] = []
