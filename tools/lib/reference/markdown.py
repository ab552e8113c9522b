"""Markdown that the site and a git host render alike."""

import re
from collections.abc import Iterable, Sequence


def format_text(text: str) -> str:
    """Return a docstring or a help text on one line, in which only code spans are markup."""
    parts = re.split(r"(`[^`]+`)", " ".join(text.replace("``", "`").split()))
    return "".join(
        format_code(part[1:-1]) if index % 2 else _escape(part) for index, part in enumerate(parts)
    )


def format_code(text: str) -> str:
    """Return a code span; as HTML if it has a bar, which the renderers read differently within a table."""
    if "|" in text or "`" in text:
        return f"<code>{_escape(text)}</code>"
    return f"`{text}`" if text else ""


def format_table(head: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    """Return a table of cells that are Markdown already; nothing if there are no rows."""
    lines = ["| " + " | ".join(row) + " |" for row in rows]
    return "\n".join(["| " + " | ".join(head) + " |", "|---" * len(head) + "|", *lines]) if lines else ""


def join_blocks(*blocks: str) -> str:
    """Return headings, paragraphs and tables as one text, without the empty ones."""
    return "\n\n".join(filter(None, blocks))


def _escape(text: str) -> str:
    text = re.sub(r"[\\*`\[\]]|(?<![^\W_])_|_(?![^\W_])", r"\\\g<0>", text)
    return re.sub(r"[<|~]|&(?=#?\w+;)", lambda found: f"&#{ord(found[0])};", text)
