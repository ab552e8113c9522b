"""The parameters of a UI view, as they appear after ``#`` in the page's URL.

Every view reads its options from a ``Query``, and builds the links to other views from it.
"""

import math
from collections.abc import Collection, Iterable
from urllib.parse import urlencode

from tokenmill.config.values import unknown
from tokenmill.errors import ConfigError

_WHERE = "the address"
_MAX_NUMBER = 2**53


class Query:
    """The parameters of a view, as pairs of name and value. A name may repeat.

    The methods that read a parameter raise ConfigError for an invalid value.
    """

    def __init__(self, pairs: Iterable[tuple[str, str]] = ()) -> None:
        self._pairs = [(name, value) for name, value in pairs if value]

    def values(self, name: str) -> list[str]:
        """Return the distinct values of a parameter."""
        return list(dict.fromkeys(value for key, value in self._pairs if key == name))

    def text(self, name: str, default: str = "") -> str:
        """Return the first value of a parameter, or ``default``."""
        return next(iter(self.values(name)), default)

    def choice(self, name: str, choices: Collection[str]) -> str:
        """Return a parameter's value, which must be one of ``choices``. The default is the first choice."""
        value = self.text(name, next(iter(choices), ""))
        if value not in choices:
            raise unknown(name, value, choices, _WHERE)
        return value

    def number(self, name: str, default: float) -> float:
        """Return a parameter's value as a finite number, or ``default``."""
        if not (text := self.text(name)):
            return default
        try:
            value = float(text)
        except ValueError:
            value = math.nan
        if not abs(value) < _MAX_NUMBER:  # also true for NaN
            raise ConfigError(f"{name} is not a number", where=_WHERE, got=text)
        return value

    def count(self, name: str, default: int = 0) -> int:
        """Return a parameter's value as a non-negative integer, or ``default``."""
        value = self.number(name, default)
        if value < 0 or value != int(value):
            raise ConfigError(
                f"{name} is not a whole number of at least 0", where=_WHERE, got=self.text(name)
            )
        return int(value)

    def only(self, *names: str) -> "Query":
        """Return a query that has only the parameters ``names``."""
        return Query(pair for pair in self._pairs if pair[0] in names)

    def changed(self, name: str, values: Iterable[str]) -> "Query":
        """Return a query in which the parameter ``name`` has other values."""
        kept = [pair for pair in self._pairs if pair[0] != name]
        return Query([*((name, value) for value in values), *kept])

    def address(self, **changes: str | int | list[str]) -> str:
        """Return the URL fragment of this view with some parameters changed. An empty value removes one.

        >>> Query([("run", "a b"), ("x", "time")]).address(x="", hide=["c", "d"], shard=0)
        '#run=a+b&hide=c&hide=d&shard=0'
        """
        kept = [pair for pair in self._pairs if pair[0] not in changes]
        new = [(name, value) for name, value in changes.items() if value != ""]
        return "#" + urlencode([*kept, *new], doseq=True, safe="/", errors="replace")
