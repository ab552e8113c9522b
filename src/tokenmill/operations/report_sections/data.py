"""The report's section on data: how many documents each job and block has kept and dropped."""

from collections.abc import Callable, Mapping, Sequence
from typing import Any

from tokenmill.operations.funnel import list_content, remaining_shares
from tokenmill.operations.report_sections.parts import segment
from tokenmill.operations.sources import group_by_last_job, share_kept
from tokenmill.run_folder.reporting import units
from tokenmill.run_folder.reporting.markup import Html, join, link, scrolling_table, tag
from tokenmill.run_folder.reporting.page import card, meter

LocateDropped = Callable[[Mapping[str, str]], str]
"""Returns the address of a page with dropped documents, or "" if there is no such page.

Its argument selects the documents by ``reason`` ("BLOCK: REASON"), and by ``job``, ``source`` or ``content``.
"""
_NUM_OPEN_REASONS = 8


def data_html(report: Mapping[str, Any], locate: LocateDropped = lambda selection: "") -> Html:
    """Return the report's section with the document funnel. It is empty if the run has no documents."""
    funnel = _funnel(report["funnel"], report["jobs"], locate)
    return card("From documents to results", join(funnel, _source_tables(report.get("sources", ()), locate)))


def _link_reasons(
    dropped: Sequence[Sequence[Any]], locate: LocateDropped, block: str = "", **selection: str
) -> list[tuple[object, int]]:
    """Return the reasons for dropping with their counts. A reason becomes a link if it has an address.

    ``block`` is the name of the block if the reasons do not begin with it.
    """
    reasons: list[tuple[object, int]] = []
    for reason, count in dropped:
        address = locate({**selection, "reason": f"{block}: {reason}" if block else reason})
        reasons.append((link(reason, address) if address else reason, count))
    return reasons


def _reasons_cell(reasons: Sequence[tuple[object, int]]) -> Html:
    """Render reasons with their counts. The rare ones are folded under a last line that has their sum."""
    items = [tag("li", tag("span", f"{count:,}"), " ", tag("span", reason)) for reason, count in reasons]
    if len(items) <= _NUM_OPEN_REASONS + 1:
        return tag("td", tag("ul.reasons", *items) if items else "")
    rare = reasons[_NUM_OPEN_REASONS:]
    total = sum(count for _, count in rare)
    summary = tag("summary", tag("span", f"{total:,}"), " ", tag("span", f"for {len(rare):,} other reasons"))
    folded = tag("details", summary, tag("ul.reasons", *items[_NUM_OPEN_REASONS:]))
    return tag("td", tag("ul.reasons", *items[:_NUM_OPEN_REASONS]), folded)


def _source_tables(rows: Sequence[Mapping[str, Any]], locate: LocateDropped) -> Html:
    """Render the documents, tokens and drop reasons of each source."""
    groups = group_by_last_job(rows)
    parts = []
    for job, group in groups.items():
        total_tokens = sum(row["tokens"] or 0 for row in group)
        columns = ["source", "documents kept", *(["tokens"] if total_tokens else []), "dropped"]
        lines = [_source_line(row, total_tokens, locate) for row in group]
        parts.append(tag("h3", "By source" if len(groups) == 1 else f"By source, after {job}"))
        parts.append(scrolling_table(columns, lines, "funnel.blocks"))
    return join(*parts)


def _source_line(row: Mapping[str, Any], total_tokens: int, locate: LocateDropped) -> Html:
    share = share_kept(row)
    cells = [
        tag("th", row["source"]),
        tag(
            "td",
            tag("div.meter", segment("c0", share, 1), segment("bad", 1 - share, 1)),
            tag("span", f"{row['documents']:,} of {row['documents_in']:,}, {units.percent(share, 1)}"),
            data_label="documents kept",
        ),
    ]
    if total_tokens:
        text = f"{row['tokens']:,}, {units.percent(row['tokens'], total_tokens)} of all"
        cells.append(tag("td", meter(row["tokens"], total_tokens, "c1", text), data_label="tokens"))
    return tag("tr", *cells, _reasons_cell(_link_reasons(row["dropped"], locate, source=row["source"])))


def _funnel(
    rows: Sequence[Mapping[str, Any]], jobs: Sequence[Mapping[str, Any]], locate: LocateDropped
) -> Html:
    """Render the documents and bytes that each job keeps, followed by the tables by block and content."""
    largest = {
        "documents": max((max(row["documents_in"], row["documents"]) for row in rows), default=0),
        "bytes": max((row["bytes"] for row in rows), default=0),
    }
    lines = []
    for row in rows:
        unread = [(f"not readable: {kind}", count) for kind, count in row["unread"]]
        dropped = _link_reasons(row["dropped"], locate, job=row["name"])
        preposition = "of" if row["documents"] <= row["documents_in"] else "parts of"
        text = f"{row['documents']:,} {preposition} {row['documents_in']:,}"
        documents = meter(row["documents"], largest["documents"], "c0", text)
        written = meter(row["bytes"], largest["bytes"], "c1", units.size(row["bytes"]))
        lines.append(
            tag(
                "tr",
                tag("th", tag("a", row["name"], href=f"#job-{row['name']}")),
                tag("td", documents, data_label="documents kept"),
                tag("td", written, data_label="bytes written"),
                _reasons_cell([*unread, *dropped]),
            )
        )
    if not lines:
        return Html()
    table = scrolling_table(["job", "documents kept", "bytes written", "dropped"], lines, "funnel")
    return join(table, _block_funnel(rows, jobs, locate), _content_funnel(rows, locate))


def _content_funnel(rows: Sequence[Mapping[str, Any]], locate: LocateDropped) -> Html:
    """Render the table of documents that each job keeps, by kind of content."""
    lines = []
    for row in list_content(rows):
        kept = row["documents"]
        num_in = row["documents_in"]
        dropped = _link_reasons(row["dropped"], locate, job=row["job"], content=row["kind"])
        lines.append(
            tag(
                "tr",
                tag("th", f"{row['kind']}\N{NO-BREAK SPACE}", tag("span.quiet", row["job"])),
                tag(
                    "td",
                    tag("div.meter", segment("c0", kept, num_in), segment("bad", num_in - kept, num_in)),
                    tag("span", f"{kept:,} of {num_in:,}, {units.percent(kept, num_in)}"),
                    data_label="documents kept",
                ),
                _reasons_cell(dropped),
            )
        )
    if not lines:
        return Html()
    return join(
        tag("h3", "By kind of content"),
        scrolling_table(["content", "documents kept", "dropped"], lines, "funnel.blocks"),
        tag("p.quiet", "A document counts under each kind of content that it has, or else as prose."),
    )


def _block_funnel(
    rows: Sequence[Mapping[str, Any]], jobs: Sequence[Mapping[str, Any]], locate: LocateDropped
) -> Html:
    """Render the table of documents that each block keeps, as shares of its input and of the whole run."""
    blocks = [(row["name"], block) for row in rows for block in row.get("blocks", ())]
    lines = []
    for (job, block), (share_before, share_after) in zip(blocks, remaining_shares(rows, jobs), strict=True):
        kept = block["documents"]
        num_in = block["documents_in"]
        dropped = _link_reasons(block["dropped"], locate, block["name"], job=job)
        text = (
            f"{kept:,} of {num_in:,}, {units.percent(kept, num_in)}; {units.percent(share_after, 1)} of all"
        )
        if kept > num_in:
            text = f"{kept:,} parts or copies of {num_in:,}"
        size = f"{units.size(block['bytes'])}, {units.percent(block['bytes'], block['bytes_in'])}"
        written = meter(block["bytes"], max(block["bytes_in"], block["bytes"]), "c1", size)
        lines.append(
            tag(
                "tr",
                tag("th", f"{block['name']} ", tag("span.quiet", job)),
                tag(
                    "td",
                    tag(
                        "div.meter",
                        segment("c0", share_after, 1),
                        segment("bad", share_before - share_after, 1),
                    ),
                    tag("span", text),
                    data_label="documents kept",
                ),
                tag("td", written, data_label="text kept"),
                _reasons_cell(dropped),
            )
        )
    if not blocks:
        return Html()
    explanation = "'text kept' is the size of the kept text, and its share of the input text"
    return join(
        tag("h3", "Block by block"),
        scrolling_table(["block", "documents kept", "text kept", "dropped"], lines, "funnel.blocks"),
        tag("p.quiet", tag("i.key.c0"), "kept ", tag("i.key.bad"), f"dropped here; {explanation}"),
    )
