"""The normal form of blocklist entries, from options and from files, and of the URLs that they must match.

An entry that could never match is refused with its place.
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

__all__: list[str] = []

WORD_BREAKS = lazy_pattern(r"[^\w]+|_")
_MAX_PARTS = 32
"""Labels, folders or parameters of a URL that are compared; all of them would take quadratic time."""
_INVISIBLE = lazy_pattern("[\u00ad\u200b\u200e\u200f\u202a-\u202e\u2060\ufeff]")
"""Soft hyphens, marks of direction and the like, which come with pasted text."""
_DOMAIN = lazy_pattern(r"[a-z0-9_-]+(?:\.[a-z0-9_-]+)*")
_URL = lazy_pattern(
    r"(?:(?:[a-z][a-z0-9+.-]*:)?//(?:[^/?#]*@)?)?(\[[^\]/]*\]|[^/?#:]*)(?::\d*)?(.*)", re.DOTALL
)
_HOSTS_ADDRESS = lazy_pattern(r"^(?:0\.0\.0\.0|127\.0\.0\.1)\s+")
_COMMENT = lazy_pattern(r"\s#")
_BOUNDARY = lazy_pattern("[/?&;#]")
_TRACKING = lazy_pattern(r"(?:utm_\w+|fbclid|gclid|msclkid|mc_cid|mc_eid)=")
"""Parameters that say where a link was clicked, and not which page it names."""
_MIN_REMAINDER_BYTES = 3
"""Less than this, which is what remains of ``c++`` or ``18+`` without punctuation, is in countless URLs."""
_SEVERAL = lazy_pattern(r"[\s*\ufffd]|[,;](?:https?://|$)")
"""Signs of a pattern, of several entries in a line, or of another encoding."""
_EXPECTED = {
    "domains": "one domain, such as example.org or *.example.org; a page belongs in urls",
    "urls": "one URL without inner wildcards, such as example.org/page; a space is %20, and an asterisk %2A",
    "hard_words": "one word of letters and digits; several words belong in substrings",
    "soft_words": "one word of letters and digits",
    "substrings": "letters or digits; at least three if there is punctuation, which is ignored",
}


def clean_entry(text: str) -> str:
    """Return an entry in lower case and NFC, without invisible characters and with single spaces."""
    if not text.isascii():
        text = unicodedata.normalize("NFC", _INVISIBLE.sub("", text))
    return " ".join(text.lower().split())


def _strip_entry(text: str) -> str:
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
        normal = _normalize_domain(entry)
    elif kind == "urls":
        normal = _normalize_url(entry)
    else:
        words = list(filter(None, WORD_BREAKS.split(entry)))
        normal = "".join(words) if kind == "substrings" or len(words) == 1 else ""
        if normal != entry and len(normal.encode()) < _MIN_REMAINDER_BYTES:
            normal = ""
    if not normal or "\ufffd" in entry:
        fix = "correct or remove the entry"
        if "\ufffd" in entry:
            fix = "save the file as UTF-8"
        elif kind == "domains" and _normalize_url(entry):
            fix = "move pages to the option urls, or to a file named urls.txt in the input url_lists"
        raise ConfigError(
            "an entry of a blocklist can never match",
            where=where,
            expected=_EXPECTED[kind],
            got=f"{text!r:.200}",
            fix=fix,
        )
    return normal


def read_entries(
    kind: str,
    url: str,
    on_invalid: Callable[[ConfigError], None] | None = None,
    on_page: Callable[[str], None] | None = None,
) -> Iterator[str]:
    """Yield the normalized entries of a file; an invalid one goes to ``on_invalid``, or else is raised.

    With ``on_page``, a page among domains is valid and goes there, normalized as a URL.
    """
    for number, line in enumerate(text_lines(url), 1):
        if kind == "domains" and _DOMAIN.fullmatch(line):  # nearly all of a list of millions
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
    """Return the entry in a line of a list; empty for a comment, and for one that a callback has taken."""
    if clean_entry(line)[:1] in ("", "#"):
        return ""
    try:
        return normalize_entry(kind, line, where)
    except ConfigError as error:
        if on_page and (page := _normalize_url(_strip_entry(line))):
            on_page(page)
        elif on_invalid:
            on_invalid(error)
        else:
            raise
    return ""


def _normalize_domain(entry: str) -> str:
    entry = _HOSTS_ADDRESS.sub("", entry).removeprefix("||").removesuffix("^")
    if _is_ipv6(entry):
        return entry
    host, rest = split_url(entry)
    host = host.removeprefix("*.").removeprefix(".")
    return host if rest in ("", "/*") and _is_host(host) else ""


def _normalize_url(entry: str) -> str:
    entry = entry.removesuffix("/*")
    host, rest = split_url(entry)
    if _SEVERAL.search(entry) or not _is_host(host) or host in ("http", "https") or rest[:1] not in "/?#":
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
    """Return the host in ASCII, and the decoded path with its query, of a URL in lower case.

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
    if fragment.startswith(("/", "!")):  # a route names a page; without it an entry would ban the whole site
        rest += "#" + fragment.rstrip("/")
    return host.rstrip("."), unicodedata.normalize("NFC", unquote(rest, errors="surrogateescape")).lower()


def _encode_label(label: str) -> str:
    """Return the punycode of a valid label; Python's codec ``idna`` would make ß into ss, another domain."""
    max_length = 63  # RFC 1035
    if label.isascii() or len(label) > max_length:
        return label
    if any(unicodedata.category(each)[0] in "PZ" and each not in "-_\u00b7" for each in label):
        return label
    return "xn--" + label.encode("punycode").decode()


def list_domains(host: str) -> list[str]:
    """Return a host and every domain that it belongs to."""
    labels = host.rsplit(".", _MAX_PARTS)
    return [".".join(labels[start:]) for start in range(len(labels))]


def list_pages(host: str, rest: str) -> list[str]:
    """Return the URL entries that cover a page: itself, all above it, and its path with each parameter.

    >>> list_pages("www.a.test", "/cv?x=1&id=2")
    ['a.test/cv?x=1&id=2', 'a.test', 'a.test/cv', 'a.test/cv?x=1', 'a.test/cv?id=2']
    """
    page = host.removeprefix("www.") + rest
    path, _, query = page.partition("?")
    ends = itertools.islice(_BOUNDARY.finditer(page), _MAX_PARTS)
    # In a path, an ampersand is part of a name.
    above = [page[: end.start()] for end in ends if end[0] != "&" or end.start() > len(path)]
    return [page, *above, *(f"{path}?{parameter}" for parameter in query.split("&", _MAX_PARTS)[1:])]
