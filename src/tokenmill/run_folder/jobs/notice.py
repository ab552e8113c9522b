"""Parse the signal that a user's code wants to receive before its time limit.

The option ``resources.signal`` and the flag ``--signal`` have the syntax of ``sbatch --signal``, such as
``USR1@120``.
"""

import re
import signal
from typing import NamedTuple

from tokenmill.errors import ConfigError

_SIGNALS = (signal.SIGUSR1, signal.SIGUSR2, signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGURG)
_MAX_SECONDS = 65_535  # sbatch's limit


class EarlySignal(NamedTuple):
    """A signal to send before the time limit, and how many seconds before it.

    A ``number`` of 0 means no signal. With 0 ``seconds``, the site's default applies.
    """

    number: int = 0
    seconds: int = 0


def parse_notice(text: str, where: str) -> EarlySignal:
    """Parse ``SIGNAL`` or ``SIGNAL@SECONDS``. Raises ``ConfigError`` for any other non-empty text.

    >>> parse_notice("SIGTERM@120", "--signal")
    EarlySignal(number=15, seconds=120)
    """
    if not text:
        return EarlySignal()
    if match := re.fullmatch(r"(?:SIG)?(\w+)(?:@([1-9]\d*))?", text.upper()):
        name_or_number = match[1]
        seconds = int(match[2] or 0)
        for known in _SIGNALS:
            is_named = name_or_number in (known.name.removeprefix("SIG"), str(known.value))
            if is_named and seconds <= _MAX_SECONDS:
                return EarlySignal(known.value, seconds)
    fix = "--signal USR1@120"
    if ":" in text:  # sbatch's prefixes, as in B:USR1@120
        fix = f"--signal {text.partition(':')[2]}; your code gets the signal directly, not via a batch shell"
    names = ", ".join(known.name.removeprefix("SIG") for known in _SIGNALS)
    expected = f"SIGNAL or SIGNAL@SECONDS, with one of {names}, and 1 to {_MAX_SECONDS} seconds"
    raise ConfigError(
        "invalid signal to send before the time limit", where=where, expected=expected, got=text, fix=fix
    )
