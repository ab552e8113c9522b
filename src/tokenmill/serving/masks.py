"""Limit the time and the errors of the token masks for a request's structured output.

A *mask* says which tokens a grammar allows next. Masks are computed in the model's thread, which all requests
share, so a slow or failing grammar must end only its own request. ``service`` therefore computes masks
through a ``MaskGuard``.
"""

import time
from collections.abc import Callable, Sequence

from tokenmill.errors import EndpointError
from tokenmill.inference.api.grammars import ConstraintMatcher, Mask

MAX_MEAN_SECONDS = 0.02
"""The CPU seconds that computing one mask may take on average."""
MAX_EXCESS_SECONDS = 1.0
"""The CPU seconds by which a request's masks may exceed that average in total."""


class ConstraintError(EndpointError):
    """A request's output constraint turned out to be too complex during generation."""


class MaskGuard:
    """Computes the masks of all sequences of a request, until one fails or they take too long.

    Attributes:
        error: the reason why the request must end; None while all is well.
    """

    def __init__(self) -> None:
        self.error: EndpointError | None = None
        self._excess_seconds = 0.0

    def mask(self, allowed: Callable[[Sequence[int]], Mask | None], ids: Sequence[int]) -> Mask | None:
        """Return the mask ``allowed(ids)``, or None once the request has an error.

        This never raises, because other ranks are waiting for the result. The error is stored in ``error``.
        """
        if self.error:
            return None
        start = time.thread_time()
        try:
            mask = allowed(ids)
        except BaseException as error:  # a Rust panic in llguidance is not an Exception
            self.error = EndpointError("constrained decoding failed", got=f"{type(error).__name__}: {error}")
            return None
        # A leaky bucket: slow masks fill it, and fast masks drain it.
        self._excess_seconds = max(self._excess_seconds + time.thread_time() - start - MAX_MEAN_SECONDS, 0.0)
        problem = allowed.problem if isinstance(allowed, ConstraintMatcher) else ""
        if not problem and self._excess_seconds > MAX_EXCESS_SECONDS:
            problem = f"computing the token masks takes more than {MAX_MEAN_SECONDS * 1000:.0f} ms each"
        if problem:
            self.error = ConstraintError(
                "constrained decoding failed", got=problem, fix="simplify the constraint, or lower n"
            )
            return None
        return mask
