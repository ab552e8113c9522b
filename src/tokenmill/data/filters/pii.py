"""Replaces personal data: e-mail addresses, public IPv4 addresses and, optionally, telephone numbers.

Penedo et al. 2024, "The FineWeb Datasets", arXiv 2406.17557. Replacements are unused addresses, chosen by a
hash of the original, so equal addresses stay equal and the order of documents does not matter.
"""

import re
from collections.abc import Iterator
from dataclasses import dataclass
from hashlib import blake2b
from ipaddress import IPv4Address, IPv4Network
from typing import Literal

from tokenmill.data.document import Document
from tokenmill.data.filters.base import Filter
from tokenmill.errors import ConfigError

__all__ = ["Pii", "PiiConfig"]

_ATOM = r"A-Za-z0-9!#$%&'*+/=?^_`{|}~-"
_AT = re.compile(rf"(?<=[{_ATOM}])@(?=[A-Za-z0-9\[])")
_LOCAL = re.compile(rf"[{_ATOM}]+(?:\.[{_ATOM}]+)*\Z")
_OCTET = r"(?:25[0-5]|2[0-4][0-9]|1[0-9][0-9]|[1-9]?[0-9])"
_IPV4 = rf"(?:{_OCTET}\.){{3}}{_OCTET}"
_LABEL = r"[A-Za-z0-9](?:[A-Za-z0-9-]{0,61}[A-Za-z0-9])?"
_DOMAIN = re.compile(rf"(?:{_LABEL}\.){{1,16}}{_LABEL}|\[{_IPV4}]")
_ADDRESS = re.compile(rf"(?<![\d.]){_IPV4}(?!\d|\.\d)")
_MAX_LOCAL_LENGTH = 64
"""Longest local part of an address: RFC 5321, section 4.5.3.1.1."""
# North American format without a country code, ITU-T E.164 with one.
_PHONE = re.compile(
    r"(?<![\w.+-])(?:\+[1-9]\d{0,2}[ .-]?(?:\(0\)[ ]?)?(?:\(\d{1,4}\)|\d{1,4})(?:[ .-]?\d{2,4}){2,4}"
    r"|(?:1[ .-])?(?:\([2-9]\d{2}\) ?|[2-9]\d{2}[ .-])[2-9]\d{2}[ .-]\d{4})(?![\w-]|\.\d)",
    re.ASCII,
)
# IANA IPv4 Special-Purpose Address Registry, and multicast: these identify no person.
_NOT_PUBLIC = tuple(
    IPv4Network(network)
    for network in (
        *("0.0.0.0/8", "10.0.0.0/8", "100.64.0.0/10", "127.0.0.0/8", "169.254.0.0/16", "172.16.0.0/12"),
        *("192.0.0.0/24", "192.0.2.0/24", "192.168.0.0/16", "198.18.0.0/15", "198.51.100.0/24"),
        *("203.0.113.0/24", "224.0.0.0/4", "240.0.0.0/4"),
    )
)


@dataclass(frozen=True, kw_only=True)
class PiiConfig:
    """Settings of personal data replacement."""

    kind: Literal["pii"] = "pii"
    """Block type."""
    emails: bool = True
    """Replace e-mail addresses."""
    addresses: bool = True
    """Replace IPv4 addresses."""
    public_addresses_only: bool = True
    """Leave private and reserved addresses as they are."""
    phones: bool = False
    """Replace telephone numbers; published recipes do not, since many numbers look like them."""
    max_found: int = -1
    """Drop documents with more matches than this; -1: no limit."""
    email_replacements: tuple[str, ...] = ("email@example.com", "firstname.lastname@example.org")
    """Replacements for e-mail addresses."""
    address_replacements: tuple[str, ...] = (
        "22.214.171.124",
        "126.96.36.199",
        "188.8.131.52",
        "184.108.40.206",
        "220.127.116.11",
        "18.104.22.168",
    )
    """Replacements for IPv4 addresses: FineWeb's, which were unresponsive when chosen."""
    phone_replacements: tuple[str, ...] = ("202-555-0101", "202-555-0142", "202-555-0187")
    """Replacements for telephone numbers, from the North American range reserved for fiction."""

    def __post_init__(self) -> None:
        for name in ("email_replacements", "address_replacements", "phone_replacements"):
            if not getattr(self, name):
                raise ConfigError("no replacement is given", where=f"pii.{name}", expected="at least one")


class Pii(Filter):
    """Replaces personal data; counts ``emails``, ``addresses`` and ``phones``."""

    def __init__(self, config: PiiConfig) -> None:
        super().__init__(config.kind)
        self._config = config

    def judge(self, document: Document) -> str | None:
        """Replace all matches; an IP address inside an e-mail address is replaced along with it."""
        config, text = self._config, document.text
        before = sum(self.tally.events.values())
        if config.emails and "@" in text:
            text = self._replace("emails", text, emails(text), config.email_replacements)
        if config.addresses:
            spans = (match.span() for match in _ADDRESS.finditer(text) if self._is_wanted(match[0]))
            text = self._replace("addresses", text, spans, config.address_replacements)
        if config.phones:
            spans = (match.span() for match in _PHONE.finditer(text) if 7 <= _digits(match[0]) <= 15)
            text = self._replace("phones", text, spans, config.phone_replacements)
        num_found = sum(self.tally.events.values()) - before
        if 0 <= config.max_found < num_found:
            return "too_much_personal_data"
        document.text = text
        return None

    def _is_wanted(self, address: str) -> bool:
        return address not in self._config.address_replacements and not (
            self._config.public_addresses_only and not is_public(address)
        )

    def _replace(
        self, name: str, text: str, spans: Iterator[tuple[int, int]], replacements: tuple[str, ...]
    ) -> str:
        parts, pos, count = [], 0, 0
        for start, end in spans:
            if text[start:end] in replacements:  # from an earlier pass
                continue
            parts += [text[pos:start], _choose(text[start:end], replacements)]
            pos, count = end, count + 1
        if not count:
            return text
        self.tally.event(name, count)
        return "".join([*parts, text[pos:]])


def emails(text: str) -> Iterator[tuple[int, int]]:
    """Spans of e-mail addresses, in linear time for any text.

    >>> text = "Write to a.b@example.net, or <c@d.example>."
    >>> [text[start:end] for start, end in emails(text)]
    ['a.b@example.net', 'c@d.example']
    """
    last = 0
    for match in _AT.finditer(text):
        at = match.start()
        if at < last:
            continue
        domain = _DOMAIN.match(text, at + 1)
        start = _local_start(text, max(last, at - _MAX_LOCAL_LENGTH), at) if domain else at
        if domain and start < at:
            last = domain.end()
            yield start, last


def _local_start(text: str, first: int, at: int) -> int:
    """Start of the local part before an @, at a letter, a digit or ``_``; ``at`` if there is none."""
    local = _LOCAL.search(text[first:at])
    return at - len(local[0].lstrip("!#$%&'*+/=?^`{|}~-.")) if local else at


def is_public(address: str) -> bool:
    """Whether an IPv4 address is outside the private and reserved ranges.

    >>> is_public("8.8.8.8"), is_public("192.168.0.1")
    (True, False)
    """
    value = IPv4Address(address)
    return not any(value in network for network in _NOT_PUBLIC)


def _digits(text: str) -> int:
    return sum(map(str.isdigit, text))


def _choose(value: str, replacements: tuple[str, ...]) -> str:
    digest = blake2b(value.lower().encode(), digest_size=4).digest()
    return replacements[int.from_bytes(digest, "little") % len(replacements)]
