"""The retry policy: exponential backoff with jitter, and the wait that a server asks for.

Each caller has its own constants, and decides which errors are transient and when to give up.

Sources: RFC 9110, 10.2.3 (Retry-After) and 5.6.7 (dates); huggingface.co/docs/hub/rate-limits (RateLimit).
"""

import math
import random
import re
import time
from collections.abc import Mapping
from dataclasses import dataclass

_MAX_EXPONENT = 64
"""The cap on the backoff's exponent, which would otherwise overflow after some hundred failures."""
_MAX_DELAY_SECONDS = float(2**31)
"""The cap on a requested delay, since a number with hundreds of digits would be an infinite float."""
_DELAY = re.compile(r"[0-9]+(\.[0-9]*)?")
"""Matches a delay in seconds. The RFC allows only whole seconds, but fractions are accepted too."""
_LIMIT_RESET = re.compile(r";\s*r\s*=\s*0\s*;\s*t\s*=\s*([0-9]+)")
"""Matches a RateLimit header with no remaining request (r), and captures the seconds until reset (t)."""


@dataclass(frozen=True, kw_only=True)
class Backoff:
    """Exponential backoff with jitter, which computes the pauses between the tries of an operation.

    >>> backoff = Backoff(first_seconds=1, max_seconds=5, jitter=(1, 1))
    >>> [backoff.pause_seconds(num_failures) for num_failures in (1, 2, 3, 4)]
    [1.0, 2.0, 4.0, 5.0]
    """

    first_seconds: float
    """Pause after the first failure, before jitter."""
    max_seconds: float
    """Longest pause, before jitter."""
    factor: float = 2.0
    """Growth of the pause with each further failure."""
    jitter: tuple[float, float] = (0.5, 1.0)
    """Range of the random factor on a pause, so that tasks that failed together do not retry together."""
    max_asked_seconds: float = math.inf
    """The cap on the wait that a server requests with Retry-After, in seconds."""

    def pause_seconds(
        self, num_failures: int, asked_seconds: float = 0.0, *, uniform: float | None = None
    ) -> float:
        """Return the pause before the next try.

        Args:
            num_failures: failures in a row, from 1.
            asked_seconds: wait that the server asks for. Jitter comes on top of it, because the server
                may have named the same time to all its clients.
            uniform: position within the jitter, from 0 to 1; None: a random one.
        """
        growth = self.factor ** min(num_failures - 1, _MAX_EXPONENT)
        seconds = min(self.first_seconds * growth, self.max_seconds)
        low, high = self.jitter
        shortest = max(low * seconds, min(asked_seconds, self.max_asked_seconds))
        position = random.random() if uniform is None else uniform
        return float(shortest + position * (high - low) * seconds)


def read_retry_after(headers: Mapping[str, str]) -> float:
    """Return the seconds that a response asks to wait, in Retry-After or in RateLimit.

    The result is 0 if the headers are missing or malformed, or name a time in the past. A date is compared
    with the response's own Date, since the clocks of server and client may differ.

    >>> date = "Sun, 06 Nov 1994 08:49:37 GMT"
    >>> read_retry_after({"Date": date, "Retry-After": "Sun, 06 Nov 1994 08:50:07 GMT"})
    30.0
    """
    values = {name.lower(): str(value).strip() for name, value in headers.items()}
    retry_after = values.get("retry-after", "")
    waits = [float(seconds) for seconds in _LIMIT_RESET.findall(values.get("ratelimit", ""))]
    if _DELAY.fullmatch(values.get("retry-after-ms", "")):  # the more precise header of OpenAI and Azure
        waits.append(float(values["retry-after-ms"]) / 1000)
    elif _DELAY.fullmatch(retry_after):
        waits.append(float(retry_after))
    elif until := parse_http_date(retry_after):
        now = parse_http_date(values.get("date", "")) or time.time()
        waits.append(until - now)
    return min(max([0.0, *waits]), _MAX_DELAY_SECONDS)


def parse_http_date(date: str) -> float:
    """Parse a date in any of HTTP's three formats into Unix time. Returns 0 if it is not a date."""
    import email.utils  # deferred: every command imports this module, and few meet a date

    try:
        parts = email.utils.parsedate_tz(date)
        return float(email.utils.mktime_tz(parts)) if parts else 0.0
    except (ValueError, OverflowError):  # a year beyond 9999
        return 0.0
