"""The protocols of custom losses and callbacks, and the types with which a config names them.

``TrainerConfig`` and the planning code import this module, so it does not import torch.
"""

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from typing import Annotated, Any, NamedTuple, Protocol

from tokenmill.config.custom import Interface, import_custom
from tokenmill.config.values import ByName, Place

LOSS = Interface(what="loss", method="loss", parameters=("outputs",))
CALLBACK = Interface(what="callback", method="after_step", parameters=("step", "state"))
BEFORE_UPDATE = Interface(what="callback", method="before_update", parameters=("step", "state"))


class Loss(Protocol):
    """A term of the training loss, written as a frozen dataclass whose fields are its options."""

    def loss(self, outputs: Any) -> Any:
        """Return a tensor [B, S] with the loss at each position of ``losses.Outputs``.

        The trainer takes its mean over the valid labels of the whole step.
        """


class Callback(Protocol):
    """Code that every rank runs after every step, written as a frozen dataclass of its options.

    A callback may also have ``before_update``, in addition to ``after_step`` or instead of it. That method
    receives a ``PendingStep``.
    """

    def after_step(self, step: Any, state: dict[str, Any]) -> Mapping[str, float] | None:
        """Return metrics for a ``callbacks.FinishedStep``. If there are any, the step is logged.

        ``state`` is empty at first, and is saved with every checkpoint. Its contents must be
        JSON-serializable and equal on all ranks.
        """


def _find_callback(name: str, known: Iterable[str], place: Place) -> type[Any]:
    """Import a callback class, and check its ``after_step`` and ``before_update`` where it has them."""
    cls = import_custom(name, "class", str(place), is_block=False)
    interfaces = [interface for interface in (CALLBACK, BEFORE_UPDATE) if hasattr(cls, interface.method)]
    for interface in interfaces or [CALLBACK]:  # a class with neither method gets the error for `after_step`
        checked_class = interface.find(name, known, place)
    return checked_class


CustomLoss = Annotated[Loss, ByName(LOSS.find)]
CustomCallback = Annotated[Callback, ByName(_find_callback)]


class LossCopies(NamedTuple):
    """Memory that custom losses keep for the backward pass, in copies of the logits and hidden states."""

    logits: float
    hidden: float


NO_COPIES = LossCopies(0.0, 0.0)


def metric_names(customs: Sequence[object]) -> list[str]:
    """Return a unique metric name for each custom loss or callback.

    The name is that of its class. Further objects of the same class get a number, as in ``Probe``,
    ``Probe2``.
    """
    counts: Counter[str] = Counter()
    names = []
    for custom in customs:
        name = type(custom).__name__
        counts[name] += 1
        names.append(name if counts[name] == 1 else f"{name}{counts[name]}")
    return names
