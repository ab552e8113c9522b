"""The check of a recipe's requests against the limits of a cluster.

Deprecated: use ``tokenmill.api.admission``.
"""

from tokenmill.api.estimates import list_remaining_jobs
from tokenmill.executors.adapter import ExecutorAdapter
from tokenmill.executors.launch import Executor
from tokenmill.run_folder.jobs.job import Recipe


def find_excess_requests(recipe: Recipe, run_dir: str, executor: Executor) -> list[str]:
    """Return a message for each limit of the cluster that the remaining jobs exceed."""
    checker = ExecutorAdapter(executor).request_checker
    if checker is None:
        return []
    return checker.check_requests(list_remaining_jobs(recipe, run_dir))
