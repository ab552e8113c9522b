"""Facts that released code states only in messages and names, recovered from them.

These are fields that records of releases before 0.5.0 lack, the device as custom entries were told to log it,
and the step in a training's line of progress, which is only displayed.

Only this module reads tokenmill's own messages. Their words are those of released code, and so are fixed.
"""

import re
from typing import Any

from tokenmill.base.deferred import lazy_pattern

__all__ = ["summary"]

MAX_SUMMARY_CHARACTERS = 400
PEER_LOSS_PREFIX = "GangError: "
"""Frozen code of those releases recognises a rank that only lost its peers by this beginning."""
OTHER_IMAGE_MESSAGE = "the container has another tokenmill than the driver"
"""A driver looks for these words in the output of a worker that is, by their meaning, of another release."""
_TYPE = lazy_pattern(r"(?:rank \d+ of \d+ on \S+: )?(\w+): ")
_GANG_ATTEMPT = lazy_pattern(r"-s(\d+)r(\d+)(?:n(\d+))?$")
_DEVICE_LINE = lazy_pattern(r"device ([^\s,]+)")
_STEP_LINE = lazy_pattern(r"step (\d+) of \d+(, [^;]*)?")


def recover_error_fields(message: str) -> dict[str, Any]:
    """Return the fields of an ``AttemptFailure``, from the error of an attempt or the reason of a quarantine.

    >>> recover_error_fields("rank 1 of 2 on node3: DivergenceError: the loss is not finite")["error_type"]
    'DivergenceError'
    """
    match = _TYPE.match(message)
    error_type = match[1] if match else ""
    return {
        "error_type": error_type,
        "error_summary": summary(message),
        "is_peer_loss": error_type in ("GangError", "StartError"),
        "names_rank": re.search(r"\n  where: .*\branks?\b", message) is not None,
    }


def summary(error: str) -> str:
    """Return an error with its details on one line of limited length."""
    lines = [line.strip() for line in error.splitlines() if not line.startswith(("  where:", "  fix:"))]
    return "; ".join(filter(None, lines))[:MAX_SUMMARY_CHARACTERS]


def recover_device(message: str) -> str:
    """Return the device that a custom entry's message begins with; empty for other messages.

    >>> recover_device("device cuda:0, dtype bfloat16"), recover_device("the device is full")
    ('cuda:0', '')
    """
    match = _DEVICE_LINE.match(message)
    return match[1] if match else ""


def recover_step(message: str) -> tuple[int | None, str]:
    """Return the step of a training's line of progress, and the text after that line; None for other texts.

    >>> recover_step("step 20 of 400, loss 7.100; a rank failed"), recover_step("starting vLLM")
    ((20, '; a rank failed'), (None, 'starting vLLM'))
    """
    match = _STEP_LINE.match(message)
    if match is None:
        return None, message
    return int(match[1]), message[match.end() :]


def recover_place_in_launch(attempt: str) -> tuple[int, ...]:
    """Return segment, requeue and restart from the name of a gang's attempt; an array's name has none.

    >>> recover_place_in_launch("0a-s1r0n12"), recover_place_in_launch("0a-3f9c01")
    ((1, 0, 12), ())
    """
    match = _GANG_ATTEMPT.search(attempt)
    return tuple(map(int, match.groups("0"))) if match else ()
