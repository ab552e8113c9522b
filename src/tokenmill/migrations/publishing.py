"""Decide whether a run of an earlier release may publish columns that today's code refuses."""

import re

_RELEASES_WITHOUT_CHECK = re.compile(r"0\.[0-8]\.")


def may_alter_columns(first_release: str) -> bool:
    """Return whether the release that started a run published columns that lose bytes or class names.

    >>> [may_alter_columns(release) for release in ("0.8.0", "0.9.0", "0.10.1")]
    [True, False, False]
    """
    return bool(_RELEASES_WITHOUT_CHECK.match(first_release))
