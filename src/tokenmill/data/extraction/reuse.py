"""Keep a task's extraction process for its next shard.

Starting the process and importing trafilatura takes as long as extracting about fifty pages, which would be a
large part of a small shard. A kept process exits with the task, since its input then ends.
"""

import contextlib
import os
import threading
from collections.abc import Iterator

from tokenmill.data.extraction.worker import Worker
from tokenmill.run_folder.jobs.job import Task

_idle: dict[int, Worker] = {}
"""The worker that each thread has kept."""
# A fork must neither use its parent's process nor hold its input open. Dropping a worker closes the pipes.
os.register_at_fork(after_in_child=_idle.clear)


@contextlib.contextmanager
def reusing(worker: Worker, task: Task) -> Iterator[Worker]:
    """Yield the previous shard's worker if it has the same settings as ``worker``, and otherwise ``worker``.

    The process is ended after an error and after the job's last shard. The task is charged for the CPU time
    that the process has used during this shard.
    """
    thread = threading.get_ident()
    if previous := _idle.pop(thread, None):
        # The system reports all of a process's time when it ends, but earlier shards were charged this part.
        task.helper_cpu_seconds -= previous.process_seconds
        if previous.settings == worker.settings:
            worker = previous
        else:
            previous.close()
    try:
        yield worker
    except BaseException:
        worker.close()
        raise
    if task.shard.index == task.num_shards - 1 or thread in _idle:  # a pipeline may extract twice
        worker.close()
        return
    task.helper_cpu_seconds += worker.process_seconds
    _idle[thread] = worker
