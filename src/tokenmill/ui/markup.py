"""HTML from parts. A plain string is always text, so names, logs and documents cannot become markup."""

from collections.abc import Iterable, Mapping, Sequence
from html import escape
from typing import TypeVar

from tokenmill.ui.query import Query

__all__: list[str] = []

Item = TypeVar("Item")


class Html(str):
    """A string that is markup already."""

    __slots__ = ()


def join(*parts: object) -> Html:
    """Return the parts after each other."""
    text = "".join(part if isinstance(part, Html) else escape(str(part)) for part in parts)
    return Html(text.encode(errors="replace").decode())  # a lone surrogate could not be sent


def tag(selector: str, /, *children: object, **attributes: object) -> Html:
    """Return an element, given as ``name.class``; an attribute that is False is left out.

    >>> tag("a.big.red", "<b>", data_run='"', hidden=False)
    '<a class="big red" data-run="&quot;">&lt;b&gt;</a>'
    """
    name, *classes = selector.split(".")
    named = ({"class": " ".join(classes)} if classes else {}) | attributes
    listed = "".join(
        f' {key.replace("_", "-")}="{escape(str(value))}"'
        for key, value in named.items()
        if value is not False
    )
    return Html(f"<{name}{listed}>" + ("" if name == "input" else f"{join(*children)}</{name}>"))


def link(text: object, address: str) -> Html:
    """Return a link to another view."""
    return tag("a", text, href=address)


def note(*text: object) -> Html:
    """Return a remark in small print."""
    return tag("p.quiet", *text)


def section(title: str, *content: object) -> Html:
    """Return a card with a heading."""
    return tag("section", tag("h2", title), *content)


def pill(state: str) -> Html:
    """Return the badge of a state."""
    return tag(f"span.pill.{state}", state)


def table(columns: Sequence[object], rows: Iterable[Sequence[object]], kind: str = "plain") -> Html:
    """Return a table that scrolls sideways; ``kind`` is its class."""
    head = tag("thead", tag("tr", *(tag("th", column) for column in columns)))
    body = tag("tbody", *(tag("tr", *(tag("td", cell) for cell in row)) for row in rows))
    return tag("div.scroll", tag(f"table.{kind}", head, body))


def choices(addresses: Mapping[str, str], current: str, kind: str = "choices") -> Html:
    """Return links by their labels, of which the current one is marked."""
    links = (
        tag("a", label, href=address, aria_current="true" if label == current else False)
        for label, address in addresses.items()
    )
    return tag(f"nav.{kind}", *links)


def paginate(items: Sequence[Item], query: Query, size: int) -> tuple[Sequence[Item], Html]:
    """Return the items of the query's page, and the links to the pages beside it."""
    last = max(0, len(items) - 1) // size
    page = min(query.count("page"), last)
    shown = items[page * size : (page + 1) * size]
    parts = [
        link("← previous", query.address(page=page - 1)) if page else "",
        tag("span", f"{page * size + 1:,} to {page * size + len(shown):,} of {len(items):,}"),
        link("next →", query.address(page=page + 1)) if page < last else "",
    ]
    return shown, tag("nav.pages", *parts) if last else join()
