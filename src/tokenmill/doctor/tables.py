"""Format the doctor's measurements as tables of text, for the terminal and for the HTML page."""

import statistics
from collections.abc import Iterable, Sequence

from tokenmill.doctor.diagnosis import Diagnosis
from tokenmill.doctor.evidence import Evidence
from tokenmill.doctor.findings import deviations, link_bandwidths
from tokenmill.doctor.recipe.results import recipe_table
from tokenmill.executors.planning.estimate import EstimateTable
from tokenmill.run_folder.reporting import units

_NONE = "–"


def _table(title: str, columns: Sequence[str], rows: Iterable[Sequence[str]]) -> EstimateTable:
    return EstimateTable(title=title, columns=tuple(columns), rows=tuple(map(tuple, rows)))


def _format_lowest_rate(values: Iterable[float], unit: str = "B/s") -> str:
    """Format the lowest of the speeds with an SI prefix and ``unit``, or a dash if there are none."""
    lowest = min(values, default=None)
    if lowest is None:
        return _NONE
    text = units.si(lowest)
    return f"{text}{unit}" if text[-1].isalpha() else f"{text} {unit}"


def _collect_speeds(evidence: Evidence) -> dict[str, dict[int, float]]:
    """Return each rank's speeds, by the heading of their column. Unmeasured columns are left out."""
    speeds = {
        "matmul": evidence.values("speed/matmul", "flops"),
        "memory": evidence.values("speed/memory", "bandwidth"),
    }
    for link in ("node link", "network link"):
        # Sorted by ascending bandwidth, so that the dictionary keeps each rank's fastest link.
        pairs = sorted(link_bandwidths(evidence, link).items(), key=lambda item: item[1])
        speeds[link] = {rank: bandwidth for (rank, _), bandwidth in pairs}
    for verb in ("write", "read"):
        speeds[f"file {verb}"] = evidence.values(f"folder/{verb}", "bandwidth")
    return {column: speed_by_rank for column, speed_by_rank in speeds.items() if speed_by_rank}


def _node_table(diagnosis: Diagnosis) -> EstimateTable:
    """Return one row per node with its state and its lowest speeds. Faulty nodes come first."""
    evidence = diagnosis.evidence
    # Reversed, so that the first finding about a rank wins.
    fault_by_rank = {rank: finding.kind for finding in reversed(diagnosis.findings) for rank in finding.ranks}
    default_state = "unfinished" if evidence.failure else "ok"
    speeds = _collect_speeds(evidence)
    ranks_by_node: dict[str, list[int]] = {}
    for rank, node in evidence.nodes.items():
        ranks_by_node.setdefault(node, []).append(rank)

    rows = []
    for node in sorted(ranks_by_node, key=lambda node: node not in diagnosis.bad_nodes):
        ranks = ranks_by_node[node]
        rank_range = f"{ranks[0]}-{ranks[-1]}" if len(ranks) > 1 else str(ranks[0])
        state = next((fault_by_rank[rank] for rank in ranks if rank in fault_by_rank), default_state)
        row = [node, rank_range, state]
        for column, speed_by_rank in speeds.items():
            node_speeds = [speed_by_rank[rank] for rank in ranks if rank in speed_by_rank]
            row.append(_format_lowest_rate(node_speeds, "FLOP/s" if column == "matmul" else "B/s"))
        rows.append(row)
    return _table("Nodes, with the speeds of their slowest rank", ("node", "ranks", "state", *speeds), rows)


def _version_table(evidence: Evidence) -> EstimateTable:
    """Return one row per device property or software package, with all values that the ranks found."""
    packages = dict.fromkeys(
        name for record in evidence.records for name in record.checks.get("node/versions", ())
    )
    facts = {
        "device": evidence.values("node/device", "name"),
        "dtype": evidence.values("node/device", "dtype"),
    }
    facts |= {name: evidence.values("node/versions", name) for name in packages}
    facts["NCCL network"] = evidence.values("connect/all ranks", "network")
    facts["sandbox"] = evidence.values("node/sandbox", "isolation")
    rows = []
    for name, value_by_rank in facts.items():
        if value_by_rank:
            distinct_values = sorted({value or _NONE for value in value_by_rank.values()})
            rows.append((name, " | ".join(distinct_values)))
    return _table("Versions", ("what", "found"), rows)


def _verdict_cells(evidence: Evidence, check: str) -> tuple[str, str, str]:
    """Return the table cells of a check: its state, its largest deviation on any rank, and its tolerance."""
    deviation_by_rank = deviations(evidence, check)
    tolerance = max(evidence.values(check, "tolerance").values(), default=0)
    worst = max(deviation_by_rank.values(), default=None)
    has_failed = evidence.values(check, "raised") or (worst or 0) > tolerance
    state = "broken" if has_failed else "ok"
    if worst is None:
        return (state, _NONE, _NONE)
    return (state, f"{worst:.1e}", f"{tolerance:g}")


def kernel_table(evidence: Evidence) -> EstimateTable:
    """Return a table with the largest deviation of each kernel on any rank."""
    rows = (
        (name, *_verdict_cells(evidence, f"{group}/{name}"))
        for group in ("kernel", "library")
        for name in evidence.names(group)
    )
    return _table("Kernels against their references", ("kernel", "state", "deviation", "allowed"), rows)


def _collective_table(evidence: Evidence) -> EstimateTable:
    rows = []
    for name in evidence.names("collective"):
        check = f"collective/{name}"
        state, _, _ = _verdict_cells(evidence, check)
        rows.append((name, state, _format_lowest_rate(evidence.values(check, "bandwidth").values())))
    if seconds := evidence.values("latency/all-reduce", "seconds").values():
        rows.append(("all-reduce of one number", "ok", f"{1e6 * statistics.median(seconds):,.0f} µs"))
    return _table("Collectives", ("collective", "state", "bus bandwidth or time"), rows)


def _model_table(evidence: Evidence) -> EstimateTable:
    label_templates = {
        "alone": "one rank, {} model, plain mode",
        "fast paths": "one rank, {} model",
        "layout": "{}",
        "generation": "generation, {}",
    }
    rows = (
        (template.format(name), *_verdict_cells(evidence, f"{group}/{name}"))
        for group, template in label_templates.items()
        for name in evidence.names(group)
    )
    columns = ("check", "state", "deviation", "allowed")
    title = "Training compared with plain mode on one rank, and generation compared with the CPU"
    return _table(title, columns, rows)


def _speed_table(diagnosis: Diagnosis) -> EstimateTable:
    rows = [
        (f"training, {speed.source}", f"{speed.tokens_per_second:,.0f}", f"{speed.mfu:.1%}")
        for speed in diagnosis.speeds
    ]
    for name in diagnosis.evidence.names("generation"):
        speeds = diagnosis.evidence.values(f"generation/{name}", "tokens_per_second").values()
        if speeds:
            rows.append((f"generation of one rank, {name}", f"{statistics.median(speeds):,.0f}", _NONE))
    return _table("Speed of small models", ("what", "tokens/s", "MFU"), rows)


def main_tables(diagnosis: Diagnosis) -> list[EstimateTable]:
    """Return all non-empty tables except ``kernel_table``."""
    evidence = diagnosis.evidence
    tables = [_node_table(diagnosis), _version_table(evidence), _collective_table(evidence)]
    tables += [_model_table(evidence), _speed_table(diagnosis)]
    if diagnosis.recipe:
        tables.append(recipe_table(diagnosis.recipe))
    return [table for table in tables if table.rows]
