"""Read the opt-outs from AI training that a web page states in its HTTP headers and meta tags.

The readers of web pages call ``read_signals`` and store the result in the document's metadata, where the
``consent`` filter finds it. The rules come from two sources:

    MDN's page on ``X-Robots-Tag``: a crawler's name applies to the directives after it on the same line.
    The W3C community group's TDM Reservation Protocol (TDMRep): the meta tag overrules the header, and a
    value other than 0 or 1 is ignored.
"""

import re
from collections.abc import Iterable, Iterator, Sequence
from itertools import product
from typing import Any, Literal

from tokenmill.base.deferred import lazy_pattern
from tokenmill.data.terms_of_use.licences import absolute_url, read_licence
from tokenmill.data.terms_of_use.robots_txt import AI_CRAWLERS
from tokenmill.data.terms_of_use.tags import Tag, find_tags

Signal = Literal["robots_header", "robots_meta", "tdm_header", "tdm_meta", "robots_txt"]
_AGAINST_AI = ("noai", "noml")
_AGAINST_USE = ("noindex", "noarchive", "nocache")
"""Directives meant for search engines. They count as opt-outs only if they name an AI crawler."""
DIRECTIVES = (*_AGAINST_AI, *_AGAINST_USE, "nosnippet", "noimageai")
"""The directives that are recorded."""
_OPT_OUTS = {*_AGAINST_AI, *map(":".join, product(AI_CRAWLERS, (*_AGAINST_AI, *_AGAINST_USE)))}
"""The directives that count as opt-outs, in the forms that ``_read_directives`` yields."""
_WITH_VALUE = lazy_pattern(r"(?:max[-_][a-z_-]{1,20}|unavailable[-_]after)\s*+:\s*+[^\s,;]*")
"""Matches a setting with a value, such as "max-snippet: 20", whose name is not a crawler."""
_WORD = lazy_pattern(r"([\w*-]++)(?:/[\d.]++)?(\s*+:(?!\s*+-?\d))?")
"""Matches a directive, or a crawler's name with its colon.

A colon before a number is not included, because it belongs to a setting or a time.
"""
_FIELD = lazy_pattern(
    rb"\n(x-robots-tag|tdm-reservation|tdm-policy|link)[ \t]*:(.*(?:\n[ \t].*)*)", re.IGNORECASE
)
"""Matches a relevant HTTP header. Group 1 is its name, and group 2 its value with any continuation lines."""
_LINK = lazy_pattern(r"""<([^<>]*+)>[^<]*?;\s*+rel\s*+=\s*+(?:"([^"<]*+)"|(\w+))""", re.IGNORECASE)
"""Matches a link in a ``Link`` header. The groups are its URL, and its quoted or unquoted ``rel``."""
_FOR_ALL = ("robots", "x-robots-tag", "*", "all")
"""The names under which directives apply to all crawlers."""
_TAG_NAMES = {*_FOR_ALL, *AI_CRAWLERS, "googlebot", "bingbot"}
"""The headers and meta tags that may hold directives."""
_Fields = Sequence[tuple[str, str]]


def read_signals(page: bytes, encoding: str, http_head: bytes = b"", url: str = "") -> dict[str, Any]:
    """Return the opt-out and licence metadata of a page. The key ``opt_outs`` is always present.

    Args:
        page: the HTML, or empty for another kind of file.
        encoding: the page's encoding.
        http_head: the header lines of the HTTP response.
        url: the page's URL, for resolving relative links.
    """
    if encoding.lower().replace("_", "-").startswith(("utf-16", "utf-32")):
        page = page.decode(encoding, "replace").encode()
    tags = list(find_tags(page))
    fields = _FIELD.findall(b"\n" + http_head)
    if not tags and not fields:
        return {"opt_outs": []}

    # Bring the headers and the meta tags into one form, as pairs of a name and a value.
    headers = [(name.decode().lower(), value.decode("latin-1").strip()) for name, value in fields]
    metas = [
        (_meta_name(attributes), attributes.get("content", "")) for tag, attributes in tags if tag == "meta"
    ]

    directives_by_signal = {
        "robots_header": set(_read_directives(headers)),
        "robots_meta": set(_read_directives(metas)),
    }
    opt_outs = [signal for signal, directives in directives_by_signal.items() if directives & _OPT_OUTS]
    metadata: dict[str, Any] = {"opt_outs": opt_outs + _read_reservations(headers, metas)}
    if all_directives := directives_by_signal["robots_header"] | directives_by_signal["robots_meta"]:
        metadata["robots_directives"] = sorted(all_directives)
    if policies := [value for name, value in (*metas, *headers) if name == "tdm-policy" and value]:
        metadata["tdm_policy"] = absolute_url(url, policies[0])
    return metadata | read_licence([*_header_links(headers), *tags], url)


def _meta_name(attributes: dict[str, str]) -> str:
    return (attributes.get("name") or attributes.get("http-equiv") or attributes.get("property", "")).lower()


def _read_directives(fields: _Fields) -> Iterator[str]:
    """Yield each robots directive, as ``DIRECTIVE`` if it is for all crawlers, else ``CRAWLER:DIRECTIVE``."""
    for name, value in fields:
        if name not in _TAG_NAMES:
            continue
        crawler = name
        for word, colon in _WORD.findall(_WITH_VALUE.sub(" ", value.lower())):
            directive = "noindex" if word == "none" else word
            if colon and not word[0].isdigit():  # a digit starts the time of day in unavailable_after
                crawler = word
            elif directive in DIRECTIVES:
                yield directive if crawler in _FOR_ALL else f"{crawler}:{directive}"


def _read_reservations(headers: _Fields, metas: _Fields) -> list[str]:
    """Return the TDMRep signals that reserve the page. A meta tag with 0 overrules the header."""

    def values_of(fields: _Fields) -> set[str]:
        joined = ",".join(value for name, value in fields if name == "tdm-reservation")
        return {value.strip(' \t"/') for value in joined.split(",")} & {"0", "1"}

    values_by_signal = {"tdm_header": values_of(headers), "tdm_meta": values_of(metas)}
    if values_by_signal["tdm_meta"] == {"0"}:
        return []
    return [signal for signal, values in values_by_signal.items() if "1" in values]


def _header_links(headers: _Fields) -> Iterable[Tag]:
    """Convert the HTTP ``Link`` headers to equivalent ``<link>`` tags."""
    links = (link for name, value in headers if name == "link" for link in _LINK.findall(value))
    return [("link", {"href": url, "rel": quoted or bare}) for url, quoted, bare in links]
