"""Parts of pages that take any string for markup.

Deprecated: use ``tokenmill.telemetry.Report``, whose figures appear in the run's report.
"""

from collections.abc import Iterable, Sequence

from tokenmill.html.markup import Html
from tokenmill.html.page import card, collapsed, full_page
from tokenmill.html.svg import picture

__all__ = ["details", "drawing", "page_section", "whole_page"]


def whole_page(title: str, body: Iterable[str]) -> str:
    """Complete page from a plain-text title and HTML parts."""
    return full_page(title, map(Html, body))


def page_section(title: str, content: str) -> str:
    """A section; nothing without content."""
    return card(title, Html(content or ""))


def details(title: str, content: str) -> str:
    """Collapsed HTML under a title; nothing without content."""
    return collapsed(title, Html(content or ""))


def drawing(width: float, height: float, parts: Sequence[str], title: str) -> str:
    """A drawing of parts; it shrinks with the page, but stays legible."""
    return picture(width, height, [Html(part) for part in parts], title)
