"""Compute the bill of a run from SLURM's accounting, or estimate it where that is missing.

`tokenmill status` and the report call ``make_bill``. A *quote*, stored with each submission, says which
resources it allocates and how they are billed. An estimate is that quote multiplied by the time in which
tasks ran. The bill has one *line* for each job. Jobs that shared an allocation share a line, and all
controllers together get another.
"""

import math
import re
import time
from collections import defaultdict
from collections.abc import Iterable, Mapping
from dataclasses import asdict, replace
from typing import Any

from tokenmill import storage
from tokenmill.executors.sites.billing import GPU, STARTED_JSON, BilledHours, Quote, parse_tres
from tokenmill.operations.billing.records import PAUSE_SECONDS, BilledSubmission, BillingRecords
from tokenmill.operations.cost import Prices, UsageTracker, prices_of, total

_Charges = list[tuple[str, BilledHours]]
"""Pairs of an account and the hours that are charged to it."""


def make_bill(
    run_url: str, records: BillingRecords, trackers: Mapping[str, UsageTracker]
) -> dict[str, Any] | None:
    """Return the value of ``bill`` in ``status --json`` and in the report.

    Returns None if nothing was submitted to SLURM.

    Args:
        run_url: the run's folder.
        records: the run's submissions and their accounting.
        trackers: the usage of each job by name, already polled.
    """
    if not records.submissions:
        return None
    held_seconds = _count_held_seconds(
        tracker for job_tracker in trackers.values() for tracker in (job_tracker, *job_tracker.replaced)
    )
    # A line is identified by the names of its jobs. The line of the controllers has no jobs.
    line_by_job = _group_jobs(records.submissions.values(), list(trackers))
    charges_by_line: dict[tuple[str, ...], _Charges] = {line: [] for line in (*line_by_job.values(), ())}

    # Charge each submission to its line.
    estimated_lines = set()
    num_unknown = 0
    for token, submission in records.submissions.items():
        if submission.jobs:
            line = line_by_job[submission.jobs[0]]
            seconds = held_seconds.get(token, 0.0)
        else:
            line = ()
            seconds = _count_controller_seconds(run_url, token)
        job_trackers = [trackers[name] for name in submission.jobs if name in trackers]
        growth = _measure_growth(token, job_trackers) if submission.quotes else None
        quotes = submission.quotes if seconds else ()
        estimate = [(quote.account, quote.charge(seconds * (growth or 1.0))) for quote in quotes]
        accounted = _charge_accounted(submission, records.usage_factors, has_range=growth is not None)
        # Trust the accounting if it is final or recent. Otherwise use the estimate if that is higher.
        is_current = submission.is_final or (
            accounted and time.time() - submission.accounted_at < PAUSE_SECONDS
        )
        if not is_current and _add(estimate).core_hours > _add(accounted).core_hours:
            estimated_lines.add(line)
            charges_by_line[line] += estimate
        else:
            charges_by_line[line] += accounted
        if submission.accounted is None and not submission.quotes:
            num_unknown += 1
    if any(charges_by_line.values()):  # without any charge, the price of the tasks is shown instead of a bill
        estimated_lines |= _add_unquoted(charges_by_line, records, trackers)

    # Sum up the whole run, and then each line that has a charge.
    prices = prices_of(run_url)
    all_charges = [charge for line_charges in charges_by_line.values() for charge in line_charges]
    provisional_query_times = [
        submission.accounted_at
        for submission in records.submissions.values()
        if submission.accounted and not submission.is_final
    ]
    return {
        **_summarize(all_charges, prices, [trackers[name] for name in line_by_job if name in trackers]),
        "is_estimate": bool(estimated_lines or num_unknown),
        "is_final": all(submission.is_final for submission in records.submissions.values()),
        "has_site_weights": any(
            quote.site_weights for submission in records.submissions.values() for quote in submission.quotes
        ),
        "as_of": min(provisional_query_times, default=None),
        "num_unknown": num_unknown,
        "problem": records.problem,
        "lines": [
            {"jobs": list(line), "is_estimate": line in estimated_lines}
            | _summarize(line_charges, prices, [trackers[name] for name in line if name in trackers])
            for line, line_charges in charges_by_line.items()
            if line_charges
        ],
    }


def _add_unquoted(
    charges_by_line: Mapping[tuple[str, ...], _Charges],
    records: BillingRecords,
    trackers: Mapping[str, UsageTracker],
) -> set[tuple[str, ...]]:
    """Add the hours that a bill lacks because some submissions did not record their resources (no quote).

    By default, sacct does not list the GPUs of a job. So each affected line is raised to the GPU-hours of its
    tasks, and also to their core-hours unless its accounting is final. Returns the lines that were changed.
    """
    unquoted = [
        submission for submission in records.submissions.values() if submission.jobs and not submission.quotes
    ]
    changed_lines = set()
    for line, charges in charges_by_line.items():
        submissions = [submission for submission in unquoted if submission.jobs[0] in line]
        usage = total([trackers[name].usage for name in line if name in trackers])
        missing = BilledHours(gpu_hours=max(0.0, usage.gpu_hours - _add(charges).gpu_hours))
        if not all(submission.is_final and submission.accounted for submission in submissions):
            missing = replace(missing, core_hours=max(0.0, usage.core_hours - _add(charges).core_hours))
        if submissions and missing != BilledHours():
            first_account = charges[0][0] if charges else ""
            charges.append((first_account, missing))
            changed_lines.add(line)
    return changed_lines


def _add(charges: _Charges, account: str | None = None) -> BilledHours:
    """Return the sum of the charges to ``account``, or of all charges if it is None."""
    return sum((charge for name, charge in charges if account in (None, name)), BilledHours())


def _summarize(charges: _Charges, prices: Prices, trackers: Iterable[UsageTracker]) -> dict[str, Any]:
    """Return the billed hours, their cost, the usage of the tasks and the hours of each account."""
    billed = _add(charges)
    usage = total([tracker.usage for tracker in trackers])
    return {
        **asdict(billed),
        "cost": prices.cost(billed.core_hours, billed.gpu_hours),
        "task_core_hours": usage.core_hours,
        "task_gpu_hours": usage.gpu_hours,
        "used_core_hours": usage.used_core_hours,
        "accounts": {account: asdict(_add(charges, account)) for account in sorted(dict(charges))},
    }


def _group_jobs(submissions: Iterable[BilledSubmission], order: list[str]) -> dict[str, tuple[str, ...]]:
    """Map each job to the jobs on its line of the bill, which are those linked by shared allocations."""
    # Merge the jobs of each submission with the jobs that they are already linked to.
    linked_jobs: dict[str, set[str]] = {}
    for submission in submissions:
        members = set(submission.jobs).union(*(linked_jobs.get(name, ()) for name in submission.jobs))
        linked_jobs |= dict.fromkeys(members, members)
    # Keep the jobs in ``order``. Jobs that it lacks follow alphabetically.
    names = [name for name in dict.fromkeys([*order, *sorted(linked_jobs)]) if name in linked_jobs]
    return {name: tuple(other for other in names if other in linked_jobs[name]) for name in names}


def _measure_growth(token: str, trackers: Iterable[UsageTracker]) -> float | None:
    """Return a submission's mean size relative to its quote, or None if it has asked for no range of nodes.

    The quote is for the lower end of the range.
    """
    for job_tracker in trackers:
        for tracker in (job_tracker, *job_tracker.replaced):
            intent = tracker.folder.intent(token)
            if intent.get("max_nodes"):
                return max(1.0, tracker.measure_mean_ranks(token) / int(intent["num_tasks"]))
    return None


def _charge_accounted(
    submission: BilledSubmission, usage_factors: Mapping[str, float], *, has_range: bool
) -> _Charges:
    """Return the charges for the times that SLURM's accounting has reported for a submission."""
    if not submission.accounted:
        return []
    charges = []
    for accounted in submission.accounted.times:
        # Use the quote with the index of the accounted component, or an empty quote if there is none.
        quote = dict(enumerate(submission.quotes)).get(accounted.component, Quote())
        tres = parse_tres(accounted.tres)
        if GPU not in tres and not quote.has_gpu_accounting:  # sacct omits the GPUs, so use the quote's
            growth = tres["node"] / quote.tres["node"] if has_range and quote.tres else 1.0
            tres = {name: count * growth for name, count in quote.tres.items() if name.startswith(GPU)} | tres
        for name in quote.tres.keys() - tres.keys():
            if name.startswith(f"{GPU}:"):  # SLURM often counts GPUs, but not their types
                tres[name] = tres.get(GPU, 0.0)
        actual = replace(quote, tres=tres, usage_factor=usage_factors.get(accounted.qos, quote.usage_factor))
        charges.append((accounted.account, actual.charge(accounted.seconds)))
    return charges


def _count_held_seconds(trackers: Iterable[UsageTracker]) -> dict[str, float]:
    """Return the seconds for which each submission held its allocations, by the submission's token.

    This is the time in which a SLURM job ran any task, summed over the submission's SLURM jobs.
    """
    # Collect the start and end times of the tasks, by submission and SLURM job.
    intervals_by_allocation = defaultdict(list)
    for tracker in trackers:
        for launch, scheduler_id, start, end in tracker.list_spans():
            shared_token = tracker.folder.intent(launch).get("allocation")
            if shared_token:
                key = (shared_token, "")
            else:
                slurm_job_id = re.split(r"[^\d_]", scheduler_id)[0]  # the leading 123, or 123_4 in an array
                key = (launch, slurm_job_id)
            intervals_by_allocation[key].append((start, end))

    # Add up the union of the intervals, so that tasks that overlap count once.
    seconds: dict[str, float] = defaultdict(float)
    for (token, _), intervals in intervals_by_allocation.items():
        counted_until = -math.inf
        for start, end in sorted(intervals):
            seconds[token] += max(0.0, end - max(start, counted_until))
            counted_until = max(counted_until, end)
    return seconds


def _count_controller_seconds(run_url: str, token: str) -> float:
    """Return the time from a controller's start to the last line of its log."""
    url = storage.join(run_url, "controllers", token)
    names = [name for name in storage.list_names(url) if name == STARTED_JSON or name.endswith(".out")]
    written = {name: storage.written_at(storage.join(url, name)) or 0.0 for name in names}
    return max(written.values()) - written[STARTED_JSON] if written.get(STARTED_JSON) else 0.0
