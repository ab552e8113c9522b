"""Keeping a run within quotas of files and bytes.

layout          a folder for every thousand shards; outputs that refer to another job's files
archives        small files folded into ZIP files
attempts        records and logs of attempts, single or folded
folding         folds a job's files while it runs and when it is complete
intermediates   the ports that ``--release`` selects, and their readers
release         removes them once their readers are complete
removal         the one way to remove a run's files, which never leaves the run
marks           which ports of a job were released
restore         has released results computed again where a job needs them
full            the message for a full disk or quota
"""

__all__: list[str] = []
