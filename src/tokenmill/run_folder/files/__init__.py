"""The paths in a run folder, and the files that can be read without a job's definition.

The main modules::

    paths      parses and builds the paths in a run folder
    layout     the subfolder for every thousand shards, and outputs that refer to another job's files
    removal    deletes a run's files, without ever leaving the run folder
    commits    the commit records of finished shards
    archives   packs other small files into ZIP files
    latest     the links to the current outputs
    bases      finds the base model of a checkpoint that stores only LoRA adapters
    marks      records which outputs were released to save space
    versions   the version of the code that a job's record names
    locks      an advisory lock between the processes of a run
    logs       appends to logs, and uploads them from the ``working_folder`` of a run in an object store

The modules events, job_pause, checkpoint_requests and training_status pass messages between tasks and
operators.
"""
