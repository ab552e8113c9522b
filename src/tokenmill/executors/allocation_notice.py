"""Take SIGUSR1 and SIGUSR2 as the notice that the allocation's time is running out.

Batch scripts commonly ask for such a signal with ``#SBATCH --signal=B:USR1@120``. By default it would kill
the driver. The allocation counts as ending from then on, so the tasks save and the job can be requeued.
"""

import os
import signal
from types import FrameType

from tokenmill.base.system import is_main_thread

_received: list[int] = []


def listen_for_notice() -> None:
    """Handle both signals for the rest of this process, except one that the program handles itself."""
    for number in (signal.SIGUSR1, signal.SIGUSR2):
        if is_main_thread() and signal.getsignal(number) == signal.SIG_DFL:
            signal.signal(number, _on_notice)


def has_notice() -> bool:
    """Return whether this process has received one of the signals."""
    return bool(_received)


def _on_notice(number: int, frame: FrameType | None) -> None:
    _received.append(number)
    text = (
        f"{signal.Signals(number).name}: the allocation's time is running out, so the tasks save and stop\n"
    )
    os.write(2, text.encode())  # print is not reentrant
