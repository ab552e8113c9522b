"""Run commands that read all files of a run, such as ``verify`` and ``remove``, as sharded jobs.

    command ──► items ──► a step, in this process or as a job ──► results ──► command ──► the next step

One execution of such a command is a *pass*. The command itself only lists files and combines results. All
work that reads the files' content is done in *steps*. A pass is not a fixed recipe, since the results of one
step decide which files the next step reads. ``api.passes`` chooses the executor.

    steps      turns a function into a step and its job, and stores its items and results
    folders    manages and removes the folders of unfinished passes
"""
