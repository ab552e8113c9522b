"""The diagnosis as one self-contained page."""

from collections.abc import Mapping
from html import escape

from tokenmill.doctor.diagnosis import Diagnosis
from tokenmill.doctor.findings import Finding
from tokenmill.doctor.tables import kernel_table, main_tables
from tokenmill.html import units
from tokenmill.html.page import meter, page_section, table, whole_page

__all__ = ["doctor_page"]

_MAX_BARS = 32


def doctor_page(diagnosis: Diagnosis, facts: Mapping[str, str], advice: Mapping[str, str]) -> str:
    """The page.

    Args:
        diagnosis: the result.
        facts: label -> text, under the title.
        advice: purpose -> a setting or a command.
    """
    steps = "".join(
        f"<h3>{escape(purpose)}</h3><pre>{escape(text)}</pre><br>" for purpose, text in advice.items()
    )
    tables = main_tables(diagnosis)  # that of the nodes first
    figures = (
        f"<figure><figcaption>{escape(each.title)}</figcaption>{table(each.columns, each.rows)}</figure>"
        for each in (*tables[1:], kernel_table(diagnosis.evidence))
        if each.rows
    )
    measurements = "".join(figures)
    sections = [
        _header(diagnosis, facts),
        page_section("Findings", "".join(map(_finding, diagnosis.findings))),
        page_section("Next", steps),
        *(page_section(each.title, table(each.columns, each.rows)) for each in tables[:1]),
        page_section("Matmul speed, slowest ranks first", _bars(diagnosis)),
        page_section("Measurements", f'<div class="figures">{measurements}</div>' if measurements else ""),
    ]
    return whole_page(f"tokenmill doctor: {diagnosis.name}", sections)


def _header(diagnosis: Diagnosis, facts: Mapping[str, str]) -> str:
    evidence, hardware = diagnosis.evidence, diagnosis.hardware
    tiles = [
        (f"{evidence.world_size:,}", "GPUs" if evidence.is_gpu else "ranks"),
        (f"{len(diagnosis.bad_nodes)} / {len(set(evidence.nodes.values()))}", "nodes at fault"),
    ]
    links = (
        {"within a node": hardware.node_bandwidth, "between nodes": hardware.network_bandwidth}
        if hardware
        else {}
    )
    is_measured = {
        "within a node": evidence.names("node link"),
        "between nodes": evidence.names("network link"),
    }
    tiles += [(f"{units.size(speed)}/s", label) for label, speed in links.items() if is_measured[label]]
    tiles += [(f"{speed.mfu:.1%}", f"MFU, {speed.source}") for speed in diagnosis.speeds]
    cells = "".join(
        f"<div><b>{escape(value)}</b><span>{escape(label)}</span></div>" for value, label in tiles
    )
    rows = "".join(f"<dt>{escape(label)}</dt><dd>{escape(text)}</dd>" for label, text in facts.items())
    state = "failed" if diagnosis.num_faults else "complete"
    pill = f'<span class="pill {state}">{escape(diagnosis.summary)}</span>'
    return (
        f'<header><p class="kicker">tokenmill doctor</p><h1>{escape(diagnosis.name)} {pill}</h1>'
        f'<dl class="facts">{rows}</dl><div class="tiles">{cells}</div></header>'
    )


def _finding(finding: Finding) -> str:
    pill = f'<span class="pill{"" if finding.kind == "warning" else " failed"}">{finding.kind}</span>'
    fix = f"<br><small>{escape(finding.fix)}</small>" if finding.fix else ""
    return f'<p style="overflow-wrap:anywhere">{pill} {escape(finding.text)}{fix}</p>'


def _bars(diagnosis: Diagnosis) -> str:
    evidence = diagnosis.evidence
    flops = evidence.values("speed/matmul", "flops")
    slow = {rank for finding in diagnosis.findings if finding.kind == "slow" for rank in finding.ranks}
    rows = []
    for rank in sorted(flops, key=lambda rank: flops[rank])[:_MAX_BARS]:
        bar = meter(
            flops[rank],
            max(flops.values()),
            "bad" if rank in slow else "c0",
            f"{units.si(flops[rank])}FLOP/s",
        )
        rows.append(f'<tr><th style="width:22%">{escape(evidence.describe([rank]))}</th><td>{bar}</td></tr>')
    return f'<table class="bars"><tbody>{"".join(rows)}</tbody></table>' if rows else ""
