"""Parse values out of the messages and attempt names in a job's records.

Three kinds of values exist only as text: the fields of a record that has only a message, the device
that custom jobs log as the documentation told them to, and the step in a training progress line, which is
only displayed.

The wording that this module matches is part of the stored format, and so must not change.
"""

import re
from typing import Any

from tokenmill.base.deferred import lazy_pattern

MAX_SUMMARY_CHARACTERS = 400
PEER_LOSS_PREFIX = "GangError: "
"""The message prefix that marks a rank that only lost its peers."""
OTHER_IMAGE_MESSAGE = "the container has another tokenmill than the driver"
"""The message that a driver searches for in a worker's output to detect a different release.

The worker and the driver are of different releases in that case, so the wording must not change.
"""
_TYPE = lazy_pattern(r"(?:rank \d+ of \d+ on \S+: )?(\w+): ")  # captures the exception's class name
_GANG_ATTEMPT = lazy_pattern(r"-s(\d+)r(\d+)(?:n(\d+))?$")  # captures segment, requeue and restart
_DEVICE_LINE = lazy_pattern(r"device ([^\s,]+)")
_STEP_LINE = lazy_pattern(r"step (\d+) of \d+(, [^;]*)?")


def recover_error_fields(message: str) -> dict[str, Any]:
    """Parse the fields of an ``AttemptFailure`` from an attempt's error or a quarantine's reason.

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
    """Condense an error message to one line of limited length, without its `where` and `fix` lines."""
    lines = [line.strip() for line in error.splitlines() if not line.startswith(("  where:", "  fix:"))]
    return "; ".join(filter(None, lines))[:MAX_SUMMARY_CHARACTERS]


def recover_device(message: str) -> str:
    """Return the device in a log message that starts with "device NAME", or else an empty string.

    >>> recover_device("device cuda:0, dtype bfloat16"), recover_device("the device is full")
    ('cuda:0', '')
    """
    match = _DEVICE_LINE.match(message)
    return match[1] if match else ""


def recover_step(message: str) -> tuple[int | None, str]:
    """Split a training progress message into its step and the text after the progress part.

    Any other message is returned unchanged, with None as the step.

    >>> recover_step("step 20 of 400, loss 7.100; a rank failed"), recover_step("starting vLLM")
    ((20, '; a rank failed'), (None, 'starting vLLM'))
    """
    match = _STEP_LINE.match(message)
    if match is None:
        return None, message
    return int(match[1]), message[match.end() :]


def recover_place_in_launch(attempt: str) -> tuple[int, ...]:
    """Parse the segment, requeue and restart numbers from the name of a gang's attempt.

    The name of an array task's attempt has none, and gives an empty tuple.

    >>> recover_place_in_launch("0a-s1r0n12"), recover_place_in_launch("0a-3f9c01")
    ((1, 0, 12), ())
    """
    match = _GANG_ATTEMPT.search(attempt)
    return tuple(map(int, match.groups("0"))) if match else ()
