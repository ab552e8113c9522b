"""Run any ``torch.optim.Optimizer`` class in any parallel layout, with its single-process result.

The table of optimizers builds ``TorchOptimizer`` for a class that a recipe names, and for ``adamw_8bit``.
There are two cases:

    elementwise class   each rank updates its own rows of a parameter, and keeps their state
    any other class     one rank gathers a parameter and its gradient, updates it, and keeps its state

Master weights stay sharded by rows in both cases.
"""

from collections.abc import Callable, Iterator, Mapping
from dataclasses import replace

import torch
from torch import Tensor

from tokenmill.config.custom import blaming
from tokenmill.parallel.collectives import Group, alone, gather_objects
from tokenmill.parallel.data_parallel import ParameterRows
from tokenmill.parallel.layout import Placement
from tokenmill.parallel.whole_matrices import WholeParameter, WholeParameters
from tokenmill.training.optimization.class_options import find_optimizer
from tokenmill.training.optimization.entry import PROBE_SHAPES, is_expert_stack
from tokenmill.training.optimization.optimizer import TRAINING_KIND, AdamW, PlacedState, rule_for
from tokenmill.training.optimization.optimizer_config import OptimizerConfig, ParameterRule
from tokenmill.training.optimization.parameter_update import CHANGES, ParameterUpdate
from tokenmill.training.optimization.table import entry_of


class TorchOptimizer(AdamW):
    """Updates parameters with the class that a config names, and any remaining parameters with AdamW.

    All ranks must construct it and call ``step``.

    Raises:
        ConfigError: the class is missing, fails its trial, or changes the structure of its state.
        TokenmillError: the class's code raised an error.
    """

    def __init__(self, rows: Mapping[str, ParameterRows], config: OptimizerConfig, everyone: Group) -> None:
        entry = entry_of(config)
        if entry.is_8bit:
            options = {"betas": [config.beta1, config.beta2], "eps": config.eps}
            config = replace(config, kind="bitsandbytes.optim.AdamW8bit", options=options)
        self._class = find_optimizer(config.kind)
        self._scales_decay = entry.scales_decay
        self._everyone = everyone

        # The class updates `self._rows`, and the base class AdamW updates the other parameters.
        self._rows = {
            name: part for name, part in rows.items() if entry.updates(part.stored_name, part.placement.shape)
        }
        adamw_rows = {name: part for name, part in rows.items() if name not in self._rows}
        rule_names = {name: part.stored_name for name, part in adamw_rows.items()}
        super().__init__(
            {name: part.values for name, part in adamw_rows.items()}, config, rule_names=rule_names
        )
        self.has_modes = entry.has_modes
        for name, part in self._rows.items():
            self._add_state(name, part.values.detach(), kinds=(TRAINING_KIND,) if self.has_modes else ())
        self._rules = self._choose_rules(lambda name, num_dims: rule_for(config.rules, name, num_dims))

        # `self._whole` gathers each parameter on one rank. It is None for an elementwise class.
        self._whole = WholeParameters(self._rows, everyone, is_expert_stack) if entry.needs_whole else None
        # All ranks must send the same dtype, including those that hold none of these parameters.
        dtypes = gather_objects({self._masters[name].dtype for name in self._rows}, everyone)
        self._dtype = max(set().union(*dtypes), key=lambda dtype: dtype.itemsize, default=torch.float32)

        with blaming(self._class, f"before the first step, on rank {everyone.rank}"):
            self._updates = {key: ParameterUpdate(config, like) for key, like in self._updated()}
            # Find out which kinds of state have the parameter's shape, using a probe matrix. This rank's own
            # rows may be a single value, whose state would look like a counter.
            trial = ParameterUpdate(config, torch.empty(PROBE_SHAPES[1], device=everyone.device))
        self._per_value_kinds = {
            kind for kind, tensor in trial.state.items() if tensor.shape == PROBE_SHAPES[1]
        }

    def _updated(self) -> Iterator[tuple[str, Tensor]]:
        """Yield the key of each tensor that this rank updates, with a tensor of its shape and dtype."""
        if self._whole is None:
            yield from ((name, self._masters[name]) for name in self._rows if self._masters[name].numel())
            return
        for parameter in self._whole.own:
            yield parameter.key, torch.empty(parameter.shape, dtype=self._dtype, device=self._everyone.device)

    def _choose_rules(self, choose: Callable[[str, int], ParameterRule]) -> dict[str, ParameterRule]:
        return {part.stored_name: choose(part.stored_name, part.values.dim()) for part in self._rows.values()}

    def assign_rules(self, choose: Callable[[str, int], ParameterRule]) -> None:
        """Replace the config's rules, as in ``AdamW.assign_rules``."""
        super().assign_rules(choose)
        self._rules = self._choose_rules(choose)

    @torch.no_grad()
    def step(
        self,
        gradients: Mapping[str, Tensor],
        *,
        learning_rate: float,
        scale: float = 1.0,
        weight_decay: float | None = None,
    ) -> None:
        """Update this rank's rows of all parameters. The arguments are those of ``AdamW.step``."""
        super().step(gradients, learning_rate=learning_rate, scale=scale, weight_decay=weight_decay)
        decay = self._config.weight_decay if weight_decay is None else weight_decay
        if self.has_current_defaults and self._config.withholds_decay:
            decay = 0.0

        def update(key: str, stored_name: str, values: Tensor, gradient: Tensor) -> None:
            if (rule := self._rules[stored_name]).frozen:
                return
            # As in AdamW, the learning rate factor of a rule or of muP must scale the update but not the
            # weight decay. If the class multiplies the decay by the learning rate, divide the factor out.
            divisor = rule.learning_rate_factor if self._scales_decay and rule.learning_rate_factor else 1.0
            during = f"update {self.num_updates} of {stored_name} on rank {self._everyone.rank}"
            self._updates[key].peak_rate = self.peak_learning_rate
            with blaming(self._class, during):
                self._updates[key].step(
                    values,
                    gradient.mul_(scale),
                    is_first=self.num_updates == 1,
                    learning_rate=learning_rate * rule.learning_rate_factor,
                    weight_decay=decay * rule.weight_decay_factor / divisor,
                    eps_factor=rule.eps_factor,
                )

        self._apply(update, gradients)

    @torch.no_grad()
    def eval(self) -> None:
        """Switch the parameters to the weights that the optimizer class's ``eval()`` computes.

        Training does not depend on how often this runs.
        """
        if not self.has_modes:
            return
        for name in self._rows:
            self._moments[name][TRAINING_KIND].copy_(self._masters[name])

        def evaluate(key: str, stored_name: str, values: Tensor, _gradient: Tensor) -> None:
            if self._rules[stored_name].frozen:
                return
            self._updates[key].peak_rate = self.peak_learning_rate
            with blaming(self._class, f"eval() of {stored_name} on rank {self._everyone.rank}"):
                self._updates[key].evaluate(values)

        if self.num_updates:
            # `_apply` needs gradients, which `evaluate` ignores, so the master weights are passed in their
            # place.
            self._apply(evaluate, self._masters)

    @torch.no_grad()
    def train(self) -> None:
        """Switch back to the exact training weights, from ``eval`` or from a checkpoint."""
        for update in self._updates.values():
            update.restart()
        if self.has_modes:
            for name in self._rows:
                self._masters[name].copy_(self._moments[name][TRAINING_KIND])
            self._shorten(list(self._rows))

    def _apply(
        self, update: Callable[[str, str, Tensor, Tensor], None], gradients: Mapping[str, Tensor]
    ) -> None:
        """Call ``update(key, stored_name, masters, gradient)`` for each tensor that this rank updates."""
        if self._whole is None:
            for name in self._updates:
                update(name, self._rows[name].stored_name, self._masters[name], gradients[name])
        else:
            self._whole.update(
                lambda parameter, values, gradient: update(parameter.key, parameter.name, values, gradient),
                {name: self._masters[name].movedim(0, part.dim) for name, part in self._rows.items()},
                {name: gradients[name].movedim(0, part.dim) for name, part in self._rows.items()},
                self._dtype,
            )
        self._shorten(list(self._rows))

    def placed_state(self) -> list[PlacedState]:
        """Return the optimizer class's state on this rank, with its placement in a checkpoint."""
        if self._whole is None:
            return [state for name in self._updates for state in self._state_of_rows(name)]
        return [state for parameter in self._whole.own for state in self._state_of_whole(parameter)]

    def _state_of_rows(self, name: str) -> Iterator[PlacedState]:
        """Yield an elementwise class's state for this rank's rows of a parameter."""
        rows = self._rows[name]
        for kind, tensor in self._updates[name].state.items():
            stored_name = f"state_{kind}.{rows.stored_name}"
            if kind in self._per_value_kinds:
                yield PlacedState(stored_name, tensor.movedim(0, rows.dim), rows.placement, rows.replicas)
            else:
                # State such as the step number is equal on all ranks. The rank with the first rows saves it.
                has_first_rows = rows.placement.is_owner and not any(rows.placement.offset)
                placement = _unsharded_placement(tensor, is_owner=has_first_rows)
                yield PlacedState(stored_name, tensor, placement, rows.replicas, is_optional=kind == CHANGES)

    def _state_of_whole(self, parameter: WholeParameter) -> Iterator[PlacedState]:
        """Yield the state of a parameter that is gathered on this rank for its update."""
        for kind, tensor in self._updates[parameter.key].state.items():
            stored_name = f"state_{kind}.{parameter.key}"
            placement = _unsharded_placement(tensor, is_owner=parameter.replica == 0)
            replicas = alone(self._everyone.device)
            yield PlacedState(stored_name, tensor, placement, replicas, is_optional=kind == CHANGES)


def _unsharded_placement(tensor: Tensor, *, is_owner: bool) -> Placement:
    return Placement(shape=tuple(tensor.shape), offset=(0,) * tensor.dim(), is_owner=is_owner)
