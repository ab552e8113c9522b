"""Keeping a run within quotas of files and bytes.

attempts        records and logs of attempts, single or folded
folding         folds a job's files while it runs and when it is complete
intermediates   the ports that ``--release`` selects, and their readers
release         removes them once their readers are complete
sharing         hard links between equal imports of a model
full            the message for a full disk or quota
"""

__all__: list[str] = []
