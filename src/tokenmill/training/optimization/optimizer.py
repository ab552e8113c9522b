"""AdamW (arXiv:1711.05101, algorithm 2) over the rows of the parameters that one rank updates.

This is the default optimizer, and the base class of the other optimizers. It does not communicate:
``parallel/data_parallel.py`` decides which rows a rank updates, and gathers them afterwards. The *masters*
are float32 copies of parameters that have a 16-bit dtype. The update is applied to the masters and then
rounded into the parameters.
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

DEFAULT_PEAK_RATE = 1e-3
"""The peak learning rate that is assumed if the training loop does not set one."""
TRAINING_KIND = "training"
"""Name under which a checkpoint stores the ``train()`` weights of a schedule-free optimizer.

The master weights then hold the ``eval()`` weights.
"""


def rule_for(rules: Sequence[ParameterRule], name: str, num_dims: int) -> ParameterRule:
    """Return the first rule that matches a parameter, or the default rule for it if none does."""
    matrices, vectors = VECTORS_DO_NOT_DECAY
    return next((rule for rule in (*rules, matrices) if rule.fits(name, num_dims)), vectors)


class PlacedState(NamedTuple):
    """A tensor of optimizer state, with its name after ``optimizer.`` and its placement in a checkpoint."""

    name: str
    values: Tensor
    placement: Placement
    replicas: Group
    is_optional: bool = False
    """Whether a checkpoint may lack the tensor. It is then zero."""


class AdamW:
    """AdamW over named rows of parameters, with state and master weights in at least float32.

        m = β₁ m + (1-β₁) g      v = β₂ v + (1-β₂) g²
        w = w - λ η w - η f (m / (1-β₁ᵗ)) / (√(v / (1-β₂ᵗ)) + ε)

    f is the learning rate factor of the parameter's rule. t is the number of updates so far, which does not
    include skipped steps.

    Args:
        values: the rows of each parameter, by name. They are updated in place.
        config: the hyperparameters.
        rule_names: the name that rules are matched against, for parameters where it differs from the key.
        update: the kernel that applies the update. None lets ``choose_update`` pick one.

    Attributes:
        num_updates: number of updates so far.
        peak_learning_rate: the schedule's peak, for the constructor of a ``torch.optim`` class.
        has_modes: whether ``eval`` changes the weights, as it does for a schedule-free optimizer.
        has_current_defaults: false for a run whose checkpoint lacks ``DEFAULTS_KEY``.
    """

    def __init__(
        self,
        values: Mapping[str, Tensor],
        config: OptimizerConfig,
        *,
        rule_names: Mapping[str, str] | None = None,
        update: Update | None = None,
    ) -> None:
        self._config = config
        self._update = update
        self.num_updates = 0
        self.peak_learning_rate = DEFAULT_PEAK_RATE
        self.has_modes = False
        self.has_current_defaults = True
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
        """Build AdamW for a rank's parameter rows. This is its builder in the table of optimizers."""
        rule_names = {name: part.stored_name for name, part in rows.items()}
        return AdamW({name: part.values for name, part in rows.items()}, config, rule_names=rule_names)

    def assign_rules(self, choose: Callable[[str, int], ParameterRule]) -> None:
        """Replace the config's rules by the result of ``choose(name, num_dims)`` for each parameter."""
        names = [name for group in self._groups.values() for name in group]
        self._groups.clear()
        for name in names:
            value = self._values[name]
            rule = choose(self._rule_names.get(name, name), value.dim())
            self._groups[rule, value.device, value.dtype].append(name)

    def _add_state(self, name: str, value: Tensor, *, kinds: Sequence[str]) -> None:
        self._values[name] = value
        # If the rows are already at least float32, `to` returns them, and they are their own masters.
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
        """Update this rank's rows of the parameters in place.

        Args:
            gradients: the gradients by name, in the dtype of the state. They are overwritten.
            learning_rate: η.
            scale: factor for the gradients.
            weight_decay: λ, if it changes during the run. None uses the config's value.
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
            update = self._update or choose_update(tensors)
            update(tensors, constants)
            self._shorten(names)

    def eval(self) -> None:
        """Switch the parameters to the weights that are evaluated and published. All ranks must call it.

        This does nothing for AdamW, which has only one set of weights.
        """

    def train(self) -> None:
        """Switch the parameters back to the exact training weights, from ``eval`` or from a checkpoint.

        This does nothing for AdamW, which has only one set of weights.
        """

    @property
    def masters(self) -> Mapping[str, Tensor]:
        """The master weights by name, in at least float32. After changing them, call ``round_masters``."""
        return self._masters

    def round_masters(self) -> None:
        """Copy the master weights into the parameters, rounding them to the parameters' dtype."""
        self._shorten(list(self._masters))

    def refresh(self) -> None:
        """Reset the master weights from the parameters, after the parameters alone were loaded."""
        for name, value in self._values.items():
            self._masters[name].copy_(value)

    def state(self) -> dict[str, dict[str, Tensor]]:
        """Return the state tensors by parameter name and then by kind.

        The kinds are the moments and, for parameters with a 16-bit dtype, ``master``.
        """
        result = {}
        for name, value in self._values.items():
            kinds = dict(self._moments[name])
            if self._masters[name].dtype != value.dtype:
                kinds["master"] = self._masters[name]
            result[name] = kinds
        return result

    def placed_state(self) -> list[PlacedState]:
        """Return any further state, whose tensors need not have the shape of the parameter's rows."""
        return []

    def _shorten(self, names: Sequence[str]) -> None:
        """Copy the master weights into the named parameters, rounding them to the parameters' dtype.

        Parameters that are their own master weights are left alone.
        """
        narrow_names = [name for name in names if self._masters[name].dtype != self._values[name].dtype]
        if not has_internal("torch._foreach_copy_"):
            for name in narrow_names:
                self._values[name].copy_(self._masters[name])
        elif narrow_names:
            torch._foreach_copy_(
                [self._values[name] for name in narrow_names], [self._masters[name] for name in narrow_names]
            )
