"""Group documents by the domain or suffix of their URL, or by their language.

Corpus statistics and the inspection pages use these groups to break down their numbers.
"""

import ipaddress
import re
from typing import Literal
from urllib.parse import urlsplit

from tokenmill.data.document import Document
from tokenmill.data.text.caching import cache_short

Kind = Literal["all", "domain", "suffix", "language"]
UNKNOWN = "unknown"
_SECOND_LEVELS = re.compile("ac|co|com|edu|go|gob|gov|gouv|gv|ltd|me|mil|ne|net|nom|or|org|plc|sch")
"""Second-level labels that belong to a country's suffix, such as ``co`` in example.co.uk."""


@cache_short(1 << 16)
def host_of(url: str) -> str:
    """Return a URL's host in lower case without a leading "www.", or "" if it has none.

    >>> host_of("https://WWW.example.co.uk:8080/a")
    'example.co.uk'
    """
    try:
        host = urlsplit(url if "://" in url else f"//{url}").hostname or ""
    except ValueError:
        return ""
    return host.rstrip(".").removeprefix("www.")


def domain_of(url: str) -> str:
    """Return the registered domain of a URL: its public suffix and the label before that.

    The suffix is taken to be the last label, or the last two in cases such as ``co.uk``. The full list of
    publicsuffix.org also has private registries, which matter little to statistics.

    >>> domain_of("https://docs.example.co.uk/a"), domain_of("http://127.0.0.1/x"), domain_of("")
    ('example.co.uk', '127.0.0.1', '')
    """
    host = host_of(url)
    if not host or _is_address(host):
        return host
    labels = host.split(".")
    return ".".join(labels[-1 - _count_suffix_labels(labels) :])


def suffix_of(url: str) -> str:
    """Return the public suffix of a URL's host, or "" for an IP address or a host without a dot.

    >>> suffix_of("https://docs.example.co.uk/a"), suffix_of("http://localhost/")
    ('co.uk', '')
    """
    host = host_of(url)
    if "." not in host or _is_address(host):
        return ""
    labels = host.split(".")
    return ".".join(labels[-_count_suffix_labels(labels) :])


def _count_suffix_labels(labels: list[str]) -> int:
    """Return how many labels form the public suffix: 2 as in ``co.uk``, otherwise 1."""
    return 2 if len(labels) > 2 and len(labels[-1]) == 2 and _SECOND_LEVELS.fullmatch(labels[-2]) else 1


def _is_address(host: str) -> bool:
    if ":" not in host and not host[-1:].isdigit():  # shortcut: ip_address is slow to reject a host name
        return False
    try:
        ipaddress.ip_address(host)
    except ValueError:
        return False
    return True


def group_of(kind: Kind, document: Document) -> str:
    """Return the name of the group that a document belongs to, or ``UNKNOWN``."""
    if kind == "all":
        return "all"
    if kind == "language":
        return str(document.metadata.get("language") or UNKNOWN)
    group_of_url = domain_of if kind == "domain" else suffix_of
    return group_of_url(document.url) or UNKNOWN
