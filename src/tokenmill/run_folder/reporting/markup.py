"""Build HTML from parts, with automatic escaping.

All reports and the web UI create their elements with ``tag`` and ``join``. A plain string is always treated
as text and escaped, and only an ``Html`` string is inserted as it is. So names, logs and documents cannot
inject markup.
"""

from collections.abc import Iterable, Mapping, Sequence
from html import escape

_VOID_ELEMENTS = ("br", "input", "meta")
_SHAPES = ("circle", "line", "path", "rect")
"""SVG elements that are written as self-closing tags when they have no children."""


class Html(str):
    """A string that is already markup, and is not escaped again.

    ``+`` and f-strings turn it back into a plain string, so combine parts with ``join``.
    """

    __slots__ = ()


def join(*parts: object) -> Html:
    """Concatenate the parts, escaping each part that is not ``Html``."""
    return Html("".join(part if isinstance(part, Html) else _escape(part) for part in parts))


def _escape(value: object) -> str:
    return escape(str(value)).encode(errors="replace").decode()  # a lone surrogate could not be written


def tag(selector: str, /, *children: object, **attributes: object) -> Html:
    """Return an HTML element for a selector such as ``name.class``. False attributes are left out.

    >>> tag("a.big.red", "<b>", data_run='"', hidden=False)
    '<a class="big red" data-run="&quot;">&lt;b&gt;</a>'
    """
    name, *classes = selector.split(".")
    all_attributes = ({"class": " ".join(classes)} if classes else {}) | attributes
    attribute_text = "".join(
        f' {key.replace("_", "-")}="{_escape(value)}"'
        for key, value in all_attributes.items()
        if value is not False
    )
    if name in _VOID_ELEMENTS:
        return Html(f"<{name}{attribute_text}>")
    if name in _SHAPES and not children:
        return Html(f"<{name}{attribute_text}/>")
    return Html(f"<{name}{attribute_text}>{join(*children)}</{name}>")


def link(text: object, address: str) -> Html:
    """Return a link with the given text and address."""
    return tag("a", text, href=address)


def note(*text: object) -> Html:
    """Return a remark in small print."""
    return tag("p.quiet", *text)


def section(title: str, *content: object) -> Html:
    """Return a card with a heading."""
    return tag("section", tag("h2", title), *content)


def pill(state: str) -> Html:
    """Return a coloured badge that shows a job's or run's state."""
    return tag(f"span.pill.{state}", state)


def table(columns: Sequence[object], rows: Iterable[Sequence[object]], kind: str = "plain") -> Html:
    """Return a table that scrolls horizontally. ``kind`` is its CSS class."""
    return scrolling_table(columns, (tag("tr", *(tag("td", cell) for cell in row)) for row in rows), kind)


def scrolling_table(columns: Sequence[object], rows: Iterable[Html], kind: str) -> Html:
    """Return a horizontally scrolling table from rows that are already ``tr`` elements."""
    head = tag("thead", tag("tr", *(tag("th", column) for column in columns)))
    return tag("div.scroll", tag(f"table.{kind}", head, tag("tbody", *rows)))


def choices(addresses: Mapping[str, str], current: str, kind: str = "choices") -> Html:
    """Return a navigation bar with one link per label, in which the label ``current`` is marked."""
    links = (
        tag("a", label, href=address, aria_current="true" if label == current else False)
        for label, address in addresses.items()
    )
    return tag(f"nav.{kind}", *links)
