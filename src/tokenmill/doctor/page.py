"""Render the result of ``tokenmill doctor`` as one self-contained HTML page."""

from collections.abc import Mapping

from tokenmill.doctor.diagnosis import Diagnosis
from tokenmill.doctor.findings import Finding
from tokenmill.doctor.tables import kernel_table, main_tables
from tokenmill.operations.report_sections import parts
from tokenmill.run_folder.reporting import units
from tokenmill.run_folder.reporting.markup import Html, join, tag
from tokenmill.run_folder.reporting.page import card, full_page, meter, table

_MAX_BARS = 32


def doctor_page(diagnosis: Diagnosis, facts: Mapping[str, str], advice: Mapping[str, str]) -> Html:
    """Return the HTML page for a diagnosis.

    Args:
        diagnosis: the findings and measurements.
        facts: texts to show under the title, by label.
        advice: settings or commands to suggest as next steps, by their purpose.
    """
    next_steps = join(
        *(join(tag("h3", purpose), tag("pre", text), tag("br")) for purpose, text in advice.items())
    )
    # The first table, normally that of the nodes, gets a card of its own. The others share one card.
    tables = main_tables(diagnosis)
    first_table_cards = [card(data.title, table(data.columns, data.rows)) for data in tables[:1]]
    other_tables = [*tables[1:], kernel_table(diagnosis.evidence)]
    figures = [
        tag("figure", tag("figcaption", data.title), table(data.columns, data.rows))
        for data in other_tables
        if data.rows
    ]
    measurements = join(*figures)
    sections = [
        _render_header(diagnosis, facts),
        card("Findings", join(*map(_render_finding, diagnosis.findings))),
        card("Next", next_steps),
        *first_table_cards,
        card("Matmul speed, slowest ranks first", _render_matmul_bars(diagnosis)),
        card("Measurements", tag("div.figures", measurements) if measurements else Html()),
    ]
    return full_page(f"tokenmill doctor: {diagnosis.name}", sections)


def _render_header(diagnosis: Diagnosis, facts: Mapping[str, str]) -> Html:
    """Return the page's header, with the verdict and the key figures as tiles of (value, label)."""
    evidence = diagnosis.evidence
    hardware = diagnosis.hardware
    tiles = [
        (f"{evidence.world_size:,}", "GPUs" if evidence.is_gpu else "ranks"),
        (f"{len(diagnosis.bad_nodes)} / {len(set(evidence.nodes.values()))}", "nodes at fault"),
    ]
    # Show a bandwidth only if such links were measured. The hardware description may also hold defaults.
    if hardware and evidence.names("node link"):
        tiles.append((f"{units.size(hardware.node_bandwidth)}/s", "within a node"))
    if hardware and evidence.names("network link"):
        tiles.append((f"{units.size(hardware.network_bandwidth)}/s", "between nodes"))
    tiles += [(f"{speed.mfu:.1%}", f"MFU, {speed.source}") for speed in diagnosis.speeds]
    state = "failed" if diagnosis.num_faults else "complete"
    pill = tag(f"span.pill.{state}", diagnosis.summary)
    return tag(
        "header",
        tag("p.kicker", "tokenmill doctor"),
        tag("h1", f"{diagnosis.name} ", pill),
        parts.fact_list(facts),
        parts.tiles(tiles),
    )


def _render_finding(finding: Finding) -> Html:
    pill = tag("span.pill" if finding.kind == "warning" else "span.pill.failed", finding.kind)
    fix = join(tag("br"), tag("small", finding.fix)) if finding.fix else ""
    return tag("p", pill, f" {finding.text}", fix, style="overflow-wrap:anywhere")


def _render_matmul_bars(diagnosis: Diagnosis) -> Html:
    """Return a bar chart of the matmul speed of the slowest ranks."""
    evidence = diagnosis.evidence
    flops = evidence.values("speed/matmul", "flops")
    slow_ranks = {rank for finding in diagnosis.findings if finding.kind == "slow" for rank in finding.ranks}
    rows = []
    for rank in sorted(flops, key=lambda rank: flops[rank])[:_MAX_BARS]:
        bar = meter(
            flops[rank],
            max(flops.values()),
            "bad" if rank in slow_ranks else "c0",
            f"{units.si(flops[rank])}FLOP/s",
        )
        rows.append(tag("tr", tag("th", evidence.describe([rank]), style="width:22%"), tag("td", bar)))
    return tag("table.bars", tag("tbody", *rows)) if rows else Html()
