"""Write the document model of anydoc, the library that parses office files, as HTML.

``documents`` passes this HTML to the writer of the extractor ``fast``, which turns it into text.
"""

from collections.abc import Iterable
from html import escape
from typing import Any

from tokenmill.data.extraction.office import ConversionError

RAISED_START, RAISED_END = "\ufdd0", "\ufdd1"
"""Marks around a superscript, which carry it through anydoc. anydoc itself ignores superscripts.

Unicode reserves these two code points for a program's internal use.
"""
_LIST_TYPES = {"lower_alpha": "a", "upper_alpha": "A", "lower_roman": "i", "upper_roman": "I"}


def write_html(document: Any) -> str:
    """Return the HTML of a document's body, followed by its footnotes and endnotes."""
    html = "".join(_write_blocks(part.blocks) for part in (document, *document.notes))
    # Join adjacent superscripts, since Word may split text into runs at any position.
    html = html.replace(RAISED_END + RAISED_START, "")
    return html.replace(RAISED_START, "<sup>").replace(RAISED_END, "</sup>")


def _write_blocks(blocks: Iterable[Any]) -> str:
    return "".join(map(_write_block, blocks))


def _write_block(block: Any) -> str:
    match block.kind:
        case "heading":
            # Word has nine heading levels and HTML has six. An unknown tag would not end the line.
            tag = f"h{min(block.level, 6)}"
            html = f"<{tag}>{_write_inlines(block.content)}</{tag}>"
        case "paragraph":
            html = f"<p>{_write_inlines(block.content)}</p>"
        case "list":
            html = _write_list(block.list)
        case "table":
            html = _write_table(block.table)
        case "block_quote":
            html = f"<blockquote>{_write_blocks(block.blocks)}</blockquote>"
        case "code_block":
            html = f"<pre>{escape(block.text)}</pre>"
        case "math":
            html = f"<p>$${escape(block.text)}$$</p>"
        case "rule":
            html = "<hr>"
        case other:
            raise ConversionError("unsupported", f"anydoc returned a block of the unknown kind {other}")
    return html


def _write_inlines(inlines: Iterable[Any]) -> str:
    return "".join(map(_write_inline, inlines))


def _write_inline(inline: Any) -> str:
    """Return the HTML of one inline element.

    Images, link targets and footnote marks produce no text, as on web pages.
    """
    text = escape(inline.text or "")
    match inline.kind:
        case "text":
            return f"<code>{text}</code>" if inline.style.code else text
        case "math":
            return f"${text}$"
        case "line_break":
            return "<br>"
        case "checkbox":
            return "[x] " if inline.checked else "[ ] "
    return text + _write_inlines(inline.content or ())


def _write_list(listing: Any) -> str:
    items = [(item.marker_label, _write_blocks(item.blocks)) for item in listing.items]
    if listing.marker != "bullet" and all(label and html.startswith("<p>") for label, html in items):
        # Write the labels as text. HTML lists cannot produce a label such as "4.2(a)", and a contract refers
        # to its clauses by these labels.
        return "".join(f"<p>{escape(label)} {html.removeprefix('<p>')}" for label, html in items)
    content = "".join(f"<li>{html}</li>" for _, html in items)
    if listing.marker == "bullet":
        return f"<ul>{content}</ul>"
    return f'<ol start="{listing.start}" type="{_LIST_TYPES.get(listing.marker, "1")}">{content}</ol>'


def _write_table(table: Any) -> str:
    rows = []
    for number, slots in enumerate(table.grid):
        tag = "th" if number < table.header_rows else "td"
        cells = [_write_cell(slot.cell, tag) for slot in slots if slot.cell]
        # Drop the empty cells at the end of the row.
        while cells and cells[-1] == f"<{tag}>":
            cells.pop()
        rows.append(f"<tr>{''.join(cells)}")
    return f"<table>{''.join(rows)}</table>"


def _write_cell(cell: Any, tag: str) -> str:
    is_merged = cell.col_span > 1 or cell.row_span > 1
    spans = f' colspan="{cell.col_span}" rowspan="{cell.row_span}"' if is_merged else ""
    return f"<{tag}{spans}>{_write_blocks(cell.blocks)}"
