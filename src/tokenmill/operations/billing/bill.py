"""The bill of a run, from SLURM's accounting where it has answered, and else estimated."""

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

__all__: list[str] = []

_Charges = list[tuple[str, BilledHours]]
"""Pairs of an account and a charge to it."""


def make_bill(
    run_url: str, records: BillingRecords, trackers: Mapping[str, UsageTracker]
) -> dict[str, Any] | None:
    """Return the key ``bill`` of ``status --json`` and of the report; None if nothing was submitted to SLURM.

    Args:
        run_url: the run's folder.
        records: its submissions and their accounting.
        trackers: the usage of each job by its name, already polled.
    """
    if not records.submissions:
        return None
    held = _count_held_seconds(each for own in trackers.values() for each in (own, *own.replaced))
    groups = _group_jobs(records.submissions.values(), list(trackers))
    charges: dict[tuple[str, ...], _Charges] = {group: [] for group in (*groups.values(), ())}
    estimated = set()
    num_unknown = 0
    for token, each in records.submissions.items():
        group = groups[each.jobs[0]] if each.jobs else ()
        seconds = held.get(token, 0.0) if each.jobs else _count_controller_seconds(run_url, token)
        estimate = [(quote.account, quote.charge(seconds)) for quote in each.quotes if seconds]
        accounted = _charge_accounted(each, records.usage_factors)
        is_current = each.is_final or (accounted and time.time() - each.accounted_at < PAUSE_SECONDS)
        if not is_current and _add(estimate).core_hours > _add(accounted).core_hours:
            estimated.add(group)
            charges[group] += estimate
        else:
            charges[group] += accounted
        num_unknown += each.accounted is None and not each.quotes
    if any(charges.values()):  # otherwise no bill is shown, but the price of the tasks
        estimated |= _add_unquoted(charges, records, trackers)
    prices = prices_of(run_url)
    everything = [pair for own in charges.values() for pair in own]
    open_times = [
        each.accounted_at for each in records.submissions.values() if each.accounted and not each.is_final
    ]
    return {
        **_summarize(everything, prices, [trackers[name] for name in groups if name in trackers]),
        "is_estimate": bool(estimated or num_unknown),
        "is_final": all(each.is_final for each in records.submissions.values()),
        "has_site_weights": any(
            quote.site_weights for each in records.submissions.values() for quote in each.quotes
        ),
        "as_of": min(open_times, default=None),
        "num_unknown": num_unknown,
        "problem": records.problem,
        "lines": [
            {"jobs": list(group), "is_estimate": group in estimated}
            | _summarize(own, prices, [trackers[name] for name in group if name in trackers])
            for group, own in charges.items()
            if own
        ],
    }


def _add_unquoted(
    charges: Mapping[tuple[str, ...], _Charges], records: BillingRecords, trackers: Mapping[str, UsageTracker]
) -> set[tuple[str, ...]]:
    """Raise the lines of submissions without a quote to their tasks' hours; return the lines that changed.

    Earlier releases stored no quotes, and by default sacct lists no GPUs.
    """
    unquoted = [each for each in records.submissions.values() if each.jobs and not each.quotes]
    changed = set()
    for group, own in charges.items():
        submissions = [each for each in unquoted if each.jobs[0] in group]
        usage = total([trackers[name].usage for name in group if name in trackers])
        missing = BilledHours(gpu_hours=max(0.0, usage.gpu_hours - _add(own).gpu_hours))
        if not all(each.is_final and each.accounted for each in submissions):
            missing = replace(missing, core_hours=max(0.0, usage.core_hours - _add(own).core_hours))
        if submissions and missing != BilledHours():
            own.append((own[0][0] if own else "", missing))
            changed.add(group)
    return changed


def _add(charges: _Charges, account: str | None = None) -> BilledHours:
    return sum((charge for name, charge in charges if account in (None, name)), BilledHours())


def _summarize(charges: _Charges, prices: Prices, trackers: Iterable[UsageTracker]) -> dict[str, Any]:
    whole = _add(charges)
    usage = total([tracker.usage for tracker in trackers])
    return {
        **asdict(whole),
        "cost": prices.cost(whole.core_hours, whole.gpu_hours),
        "task_core_hours": usage.core_hours,
        "task_gpu_hours": usage.gpu_hours,
        "used_core_hours": usage.used_core_hours,
        "accounts": {account: asdict(_add(charges, account)) for account in sorted(dict(charges))},
    }


def _group_jobs(submissions: Iterable[BilledSubmission], order: list[str]) -> dict[str, tuple[str, ...]]:
    """Return for each job the jobs of its line, which are those that have ever shared an allocation."""
    groups: dict[str, set[str]] = {}
    for each in submissions:
        members = set(each.jobs).union(*(groups.get(name, ()) for name in each.jobs))
        groups |= dict.fromkeys(members, members)
    names = [name for name in dict.fromkeys([*order, *sorted(groups)]) if name in groups]
    return {name: tuple(other for other in names if other in groups[name]) for name in names}


def _charge_accounted(submission: BilledSubmission, usage_factors: Mapping[str, float]) -> _Charges:
    charges = []
    for each in submission.accounted.times if submission.accounted else ():
        quote = dict(enumerate(submission.quotes)).get(each.component, Quote())
        tres = parse_tres(each.tres)
        if GPU not in tres and not quote.has_gpu_accounting:
            tres = {name: count for name, count in quote.tres.items() if name.startswith(GPU)} | tres
        for name in quote.tres.keys() - tres.keys():
            if name.startswith(f"{GPU}:"):  # SLURM often counts GPUs, but not their types
                tres[name] = tres.get(GPU, 0.0)
        actual = replace(quote, tres=tres, usage_factor=usage_factors.get(each.qos, quote.usage_factor))
        charges.append((each.account, actual.charge(each.seconds)))
    return charges


def _count_held_seconds(trackers: Iterable[UsageTracker]) -> dict[str, float]:
    """Return by token the seconds in which a SLURM job had any task, summed over a submission's jobs."""
    spans = defaultdict(list)
    for tracker in trackers:
        for launch, scheduler_id, start, end in tracker.list_spans():
            shared = tracker.folder.intent(launch).get("allocation")
            key = (shared, "") if shared else (launch, re.split(r"[^\d_]", scheduler_id)[0])
            spans[key].append((start, end))
    seconds: dict[str, float] = defaultdict(float)
    for (token, _), own in spans.items():
        reached = -math.inf
        for start, end in sorted(own):
            seconds[token] += max(0.0, end - max(start, reached))
            reached = max(reached, end)
    return seconds


def _count_controller_seconds(run_url: str, token: str) -> float:
    """Return the time from a controller's start to the last line of its log."""
    url = storage.join(run_url, "controllers", token)
    names = [name for name in storage.list_names(url) if name == STARTED_JSON or name.endswith(".out")]
    written = {name: storage.written_at(storage.join(url, name)) or 0.0 for name in names}
    return max(written.values()) - written[STARTED_JSON] if written.get(STARTED_JSON) else 0.0
