"""The interface between the loop of a fine-tuning and the method that it runs."""

from typing import Any, Protocol

from tokenmill.alignment.updater import Updater

__all__: list[str] = []


class Method(Protocol):
    """A way to learn.

    Attributes:
        num_steps: length of the training.
        updaters: of all models that learn; the first is the result.
        state: plain values that resuming needs.
    """

    num_steps: int
    updaters: list[Updater]
    state: dict[str, Any]

    def step(self, step: int) -> dict[str, Any]:
        """Learn, and return metrics; may raise TaskStopped before anything has changed."""

    def evaluate(self) -> dict[str, float]:
        """Metrics on held-out examples."""
