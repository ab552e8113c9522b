"""HTML from parts. A plain string is always text, so names, logs and documents cannot become markup."""

from collections.abc import Iterable, Mapping, Sequence
from html import escape

__all__: list[str] = []

_VOID_ELEMENTS = ("br", "input", "meta")
_SHAPES = ("circle", "line", "path", "rect")
"""Elements of SVG, which may close themselves."""


class Html(str):
    """A string that is markup already. ``+`` and f-strings make text of it again, so use ``join``."""

    __slots__ = ()


def join(*parts: object) -> Html:
    """Return the parts after each other."""
    return Html("".join(part if isinstance(part, Html) else _escape(part) for part in parts))


def _escape(value: object) -> str:
    return escape(str(value)).encode(errors="replace").decode()  # a lone surrogate could not be written


def tag(selector: str, /, *children: object, **attributes: object) -> Html:
    """Return an element, given as ``name.class``; an attribute that is False is left out.

    >>> tag("a.big.red", "<b>", data_run='"', hidden=False)
    '<a class="big red" data-run="&quot;">&lt;b&gt;</a>'
    """
    name, *classes = selector.split(".")
    named = ({"class": " ".join(classes)} if classes else {}) | attributes
    listed = "".join(
        f' {key.replace("_", "-")}="{_escape(value)}"' for key, value in named.items() if value is not False
    )
    if name in _VOID_ELEMENTS:
        return Html(f"<{name}{listed}>")
    if name in _SHAPES and not children:
        return Html(f"<{name}{listed}/>")
    return Html(f"<{name}{listed}>{join(*children)}</{name}>")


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
    return scrolling_table(columns, (tag("tr", *(tag("td", cell) for cell in row)) for row in rows), kind)


def scrolling_table(columns: Sequence[object], rows: Iterable[Html], kind: str) -> Html:
    """Return a ``table`` of rows that are ``tr`` elements already."""
    head = tag("thead", tag("tr", *(tag("th", column) for column in columns)))
    return tag("div.scroll", tag(f"table.{kind}", head, tag("tbody", *rows)))


def choices(addresses: Mapping[str, str], current: str, kind: str = "choices") -> Html:
    """Return links by their labels, of which the current one is marked."""
    links = (
        tag("a", label, href=address, aria_current="true" if label == current else False)
        for label, address in addresses.items()
    )
    return tag(f"nav.{kind}", *links)
