"""The options of a view, as its address has them."""

import math
from collections.abc import Collection, Iterable
from urllib.parse import urlencode

from tokenmill.config.values import unknown
from tokenmill.errors import ConfigError

__all__: list[str] = []

_WHERE = "the address"
_MAX_NUMBER = 2**53


class Query:
    """Names and values; a name may repeat. A value that does not fit raises ConfigError."""

    def __init__(self, pairs: Iterable[tuple[str, str]] = ()) -> None:
        self._pairs = [(name, value) for name, value in pairs if value]

    def values(self, name: str) -> list[str]:
        """Return the different values of a name."""
        return list(dict.fromkeys(value for key, value in self._pairs if key == name))

    def text(self, name: str, default: str = "") -> str:
        """Return the first value of a name."""
        return next(iter(self.values(name)), default)

    def choice(self, name: str, choices: Collection[str]) -> str:
        """Return one of the choices; by default the first."""
        value = self.text(name, next(iter(choices), ""))
        if value not in choices:
            raise unknown(name, value, choices, _WHERE)
        return value

    def number(self, name: str, default: float) -> float:
        """Return a finite number, or the default."""
        if not (text := self.text(name)):
            return default
        try:
            value = float(text)
        except ValueError:
            value = math.nan
        if not abs(value) < _MAX_NUMBER:
            raise ConfigError(f"{name} is not a number", where=_WHERE, got=text)
        return value

    def count(self, name: str, default: int = 0) -> int:
        """Return a whole number that is not negative."""
        value = self.number(name, default)
        if value < 0 or value != int(value):
            raise ConfigError(f"{name} is not a whole number from 0 on", where=_WHERE, got=self.text(name))
        return int(value)

    def only(self, *names: str) -> "Query":
        """Return the query without all other names."""
        return Query(pair for pair in self._pairs if pair[0] in names)

    def address(self, **changes: str | int | list[str]) -> str:
        """Return the address of this view with other values; an empty one removes its name.

        >>> Query([("run", "a b"), ("x", "time")]).address(x="", hide=["c", "d"], shard=0)
        '#run=a+b&hide=c&hide=d&shard=0'
        """
        kept = [pair for pair in self._pairs if pair[0] not in changes]
        new = [(name, value) for name, value in changes.items() if value != ""]
        return "#" + urlencode([*kept, *new], doseq=True, safe="/", errors="replace")
