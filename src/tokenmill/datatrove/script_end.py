"""Record in a run that its datatrove script has not reached its end.

``tokenmill resume`` drives only the executors that the script has started. It reads this record, so that it
does not report success for a script whose remainder never ran.
"""

import dis
import inspect
from collections.abc import Iterator
from types import FrameType

from tokenmill import storage
from tokenmill.errors import JobError
from tokenmill.storage.names import PICKLES


def list_script_frames() -> Iterator[FrameType]:
    """Yield the frames of the code that has called an executor's ``run``, the innermost first."""
    frame = inspect.currentframe()
    while frame and frame.f_globals.get("__name__") != "runpy":
        if not str(frame.f_globals.get("__name__")).startswith("tokenmill."):
            yield frame
        frame = frame.f_back


def list_later_instructions(frame: FrameType) -> list[dis.Instruction]:
    """Return the instructions of a frame that come after its current call."""
    return [
        instruction
        for instruction in dis.get_instructions(frame.f_code)
        if instruction.offset > frame.f_lasti
    ]


def has_remainder() -> bool:
    """Return whether the script may call anything after the current call of ``run``."""
    later = (instruction for frame in list_script_frames() for instruction in list_later_instructions(frame))
    return any(
        instruction.opname.startswith("CALL") or "BACKWARD" in instruction.opname for instruction in later
    )


def record_remainder(run_url: str, *, exists: bool) -> None:
    """Record whether a part of the script has yet to run."""
    url = _locate_record(run_url)
    if exists:
        storage.write_atomic(url, b"")
    elif storage.exists(url):
        storage.remove(url)


def raise_if_script_unfinished(run_url: str) -> None:
    """Raise JobError if the run belongs to a script that has stopped before its end."""
    if storage.exists(_locate_record(run_url)):
        raise JobError(
            "the executors that the script had started are complete, but the rest of the script has not run",
            where=run_url,
            fix="start the script again, which skips the ranks that have a completion in their logging_dir",
        )


def _locate_record(run_url: str) -> str:
    return storage.join(run_url, PICKLES, "datatrove-unfinished")
