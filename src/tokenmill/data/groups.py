"""Grouping of documents by domain, suffix or language."""

import ipaddress
import re
from typing import Literal
from urllib.parse import urlsplit

from tokenmill.data.document import Document
from tokenmill.data.text.caching import cache_short

__all__ = ["UNKNOWN", "Kind", "domain_of"]

Kind = Literal["all", "domain", "suffix", "language"]
UNKNOWN = "unknown"
_SECOND_LEVELS = re.compile("ac|co|com|edu|go|gob|gov|gouv|gv|ltd|me|mil|ne|net|nom|or|org|plc|sch")
"""Labels below which a country's registry registers names, as in example.co.uk."""


@cache_short(1 << 16)
def host_of(url: str) -> str:
    """Host of a URL in lower case without a leading www; empty if there is none.

    >>> host_of("https://WWW.example.co.uk:8080/a")
    'example.co.uk'
    """
    try:
        host = urlsplit(url if "://" in url else f"//{url}").hostname or ""
    except ValueError:
        return ""
    return host.rstrip(".").removeprefix("www.")


def domain_of(url: str) -> str:
    """Registered domain of a URL: the label before the public suffix, and the suffix.

    Public suffixes are taken as the last label, or the last two of a country's second level; the full list of
    publicsuffix.org also has private registries, which matter little to statistics.

    >>> domain_of("https://docs.example.co.uk/a"), domain_of("http://127.0.0.1/x"), domain_of("")
    ('example.co.uk', '127.0.0.1', '')
    """
    host = host_of(url)
    if not host or _is_address(host):
        return host
    labels = host.split(".")
    return ".".join(labels[-1 - _suffix_labels(labels) :])


def suffix_of(url: str) -> str:
    """Suffix of a URL's host; empty for addresses and hosts without a dot.

    >>> suffix_of("https://docs.example.co.uk/a"), suffix_of("http://localhost/")
    ('co.uk', '')
    """
    host = host_of(url)
    if "." not in host or _is_address(host):
        return ""
    labels = host.split(".")
    return ".".join(labels[-_suffix_labels(labels) :])


def _suffix_labels(labels: list[str]) -> int:
    return 2 if len(labels) > 2 and len(labels[-1]) == 2 and _SECOND_LEVELS.fullmatch(labels[-2]) else 1


def _is_address(host: str) -> bool:
    if ":" not in host and not host[-1:].isdigit():  # spares most hosts two exceptions
        return False
    try:
        ipaddress.ip_address(host)
    except ValueError:
        return False
    return True


def group_of(kind: Kind, document: Document) -> str:
    """Name of the document's group."""
    if kind == "all":
        return "all"
    if kind == "language":
        return str(document.metadata.get("language") or UNKNOWN)
    return (domain_of if kind == "domain" else suffix_of)(document.url) or UNKNOWN
