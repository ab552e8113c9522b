"""The block ``pii``, which replaces personal data with placeholders.

It finds e-mail addresses, public IP addresses, payment cards, IBANs and, optionally, telephone numbers. As in
Penedo et al. 2024, "The FineWeb Datasets", arXiv 2406.17557, the replacements are unused addresses. A hash of
the original chooses the replacement, so equal addresses stay equal and the order of documents does not
matter.

The patterns here are version 1 of the rules, which the published recipes use. ``pii_rules``, ``pii_emails``,
``pii_numbers`` and ``pii_phones`` have version 4. Version 5, the default, applies these to the other columns,
the id and the URL too (see ``pii_columns``). It also reads other spellings of the at sign, and labels that
touch their number, as ``phone=`` does. A *cue* is a word near a number, such as "phone" or "card", that shows
what the number is.
"""

import bisect
import functools
import re
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from hashlib import blake2b
from ipaddress import IPv4Address, IPv4Network, IPv6Address
from typing import Literal

from tokenmill.config.values import added
from tokenmill.data.document import Document
from tokenmill.data.filters import pii_emails, pii_keys, pii_numbers, pii_phones, pii_rules, pii_source
from tokenmill.data.filters.base import Filter
from tokenmill.data.filters.cell_rewriting import Judge, judge_cells, judge_lines
from tokenmill.data.filters.pii_columns import ColumnCleaner
from tokenmill.data.text.structure import find_code
from tokenmill.errors import ConfigError
from tokenmill.run_folder.masking import Mask

_Span = tuple[int, int]
_Rule = tuple[str, Callable[[str], Iterator[_Span]], tuple[str, ...]]
"""A counter's name, a function that finds the matches in a text, and the replacements for them."""
_REPLACEMENTS = tuple(
    f"{kind}_replacements" for kind in ("email", "address", "phone", "ipv6", "card", "iban")
)
_OPTIONS_OF_VERSION_4 = (
    *("cards", "in_code", "ipv6_replacements", "card_replacements", "source_code"),
    *("ibans", "iban_replacements", "phone_regions"),
)
"""The options that version 1 of the rules does not support."""
_MAX_CONTEXT = 200
"""No rule for code reads more characters than this beside an e-mail address."""
_MAX_COUNTERS = 200
"""Limits the counters of changed columns, since each row may have other keys."""
_ENDS_A_STRING = re.compile(r"""["'`\\{}\r\n]|\*/""")
"""Matches characters that could end a string or a comment in source code."""
_ATOM = r"A-Za-z0-9!#$%&'*+/=?^_`{|}~-"
_AT = re.compile(rf"@(?<=[{_ATOM}]@)(?=[A-Za-z0-9\[])")
_LOCAL = re.compile(rf"[{_ATOM}]+(?:\.[{_ATOM}]+)*\Z")
_OCTET = r"(?:25[0-5]|2[0-4][0-9]|1[0-9][0-9]|[1-9]?[0-9])"
_IPV4 = rf"(?:{_OCTET}\.){{3}}{_OCTET}"
_LABEL = r"[A-Za-z0-9](?:[A-Za-z0-9-]{0,61}[A-Za-z0-9])?"
_DOMAIN = re.compile(rf"(?:{_LABEL}\.){{1,16}}{_LABEL}|\[{_IPV4}]")
_ADDRESS = re.compile(rf"(?<![\d.]){_IPV4}(?!\d|\.\d)")
_MAX_LOCAL_LENGTH = 64
"""Maximum length of the local part of an e-mail address (RFC 5321, section 4.5.3.1.1)."""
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
    """Replace IP addresses."""
    public_addresses_only: bool = True
    """Leave private and reserved addresses as they are."""
    phones: bool | None = None
    """Replace telephone numbers. Unless this is set, only version 5 does."""
    max_found: int = -1
    """Drop documents with more matches than this. -1 means no limit."""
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
    """Replacements for IPv4 addresses. The defaults are FineWeb's, and were unresponsive when chosen."""
    phone_replacements: tuple[str, ...] = ("202-555-0101", "202-555-0142", "202-555-0187")
    """Replacements for telephone numbers, from the North American range reserved for fiction."""
    version: Literal[1, 4, 5] = 5
    """Version of the detection rules.

    Version 1 has the rules of the published recipes. Version 4 keeps version numbers, file names and the
    examples in code. It also replaces IPv6 addresses, card numbers, IBANs, e-mail addresses in any script
    and, with ``phones``, national numbers. Both change only the text. Version 5 has the rules of version 4,
    finds addresses whose at sign is encoded or full-width, and cleans all other columns, the id and the URL.
    """
    cards: bool = added(True)
    """Replace the numbers of payment cards (version 4)."""
    in_code: Literal["replace", "drop", "keep"] = added("replace")
    """Action for personal data in Markdown code: replace it, drop the document, or keep it (version 4)."""
    ipv6_replacements: tuple[str, ...] = added(("2001:db8::1", "2001:db8:4:2::17", "2001:db8:85a3::7334"))
    """Replacements for IPv6 addresses, from the range for documentation (RFC 3849)."""
    card_replacements: tuple[str, ...] = added(("0000000000000000",))
    """Replacements for card numbers."""
    phone_regions: tuple[str, ...] = added(())
    """Regions whose national telephone numbers are replaced, as ISO 3166 codes such as DE (version 4).

    It needs ``phones``. If empty, the regions of each document's language are used. The country domain of a
    document's URL always counts too.
    """
    ibans: bool = added(True)
    """Replace international bank account numbers (version 4)."""
    iban_replacements: tuple[str, ...] = added(("XX00000000000000000000",))
    """Replacements for IBANs."""
    source_code: bool = added(False)
    """Treat each whole document as code, to which ``in_code`` applies.

    Set it for source files (version 4).
    """
    skip_columns: tuple[str, ...] = added(())
    """Columns that stay as they are, such as ``url``. The text is always cleaned (version 5)."""

    def __post_init__(self) -> None:
        if self.phones is None:
            object.__setattr__(self, "phones", self.version >= 5)
        for name in _REPLACEMENTS:
            self._check_replacements(name)
        for name in _OPTIONS_OF_VERSION_4:
            if self.version == 1 and getattr(self, name) != getattr(PiiConfig, name):
                raise ConfigError(
                    "version 1 of the pii rules does not support this option",
                    where=f"pii.{name}",
                    fix="set version: 4 or 5 in the block",
                )
        if self.phone_regions:
            pii_phones.check_regions(self.phone_regions)
        if self.phone_regions and not self.phones:
            raise ConfigError(
                "regions are given, but telephone numbers are not replaced",
                where="pii.phone_regions",
                fix="add phones: true to the block, or remove phone_regions",
            )

    def _check_replacements(self, name: str) -> None:
        if not getattr(self, name):
            raise ConfigError("no replacement is given", where=f"pii.{name}", expected="at least one")
        for replacement in getattr(self, name):
            if self.source_code and _ENDS_A_STRING.search(replacement):
                raise ConfigError(
                    f"the replacement {replacement!r} would break a string or a comment of a source file",
                    where=f"pii.{name}",
                    expected="no quotes, braces, backslashes or line breaks",
                    fix="remove these characters",
                )


class Pii(Filter, takes_batches=True):
    """Replaces personal data in each document.

    It counts the matches as ``emails``, ``addresses``, ``ibans``, ``cards`` and ``phones``. ``in_code``
    counts how many of them were in code, and ``kept_in_code`` counts the matches in code that were left
    unchanged. ``changed_column/NAME`` counts the changed values of another column.
    """

    rewrite_unit = "cell"

    def __init__(self, config: PiiConfig, *, is_for_columns: bool = False) -> None:
        super().__init__(config.kind)
        self._config = config
        self._document = Document("", "")  # the current document, whose language and URL the phone rule needs
        self._scanned: tuple[str, list[_Span]] = ("", [])  # the last scanned text and its runs of digits
        checks_phones = config.phones and config.version > 1
        self._phones = pii_phones.PhoneFinder(config.phone_regions) if checks_phones else None
        # The rules run in this order, each on the text that the previous rules have left.
        rules: list[tuple[bool, _Rule]] = [
            (config.emails, ("emails", self._find_emails, config.email_replacements)),
            (
                config.addresses and config.version > 1,
                ("addresses", self._find_ipv6, config.ipv6_replacements),
            ),
            (config.addresses, ("addresses", self._find_ipv4, config.address_replacements)),
            (config.ibans and config.version > 1, ("ibans", self._find_ibans, config.iban_replacements)),
            (config.cards and config.version > 1, ("cards", self._find_cards, config.card_replacements)),
            (bool(config.phones), ("phones", self._find_phones, config.phone_replacements)),
        ]
        self._rules = [rule for is_on, rule in rules if is_on]
        self._columns = None
        if config.version >= 5 and not is_for_columns:
            # The other columns of a source file, such as its author, are not code. Code that another column
            # quotes is no reason to drop the text.
            in_code = "replace" if config.in_code == "drop" else config.in_code
            column_config = replace(config, source_code=False, max_found=-1, in_code=in_code)
            text_block = Pii(column_config, is_for_columns=True)
            text_block.tally = self.tally
            self._columns = ColumnCleaner(text_block.judge, text_block.judge_row, config.skip_columns)

    def judge(self, document: Document) -> str | None:
        """Replace all personal data. An IP address inside an e-mail address is replaced along with it."""
        return self._clean_document(document, self._clean_text)

    def judge_row(self, document: Document) -> str | None:
        """Replace the personal data in each column or message of a row."""
        return self._clean_document(document, self._clean_cells)

    def _clean_document(self, document: Document, clean_text: Judge) -> str | None:
        """Clean a document's text and then its other columns. ``max_found`` counts all their matches."""
        max_found = self._config.max_found
        num_earlier = self._count_found() if max_found >= 0 else 0
        reason = clean_text(document)
        if reason is None and self._columns is not None:
            reason = self._columns.clean(document)
        if reason is None and max_found >= 0 and self._count_found() - num_earlier > max_found:
            return "too_much_personal_data"
        if reason is None and self._columns is not None:
            for column in self._columns.changed_columns:
                self._count_change(column)
        return reason

    def _count_change(self, column: str) -> None:
        """Count a changed value under its column. The keys of JSON rows may be personal data themselves."""
        event = f"changed_column/{Mask().text(column)}"
        if event in self.tally.events or len(self.tally.events) < _MAX_COUNTERS:
            self.tally.event(event)

    def _clean_text(self, document: Document) -> str | None:
        return self._apply_rules(document, self._rules)

    def _apply_rules(self, document: Document, rules: list[_Rule]) -> str | None:
        """Replace the matches of ``rules`` in a document's text, and return a drop reason or None.

        The text stays unchanged if the document is dropped.
        """
        config = self._config
        text = document.text
        self._document = document
        unescaped = pii_rules.mask_escapes(text) if config.version > 1 else text
        num_found = 0
        for name, find, replacements in rules:
            # An escape may be part of an e-mail address, as in jos\u00e9@mail.org.
            searched = text if name == "emails" else unescaped
            # Skip the placeholders that an earlier pass has inserted.
            spans = [(start, end) for start, end in find(searched) if text[start:end] not in replacements]
            if name == "phones" and self._phones and self._phones.has_given_up:
                return "too_many_numbers"
            if spans and config.version > 1:
                spans, num_in_code = self._spare_code(name, text, searched, spans)
                if num_in_code and config.in_code == "drop":
                    return "personal_data_in_code"
            if spans:
                self.tally.event(name, len(spans))
                num_found += len(spans)
                text = _replace(text, spans, replacements)
                unescaped = pii_rules.mask_escapes(text) if config.version > 1 else text
        if 0 <= config.max_found < num_found:
            return "too_much_personal_data"
        document.text = text
        return None

    def _clean_cells(self, document: Document) -> str | None:
        """Replace the personal data in the cells from which a row's text was joined."""
        # Cards and telephone numbers depend on cues, which may be outside the value. So they get further
        # passes.
        cued_rules = [_skip_false_cues(rule) for rule in self._rules if rule[0] in ("cards", "phones")]
        has_cues = bool(cued_rules) and self._config.version > 1
        cued_judge = functools.partial(self._apply_rules, rules=cued_rules) if has_cues else None
        reason = judge_cells(
            document, self._clean_text, frame=pii_keys.frame_with_cue, context_judge=cued_judge
        )
        # The cue of a number, such as "Your card?", may be in the cell before it.
        if reason is None and cued_judge is not None:
            reason = judge_lines(document, cued_judge)
        return reason

    def _count_found(self) -> int:
        return sum(self.tally.events.get(name, 0) for name in {rule[0] for rule in self._rules})

    def _find_emails(self, text: str) -> Iterator[_Span]:
        if self._config.version == 1:
            return emails(text)
        if self._config.version == 4:
            return self._find_plain_emails(text)
        return pii_emails.find_with_other_at_signs(text, self._find_plain_emails)

    def _find_plain_emails(self, text: str) -> Iterator[_Span]:
        is_source = self._config.source_code
        spans = pii_emails.find_emails(text)
        return (pii_source.trim_email(text, *span, is_source=is_source) for span in spans)

    def _find_ibans(self, text: str) -> Iterator[_Span]:
        return pii_numbers.find_ibans(text, self._find_digit_runs(text))

    def _find_cards(self, text: str) -> Iterator[_Span]:
        return pii_numbers.find_cards(self._detach_labels(text), self._find_digit_runs(text))

    def _find_phones(self, text: str) -> Iterator[_Span]:
        if self._phones is None:
            return (match.span() for match in _PHONE.finditer(text) if 7 <= _count_digits(match[0]) <= 15)
        spans = self._phones.find(self._document, self._detach_labels(text), self._find_digit_runs(text))
        # A placeholder from an earlier pass, together with a number next to it, may look like a longer
        # telephone number.
        placeholders = {*self._config.phone_replacements, *self._config.card_replacements}
        return (span for span in spans if placeholders.isdisjoint(text[slice(*span)].split()))

    def _detach_labels(self, text: str) -> str:
        if self._config.version < 5:
            return text
        return pii_keys.detach_labels(text, self._find_digit_runs(text))

    def _find_digit_runs(self, text: str) -> list[_Span]:
        """Return the runs of digits in a text, cached so that all number rules share one scan."""
        if text is not self._scanned[0]:
            self._scanned = (text, pii_numbers.find_digit_runs(text))
        return self._scanned[1]

    def _find_ipv4(self, text: str) -> Iterator[_Span]:
        is_version_1 = self._config.version == 1
        spans = (
            (match.span() for match in _ADDRESS.finditer(text)) if is_version_1 else pii_rules.find_ipv4(text)
        )
        return (span for span in spans if self._is_wanted(text[slice(*span)]))

    def _find_ipv6(self, text: str) -> Iterator[_Span]:
        return (span for span in pii_rules.find_ipv6(text) if self._is_wanted(text[slice(*span)]))

    def _is_wanted(self, address: str) -> bool:
        return not self._config.public_addresses_only or is_public(address)

    def _spare_code(self, name: str, text: str, searched: str, spans: list[_Span]) -> tuple[list[_Span], int]:
        """Return the matches to replace, and how many of them are in code.

        A match in code is left out if it is not personal data there, or if ``in_code`` is ``keep``.
        ``searched`` is the text in which the matches were found, with its escapes masked.
        """
        config = self._config
        # ``borders`` has the start and end offsets of code. An offset after an odd number of them is in code.
        if config.source_code:
            borders = [0]
        else:
            borders = [border for code in find_code(text) for border in (code.start, code.end)]
        # An escape may hide a cue, as in "\nTel:". The checks of source files need the escapes.
        readings = [text] if config.source_code or searched is text else [text, searched]
        in_prose = []
        in_code = []
        for span in spans:
            if not bisect.bisect_right(borders, span[0]) % 2:
                in_prose.append(span)
            elif config.in_code != "keep" and any(
                self._is_personal_in_code(name, reading, span) for reading in readings
            ):
                in_code.append(span)
        if in_code and config.source_code and config.in_code == "replace":
            in_code = pii_source.spread_over_file(name, text, spans, in_code)
        to_replace = sorted(in_prose + in_code)
        for event, count in (("kept_in_code", len(set(spans) - set(to_replace))), ("in_code", len(in_code))):
            if count:
                self.tally.event(event, count)
        return to_replace, len(in_code)

    def _is_personal_in_code(self, name: str, text: str, span: _Span) -> bool:
        """Return whether a match of the rule ``name`` in code is personal data, not syntax or an example."""
        config = self._config
        if config.source_code and pii_source.is_syntax(name, text, *span):
            return False
        if pii_source.is_example(name, text, *span):
            return False
        if name == "emails" and "@" not in text[slice(*span)]:
            start, end = span
            before = text[max(0, start - _MAX_CONTEXT) : start]
            address = pii_emails.decode_at_sign(text[start:end])
            text = before + address + text[end : end + _MAX_CONTEXT]
            span = (len(before), len(before) + len(address))
        return pii_rules.is_personal_in_code(name, text, *span)


def _skip_false_cues(rule: _Rule) -> _Rule:
    """Return a variant of a rule that skips the values of misleading JSON keys, such as ``phone_sales``."""
    name, find, replacements = rule

    def find_others(text: str) -> Iterator[_Span]:
        return (span for span in find(text) if not pii_keys.follows_false_cue(text, span[0]))

    return name, find_others, replacements


def _replace(text: str, spans: list[_Span], replacements: tuple[str, ...]) -> str:
    parts = []
    copied_until = 0
    for start, end in spans:
        parts += [text[copied_until:start], _choose(text[start:end], replacements)]
        copied_until = end
    return "".join([*parts, text[copied_until:]])


def emails(text: str) -> Iterator[tuple[int, int]]:
    """Yield the spans of the e-mail addresses in a text, in linear time for any input.

    >>> text = "Write to a.b@example.net, or <c@d.example>."
    >>> [text[start:end] for start, end in emails(text)]
    ['a.b@example.net', 'c@d.example']
    """
    previous_end = 0
    for match in _AT.finditer(text):
        at = match.start()
        if at < previous_end:
            continue
        domain = _DOMAIN.match(text, at + 1)
        start = _local_start(text, max(previous_end, at - _MAX_LOCAL_LENGTH), at) if domain else at
        if domain and start < at:
            previous_end = domain.end()
            yield start, previous_end


def _local_start(text: str, first: int, at: int) -> int:
    """Return the start of the local part before the @ at offset ``at``, or ``at`` if there is none.

    The local part starts at a letter, a digit or ``_``.
    """
    local = _LOCAL.search(text[first:at])
    return at - len(local[0].lstrip("!#$%&'*+/=?^`{|}~-.")) if local else at


def is_public(address: str) -> bool:
    """Whether an IP address is outside the private and reserved ranges.

    >>> is_public("8.8.8.8"), is_public("192.168.0.1")
    (True, False)
    """
    if ":" in address:
        return address.startswith("2") and IPv6Address(address).is_global
    value = IPv4Address(address)
    return not any(value in network for network in _NOT_PUBLIC)


def _count_digits(text: str) -> int:
    return sum(map(str.isdigit, text))


def _choose(value: str, replacements: tuple[str, ...]) -> str:
    """Choose a replacement by a hash of the value, so that equal values get the same one."""
    digest = blake2b(value.lower().encode(), digest_size=4).digest()
    return replacements[int.from_bytes(digest, "little") % len(replacements)]
