"""Shared rules of version 4 of the block ``pii``: a match must also look like personal data in context.

The rules tell e-mail addresses from file names, IP addresses from version numbers, and payment cards from
other numbers. A *cue* is a nearby word that shows what a match is.

Every search pattern begins with a literal or a character class, which ``re`` finds quickly, and only a
bounded context is examined. So the time is linear in the text.

A known issuer's card number must be near a word such as "card", or alone in a sentence. Any other card number
must follow such a word within 20 characters.
"""

import re
from collections.abc import Iterator
from ipaddress import IPv4Address, IPv6Address, ip_address

from tokenmill.base.deferred import lazy_pattern

Span = tuple[int, int]
_CONTEXT = 60
"""Number of characters on either side of a match that are searched for hints such as "card"."""

# File extensions that are not top-level domains. Others, such as md, py, sh and zip, may end a real address.
_FILE_TYPES = (
    "png|jpe?g|gif|svg|webp|avif|ico|bmp|tiff?|pdf|[cm]?js|[jt]sx|ts|s?css|json|html?|xml|ya?ml|toml|txt|csv|log"
    "|conf|php|exe|dll|jar|whl|deb|rpm|t?gz|xz|tar|wasm|woff|webm|patch|service|socket|timer|slice"
)
_NO_DOMAIN = lazy_pattern(rf"(?:\.(?:{_FILE_TYPES})$|^v?\d+\.\d+[.-]|^\d(?:\.\d+)?x\.(?:mp|mov|zip)$)", re.I)
_TO_TOP_LEVEL = lazy_pattern(r".*\.(?:xn--[a-z0-9-]+|[a-z]{2,})", re.I)
_TO_USUAL_TOP_LEVEL = lazy_pattern(
    r".*\.(?:com|org|net|edu|gov)\b|[a-z].*\.(?![jt]s|[gx]z)[a-z]{2}(?=\.)", re.I
)
_ESCAPE = lazy_pattern(r"\\(?:[nrt]|u[0-9A-Fa-f]{4})")
_WHITE_SPACE_BY_ESCAPE = {r"\n": " \n", r"\r": " \n", r"\t": " \t"}
_MAILBOX = lazy_pattern(r"\w(?:[\w.%+-]|(?<=\w)'(?=\w))*\Z")
_ROLES = lazy_pattern(
    r"git|hg|svn|root|admin|ubuntu|pi|ec2-user|deploy|(?:host|post|web)master|info|support|contact|sales"
    r"|security|abuse|no-?reply|you|(?:your|my|some)[._-]?(?:e?mail|name|user|username|one)|email|name"
    r"|(?:user(?:name)?|test|example)\d*|password|pass|token|foo|bar|j(?:ohn|ane)[._-]?doe",
    re.I,
)
"""Matches mailbox names that belong to a role or an example, and not to a person."""
_IMPERSONAL_DOMAIN = lazy_pattern(
    r"(?:^|\.)(?:example|(?:your|my|some)?-?(?:domain|company|host|server|site)|test|foo|bar|acme|contoso)\."
    r"|\.(?:example|invalid|local|localhost|localdomain|internal)$|(?:^|\.)(?:openssh|gserviceaccount)\.com$"
    r"|^(?:lists?|vger|googlegroups|[a-f])\.",
    re.I,
)
_GENERIC_TOP_LEVEL = lazy_pattern(
    r"\.(?:[a-z]{2}|com|org|net|edu|gov|mil|int|info|biz|name|dev|app|xyz|email|online|tech|cloud|test)$",
    re.I,
)
_MATRIX = lazy_pattern(r"^self\.|\.m[TH]$")
_LOGIN = lazy_pattern(r"(?:\b(?:ssh|scp|sftp|rsync) [^\n\"']*(?<!-C )|://[^\s?,\"<]*)\Z")

# An IP address is found by its tail, which begins with a literal. Its head is then matched before that.
_IPV4_TAIL = lazy_pattern(r"\.[0-9]{1,3}\.[0-9]{1,3}\.[0-9]{1,3}(?![0-9]|\.[0-9])")
_IPV4_HEAD = lazy_pattern(r"(?<![0-9])(?<![0-9]\.)[0-9]{1,3}\Z")
_VERSION_BEFORE = lazy_pattern(
    r"(?:(?:(?<!\bcon)versions?"
    r"|\b(?:ver|v|release|build|rev|revision|firmware|sections?|chapter|clause|oid|ec)|§)"
    r"(?: is| was| number)?[ _:=.\"'>]{0,6}|[=~<>]="
    r"|(?<![\w./:])(?!contributions|ip/|whois|user|talk)[a-z]\w*/|[a-z](?<!ip)[_-]?)\Z",
    re.I,
)
_VERSION_AFTER = lazy_pattern(
    rf"[a-z_]|[-+](?:alpha|beta|rc|dev|snapshot|x64|x86)|\.(?:{_FILE_TYPES}|zip|msi)\b", re.I
)
_IP_LABEL = lazy_pattern(r"\bip(?:[ -]add?resse?)?[ :=-]{0,3}\Z", re.I)
_NETWORK = lazy_pattern(
    r"\b(?:ips?|ipv4|addr|address(?:es)?|dns|host|ping|proxy|logged|connect\w*)\b|://\Z", re.I
)
_MAX_VERSION_PART = 20
_LOG_LINE = lazy_pattern(r"[0-2][0-9]:[0-5][0-9]:[0-5][0-9]|Received: |Forwarded-For|Originating-IP")
_RESOLVERS = lazy_pattern(r"8\.8\.(?:8\.8|4\.4)|1\.(?:1\.1|0\.0)\.1|9\.9\.9\.9|2001:4860:4860::88(?:88|44)")
"""Matches the addresses of well-known public DNS resolvers."""

_IPV6_TAIL = lazy_pattern(r":[0-9A-Fa-f]{0,4}:[0-9A-Fa-f:]*")
_IPV6_HEAD = lazy_pattern(
    r"(?<![0-9A-Za-z_])(?<![0-9A-Fa-f:]{4}:)(?:2[0-9A-Ca-c]|[Ff][C-Fc-f])[0-9A-Fa-f]{2}\Z"
)
"""Matches the first group of an IPv6 address in a range that IANA has allocated, or in a local range."""
_IPV6_NO_END = lazy_pattern(r"[0-9A-Za-z_]|/[1-4]?[0-9]\b")
_MIN_IPV6_GROUPS = 3
"""Minimum number of groups in an IPv6 address.

With fewer, it is a whole network, or a slice such as ``[2048::2]``.
"""

_ISSUERS = lazy_pattern(
    r"""4\d{15}(?:\d{3})?                                               # Visa
    | (?:5[1-5]\d\d|222[1-9]|22[3-9]\d|2[3-6]\d\d|27[01]\d|2720)\d{12}  # Mastercard
    | 3[47]\d{13}                                                       # American Express
    | 3(?:0[0-5]|[689]\d)\d{11}                                         # Diners Club
    | (?:6011|64[4-9]\d|6[25]\d\d|352[89]|35[3-8]\d|220[0-4])\d{12,15}  # Discover, UnionPay, JCB, Mir
    | (?:5018|5020|5038|5893|6304|6759|676[1-3])\d{12,15}               # Maestro
    """,
    re.X,
)
_CARD_CUE = lazy_pattern(
    r"(?<![a-z])(?:(?:credit|debit|master)?card(?!i)|visa|amex|american express|maestro|diners|jcb"
    r"|unionpay|cv[cv]|carte|cartão|tarjeta)|karte|карт|卡|カード",
    re.I,
)
_WORD_BEFORE = lazy_pattern(r"[^\W\d_]:? \(?\Z")
_OTHER_NUMBER = lazy_pattern(
    r"\b(?:id|isbn|imei|order|serial|tracking|invoice|seed|years?|ports?)\b[^.\n]{0,12}\Z", re.I
)
_NUMBER_BESIDE = lazy_pattern(r"[\s,;|]+[0-9]{4}")
_TEST_CARD = lazy_pattern(r".*(?:(\d\d)\1\1|(\d{3})\2\2)|378282246310005|371449635398431")
"""Matches the card numbers that payment services publish for tests. Nearly all repeat their digits."""


def mask_escapes(text: str) -> str:
    r"""Replace the escapes of JSON with white space, so that a value after one does not continue a word.

    The text keeps its length.

    >>> mask_escapes(r"a\n1\u00a02")
    'a \n1      2'
    """
    if "\\" not in text:
        return text
    return _ESCAPE.sub(lambda match: _WHITE_SPACE_BY_ESCAPE.get(match[0], " " * len(match[0])), text)


def narrow_email(text: str, start: int, end: int) -> Span | None:
    """Narrow a match of the RFC 5322 grammar to the span of the actual e-mail address.

    Returns None if the match is a version, a file name or a Git remote.

    >>> narrow_email("to=ann@mail.org", 0, 15), narrow_email("vue@3.4.21", 0, 10)
    ((3, 15), None)
    """
    at = text.index("@", start)
    mailbox = _MAILBOX.search(text, start, at)
    # The domain is an IP address in brackets.
    if mailbox and text[at + 1] == "[":
        return mailbox.start(), end
    domain = _TO_TOP_LEVEL.match(text, at + 1, end)
    if domain and _NO_DOMAIN.search(domain[0]):  # a file may be named after an address
        domain = _TO_USUAL_TOP_LEVEL.match(text, at + 1, end)
    if not mailbox or not domain:
        return None
    is_remote = mailbox[0] == "git" and text[end : end + 1] in (":", "/")
    return None if is_remote else (mailbox.start(), domain.end())


def find_ipv4(text: str) -> Iterator[Span]:
    """Yield the spans of IPv4 addresses, skipping version and section numbers of the same form."""
    for tail in _IPV4_TAIL.finditer(text):
        head = _IPV4_HEAD.search(text, max(0, tail.start() - 3), tail.start())
        if head and _parse(head[0] + tail[0]) and not _is_version(text, head.start(), tail.end()):
            yield head.start(), tail.end()


def _is_version(text: str, start: int, end: int) -> bool:
    parts = [int(part) for part in text[start:end].split(".")]
    if parts[2:] == [0, 0]:  # a version, or a whole network
        return True
    if _IP_LABEL.search(text, max(0, start - 24), start):
        return False
    if _VERSION_BEFORE.search(text, max(0, start - 24), start) or _VERSION_AFTER.match(text, end):
        return True
    # Most versions begin with three small numbers, but only one address in 2,000 does.
    is_small = max(parts[:3]) <= _MAX_VERSION_PART and not _RESOLVERS.fullmatch(text, start, end)
    return is_small and not any(map(_NETWORK.search, _context(text, start, end)))


def find_ipv6(text: str) -> Iterator[Span]:
    """Yield the spans of IPv6 addresses. ``find_ipv4`` finds those that map an IPv4 address."""
    for tail in _IPV6_TAIL.finditer(text):
        # After a label, as in "IPv6:2a02:…", the match begins at the label's colon.
        for colon in (tail.start(), text.index(":", tail.start() + 1)):
            head = _IPV6_HEAD.search(text, max(0, colon - 4), colon)
            if not head or _IPV6_NO_END.match(text, tail.end()):
                continue
            matched = text[head.start() : tail.end()]
            # If the match is not an address, try it without a trailing port.
            address = next(filter(_parse, (matched, re.sub(r":[0-9]{0,5}\Z", "", matched))), "")
            if sum(map(bool, address.split(":"))) >= _MIN_IPV6_GROUPS:
                yield head.start(), head.start() + len(address)
                break


def is_of_large_issuer(digits: str) -> bool:
    """Return whether a number has the prefix and a usual length of one of the large card networks."""
    return bool(_ISSUERS.fullmatch(digits))


def is_card_in_context(text: str, start: int, end: int) -> bool:
    """Return whether a number is near a word for a card, or alone in a sentence."""
    before, after = _context(text, start, end)
    other_label = _OTHER_NUMBER.search(before)
    if other_label and not _CARD_CUE.search(other_label[0]):
        return False
    # Another number beside it suggests a list or a table of figures.
    is_alone = not _NUMBER_BESIDE.match(text, end, end + _CONTEXT) and not _NUMBER_BESIDE.match(before[::-1])
    is_in_sentence = _WORD_BEFORE.search(before) and not re.search(r"\d{4} \d{4}|\d{9}", f"{before},{after}")
    return bool(_CARD_CUE.search(f"{before} {after}") or (is_alone and is_in_sentence))


def passes_luhn(digits: str) -> bool:
    """Return whether a number's last digit is the Luhn check digit of its other digits."""
    doubled = sum(sum(divmod(2 * int(digit), 10)) for digit in digits[-2::-2])
    return (doubled + sum(map(int, digits[::-2]))) % 10 == 0


def is_personal_in_code(kind: str, text: str, start: int, end: int) -> bool:
    """Return whether a match in code looks personal, and not like an example, login, server or constant.

    ``kind`` names the rule that matched, such as "emails". Kinds without a check here count as personal.
    """
    value = text[start:end]
    before, after = _context(text, start, end)
    if kind == "emails":
        mailbox, _, domain = value.partition("@")
        if _ROLES.fullmatch(mailbox) or _IMPERSONAL_DOMAIN.search(domain) or _LOGIN.search(before):
            return False
        # ``x@self.weight`` is a matrix product. An address with a rare top-level domain counts only after a
        # quote or "<".
        is_product = after[:1] == "(" or _MATRIX.search(domain)
        return not is_product and bool(_GENERIC_TOP_LEVEL.search(domain) or before.endswith(("<", '"', "'")))
    if kind == "addresses":
        # An IP address counts only in a line of a log or a mail header.
        line = text[max(0, start - 2 * _CONTEXT) : start].rpartition("\n")[2] + after.partition("\n")[0]
        return bool(_LOG_LINE.search(line)) and not _RESOLVERS.fullmatch(value)
    if kind == "cards":
        return bool(_CARD_CUE.search(f"{before} {after}")) and not _TEST_CARD.match(re.sub(r"\D", "", value))
    return True


def _context(text: str, start: int, end: int) -> tuple[str, str]:
    return text[max(0, start - _CONTEXT) : start], text[end : end + _CONTEXT]


def _parse(address: str) -> IPv4Address | IPv6Address | None:
    try:
        return ip_address(address)
    except ValueError:
        return None


def mentions_card(text: str) -> bool:
    """Return whether a text has a word that may announce the number of a payment card."""
    return bool(_CARD_CUE.search(text))
