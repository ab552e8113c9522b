"""Find jobs that exceed a limit of their QOS, association or partition, before they are queued.

SLURM often accepts such a job and leaves it pending forever. So when a run starts, ``RunPolicy`` compares
each job's smallest possible request with the user's limits. Each problem comes with a fix, such as a
``--set`` option that makes the job fit.

A *budget* is a limit on compute hours (GrpTRESMins or GrpWall).
"""

import re
import shlex
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Any

from tokenmill.backends.slurm.cluster.limits import MEGABYTE, ClusterFacts
from tokenmill.backends.slurm.cluster.user_limits import JOBS, PolicyLimit, UserLimits
from tokenmill.backends.slurm.policy.requests import (
    TresRequest,
    find_smallest_request,
    total_amount,
)
from tokenmill.executors.sites.site import Site
from tokenmill.run_folder.jobs.job import Job

_NODE_KEYS = ("cluster", "partition", "constraint", "flags")
"""Site keys that determine which nodes a job runs on."""
_UNITS = {
    "cpu": "CPUs",
    "mem": "MiB of memory",
    "node": "nodes",
    "gres/gpu": "GPUs",
    "billing": "billing units",
}


@dataclass(frozen=True, kw_only=True)
class LimitProblem:
    """A limit that keeps jobs from starting, with a message and a suggested fix for the user."""

    text: str
    fix: str
    is_final: bool
    """True if waiting cannot help, so that the run is refused."""


@dataclass(frozen=True)
class _Excess:
    """A limit that a request violates, and the amount that the request needs."""

    limit: PolicyLimit
    amount: float
    request: TresRequest

    @property
    def is_final(self) -> bool:
        """Whether the limit certainly keeps the job from starting, however long it waits."""
        # Waiting can help in two cases: budgets get renewed, and MaxJobs=0 holds jobs only for a while.
        # Amounts are lower bounds, so they also cannot prove that a minimum is missed.
        is_held = self.limit.kind == "running" and self.limit.tres == JOBS and not self.limit.value
        return self.request.is_certain and self.limit.kind not in ("budget", "minimum") and not is_held


def describe_limit(limit: PolicyLimit) -> str:
    """Return a clause such as "QOS normal allows 2 nodes (MaxTRESPerUser)"."""
    if limit.kind == "budget":
        return (
            f"{limit.source} has {limit.left / 60:,.1f} of {_show(limit.value, limit)} left ({limit.setting})"
        )
    verb = "demands" if limit.kind == "minimum" else "allows"
    return f"{limit.source} {verb} {_show(limit.value, limit)} ({limit.setting})"


def _show(amount: float, limit: PolicyLimit) -> str:
    """Format an amount in the unit of a limit, such as "2 nodes" or "1.5 hours of GPUs"."""
    unit = _UNITS.get(limit.tres, limit.tres)
    if limit.kind in ("budget", "job_minutes"):
        return f"{amount / 60:,.1f} hours of {unit}"
    text = f"{amount:,.0f} {unit.removesuffix('s') if amount == 1 else unit}"
    return f"{text} on a node" if limit.kind == "node" else text


def find_problems(jobs: Sequence[Job], site: Site, cluster: ClusterFacts) -> list[LimitProblem]:
    """Return the most serious limit problem of each job, merging identical problems.

    Wall time is not checked here, but in ``time_limits``.
    """
    if not cluster.partitions:
        return []
    job_names_by_problem: dict[LimitProblem, list[str]] = {}
    for job in jobs:
        excesses = _find_excesses(job, site, cluster)
        if not excesses:
            continue
        excess = max(excesses, key=lambda candidate: candidate.is_final)
        text = describe_limit(excess.limit)
        # A budget that is used up needs no mention of the requested amount.
        if excess.limit.left or excess.limit.kind != "budget":
            spares = " with its spare nodes" if job.resources.spare_nodes else ""
            text = f"it asks for {_show(excess.amount, excess.limit)}{spares}, but {text}"
        problem = LimitProblem(
            text=text, fix=_describe_fix(job, excess, site, cluster), is_final=excess.is_final
        )
        job_names_by_problem.setdefault(problem, []).append(job.name)
    problems = []
    for problem, (first, *others) in job_names_by_problem.items():
        more = f" and {len(others)} more" if others else ""
        problems.append(replace(problem, text=f"{first}{more}: {problem.text}"))
    return problems


def describe_shortfalls(parts: Sequence[TresRequest]) -> list[str]:
    """Return a warning for each budget of compute hours that the requests together exceed.

    Budgets that are already used up are left to ``find_problems``.
    """
    budgets = [
        limit
        for part in parts
        for partition_limits in part.places.values()
        for limit in partition_limits.select("budget")
    ]
    amounts = {limit: total_amount(parts, limit) for limit in budgets}
    return [
        f"the run needs about {_show(amount, limit)}, but {describe_limit(limit)}: "
        "the run will wait once the hours are used up; ask the administrators for more"
        for limit, amount in amounts.items()
        if 0 < limit.left < amount
    ]


def describe_missing_hours(parts: Sequence[TresRequest], cluster: ClusterFacts) -> str:
    """Describe the budget of compute hours that keeps a job pending, or return "" if none does."""
    # Without "safe", SLURM starts a job while any hours are left, and ends the job when they run out.
    needs_whole_limit = re.search("safe|all", cluster.config.get("AccountingStorageEnforce", ""))
    for excess in _list_excesses(parts):
        limit = excess.limit
        if limit.kind == "budget" and excess.request.is_certain and (needs_whole_limit or limit.left <= 0):
            return describe_limit(limit)
    return ""


def can_ever_start(parts: Sequence[TresRequest]) -> bool:
    """Return whether a SLURM job's components are within all permanent resource limits.

    Budgets, minimums and limits on the number of jobs are ignored.
    """
    return all(
        excess.limit.kind in ("budget", "minimum") or excess.limit.tres == JOBS
        for excess in _list_excesses(parts)
    )


def _find_excesses(job: Job, site: Site, cluster: ClusterFacts) -> list[_Excess]:
    return _list_excesses(find_smallest_request(job, site, cluster))


def _list_excesses(parts: Sequence[TresRequest]) -> list[_Excess]:
    """Return the limits that the components of one SLURM job violate."""
    excesses: list[_Excess] = []
    for part in parts:
        # A job may name several partitions, and only one has to accept it. So report the mildest.
        by_partition = [list(_compare(part, parts, limits)) for limits in part.places.values()]
        mildest = min(by_partition, key=lambda found: (any(excess.is_final for excess in found), len(found)))
        excesses += mildest
    return excesses


def _compare(part: TresRequest, parts: Sequence[TresRequest], user_limits: UserLimits) -> Iterator[_Excess]:
    """Yield the limits in ``user_limits`` that the component ``part`` of a job violates.

    For limits on the total of several jobs, such as a budget, all components in ``parts`` are added up.
    """
    for limit in user_limits.limits:
        if limit.kind == "job_minutes" and limit.tres == JOBS:  # wall time, which time_limits checks
            continue
        is_shared = limit.kind in ("running", "submitted", "budget")
        amount = total_amount(parts, limit) if is_shared else part.amount(limit)
        if limit.kind == "minimum":
            is_beyond = limit.tres in part.tres and amount < limit.value
        else:
            is_beyond = amount > (limit.left if limit.kind == "budget" else limit.value)
        if is_beyond:
            yield _Excess(limit, amount, part)


def _describe_fix(job: Job, excess: _Excess, site: Site, cluster: ClusterFacts) -> str:
    """Suggest how a job can avoid a limit: other settings, another site section, or fewer resources."""
    limit = excess.limit
    elsewhere = f"set another partition, qos or account in site {site.name}"
    if site.is_default:
        elsewhere = "pass another --partition, --qos or --account"
    if limit.kind == "budget":
        return (
            f"the run will wait once the hours are used up; ask the administrators for more, or {elsewhere}"
        )
    if not limit.value:
        return f"ask the administrators, or {elsewhere}"
    # Names with a hyphen, such as import-model, are jobs that the loader adds. --set does not know them.
    if limit.kind == "minimum" or "-" in job.name:
        return elsewhere
    if section := _find_fitting_section(job, site, cluster):
        return f"{elsewhere}, or --set {shlex.quote(f'jobs.{job.name}.resources.section={section}')}"
    for changes in _propose_changes(job, excess):
        smaller = replace(job, resources=replace(job.resources, **changes))
        if all(remaining.limit != limit for remaining in _find_excesses(smaller, site, cluster)):
            options = [f"jobs.{job.name}.resources.{key}={value}" for key, value in changes.items()]
            return f"{elsewhere}, or " + " ".join(f"--set {shlex.quote(option)}" for option in options)
    return elsewhere


def _find_fitting_section(job: Job, site: Site, cluster: ClusterFacts) -> str:
    """Return a site section that gives a job the same nodes under limits that it meets, or ""."""
    current_site = site.for_job(job.resources)
    for name in site.sections:
        moved = replace(job, resources=replace(job.resources, section=name))
        section_site = site.for_job(moved.resources)
        has_same_nodes = all(getattr(current_site, key) == getattr(section_site, key) for key in _NODE_KEYS)
        if has_same_nodes and not _find_excesses(moved, site, cluster):
            return name
    return ""


def _propose_changes(job: Job, excess: _Excess) -> Iterator[dict[str, Any]]:
    """Yield changes to a job's resources that may satisfy a limit, the least harmful first."""
    asked = job.resources
    allowed_fraction = excess.limit.value / excess.amount
    if excess.limit.kind == "job_minutes":
        yield {"time_seconds": 60 * max(1, int(allowed_fraction * excess.request.minutes))}
    if asked.parts:
        return
    for num_spares in reversed(range(asked.spare_nodes)):
        yield {"spare_nodes": num_spares}
    if excess.limit.kind == "node" and job.layout == "gang" and not asked.max_nodes:
        sizes = range(int(min(asked.tasks, excess.limit.value)), 0, -1)
        yield from ({"tasks_per_node": size} for size in sizes if asked.tasks % size == 0)
    no_spares = {"spare_nodes": 0} if asked.spare_nodes else {}
    if excess.limit.tres == "mem":
        yield {"memory_bytes": MEGABYTE * max(1, int(allowed_fraction * asked.memory_bytes / MEGABYTE))}
    # Try divisors of the number of ranks that keep the parallel groups whole. With those, the batch and the
    # model can still be sharded evenly.
    groups = [*asked.node_groups, asked.tasks_per_node or 1]
    max_ranks = asked.tasks // 2 if job.layout == "gang" else 0
    for num_ranks in range(max_ranks, 0, -1):
        if asked.tasks % num_ranks == 0 and all(num_ranks % group == 0 for group in groups):
            yield {"tasks": num_ranks, **no_spares}
    yield {"cpus": max(1, int(allowed_fraction * asked.cpus))}
    if asked.gpus > 1:
        yield {"gpus": max(1, int(allowed_fraction * asked.gpus))}
