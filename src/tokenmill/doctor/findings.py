"""Turn the measurements of ``tokenmill doctor`` into faults and warnings.

``doctor.diagnosis`` calls ``find`` after the doctor's gang has ended. Everything here is a pure function of
the ``Evidence``, which holds the records that the ranks left in the job folder.

A rank is blamed only if it differs from its peers. A problem that all ranks share comes from the software or
the network, so it is reported without blaming a node.
"""

import statistics
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Literal

from tokenmill.base.installer import install_hint
from tokenmill.doctor.evidence import Evidence
from tokenmill.doctor.journal import CheckResult
from tokenmill.doctor.pairs import ranks_by_node
from tokenmill.executors.gangs.roll_call import TIMEOUT_KEY
from tokenmill.run_folder.evidence.failures import at_fault
from tokenmill.run_folder.evidence.records import (
    AttemptRecord,
    read_records,
)
from tokenmill.run_folder.reporting import units

_MIN_SHARES_ON_CPUS = {"matmul": 0.5, "memory": 0.25, "link": 0.25}
"""Share of the peers' speed below which a CPU rank is slow. It is low, since such ranks share cores."""
_MIN_SHARES_ON_GPUS = {"matmul": 0.85, "memory": 0.8, "link": 0.6}
"""Share of the peers' speed below which a GPU rank is slow."""
_MAX_BUSY = 0.1
"""Share of the time spent waiting for a core above which gloo links and CPU memory are not judged."""
_MIN_FREE_SHARE = 0.9
"""Share of a GPU's memory that must be free when the checks start. Less gives a warning."""
_SHARED_GROUPS = ("connect", "collective", "latency", "node link", "network link", "layout", "speed/training")
"""Prefixes of the checks in which a fault of one rank can make other ranks fail too."""
_NETWORK_FIX = (
    "add NCCL_DEBUG: INFO to the site's variables and read the logs; to choose the network interface, set "
    "NCCL_SOCKET_IFNAME or GLOO_SOCKET_IFNAME there"
)
_KERNEL_FIX = "set triton: false in a job's config to replace the Triton kernels with torch operations"
_LIBRARY_FIX = (
    "jobs use the slower reference implementation instead; try another version of the library or of Triton"
)
_MAX_LISTED = 3
"""Maximum number of checks that one finding names."""


@dataclass(frozen=True, kw_only=True)
class Finding:
    """A fault or a warning about the cluster."""

    kind: Literal["slow", "broken", "hangs", "warning"]
    """The type of finding. Every kind except ``warning`` counts as a fault."""
    text: str
    ranks: tuple[int, ...] = ()
    """Ranks whose nodes or GPUs should be excluded from jobs."""
    fix: str = ""
    """Advice for the user, other than excluding those nodes or GPUs."""


def slower_than_peers(speeds: Mapping[int, float], min_share: float) -> dict[int, float]:
    """Find the ranks whose speed is below ``min_share`` of the median speed of the other ranks.

    Returns the speed of each slow rank as a share of that median.
    """
    if len(speeds) < 2:
        return {}
    # This is the upper median of the speeds after one rank of the slower half is left out.
    median = sorted(speeds.values())[(len(speeds) + 1) // 2]
    return {rank: speed / median for rank, speed in speeds.items() if speed < min_share * median}


def find(evidence: Evidence, *, settle_seconds: float | None = None) -> list[Finding]:
    """Return all findings about the cluster, with faults before warnings.

    ``settle_seconds`` is the site's setting of that name, or None if there is no site.
    """
    findings = [
        *_find_early_end(evidence),
        *_find_failed_checks(evidence),
        *_find_slow_devices(evidence),
        *_find_slow_links(evidence),
        *_find_version_differences(evidence),
        *_find_missing_compilers(evidence),
        *_find_occupied_gpus(evidence),
        *_find_slow_folder(evidence, settle_seconds),
        *_find_weak_sandboxes(evidence),
    ]
    return sorted(findings, key=lambda finding: finding.kind == "warning")


def _ranks_to_blame(evidence: Evidence, ranks: Iterable[int], *, is_shared: bool = False) -> tuple[int, ...]:
    """Return the ranks to blame for a fault, or no ranks if the fault cannot be localized.

    A fault on all ranks blames none. With ``is_shared``, a fault that shows on several nodes blames none
    either, because it may have spread from any of them.
    """
    sorted_ranks = tuple(sorted(ranks))
    nodes = evidence.nodes
    is_spread = is_shared and len({nodes.get(rank) for rank in sorted_ranks}) > 1
    return () if is_spread or len(sorted_ranks) == evidence.world_size else sorted_ranks


def _find_early_end(evidence: Evidence) -> Iterator[Finding]:
    """Yield the reason why the gang did not finish, unless a fatal check has already recorded it.

    For a gang that did finish, yield a fault if the measurements of a rank are missing.
    """
    if not evidence.failure:
        yield from _find_unmeasured_ranks(evidence)
        return
    attempts = list(map(AttemptRecord, evidence.attempts))
    if any(attempt.kind == "hang" for attempt in attempts):
        yield _explain_hang(evidence)
        return
    if any(result.get("is_fatal") for record in evidence.records for result in record.checks.values()):
        return  # ``_find_failed_checks`` reports that check

    start_timed_out = any(attempt.get(TIMEOUT_KEY) for attempt in evidence.attempts)
    if start_timed_out:
        missing_ranks = set(range(evidence.world_size)) - {attempt.rank for attempt in attempts}
        if missing_ranks:
            text = f"{evidence.describe(missing_ranks)}: did not start, or does not see the run folder"
            yield Finding(kind="hangs", text=text, ranks=_ranks_to_blame(evidence, missing_ranks))
            return
    yield _explain_crash(evidence)


def _find_unmeasured_ranks(evidence: Evidence) -> Iterator[Finding]:
    """Yield a fault for the ranks that left no measurements in the run folder."""
    measured_ranks = {record.rank for record in evidence.records if record.checks}
    missing_ranks = set(range(evidence.world_size)) - measured_ranks
    if missing_ranks:
        yield Finding(
            kind="broken",
            text=f"{evidence.describe(missing_ranks)}: no measurements were found in the run folder",
            fix="run doctor again, with a --run-dir that this host and all nodes share",
        )


def _explain_crash(evidence: Evidence) -> Finding:
    """Return the finding for a gang that ended early, which blames the ranks that ended first if it can."""
    ranks = _ranks_to_blame(evidence, _find_first_to_end(evidence), is_shared=True)
    subject = f"{evidence.describe(ranks)}: ended" if ranks else "the gang ended"
    # Prefer srun's reason for a blamed rank to the driver's explanation, which is joined into one line.
    srun_reasons = [rank_exit.reason for rank_exit in evidence.exits if rank_exit.rank in ranks]
    reason = srun_reasons[0] if srun_reasons else " ".join(evidence.failure.split())
    fix = "" if ranks else _suggest_fix(_list_unfinished_checks(evidence, ()))
    text = f"{subject}{_describe_unfinished_checks(evidence, ranks)}: {reason}"
    return Finding(kind="broken", text=text, ranks=ranks, fix=fix)


def _find_first_to_end(evidence: Evidence) -> set[int]:
    """Return the ranks that ended on their own, not because they lost a peer or srun stopped them."""
    if not evidence.exits:  # srun has reported no exit, so rely on the executor's records
        culprits = map(AttemptRecord, at_fault(evidence.attempts))
        return {record.rank for record in culprits if record.kind != "launch"}
    records = read_records(evidence.attempts)
    bystanders = {record.rank for record in records if record.outcome == "stopped" or record.is_peer_loss}
    # srun stops the remaining ranks with signals, so "Killed" counts only for the rank that ended first.
    first_exit = evidence.exits[0]
    crashed = {
        rank_exit.rank for rank_exit in evidence.exits if rank_exit.reason not in ("Terminated", "Killed")
    }
    if first_exit.reason == "Killed":
        crashed.add(first_exit.rank)
    return crashed - bystanders


def _explain_hang(evidence: Evidence) -> Finding:
    """Return the finding for a gang that hung.

    The suspects are the ranks that the watchdog named, preferably those that were not idle between checks. If
    it named none, they are all ranks that are still inside a check.
    """
    attempts = map(AttemptRecord, evidence.attempts)
    named_by_watchdog = {rank for attempt in attempts for rank in attempt.hanging_ranks}
    between_checks = {record.rank for record in evidence.records if not record.current}
    inside_check = {record.rank for record in evidence.records if record.current}
    suspects = (named_by_watchdog - between_checks) or named_by_watchdog or inside_check

    checks = _list_unfinished_checks(evidence, suspects)
    is_shared = any(name.startswith(_SHARED_GROUPS) for name in checks)
    ranks = _ranks_to_blame(evidence, suspects, is_shared=is_shared)
    subject = evidence.describe(suspects) or "the gang"
    text = f"{subject}: no progress{_describe_unfinished_checks(evidence, suspects)}"
    return Finding(kind="hangs", text=text, ranks=ranks, fix="" if ranks else _suggest_fix(checks))


def _list_unfinished_checks(evidence: Evidence, ranks: Iterable[int]) -> list[str]:
    """Return the checks that ``ranks`` started but did not finish. Empty ``ranks`` means all ranks."""
    selected = set(ranks)
    records = (record for record in evidence.records if record.rank in selected or not selected)
    return list(dict.fromkeys(record.current for record in records if record.current))


def _describe_unfinished_checks(evidence: Evidence, ranks: Iterable[int]) -> str:
    """Return a phrase such as " in kernel (RoPE)" that names the unfinished checks of ``ranks``."""
    checks = _list_unfinished_checks(evidence, ranks)[:_MAX_LISTED]
    return f" in {' and '.join(map(_format_check, checks))}" if checks else ""


def _format_check(check: str) -> str:
    """Format a check's name for a message: ``kernel/RoPE`` becomes "kernel (RoPE)"."""
    group, _, name = check.partition("/")
    return f"{group} ({name})"


def _suggest_fix(checks: Sequence[str]) -> str:
    """Return the advice for a failure in ``checks`` for which no node is blamed, or an empty string."""
    if any(name.startswith(("connect", "collective", "node link", "network link")) for name in checks):
        return _NETWORK_FIX
    if checks and all(name.startswith("library") for name in checks):
        return _LIBRARY_FIX
    if checks and all(name.startswith(("fast paths", "layout")) for name in checks):
        return "tokenmill doctor --recipe NAME finds the faulty fast path in the jobs of a recipe"
    return _KERNEL_FIX if any(name.startswith("kernel") for name in checks) else ""


def deviations(evidence: Evidence, check: str) -> dict[int, float]:
    """Return each rank's deviation from the reference in a check.

    For a check that trains a model, this is the largest relative deviation of the losses and gradient norms.
    The reference is the median of the curves that the ranks got when each trained alone.
    """
    curves = evidence.values(check, "curve")
    if not curves:
        return evidence.values(check, "error")
    # A layout check records which model it trains. The other checks are named after their model.
    recorded_models = evidence.values(check, "reference").values()
    model = next(iter(recorded_models), check.partition("/")[2])
    single_rank_curves = evidence.values(f"alone/{model}", "curve").values()
    if not single_rank_curves:
        return {}
    reference_curve = [statistics.median_low(values) for values in zip(*single_rank_curves, strict=True)]
    return {rank: _max_relative_deviation(curve, reference_curve) for rank, curve in curves.items()}


def _max_relative_deviation(curve: Sequence[float], reference_curve: Sequence[float]) -> float:
    """Return the largest relative difference of two curves. A reference value of 0 counts as scale 1."""
    return max(
        abs(value - reference) / (reference or 1.0)
        for value, reference in zip(curve, reference_curve, strict=True)
    )


def _describe_problem(result: CheckResult, deviation: float | None) -> str:
    """Describe how a check failed on one rank, or return an empty string if it passed."""
    if "raised" in result:
        return str(result["raised"])
    if deviation is not None and deviation > result["tolerance"]:
        return f"deviates by {deviation:.2g}, but the tolerance is {result['tolerance']:g}"
    return ""


def _collect_problems(evidence: Evidence, check: str) -> dict[int, str]:
    """Return how a check failed on each rank, for the ranks on which it failed."""
    deviation_by_rank = deviations(evidence, check)
    problems = {}
    for record in evidence.records:
        if check not in record.checks:
            continue
        problem = _describe_problem(record.checks[check], deviation_by_rank.get(record.rank))
        if problem:
            problems[record.rank] = problem
    return problems


def _find_failed_checks(evidence: Evidence) -> Iterator[Finding]:
    """Yield a fault for the checks that raised an exception or computed wrong numbers.

    Checks that failed on the same set of ranks share one finding.
    """
    # failing ranks -> check -> the problem on the first of those ranks
    failures: dict[tuple[int, ...], dict[str, str]] = {}
    for check in dict.fromkeys(name for record in evidence.records for name in record.checks):
        problem_by_rank = _collect_problems(evidence, check)
        if problem_by_rank:
            failures.setdefault(tuple(problem_by_rank), {})[check] = next(iter(problem_by_rank.values()))
    for ranks, problem_by_check in failures.items():
        yield _explain_failed_checks(evidence, ranks, problem_by_check)


def _explain_failed_checks(
    evidence: Evidence, ranks: tuple[int, ...], problem_by_check: Mapping[str, str]
) -> Finding:
    """Return the finding for some checks that all failed on the same ``ranks``."""
    checks = list(problem_by_check)
    is_shared = all(name.startswith(_SHARED_GROUPS) for name in checks)
    blamed = _ranks_to_blame(evidence, ranks, is_shared=is_shared)
    # The "alone" checks compare each rank with the median rank. That needs a majority that agrees.
    relies_on_majority = all(
        name.startswith("alone") and not evidence.values(name, "raised") for name in checks
    )
    if relies_on_majority and 2 * len(ranks) >= evidence.world_size:
        blamed = ()

    phrases = [f"{_format_check(check)}: {problem_by_check[check]}" for check in checks[:_MAX_LISTED]]
    if len(checks) > _MAX_LISTED:
        phrases.append(f"and {len(checks) - _MAX_LISTED} more checks")
    text = f"{evidence.describe(ranks)}: {'; '.join(phrases)}"
    return Finding(kind="broken", text=text, ranks=blamed, fix="" if blamed else _suggest_fix(checks))


def _has_busy_cores(evidence: Evidence) -> bool:
    """Return whether ranks on CPUs waited for their cores long enough to distort the timings."""
    if evidence.is_gpu:
        return False
    return max(evidence.values("speed/matmul", "busy").values(), default=0) > _MAX_BUSY


def _min_share(evidence: Evidence, kind: str) -> float:
    """Return the share of the peers' ``matmul``, ``memory`` or ``link`` speed below which a rank is slow."""
    return _MIN_SHARES_ON_GPUS[kind] if evidence.is_gpu else _MIN_SHARES_ON_CPUS[kind]


def _find_slow_ranks(
    evidence: Evidence, title: str, speeds: Mapping[int, float], kind: str, peer_groups: Mapping[int, object]
) -> Iterator[Finding]:
    """Yield one finding for the ranks that are slower than their peers, if there are any.

    Args:
        evidence: the measurements.
        title: name of the measurement in the message.
        speeds: FLOP/s or bytes per second of each rank.
        kind: ``matmul``, ``memory`` or ``link``.
        peer_groups: a label for each rank. Ranks with the same label are compared with each other.
    """
    slow_shares: dict[int, float] = {}  # each slow rank's speed, as a share of its peers' median
    for label in dict.fromkeys(peer_groups.values()):
        group_speeds = {rank: speed for rank, speed in speeds.items() if peer_groups[rank] == label}
        slow_shares |= slower_than_peers(group_speeds, _min_share(evidence, kind))
    if not slow_shares:
        return
    slowest = min(slow_shares, key=lambda rank: slow_shares[rank])
    speed = f"{units.si(speeds[slowest])}FLOP/s" if kind == "matmul" else f"{units.size(speeds[slowest])}/s"
    share = slow_shares[slowest]
    text = f"{evidence.describe(slow_shares)}: {title} at {speed}, {share:.0%} of the others' median"
    yield Finding(kind="slow", text=text, ranks=tuple(sorted(slow_shares)))


def _find_slow_devices(evidence: Evidence) -> Iterator[Finding]:
    """Yield the devices whose matmuls or memory are slower than on other devices of the same model."""
    device_names = evidence.values("node/device", "name")
    speeds_by_kind = {"matmul": evidence.values("speed/matmul", "flops")}
    if not _has_busy_cores(evidence):
        speeds_by_kind["memory"] = evidence.values("speed/memory", "bandwidth")
    for kind, speeds in speeds_by_kind.items():
        yield from _find_slow_ranks(evidence, title=kind, speeds=speeds, kind=kind, peer_groups=device_names)


def link_bandwidths(evidence: Evidence, link: str) -> dict[tuple[int, int], float]:
    """Return the bytes per second of each (rank, partner) pair.

    ``link`` is ``node link`` or ``network link``.
    """
    return {
        (record.rank, result["partner"]): result["bandwidth"]
        for record in evidence.records
        for result in record.group(link).values()
        if "bandwidth" in result
    }


def _find_slow_links(evidence: Evidence) -> Iterator[Finding]:
    """Yield a fault for ranks that are slow with every partner, and a warning for other slow pairs.

    The GPUs of a node may have different links by design. A rank is therefore compared with the ranks that
    have the same local rank on other nodes.
    """
    if _has_busy_cores(evidence):
        text = "ranks had to wait for CPU cores, so link and memory speeds read too low and are not checked"
        fix = "run tokenmill doctor on idle nodes, with a core for each rank"
        yield Finding(kind="warning", text=text, fix=fix)
        return
    # The collectives run after the pairs. Without a finished one, the pairs may be only partly measured.
    if not evidence.names("collective"):
        return

    local_ranks = _find_local_ranks(evidence)
    for link in ("node link", "network link"):
        bandwidth_by_pair = link_bandwidths(evidence, link)
        best_by_rank: dict[int, float] = {}
        for (rank, _), bandwidth in bandwidth_by_pair.items():
            best_by_rank[rank] = max(best_by_rank.get(rank, 0.0), bandwidth)
        title = f"{link} with its best partner"
        faults = list(_find_slow_ranks(evidence, title, best_by_rank, "link", local_ranks))
        yield from faults

        # Warn about the remaining slow pairs, in which neither rank has been reported as slow.
        reported_ranks = {rank for fault in faults for rank in fault.ranks}
        min_bandwidth = _min_share(evidence, "link") * statistics.median_high(best_by_rank.values() or [0.0])
        slow_pairs = [
            (rank, partner)
            for (rank, partner), bandwidth in bandwidth_by_pair.items()
            if rank < partner  # both ranks have measured the pair, so count it once
            and bandwidth < min_bandwidth
            and reported_ranks.isdisjoint((rank, partner))
        ]
        if slow_pairs:
            slowest = min(slow_pairs, key=lambda pair: bandwidth_by_pair[pair])
            num_pairs = len(bandwidth_by_pair) // 2
            speed = units.size(bandwidth_by_pair[slowest])
            text = f"{len(slow_pairs)} of {num_pairs} {link}s are slower than most, perhaps by design"
            text += f"; the slowest, {evidence.describe(slowest)}, has {speed}/s"
            yield Finding(kind="warning", text=text)


def _find_local_ranks(evidence: Evidence) -> dict[int, int]:
    """Return each recorded rank's position among the recorded ranks of its node."""
    indices_by_node = ranks_by_node([record.node for record in evidence.records])
    return {
        evidence.records[index].rank: local_rank
        for indices in indices_by_node
        for local_rank, index in enumerate(indices)
    }


def _find_version_differences(evidence: Evidence) -> Iterator[Finding]:
    """Warn about ranks whose software versions or devices differ from those of most ranks."""
    names = dict.fromkeys(
        name for record in evidence.records for name in record.checks.get("node/versions", ())
    )
    values_by_name = {name: evidence.values("node/versions", name) for name in names}
    values_by_name["device"] = evidence.values("node/device", "name")
    for name, value_by_rank in values_by_name.items():
        usual = statistics.mode(value_by_rank.values()) if value_by_rank else ""
        outliers = {rank: value for rank, value in value_by_rank.items() if value != usual}
        if outliers:
            unusual = " or ".join(sorted({value or "missing" for value in outliers.values()}))
            text = f"{evidence.describe(outliers)}: {name} is {unusual}, elsewhere {usual or 'missing'}"
            yield Finding(kind="warning", text=text)


def _find_missing_compilers(evidence: Evidence) -> Iterator[Finding]:
    """Warn about GPU ranks that cannot run Triton kernels, because they lack Triton or a C compiler."""
    if not evidence.is_gpu:
        return
    fixes = {"C compiler": "load a C compiler in the site's `setup`", "Triton": install_hint("triton")}
    for name, fix in fixes.items():
        ranks = [rank for rank, version in evidence.values("node/versions", name).items() if not version]
        if ranks:
            text = f"{evidence.describe(ranks)}: no {name}, so torch's slower operations replace the kernels"
            yield Finding(kind="warning", text=text, fix=fix)


def _find_weak_sandboxes(evidence: Evidence) -> Iterator[Finding]:
    """Warn about nodes that cannot sandbox model-generated code.

    This is not a fault, because jobs that run no such code can still use these nodes.
    """
    ranks_by_text: dict[str, list[int]] = {}
    for rank, text in evidence.values("node/sandbox", "refusal").items():
        ranks_by_text.setdefault(text, []).append(rank)
    fix = (
        "for benchmarks and rewards that run code, ask your administrators for user namespaces or a kernel "
        "with Landlock"
    )
    for text, ranks in ranks_by_text.items():
        yield Finding(kind="warning", text=f"{evidence.describe(ranks)}: {text}", fix=fix)


def _find_occupied_gpus(evidence: Evidence) -> Iterator[Finding]:
    """Warn about GPUs whose memory was already partly in use when the checks started."""
    total_bytes = evidence.values("node/device", "memory_bytes")
    free_bytes = evidence.values("node/device", "free_bytes")
    used_bytes = {
        rank: total_bytes[rank] - free_bytes[rank]
        for rank in free_bytes
        if free_bytes[rank] < _MIN_FREE_SHARE * total_bytes[rank]
    }
    if used_bytes:
        max_used = units.size(max(used_bytes.values()))
        text = f"{evidence.describe(used_bytes)}: up to {max_used} of GPU memory were already in use"
        yield Finding(kind="warning", text=text, fix="nvidia-smi on the node lists the processes")


def _find_slow_folder(evidence: Evidence, settle_seconds: float | None) -> Iterator[Finding]:
    """Warn if new files take longer than the site's ``settle_seconds`` to appear on all nodes."""
    seconds = max(evidence.values("folder/read", "seconds").values(), default=0.0)
    if settle_seconds is not None and seconds > settle_seconds:
        text = f"new files in the run folder took {units.duration(seconds)} to appear on all nodes"
        yield Finding(
            kind="warning",
            text=text,
            fix=f"set settle_seconds: {max(60, round(2 * seconds))} in the site file",
        )
