"""The paths of a run, and those of its files that can be read without a job's definition.

paths      the one parser of a run's paths
layout     a folder for every thousand shards; outputs that refer to another job's files
removal    the one way to remove a run's files, which never leaves the run
commits    commit records; archives folds other small files into ZIP files
latest     links to the current outputs; marks says which ports were released
versions   the code that a job's record names
locks      an advisory lock between the processes of a run

events, job_pause, checkpoint_requests and training_status pass messages between tasks and operators.
"""

__all__: list[str] = []
