"""The interface between the training loop (``alignment.loop``) and the alignment method it runs."""

from typing import Any, Protocol

from tokenmill.alignment.updater import Updater


class Method(Protocol):
    """An alignment method, such as SFT, DPO or GRPO, as the training loop sees it.

    Attributes:
        num_steps: the number of steps of the training run.
        updaters: one for each model that is trained. The first one's model is the job's result.
        state: plain values that are saved with a checkpoint and needed for resuming.
    """

    num_steps: int
    updaters: list[Updater]
    state: dict[str, Any]

    def step(self, step: int) -> dict[str, Any]:
        """Run one training step and return its metrics.

        May raise ``TaskStopped``, but only before it has changed anything.
        """

    def evaluate(self) -> dict[str, float]:
        """Return the metrics on the held-out examples."""
