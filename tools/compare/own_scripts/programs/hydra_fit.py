"""One job of a Hydra sweep, which only counts its steps and resumes from the last saved count."""

from pathlib import Path
from typing import Any

import hydra
from probe import NUM_STEPS, SAVE_EVERY, Probe


@hydra.main(version_base=None)
def main(config: Any) -> None:
    """Run the job of ``config.seed``."""
    probe = Probe(str(config.seed))
    checkpoint = Path(f"checkpoint-{config.seed}")
    num_done = int(checkpoint.read_text()) if checkpoint.exists() else 0
    for step in range(num_done + 1, NUM_STEPS + 1):
        if step % SAVE_EVERY == 0:
            checkpoint.write_text(str(step))
        probe.end_step(step)


if __name__ == "__main__":
    main()
