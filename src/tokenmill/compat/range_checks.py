"""The range checks that the alignment and simulation packages once defined for themselves.

Deprecated: use ``tokenmill.config.values.check_range``.
"""

from collections.abc import Sequence

from tokenmill.config.values import check_range


def check_ranges(
    config: object,
    *,
    positive: Sequence[str] = (),
    not_negative: Sequence[str] = (),
    shares: Sequence[str] = (),
) -> None:
    """Raise ConfigError if one of the named fields is out of its range, or is not finite."""
    for name in positive:
        check_range({name: getattr(config, name)}, above=0, finite=True)
    for name in not_negative:
        check_range({name: getattr(config, name)}, at_least=0, finite=True)
    for name in shares:
        check_range({name: getattr(config, name)}, at_least=0, at_most=1)


def at_least(name: str, value: float, least: float) -> None:
    """Raise ConfigError if the value is less than ``least``."""
    check_range({name: value}, at_least=least)


def share(name: str, value: float) -> None:
    """Raise ConfigError unless the value is from 0 to 1."""
    check_range({name: value}, at_least=0, at_most=1)
