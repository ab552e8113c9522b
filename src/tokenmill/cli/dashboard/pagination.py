"""Split the long lists of the UI's views into pages."""

from collections.abc import Sequence
from typing import TypeVar

from tokenmill.cli.dashboard.query import Query
from tokenmill.run_folder.reporting.markup import Html, join, link, tag

Item = TypeVar("Item")


def paginate(
    items: Sequence[Item], query: Query, size: int, name: str = "page"
) -> tuple[Sequence[Item], Html]:
    """Return the items of the current page, and links to the previous and the next page.

    The page number is the query's parameter ``name``.
    """
    last_page = max(0, len(items) - 1) // size
    page = min(query.count(name), last_page)
    shown = items[page * size : (page + 1) * size]
    parts = [
        link("← previous", query.address(**{name: page - 1})) if page else "",
        tag("span", f"{page * size + 1:,} to {page * size + len(shown):,} of {len(items):,}"),
        link("next →", query.address(**{name: page + 1})) if page < last_page else "",
    ]
    return shown, tag("nav.pages", *parts) if last_page else join()
