"""The work of ``tokenmill remove``, which joins ``data.removal`` with trainings, executors and reports.

entries    the options that say what to remove
running    list a request's hits, or carry it out
decoding   the steps that need tokenizers
readers    the jobs, here and in the runs beside, that read a run's files
other_runs notes on the runs that it reads, and on those that read it
listing    the result as plain values, and as text
starting   what a removal forbids when a run starts
"""

__all__: list[str] = []
