"""The protocols of custom losses and callbacks, and their types in a config. Does not import torch."""

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from typing import Annotated, Any, NamedTuple, Protocol

from tokenmill.config.custom import Interface, import_custom
from tokenmill.config.values import ByName, Place

__all__ = ["Callback", "CustomCallback", "CustomLoss", "Loss"]

LOSS = Interface(what="loss", method="loss", parameters=("outputs",))
CALLBACK = Interface(what="callback", method="after_step", parameters=("step", "state"))
BEFORE_UPDATE = Interface(what="callback", method="before_update", parameters=("step", "state"))


class Loss(Protocol):
    """A term of the training loss: a frozen dataclass, whose fields are its options."""

    def loss(self, outputs: Any) -> Any:
        """Return a tensor [B, S] with the loss at each position of ``losses.Outputs``.

        The trainer takes its mean over the valid labels of the whole step.
        """


class Callback(Protocol):
    """Code that every rank runs after every step: a frozen dataclass, whose fields are its options.

    Beside ``after_step`` or in its place it may have ``before_update``, which gets a ``PendingStep``.
    """

    def after_step(self, step: Any, state: dict[str, Any]) -> Mapping[str, float] | None:
        """Return metrics of a ``callbacks.FinishedStep``; if there are any, the step is logged.

        ``state`` is empty at first. What is put there must be JSON and equal on all ranks, and is saved with
        every checkpoint.
        """


def _find_callback(name: str, known: Iterable[str], place: Place) -> type[Any]:
    """Import a callback, and check each of the two methods that it has."""
    cls = import_custom(name, "class", str(place), is_block=False)
    interfaces = [each for each in (CALLBACK, BEFORE_UPDATE) if hasattr(cls, each.method)]
    for interface in interfaces or [CALLBACK]:
        found = interface.find(name, known, place)
    return found


CustomLoss = Annotated[Loss, ByName(LOSS.find)]
CustomCallback = Annotated[Callback, ByName(_find_callback)]


class LossCopies(NamedTuple):
    """The tensors that losses keep for the backward pass, as multiples of the logits and hidden states."""

    logits: float
    hidden: float


NO_COPIES = LossCopies(0.0, 0.0)


def metric_names(customs: Sequence[object]) -> list[str]:
    """Return the class name of each object; the second of one class is NAME2."""
    counts: Counter[str] = Counter()
    names = []
    for custom in customs:
        name = type(custom).__name__
        counts[name] += 1
        names.append(name if counts[name] == 1 else f"{name}{counts[name]}")
    return names
