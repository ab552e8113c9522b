"""The bill that a plan expects: each job's allocation for the job's expected time."""

from collections.abc import Mapping

from tokenmill.executors.backends.capabilities import HasLimitPolicy
from tokenmill.executors.launch import Executor
from tokenmill.executors.sites.billing import BilledHours
from tokenmill.operations.planning.critical_path import longest_chain_seconds
from tokenmill.operations.planning.needs import JobNeeds

__all__: list[str] = []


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
    if not isinstance(executor, HasLimitPolicy):
        return []
    uses = []
    for each in needs.values():
        if quotes := each.preview.quotes:
            seconds = quotes[0].num_jobs * _estimate_held_seconds(each, needs)
            uses.append((each.job, each.preview.scripts[0], seconds))
    return executor.limit_policy.check_hours(uses)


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
