"""Convert the characters that Word inserts from the font Symbol, which anydoc leaves out, to Unicode."""

import re
import string

_UNICODE_BY_CODE = str.maketrans(
    string.ascii_lowercase + string.ascii_uppercase + "-\xa3\xa5\xae\xb0\xb1\xb3\xb4\xb8\xb9\xbb",
    "αβχδεφγηιϕκλμνοπθρστυϖωξψζΑΒΧΔΕΦΓΗΙϑΚΛΜΝΟΠΘΡΣΤΥςΩΞΨΖ−≤∞→°±≥×÷≠≈",
)
_SYMBOL = re.compile(rb'<w:sym w:font="Symbol" w:char="[Ff0]0([0-9A-Fa-f]{2})" ?/>')


def write_symbols(xml: bytes) -> bytes:
    """Return a Word file's XML with the Greek letters and the common signs of that font as text.

    >>> write_symbols(b'<w:sym w:font="Symbol" w:char="F06D"/>')
    b'<w:t>&#956;</w:t>'
    """

    def write(match: re.Match[bytes]) -> bytes:
        code = _UNICODE_BY_CODE.get(int(match[1], 16))
        return b"<w:t>&#%d;</w:t>" % code if code else match[0]

    return _SYMBOL.sub(write, xml)
