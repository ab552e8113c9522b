"""Estimate the SLURM bill of a run before it starts.

The plan of a run uses this module for its costs and warnings. Each job is charged its allocation for its
expected duration. A *quote* says which resources a submission allocates and how they are billed.
"""

from collections.abc import Mapping

from tokenmill.executors.adapter import ExecutorAdapter
from tokenmill.executors.launch import Executor
from tokenmill.executors.sites.billing import BilledHours
from tokenmill.operations.planning.critical_path import longest_chain_seconds
from tokenmill.operations.planning.needs import JobNeeds

_LOW_SHARE = 0.25
"""If tasks ask for at most this share of the allocated cores, the plan suggests a shared partition.

It is well below one half, which hardware threads alone can explain.
"""


def estimate_charges(needs: Mapping[str, JobNeeds]) -> dict[str, BilledHours]:
    """Return the expected charge to each account.

    The result is empty if the executor allocates exactly what the tasks ask for.
    """
    charges: dict[str, BilledHours] = {}
    for job_needs in needs.values():
        for quote in job_needs.preview.quotes:
            charge = quote.charge(quote.num_jobs * _estimate_held_seconds(job_needs, needs))
            charges[quote.account] = charges.get(quote.account, BilledHours()) + charge
    return charges


def check_hours(needs: Mapping[str, JobNeeds], executor: Executor) -> list[str]:
    """Return a warning for each budget of hours on the cluster that the jobs are expected to use up."""
    policy = ExecutorAdapter(executor).limit_policy
    if policy is None:
        return []
    uses = []
    for job_needs in needs.values():
        if quotes := job_needs.preview.quotes:
            seconds = quotes[0].num_jobs * _estimate_held_seconds(job_needs, needs)
            uses.append((job_needs.job, job_needs.preview.scripts[0], seconds))
    return policy.check_hours(uses)


def estimate_chain_seconds(needs: Mapping[str, JobNeeds]) -> float:
    """Return the duration of the longest chain of dependent jobs, in seconds.

    Jobs that share an allocation count together, for as long as that allocation is billed.
    """
    jobs = []
    for name, job_needs in needs.items():
        group = job_needs.preview.group
        if group and name != group.jobs[0]:
            # The group's first job carries the time of the whole allocation, and the others just follow it.
            jobs.append((name, group.jobs[:1], 0.0))
        else:
            jobs.append((name, job_needs.preview.parents, _estimate_held_seconds(job_needs, needs)))
    return longest_chain_seconds(jobs)


def count_allocated(needs: JobNeeds, tres: str) -> float:
    """Return how much of a SLURM resource (TRES), such as ``cpu``, a job has allocated at one time."""
    return sum(quote.num_jobs * quote.tres.get(tres, 0.0) for quote in needs.preview.quotes)


def check_idle_cores(needs: Mapping[str, JobNeeds]) -> list[str]:
    """Return a warning if the jobs without GPUs are far smaller than the nodes that they are billed for."""
    allocated_core_seconds = 0.0
    asked_core_seconds = 0.0
    for name, job_needs in needs.items():
        if job_needs.preview.quotes and not job_needs.num_gpus:
            members = job_needs.preview.group.jobs if job_needs.preview.group else (name,)
            seconds = _estimate_held_seconds(job_needs, needs)
            allocated_core_seconds += seconds * count_allocated(job_needs, "cpu")
            asked_core_seconds += seconds * max(needs[member].num_cores for member in members)
    if not allocated_core_seconds or asked_core_seconds > _LOW_SHARE * allocated_core_seconds:
        return []
    return [
        "most billed cores are idle; if the centre has a shared partition, "
        "set cpu_jobs: {partition: NAME, whole_nodes: false} in the site's file"
    ]


def _estimate_held_seconds(job_needs: JobNeeds, needs: Mapping[str, JobNeeds]) -> float:
    """Estimate the seconds for which a job holds its allocation, including the jobs that share it."""
    group = job_needs.preview.group
    if group is None:
        return job_needs.seconds
    members = [
        (name, [parent for parent in member.preview.parents if parent in group.jobs], member.seconds)
        for name, member in needs.items()
        if name in group.jobs
    ]
    seconds = longest_chain_seconds(members)
    if job_needs.job.layout == "gang":  # for a gang, `group.seconds` is only the time limit
        return seconds
    return max(seconds, group.seconds)
