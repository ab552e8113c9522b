"""Find e-mail addresses in any script (RFC 6531), for version 4 of the block ``pii``.

The search starts at each ``@``. It reads the domain forwards and the local part backwards, and then lets
``pii_rules.narrow_email`` reject version numbers and file names.

Chinese, Japanese, Korean and Thai put no space before an address. A name in these scripts is replaced if it
is set apart and has at most four characters. Within a sentence, the last three characters are replaced if the
domain is in such a script too.
"""

import bisect
from collections.abc import Callable, Iterator

from tokenmill.base.deferred import lazy_pattern
from tokenmill.data.filters.pii_rules import Span, narrow_email
from tokenmill.run_folder.masking import OTHER_AT_SIGNS

_LATIN = "A-Za-zÀ-ÖØ-öø-\u02af\u0300-\u036f\u1e00-\u1eff"
_SPACED = (
    "\u0386\u0388-\u052f\u0531-\u0556\u0561-\u0587\u05d0-\u05ea\u0620-\u0669\u066e-\u06d3\u0900-\u0963"
    "\u0966-\u0dff\u10a0-\u10ff\u1200-\u135a\u1f00-\u1fff"
)
"""Letters of scripts that separate words with spaces.

These are Greek, Cyrillic, Armenian, Hebrew, Arabic, the scripts of India, Georgian and Ethiopic.
"""
_UNSPACED = "\u0e01-\u0e4e\u3041-\u30fa\u30fc\u3400-\u9fff\uac00-\ud7a3"
"""Thai, Japanese, Chinese and Korean, which put no space between an address and the words around it."""
_MAX_LOCAL_LENGTH = 64

_AT = lazy_pattern(r"@(?<=[^\s@]@)(?=[^\s@.]{1,63}\.\S)")
_OTHER_AT = lazy_pattern(OTHER_AT_SIGNS)
_BEFORE_HANDLE = ("%2F", "%2f", "%20")
"""After an encoded slash or space, an at sign starts the name of an account or a package."""
_BEFORE_ENCODED_ADDRESS = lazy_pattern(r"(?i).*%(?:2[06CF]|3[ADF])(?=.+%40)")
"""Matches a percent-encoded text up to the last separator before an address, such as a slash or a space."""
_DOMAINS = (
    # Latin first, so that a word of another script after the address is not taken for a part of it.
    lazy_pattern(rf"(?:[0-9{_LATIN}][0-9{_LATIN}-]{{0,62}}+\.){{1,16}}[0-9{_LATIN}][0-9{_LATIN}-]{{0,62}}"),
    lazy_pattern(
        rf"(?:[0-9{_LATIN}{_SPACED}-]{{1,63}}+\.){{1,4}}(?:[A-Za-z]{{2,24}}|[{_SPACED}\u0300-\u036f]{{2,12}})"
    ),
    lazy_pattern(r"\[[0-9]{1,3}(?:\.[0-9]{1,3}){3}]"),
    # Without spaces, only a known top-level domain shows where the address ends.
    lazy_pattern(
        rf"(?:[0-9A-Za-z{_UNSPACED}-]{{1,20}}+\.){{1,3}}(?:中[国國]|公司|网[络址]|在线|香港|台[湾灣]|新加坡"
        r"|みんな|コム|한국|닷컴|ไทย|(?:com|net|org|cn|tw|hk|jp|kr|th)(?![A-Za-z]))"
    ),
)
# These patterns match the reversed text before the @.
_LOCAL = lazy_pattern(rf"(?:[0-9_%+'{_LATIN}{_SPACED}-]|\.(?!\.))+")
_GLUED_WORD = lazy_pattern(rf"(?<=[A-Za-z]{{2}})[{_SPACED}]{{2}}")
"""Matches the point where a word of another script touches a Latin local part without a space."""
_NAME = lazy_pattern(rf"[{_UNSPACED}]{{1,4}}(?![{_UNSPACED}])")
_END_OF_NAME = lazy_pattern(rf"[{_UNSPACED}]{{1,3}}")
_HAS_UNSPACED = lazy_pattern(f"[{_UNSPACED}]")
_NOT_ASCII = lazy_pattern(r"[^\x00-\x7f]")


def find_emails(text: str) -> Iterator[Span]:
    """Yield the spans of the e-mail addresses in a text, in linear time.

    >>> text = "请写信给wang@例子.中国或者 иван@почта.рф"
    >>> [text[start:end] for start, end in find_emails(text)]
    ['wang@例子.中国', 'иван@почта.рф']
    """
    previous_end = 0
    for match in _AT.finditer(text):
        span = _read_address(text, previous_end, match.start()) if match.start() > previous_end else None
        if span:
            previous_end = span[1]
            yield span


def find_with_other_at_signs(text: str, find: Callable[[str], Iterator[Span]]) -> Iterator[Span]:
    """Yield the spans in ``text`` of the addresses that ``find`` sees once all at signs are written as @.

    >>> list(find_with_other_at_signs("?to=ann%40mail.org or bob＠mail.org", find_emails))
    [(4, 18), (22, 34)]
    >>> list(find_with_other_at_signs("q=see%20ann%40mail.org", find_emails))
    [(8, 22)]
    """
    pieces = []
    positions = []  # of the decoded signs in the decoded text
    shifts = [0]  # the number of characters that decoding has removed, after each sign
    copied_until = 0
    for match in _OTHER_AT.finditer(text):
        if not text.endswith(_BEFORE_HANDLE, 0, match.start()):
            pieces.append(text[copied_until : match.start()])
            positions.append(match.start() - shifts[-1])
            shifts.append(shifts[-1] + len(match[0]) - 1)
            copied_until = match.end()
    for start, end in find("@".join([*pieces, text[copied_until:]])):
        first = start + shifts[bisect.bisect_left(positions, start)]
        last = end + shifts[bisect.bisect_left(positions, end)]
        before_address = _BEFORE_ENCODED_ADDRESS.match(text, first, last)
        yield before_address.end() if before_address else first, last


def decode_at_sign(address: str) -> str:
    """Return an address with a plain @."""
    return address if "@" in address else _OTHER_AT.sub("@", address)


def _read_address(text: str, first: int, at: int) -> Span | None:
    """Return the span of the address around the @ at offset ``at``, or None.

    It starts at ``first`` or later.
    """
    backwards = text[max(first, at - _MAX_LOCAL_LENGTH) : at][::-1]
    for pattern in _DOMAINS:
        domain = pattern.match(text, at + 1)
        if not domain:
            continue
        start = at - _measure_local_part(backwards, domain[0])
        # This is the name of a service, as in Ответы@Mail.ru.
        if domain[0].startswith("Mail.") and not text[start:at].isascii():
            return None
        # ``narrow_email`` expects ASCII, so mask the other characters without changing any offset.
        masked = _NOT_ASCII.sub("x", text[start : domain.end()])
        span = narrow_email(masked + text[domain.end() : domain.end() + 1], 0, len(masked))
        if span:
            return start + span[0], start + span[1]
    return None


def _measure_local_part(backwards: str, domain: str) -> int:
    """Return the length of an address's local part, or 0 if there is none.

    ``backwards`` is the reversed text before the @.
    """
    local = _LOCAL.match(backwards)
    if local:
        glued = _GLUED_WORD.search(local[0])
        return glued.start() if glued else local.end()
    # In a script without spaces, accept only a short run of characters as a name. A longer run before
    # "@qq.com" is a sentence about that provider.
    name = _NAME.match(backwards)
    if not name and _HAS_UNSPACED.search(domain):
        name = _END_OF_NAME.match(backwards)
    return name.end() if name else 0
