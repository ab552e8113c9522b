"""Record each step of a rank, in the same way on both sides. Standard library only: the peer imports it."""

import json
import time
from dataclasses import dataclass
from pathlib import Path
from typing import Any


def record_step(folder: str, rank: int, loss_share: float) -> None:
    """Append this process's CPU seconds and written bytes so far to the rank's file.

    ``loss_share`` is the rank's part of the step's loss, so that the parts of all ranks add up to the loss.
    Linux counts the bytes that gloo sends among the written bytes.
    """
    written_bytes = int(Path("/proc/self/io").read_text().partition("wchar:")[2].split()[0])
    record = {"loss": loss_share, "seconds": time.process_time(), "bytes": written_bytes}
    with Path(folder, f"steps-{rank}.jsonl").open("a") as file:
        file.write(json.dumps(record) + "\n")


@dataclass(frozen=True)
class Probe:
    """The callback of tokenmill's trainer that records its steps."""

    folder: str

    def after_step(self, step: Any, state: dict[str, Any]) -> None:
        """Record a step. Every rank knows the whole loss, so only rank 0 reports it."""
        record_step(self.folder, step.rank, step.loss if step.rank == 0 else 0.0)
