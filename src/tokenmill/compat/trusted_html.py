"""Page builders that treat any string as HTML, without escaping it.

Deprecated: use ``tokenmill.run_folder.reporting.telemetry.Report``, whose figures appear in the run's report.
"""

from collections.abc import Iterable, Sequence

from tokenmill.run_folder.reporting.markup import Html
from tokenmill.run_folder.reporting.page import card, collapsed, full_page
from tokenmill.run_folder.reporting.svg import picture


def whole_page(title: str, body: Iterable[str]) -> str:
    """Return a complete page from a plain-text title and HTML parts."""
    return full_page(title, map(Html, body))


def page_section(title: str, content: str) -> str:
    """Return a titled section of HTML, or nothing if ``content`` is empty."""
    return card(title, Html(content or ""))


def details(title: str, content: str) -> str:
    """Return collapsed HTML under a title, or nothing if ``content`` is empty."""
    return collapsed(title, Html(content or ""))


def drawing(width: float, height: float, parts: Sequence[str], title: str) -> str:
    """Return an SVG drawing of ``parts``, which shrinks with the page but stays legible."""
    return picture(width, height, [Html(part) for part in parts], title)
