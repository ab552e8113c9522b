"""Replace the parts of an id or a URL with pseudonyms, so that different names stay different.

    https://shop.org/orders?mail=ann%40mail.org    ──►    https://shop.org/orders?mail=pii-jfia…

A *part* is the text between two separators, such as slashes. Its *pseudonym* is a hash of that part alone.
The block ``pii`` replaces the parts that hold personal data. ``tokenmill remove`` replaces all parts, which
gives a document the same name before and after that block.
"""

import hashlib

from tokenmill.base.deferred import lazy_pattern

PART = lazy_pattern(r"[^/?&#=]+")
_PSEUDONYM = lazy_pattern(r"pii-[a-p]{20}")
_TO_LETTERS = str.maketrans("0123456789", "ghijklmnop")


def make_pseudonym(part: str) -> str:
    """Return the pseudonym of a part. It has no digits, so that no rule takes it for a number.

    >>> make_pseudonym(make_pseudonym("ann@mail.org")) == make_pseudonym("ann@mail.org")
    True
    """
    if _PSEUDONYM.fullmatch(part):
        return part
    digest = hashlib.blake2b(part.encode(errors="surrogatepass"), digest_size=10).hexdigest()
    return f"pii-{digest.translate(_TO_LETTERS)}"


def replace_all_parts(name: str) -> str:
    """Return an id or a URL with a pseudonym for each of its parts."""
    return PART.sub(lambda part: make_pseudonym(part[0]), name)
