"""Speed up imports by compiling regular expressions on first use.

Python does not cache them in its bytecode files, so each process would compile thousands of them while
importing tokenmill, and then call only a few. That would take longer than everything else in those imports.
"""

import re
from typing import Any, AnyStr, cast


def lazy_pattern(pattern: AnyStr, flags: int = 0) -> re.Pattern[AnyStr]:
    """Return a lazy equivalent of ``re.compile(pattern, flags)``.

    Use it only through its methods. Functions such as ``re.sub`` do not accept it.

    >>> lazy_pattern("[a-z]+", re.IGNORECASE).findall("Two words")
    ['Two', 'words']
    """
    return cast("re.Pattern[AnyStr]", _LazyPattern(pattern, flags))


class _LazyPattern:
    """Placeholder for a regular expression, which compiles it when one of its methods is first used."""

    def __init__(self, pattern: str | bytes, flags: int) -> None:
        self.pattern = pattern
        self._flags = flags

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_"):  # pickle and inspect ask for special names
            raise AttributeError(name)
        value = getattr(re.compile(self.pattern, self._flags), name)
        setattr(self, name, value)  # later calls go straight to the compiled pattern
        return value
