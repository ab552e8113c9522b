"""The user's code of tools.compare.stops, which records in its folder what happens to it."""

import os
import signal
import sys
import time
from pathlib import Path

SIGNALS = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2)


def append(file: str, line: str) -> None:
    """Add a line to a file."""
    with open(file, "a") as stream:
        stream.write(f"{line}\n")


def meet_event(event: str, rank: int = 0, world_size: int = 1) -> str:
    """Wait for a signal, save, and return half a result. Every later start finishes, or fails again."""
    received = []
    start = len(list(Path().glob(f"started-*-{rank}")))

    def record(number: int, frame: object) -> None:
        received.append(number)
        append(f"signals-{start}-{rank}", signal.Signals(number).name.removeprefix("SIG"))

    for number in SIGNALS:
        signal.signal(number, record)
    print(f"probe:begun-{start}-{rank}", flush=True)
    append(f"started-{start}-{rank}", os.environ["SLURM_JOB_ID"])
    fails = event in ("killed rank", "exception")
    if fails and rank == world_size - 1:
        while not Path(f"started-{start}-0").exists():
            time.sleep(0.1)
        if event == "killed rank":
            os.kill(os.getpid(), signal.SIGKILL)
        raise ValueError(f"probe:raised-{start}-{rank}")
    while (fails or start == 0) and not received and not Path("finish").exists():
        time.sleep(0.1)
    if not received:
        return "whole"
    time.sleep(1 + rank)  # a rank that ends first must not cost the other its time to save
    append(f"saved-{start}-{rank}", "")
    print(f"probe:saved-{start}-{rank}", flush=True)
    return "half"


def work_on(item: int | str) -> str:
    """Work for a moment. A stop cuts the work off, and the result does not look like a failure."""
    received = []
    previous = {number: signal.signal(number, lambda *_: received.append(1)) for number in SIGNALS}
    append("journal", f"begun {item} {time.time()}")
    for _ in range(20):
        if not received and not Path("finish").exists():
            time.sleep(0.02)
    outcome = "half" if received else "whole"
    append("journal", f"{outcome} {item} {time.time()}")
    for number, handler in previous.items():
        signal.signal(number, handler)
    return f"{outcome}-{item}"


def work_as_rank(rank: int, num_items: int) -> None:
    """Work on every second item, resume from the journal, and exit with 0 after a stop."""
    journal = Path("journal").read_text()
    for item in range(rank, num_items, 2):
        if f"whole {item} " not in journal and work_on(item).startswith("half"):
            return
    print("\n".join(f"whole-{item}" for item in range(rank, num_items, 2)))


if __name__ == "__main__":
    mode, argument = sys.argv[1:]
    own_rank = int(os.environ.get("RANK") or os.environ.get("SLURM_PROCID", "0"))
    if mode == "command":
        print(f"result:{meet_event(argument)}")
    elif mode == "gang":
        print(f"result:{meet_event(argument, own_rank, 2)}")
    elif mode == "item":
        print(work_on(argument))
    else:
        work_as_rank(own_rank, int(argument))
