"""The signal that a user's code asks for before its time limit, written as for ``sbatch --signal``."""

import re
import signal
from typing import NamedTuple

from tokenmill.errors import ConfigError

__all__: list[str] = []

_SIGNALS = (signal.SIGUSR1, signal.SIGUSR2, signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGURG)
_MAX_SECONDS = 65_535  # sbatch's limit


class EarlySignal(NamedTuple):
    """A signal, or 0 for none, and the seconds before the time limit, or 0 for those of the site."""

    number: int = 0
    seconds: int = 0


def parse_notice(text: str, where: str) -> EarlySignal:
    """Return the notice that a text asks for, or raise ConfigError.

    >>> parse_notice("SIGTERM@120", "--signal")
    EarlySignal(number=15, seconds=120)
    """
    if not text:
        return EarlySignal()
    match = re.fullmatch(r"(?:SIG)?(\w+)(?:@([1-9]\d*))?", text.upper())
    if match and int(match[2] or 0) <= _MAX_SECONDS:
        for known in _SIGNALS:
            if match[1] in (known.name.removeprefix("SIG"), str(known.value)):
                return EarlySignal(known.value, int(match[2] or 0))
    fix = "--signal USR1@120"
    if ":" in text:
        fix = f"--signal {text.partition(':')[2]}; your code gets the signal itself, without a batch shell"
    names = ", ".join(known.name.removeprefix("SIG") for known in _SIGNALS)
    expected = f"SIGNAL or SIGNAL@SECONDS, with one of {names}, and 1 to {_MAX_SECONDS} seconds"
    raise ConfigError("not a signal before the time limit", where=where, expected=expected, got=text, fix=fix)
