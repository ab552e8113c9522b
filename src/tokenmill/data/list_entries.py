"""Normalize blocklist entries and URLs, so that they can be compared as strings.

The URL filter, the word filters and the removal rules use this module for entries from options and from
files. An entry that could never match is refused with an error that says where it is.

A page must have the query parameters of a URL entry, except ``utm_*``, ``fbclid``, ``gclid``, ``msclkid``,
``mc_cid`` and ``mc_eid``. Up to three parameters match in any order among the page's first five. More must
begin the page's query, in the entry's order.
"""

import ipaddress
import itertools
import re
import unicodedata
from collections.abc import Callable, Iterator
from urllib.parse import unquote

from tokenmill.base.deferred import lazy_pattern
from tokenmill.data.formats.lines import text_lines
from tokenmill.errors import ConfigError

WORD_BREAKS = lazy_pattern(r"[^\w]+|_")
_MAX_REORDERED = 5  # query parameters; each order costs a lookup
_MAX_PARTS = 32
"""Maximum number of labels, folders or parameters of a URL that are compared.

Comparing all of them would take quadratic time.
"""
_INVISIBLE = lazy_pattern("[\u00ad\u200b\u200e\u200f\u202a-\u202e\u2060\ufeff]")
"""Soft hyphens, marks of direction and the like, which come with pasted text."""
_DOMAIN = lazy_pattern(r"[a-z0-9_-]+(?:\.[a-z0-9_-]+)*")
# Group 1 is the host, after an optional scheme and user name. Group 2 is everything after the port.
_URL = lazy_pattern(
    r"(?:(?:[a-z][a-z0-9+.-]*:)?//(?:[^/?#]*@)?)?(\[[^\]/]*\]|[^/?#:]*)(?::\d*)?(.*)", re.DOTALL
)
# The address at the start of a line in a hosts file, as in "0.0.0.0 example.org".
_HOSTS_ADDRESS = lazy_pattern(r"^(?:0\.0\.0\.0|127\.0\.0\.1)\s+")
_COMMENT = lazy_pattern(r"\s#")
_BOUNDARY = lazy_pattern("[/?&;#]")
_TRACKING = lazy_pattern(r"(?:utm_\w+|fbclid|gclid|msclkid|mc_cid|mc_eid)=")
"""Parameters that say where a link was clicked, and not which page it names."""
_MIN_REMAINDER_BYTES = 3
"""Minimum length of an entry after its punctuation is removed.

A shorter remainder, such as that of ``c++`` or ``18+``, would match countless URLs.
"""
_NOT_ONE_URL = lazy_pattern(r"[\s*\ufffd]|[,;](?:https?://|$)")
"""Matches signs of a wildcard pattern, of several entries on one line, or of a wrong encoding."""
_EXPECTED = {
    "domains": "one domain, such as example.org or *.example.org; put the URL of a page in `urls`",
    "urls": "one URL without inner wildcards, such as example.org/page; write a space as %20, and * as %2A",
    "hard_words": "one word of letters and digits; put phrases of several words in `substrings`",
    "soft_words": "one word of letters and digits",
    "substrings": "letters or digits; at least three if there is punctuation, which is ignored",
}


def clean_entry(text: str) -> str:
    """Return an entry in lower case and NFC, without invisible characters and with single spaces."""
    if not text.isascii():
        text = unicodedata.normalize("NFC", _INVISIBLE.sub("", text))
    return " ".join(text.lower().split())


def _strip_entry(text: str) -> str:
    """Clean an entry, and remove its trailing comment and any quotes or angle brackets around it."""
    return _COMMENT.split(clean_entry(text))[0].strip("\"'<>")


def normalize_entry(kind: str, text: str, where: str) -> str:
    """Return the form in which an entry of the URL filter is compared.

    >>> normalize_entry("domains", "*.Bücher.test", ""), normalize_entry("urls", "https://www.a.test/CV/", "")
    ('xn--bcher-kva.test', 'a.test/cv')

    Raises:
        ConfigError: the entry could never match.
    """
    entry = _strip_entry(text)
    if kind == "domains":
        normalized = _normalize_domain(entry)
    elif kind == "urls":
        normalized = _normalize_url(entry)
    else:
        words = list(filter(None, WORD_BREAKS.split(entry)))
        # A substring may span several words. A word entry must be a single word.
        normalized = "".join(words) if kind == "substrings" or len(words) == 1 else ""
        if normalized != entry and len(normalized.encode()) < _MIN_REMAINDER_BYTES:
            normalized = ""
    if not normalized or "\ufffd" in entry:
        fix = "correct or remove the entry"
        if "\ufffd" in entry:
            fix = "save the file as UTF-8"
        elif kind == "domains" and _normalize_url(entry):
            fix = "move page URLs to the option `urls`, or to a file named urls.txt in the input url_lists"
        raise ConfigError(
            "an entry of a blocklist can never match",
            where=where,
            expected=_EXPECTED[kind],
            got=f"{text!r:.200}",
            fix=fix,
        )
    return normalized


def read_entries(
    kind: str,
    url: str,
    on_invalid: Callable[[ConfigError], None] | None = None,
    on_page: Callable[[str], None] | None = None,
) -> Iterator[str]:
    """Yield the normalized entries of a blocklist file.

    An invalid entry is passed to ``on_invalid``, or raises ``ConfigError`` if there is no such callback. If
    ``on_page`` is given, a page's URL in a list of domains is accepted, normalized and passed to it.
    """
    for number, line in enumerate(text_lines(url), 1):
        if kind == "domains" and _DOMAIN.fullmatch(line):  # fast path for lists with millions of domains
            yield line
        elif entry := normalize_line(kind, line, f"{url}, line {number}", on_invalid, on_page):
            yield entry


def normalize_line(
    kind: str,
    line: str,
    where: str,
    on_invalid: Callable[[ConfigError], None] | None = None,
    on_page: Callable[[str], None] | None = None,
) -> str:
    """Return the normalized entry on one line of a blocklist.

    Returns "" for an empty line, a comment, or an entry that was passed to a callback.
    """
    if clean_entry(line)[:1] in ("", "#"):
        return ""
    try:
        return normalize_entry(kind, line, where)
    except ConfigError as error:
        page = _normalize_url(_strip_entry(line)) if on_page else ""
        if on_page and page:
            on_page(page)
        elif on_invalid:
            on_invalid(error)
        else:
            raise
    return ""


def _normalize_domain(entry: str) -> str:
    """Return the host that a domain entry names, or "" if the entry is invalid."""
    # Also accept the syntax of hosts files and of ad blockers (||example.org^).
    entry = _HOSTS_ADDRESS.sub("", entry).removeprefix("||").removesuffix("^")
    if _is_ipv6(entry):
        return entry
    host, rest = split_url(entry)
    host = host.removeprefix("*.").removeprefix(".")
    return host if rest in ("", "/*") and _is_host(host) else ""


def _normalize_url(entry: str) -> str:
    """Return a URL entry as its host without "www." plus its path, or "" if it is invalid."""
    entry = entry.removesuffix("/*")
    host, rest = split_url(entry)
    if _NOT_ONE_URL.search(entry) or not _is_host(host) or host in ("http", "https") or rest[:1] not in "/?#":
        return ""
    return host.removeprefix("www.") + rest


def _is_host(host: str) -> bool:
    return bool(_DOMAIN.fullmatch(host)) or _is_ipv6(host)


def _is_ipv6(text: str) -> bool:
    try:
        ipaddress.IPv6Address(text)
    except ValueError:
        return False
    return True


def split_url(url: str) -> tuple[str, str]:
    """Split a URL in lower case into its ASCII host and its decoded path with the query.

    Tracking parameters are left out.

    >>> split_url("https://me@a.test.:8080/caf%c3%a9/?page=2#top")
    ('a.test', '/café?page=2')
    """
    match = _URL.match(url)
    assert match is not None  # every part is optional
    host = unquote(match[1]).strip("[]")
    if not host.isascii():
        labels = unicodedata.normalize("NFKC", host).lower().replace("\u3002", ".").split(".")
        host = ".".join(map(_encode_label, labels))
    rest, _, fragment = match[2].partition("#")
    path, _, query = rest.partition("?")
    rest = path.rstrip("/")
    query = "&".join(itertools.filterfalse(_TRACKING.match, query.split("&")))
    if query:
        rest += "?" + query.rstrip("/")
    # A fragment such as #/page or #!page selects a page. Without it, the entry would ban the whole site.
    if fragment.startswith(("/", "!")):
        rest += "#" + fragment.rstrip("/")
    return host.rstrip("."), unicodedata.normalize("NFC", unquote(rest, errors="surrogateescape")).lower()


def _encode_label(label: str) -> str:
    """Return the punycode of a host's label, or the label itself if it is ASCII or invalid.

    Python's ``idna`` codec is not used, because it turns ß into ss, which names another domain.
    """
    max_length = 63  # RFC 1035
    if label.isascii() or len(label) > max_length:
        return label
    # The Unicode categories P and Z are punctuation and separators.
    if any(unicodedata.category(char)[0] in "PZ" and char not in "-_\u00b7" for char in label):
        return label
    return "xn--" + label.encode("punycode").decode()


def list_domains(host: str) -> list[str]:
    """Return a host and every domain that it belongs to."""
    labels = host.rsplit(".", _MAX_PARTS)
    return [".".join(labels[start:]) for start in range(len(labels))]


def list_pages(host: str, rest: str) -> list[str]:
    """Return every URL entry that would block a page.

    These are the page itself, its parent paths, and its path with each single query parameter. Two or three
    of the first five parameters also count in any order.

    >>> list_pages("www.a.test", "/cv?x=1&id=2")
    ['a.test/cv?x=1&id=2', 'a.test', 'a.test/cv', 'a.test/cv?x=1', 'a.test/cv?id=2', 'a.test/cv?id=2&x=1']
    """
    page = host.removeprefix("www.") + rest
    path, _, query = page.partition("?")
    ends = itertools.islice(_BOUNDARY.finditer(page), _MAX_PARTS)
    # In a path, an ampersand is part of a name.
    parents = [page[: end.start()] for end in ends if end[0] != "&" or end.start() > len(path)]
    if "&" not in query:
        return [page, *parents]
    parameters = query.split("&", _MAX_PARTS)
    queries = parameters[1:]
    for count in (2, 3):
        queries += map("&".join, itertools.permutations(parameters[:_MAX_REORDERED], count))
    return list(dict.fromkeys([page, *parents, *(f"{path}?{variant}" for variant in queries)]))
