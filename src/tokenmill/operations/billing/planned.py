"""The bill that a plan expects: each job's allocation for the job's expected time."""

from collections.abc import Mapping

from tokenmill.executors.adapter import ExecutorAdapter
from tokenmill.executors.launch import Executor
from tokenmill.executors.sites.billing import BilledHours
from tokenmill.operations.planning.critical_path import longest_chain_seconds
from tokenmill.operations.planning.needs import JobNeeds

__all__: list[str] = []

_LOW_SHARE = 0.25
"""Share of the allocated cores at which a plan advises shared nodes; hardware threads explain a half."""


def estimate_charges(needs: Mapping[str, JobNeeds]) -> dict[str, BilledHours]:
    """Return the charge to each account; empty if the executor allocates just what the tasks ask for."""
    charges: dict[str, BilledHours] = {}
    for each in needs.values():
        for quote in each.preview.quotes:
            charge = quote.charge(quote.num_jobs * _estimate_held_seconds(each, needs))
            charges[quote.account] = charges.get(quote.account, BilledHours()) + charge
    return charges


def check_hours(needs: Mapping[str, JobNeeds], executor: Executor) -> list[str]:
    """Return a warning for each grant of hours that the jobs are expected to use up."""
    policy = ExecutorAdapter(executor).limit_policy
    if policy is None:
        return []
    uses = []
    for each in needs.values():
        if quotes := each.preview.quotes:
            seconds = quotes[0].num_jobs * _estimate_held_seconds(each, needs)
            uses.append((each.job, each.preview.scripts[0], seconds))
    return policy.check_hours(uses)


def estimate_chain_seconds(needs: Mapping[str, JobNeeds]) -> float:
    """Return the longest chain of jobs, in which a shared allocation lasts as long as it is billed."""
    jobs = []
    for name, each in needs.items():
        group = each.preview.group
        if group and name != group.jobs[0]:
            jobs.append((name, group.jobs[:1], 0.0))
        else:
            jobs.append((name, each.preview.parents, _estimate_held_seconds(each, needs)))
    return longest_chain_seconds(jobs)


def count_allocated(needs: JobNeeds, tres: str) -> float:
    """Return the amount of a resource that the scripts of a job hold at one time."""
    return sum(quote.num_jobs * quote.tres.get(tres, 0.0) for quote in needs.preview.quotes)


def check_idle_cores(needs: Mapping[str, JobNeeds]) -> list[str]:
    """Return a warning if the jobs without GPUs are far smaller than the nodes that they are billed for."""
    allocated = asked = 0.0
    for name, each in needs.items():
        if each.preview.quotes and not each.num_gpus:
            members = each.preview.group.jobs if each.preview.group else (name,)
            seconds = _estimate_held_seconds(each, needs)
            allocated += seconds * count_allocated(each, "cpu")
            asked += seconds * max(needs[member].num_cores for member in members)
    if not allocated or asked > _LOW_SHARE * allocated:
        return []
    return [
        "most billed cores are idle; if the centre has a shared partition, "
        "write cpu_jobs: {partition: NAME, whole_nodes: false} in the site"
    ]


def _estimate_held_seconds(first: JobNeeds, needs: Mapping[str, JobNeeds]) -> float:
    group = first.preview.group
    if group is None:
        return first.seconds
    members = [
        (name, [parent for parent in each.preview.parents if parent in group.jobs], each.seconds)
        for name, each in needs.items()
        if name in group.jobs
    ]
    seconds = longest_chain_seconds(members)
    if first.job.layout == "gang":  # the group knows only its time limit
        return seconds
    return max(seconds, group.seconds)
