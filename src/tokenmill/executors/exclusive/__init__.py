"""Keep attempts at the same shard from overlapping, in jobs that write outside their run folder.

    children   tags the processes that an attempt starts, and kills them before a retry
    guard      a helper process that kills them if the task dies, and sends heartbeats while the GIL is held

>>> from tokenmill.executors.exclusive.children import make_key
>>> make_key("/run/job", "launch", 0) == make_key("/run/job", "launch", 1)
False
"""
