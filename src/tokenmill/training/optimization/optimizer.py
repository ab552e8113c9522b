"""AdamW (arXiv:1711.05101, algorithm 2) over the rows of parameters that a rank updates.

It knows no groups: what the rows are, and who gets them afterwards, is ``parallel/data_parallel.py``'s.
"""

from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple

import torch
from torch import Tensor

from tokenmill.base.internals import has_internal
from tokenmill.kernels.adamw import AdamWConstants, Tensors, Update, choose_update
from tokenmill.parallel.collectives import Group
from tokenmill.parallel.data_parallel import ParameterRows
from tokenmill.parallel.layout import Placement
from tokenmill.training.optimization.optimizer_config import (
    VECTORS_DO_NOT_DECAY,
    OptimizerConfig,
    ParameterRule,
)

__all__ = ["AdamW"]

DEFAULT_PEAK_RATE = 1e-3
"""The peak learning rate of a training loop that names none."""
TRAINING_KIND = "training"
"""Kind of the state that holds the weights of ``train()`` while the masters are those of ``eval()``."""


def rule_for(rules: Sequence[ParameterRule], name: str, num_dims: int) -> ParameterRule:
    """Return the first rule that fits a parameter; if none does, its default rule."""
    matrices, vectors = VECTORS_DO_NOT_DECAY
    return next((rule for rule in (*rules, matrices) if rule.fits(name, num_dims)), vectors)


class PlacedState(NamedTuple):
    """A tensor of an optimizer's state, with its name after ``optimizer.`` and its place in a checkpoint."""

    name: str
    values: Tensor
    placement: Placement
    replicas: Group
    is_optional: bool = False
    """Checkpoints of earlier releases lack it; it is then zero."""


class AdamW:
    """AdamW over named rows, with state and, for short dtypes, masters in at least float32.

        m = β₁ m + (1-β₁) g      v = β₂ v + (1-β₂) g²
        w = w - λ η w - η f (m / (1-β₁ᵗ)) / (√(v / (1-β₂ᵗ)) + ε)

    f is the factor of the parameter's rule, t counts the updates done: a step that is skipped does not count.

    Args:
        values: name -> rows of a parameter that are updated in place.
        config: constants.
        rule_names: name -> name under which rules know the parameter, where it is another.
        update: how; None: ``choose_update``.

    Attributes:
        num_updates: updates done.
        peak_learning_rate: of the schedule, for the constructor of a ``torch.optim`` class.
        has_modes: ``eval`` changes the weights, as that of a schedule-free optimizer does.
    """

    def __init__(
        self,
        values: Mapping[str, Tensor],
        config: OptimizerConfig,
        *,
        rule_names: Mapping[str, str] | None = None,
        update: Update | None = None,
    ) -> None:
        self._config, self._update, self.num_updates = config, update, 0
        self.peak_learning_rate = DEFAULT_PEAK_RATE
        self.has_modes = False
        self._values: dict[str, Tensor] = {}
        self._masters: dict[str, Tensor] = {}
        self._moments: dict[str, dict[str, Tensor]] = {}
        self._rule_names = rule_names or {}
        self._groups: dict[tuple[ParameterRule, torch.device, torch.dtype], list[str]] = defaultdict(list)
        for name, value in values.items():
            self._add_state(name, value.detach(), kinds=("mean", "square"))
            rule = rule_for(config.rules, self._rule_names.get(name, name), value.dim())
            self._groups[rule, value.device, value.dtype].append(name)

    @staticmethod
    def of_rows(rows: Mapping[str, ParameterRows], config: OptimizerConfig, _everyone: Group) -> "AdamW":
        """Return AdamW for a rank's rows; this is its builder in the table of optimizers."""
        rule_names = {name: each.stored_name for name, each in rows.items()}
        return AdamW({name: each.values for name, each in rows.items()}, config, rule_names=rule_names)

    def assign_rules(self, choose: Callable[[str, int], ParameterRule]) -> None:
        """Replace the config's rules by those that ``choose`` returns for a name and a number of dims."""
        names = [name for group in self._groups.values() for name in group]
        self._groups.clear()
        for name in names:
            value = self._values[name]
            rule = choose(self._rule_names.get(name, name), value.dim())
            self._groups[rule, value.device, value.dtype].append(name)

    def _add_state(self, name: str, value: Tensor, *, kinds: Sequence[str]) -> None:
        self._values[name] = value
        # to() gives the rows themselves if they need no master
        self._masters[name] = value.to(torch.promote_types(value.dtype, torch.float32))
        self._moments[name] = {kind: torch.zeros_like(self._masters[name]) for kind in kinds}

    @torch.no_grad()
    def step(
        self,
        gradients: Mapping[str, Tensor],
        *,
        learning_rate: float,
        scale: float = 1.0,
        weight_decay: float | None = None,
    ) -> None:
        """Change the rows.

        Args:
            gradients: name -> gradient, in the dtype of the state; they are overwritten.
            learning_rate: η.
            scale: factor for the gradients.
            weight_decay: λ, where it changes over a run; None: the config's.
        """
        config = self._config
        decay = learning_rate * (config.weight_decay if weight_decay is None else weight_decay)
        self.num_updates += 1
        for (rule, *_), names in self._groups.items():
            constants = AdamWConstants(
                beta1=config.beta1,
                beta2=config.beta2,
                eps=config.eps * rule.eps_factor,
                decay=decay * rule.weight_decay_factor,
                learning_rate=learning_rate * rule.learning_rate_factor,
                scale=scale,
                mean_bias=1 - config.beta1**self.num_updates,
                square_bias=1 - config.beta2**self.num_updates,
            )
            tensors = Tensors(
                masters=[self._masters[name] for name in names],
                means=[self._moments[name]["mean"] for name in names],
                squares=[self._moments[name]["square"] for name in names],
                gradients=[gradients[name] for name in names],
            )
            (self._update or choose_update(tensors))(tensors, constants)
            self._shorten(names)

    def eval(self) -> None:
        """Give the rows the weights to measure and to publish. A collective."""

    def train(self) -> None:
        """Give the rows the weights that ``eval`` has set aside, or that a checkpoint has, to the bit."""

    @property
    def masters(self) -> Mapping[str, Tensor]:
        """Name -> the rows in at least float32. After a change, call ``round_masters``."""
        return self._masters

    def round_masters(self) -> None:
        """Give the rows the values of their masters."""
        self._shorten(list(self._masters))

    def refresh(self) -> None:
        """Take the masters from the rows again, after the rows were loaded and masters were not."""
        for name, value in self._values.items():
            self._masters[name].copy_(value)

    def state(self) -> dict[str, dict[str, Tensor]]:
        """Name -> kind -> tensor; kinds are the moments and, for short dtypes, ``master``."""
        result = {}
        for name, value in self._values.items():
            kinds = dict(self._moments[name])
            if self._masters[name].dtype != value.dtype:
                kinds["master"] = self._masters[name]
            result[name] = kinds
        return result

    def placed_state(self) -> list[PlacedState]:
        """Return the state that ``state`` leaves out, as it need not have the shape of the rows."""
        return []

    def _shorten(self, names: Sequence[str]) -> None:
        """Round the masters of short parameters into their rows."""
        short = [name for name in names if self._masters[name].dtype != self._values[name].dtype]
        if not has_internal("torch._foreach_copy_"):
            for name in short:
                self._values[name].copy_(self._masters[name])
        elif short:
            torch._foreach_copy_(
                [self._values[name] for name in short], [self._masters[name] for name in short]
            )
