"""A loss of zero for ``faults/sequences``: it records the samples of each step, and can pause a step."""

import json
import time
from dataclasses import dataclass
from pathlib import Path
from typing import Any


@dataclass(frozen=True, kw_only=True)
class Reader:
    """It sees what the model reads on every rank, whatever tokenmill records."""

    folder: str
    """It gets ``seen.jsonl``. While it has a file ``pause-STEP``, that step waits."""

    def loss(self, outputs: Any) -> Any:
        """Record the rows of a microbatch."""
        step = int(outputs.step)
        with Path(self.folder, "seen.jsonl").open("a") as file:
            file.write("".join(f"{json.dumps([step, row])}\n" for row in outputs.inputs.tolist()))
        while Path(self.folder, f"pause-{step}").exists():
            Path(self.folder, "paused").touch()
            time.sleep(0.01)
        return outputs.hidden.sum(-1) * 0
