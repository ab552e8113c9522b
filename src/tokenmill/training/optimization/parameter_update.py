"""Run a ``torch.optim.Optimizer`` on one parameter, with its state in tensors that a checkpoint can fill.

``TorchOptimizer`` has one ``ParameterUpdate`` per parameter. Torch optimizers create their state in their
first step, but a checkpoint is loaded before any step. So a trial step on a scratch copy finds out what the
state consists of, and tensors for it are allocated right away. Each real step hands these tensors to the
optimizer, and takes them back afterwards.
"""

import copy
import functools
import json
from collections.abc import Mapping, Sequence
from typing import Any

import torch
from torch import Tensor, nn

from tokenmill.base.internals import require_internal
from tokenmill.config.custom import source_of
from tokenmill.errors import ConfigError
from tokenmill.training.optimization.class_options import (
    checked_options,
    find_optimizer,
    has_modes,
    options_of,
)
from tokenmill.training.optimization.optimizer import DEFAULT_PEAK_RATE
from tokenmill.training.optimization.optimizer_config import OptimizerConfig

CHANGES = "changed_values"
"""Name of the state tensor that holds, as JSON, the plain values that the optimizer's steps have changed.

These are values of the parameter group and numeric attributes. They cannot be known in advance, since a class
may first change one in its thousandth step.
"""
_MAX_CHANGES_BYTES = 1024
_GROUP = "param_group"
"""Key for the entries that an optimizer adds to its parameter group, such as the step number."""
_SHARED = "shared_state"
"""Key for the entries that an optimizer keeps in its ``state`` under a name instead of a parameter."""
_DTYPE_OF_NUMBER: dict[type[Any], torch.dtype] = {bool: torch.int64, int: torch.int64, float: torch.float64}


def construct(
    config: OptimizerConfig, parameters: Sequence[Tensor], *, peak_rate: float = DEFAULT_PEAK_RATE
) -> torch.optim.Optimizer:
    """Construct the optimizer class that a config names, as a plain torch script would."""
    cls = find_optimizer(config.kind)
    scheduled = {"lr": peak_rate, "weight_decay": config.weight_decay}
    scheduled_options = {key: value for key, value in scheduled.items() if key in options_of(cls)}
    recipe_options = copy.deepcopy(checked_options(config.kind, config.options or {}))
    groups: Any = parameters
    if config.group_options is not None:
        groups = [{"params": parameters, **copy.deepcopy(config.group_options)}]
    optimizer: torch.optim.Optimizer = cls(groups, **scheduled_options, **recipe_options)
    return optimizer


class ParameterUpdate:
    """Updates one parameter, or some of its rows, with a ``torch.optim`` class.

    Exceptions of that class propagate.

    Args:
        config: names the class and its options.
        like: a tensor with the shape, dtype and device of the values to update.

    Attributes:
        state: all state that is kept between steps, as tensors by name. A number is a 0-dim tensor.
        peak_rate: the ``lr`` of the constructor, which some classes remember. Set it before the first step.
    """

    @torch.no_grad()
    def __init__(self, config: OptimizerConfig, like: Tensor) -> None:
        self._config = config
        self._class = find_optimizer(config.kind)
        self.peak_rate = DEFAULT_PEAK_RATE
        # Run the trial step on distinct values: some classes create other state if all weights are equal.
        ramp = torch.linspace(1, 2, like.numel(), dtype=like.dtype, device=like.device).view(like.shape)
        self._parameter = nn.Parameter(torch.empty_like(like).copy_(ramp))
        del ramp
        self._parameter.grad = torch.ones_like(like)
        self._construct()
        self._optimizer.step()

        # Record the structure of the state that the trial step has created, and allocate tensors for it.
        leaves, self._tree = self._take_state()
        self._forms = {name: _form(leaf) for name, leaf in leaves.items()}
        self._non_tensors = {name: leaf for name, leaf in leaves.items() if not isinstance(leaf, Tensor)}
        self.state = {name: zeros for name, leaf in leaves.items() if (zeros := _zeros(leaf)) is not None}
        if not self._class.__module__.startswith("torch."):  # torch's classes keep all in ``state``
            self.state[CHANGES] = torch.zeros(
                _MAX_CHANGES_BYTES // torch.int64.itemsize, dtype=torch.int64, device="cpu"
            )
        self._is_fresh = False  # whether `_optimizer` was constructed for the real steps

    @torch.no_grad()
    def step(
        self,
        values: Tensor,
        gradient: Tensor,
        *,
        is_first: bool,
        learning_rate: float,
        weight_decay: float,
        eps_factor: float = 1.0,
    ) -> None:
        """Update the values in place. With ``is_first``, the optimizer starts without any state.

        Raises:
            ConfigError: the optimizer's state has another structure than after the trial step.
        """
        self._parameter.data = values
        self._parameter.grad = gradient
        if is_first or not self._is_fresh:  # the trial's optimizer has seen the scratch copy
            self._construct()
            self._is_fresh = True

        # Set this step's hyperparameters.
        group = self._optimizer.param_groups[0]
        scheduled = {"lr": learning_rate}
        if "weight_decay" in group:
            scheduled["weight_decay"] = weight_decay
        if isinstance(eps := self._initial_group.get("eps"), float):
            scheduled["eps"] = eps * eps_factor
        group.update(scheduled)

        # Lend the state to the optimizer, run it, and take the state back.
        if not is_first:
            self._give_state(self.state)
        self._optimizer.step()
        self._copy_back(values)
        leaves, _ = self._take_state()
        self._keep(leaves)
        self._keep_changes(self._initial_group | scheduled)

    @torch.no_grad()
    def evaluate(self, values: Tensor) -> None:
        """Change the values in place as the class's ``eval()`` does, without changing the state."""
        self._parameter.data = values
        self._construct()
        self._is_fresh = False
        self._give_state({name: tensor.clone() for name, tensor in self.state.items()})
        self._optimizer.eval()
        self._copy_back(values)
        self._take_state()

    def restart(self) -> None:
        """Forget everything but ``state``, as a new attempt of a job would."""
        self._is_fresh = False

    def _construct(self) -> None:
        """Create a new optimizer instance, and record its initial group values and numeric attributes."""
        optimizer: Any = construct(self._config, [self._parameter], peak_rate=self.peak_rate)
        if has_modes(self._class):
            optimizer.train()
        self._optimizer: Any = optimizer
        group = self._optimizer.param_groups[0]
        # All other keys of the group count as state: those with tensors, and those that a step adds.
        self._non_state_keys = {"params", "lr", *(key for key in group if not _holds_tensor(group[key]))}
        self._initial_group = copy.deepcopy({key: value for key, value in group.items() if _is_plain(value)})
        self._initial_attributes = _number_attributes(self._optimizer)

    def _copy_back(self, values: Tensor) -> None:
        if self._parameter.data_ptr() != values.data_ptr():  # the optimizer has assigned a new ``data``
            values.copy_(self._parameter.detach())

    def _give_state(self, stored: Mapping[str, Tensor]) -> None:
        """Install the stored state in the optimizer instance, in the nesting that its class uses."""
        # Numbers are stored as 0-dim tensors. Convert them back to their own types.
        leaves = {**self._non_tensors, **stored}
        for name in self._non_tensors.keys() & stored.keys():
            leaves[name] = type(self._non_tensors[name])(stored[name].item())
        state = _pytree("tree_unflatten")([leaves[name] for name in self._forms], self._tree)
        group = self._optimizer.param_groups[0]
        group.update(state.pop(_GROUP))
        self._optimizer.state.update(state.pop(_SHARED))
        self._optimizer.state[self._parameter] = state

        # Restore the plain values that earlier steps have changed.
        if CHANGES not in stored:
            return
        if changes_json := stored[CHANGES].numpy().tobytes().rstrip(b"\0"):
            group_values, attributes = json.loads(changes_json)
            for key, value in group_values.items():  # JSON has turned tuples into lists
                group[key] = tuple(value) if isinstance(self._initial_group.get(key), tuple) else value
            vars(self._optimizer).update(attributes)

    def _take_state(self) -> tuple[dict[str, Any], Any]:
        """Remove the state from the optimizer instance, and return its leaves by name and their nesting.

        This also releases the references to the values and the gradient.
        """
        group = self._optimizer.param_groups[0]
        group_state = {key: value for key, value in group.items() if key not in self._non_state_keys}
        state = {**self._optimizer.state.pop(self._parameter, {}), _GROUP: group_state}
        state[_SHARED] = {key: value for key, value in self._optimizer.state.items() if isinstance(key, str)}
        self._parameter.grad = None
        self._parameter.data = self._parameter.new_empty(0)
        leaves, tree = _pytree("tree_flatten_with_path")(state)
        # Name each leaf by its path, so that the path ['exp_avg'][0] becomes exp_avg_0.
        return {"_".join(str(key).strip("[]'.") for key in path): leaf for path, leaf in leaves}, tree

    def _keep(self, leaves: dict[str, Any]) -> None:
        """Copy a step's state into ``self.state``. Raises ConfigError if its structure has changed."""
        forms = {name: _form(leaf) for name, leaf in leaves.items()}
        if forms != self._forms:
            name = min(key for key in {*forms, *self._forms} if forms.get(key) != self._forms.get(key))
            if name in self._forms and not isinstance(leaves.get(name), Tensor | int | float | str | None):
                raise self._unsavable_error(name, leaves[name])
            raise ConfigError(
                f"the state of {self._config.kind} changes its structure between steps, so a checkpoint "
                "could not restore it",
                where=f"{source_of(self._class.step)}: {name}",
                expected=f"{self._forms.get(name, 'nothing')}, as after the first step",
                got=forms.get(name, "nothing"),
                fix="create all state in the first step, with its final shape and type",
            )
        for name in self.state.keys() & leaves.keys():
            if not isinstance(leaves[name], Tensor):
                self.state[name].fill_(leaves[name])
            elif leaves[name] is not self.state[name]:
                self.state[name].copy_(leaves[name].detach())

    def _keep_changes(self, assigned: Mapping[str, Any]) -> None:
        """Store the group's values that differ from ``assigned``, and the attributes that have changed.

        ``assigned`` has the values that the constructor and the trainer have set.
        """
        if CHANGES not in self.state:
            return
        group = self._optimizer.param_groups[0]
        group_values = {}
        for key in sorted(assigned.keys() & group.keys() - {"lr"}):
            if not _is_plain(group[key]):
                raise self._unsavable_error(f"{_GROUP}_{key}", group[key])
            if group[key] != assigned[key]:
                group_values[key] = group[key]
        numbers = _number_attributes(self._optimizer)
        attributes = {
            key: value for key, value in numbers.items() if value != self._initial_attributes.get(key)
        }
        text = json.dumps([group_values, attributes], sort_keys=True).encode()
        if len(text) > _MAX_CHANGES_BYTES:
            raise self._unsavable_error(", ".join([*group_values, *attributes]), group_values)
        padded = bytearray(text.ljust(_MAX_CHANGES_BYTES, b"\0"))
        self.state[CHANGES].copy_(torch.frombuffer(padded, dtype=torch.int64))

    def _unsavable_error(self, name: str, value: Any) -> ConfigError:
        return ConfigError(
            f"{self._config.kind} has state that cannot be saved in a checkpoint",
            where=f"{source_of(self._class.step)}: {name}",
            expected="tensors in self.state[parameter], and a few numbers",
            got=f"an object of the class {type(value).__name__}",
            fix="keep its tensors and numbers in self.state[parameter], from the first step on",
        )


def _is_plain(value: Any) -> bool:
    """Return whether JSON can hold a value."""
    if isinstance(value, tuple | list):
        return all(map(_is_plain, value))
    return isinstance(value, int | float | str | None)


def _holds_tensor(value: Any) -> bool:
    if isinstance(value, tuple | list):
        return any(map(_holds_tensor, value))
    return isinstance(value, Tensor)


def _number_attributes(optimizer: Any) -> dict[str, int | float]:
    return {key: value for key, value in vars(optimizer).items() if isinstance(value, int | float)}


@functools.cache
def _pytree(function: str) -> Any:
    return require_internal(f"torch.utils._pytree.{function}", "an optimizer that is named by its class")


def _form(leaf: Any) -> str:
    """Describe the type and shape of a leaf of the state, which must stay the same across steps."""
    if isinstance(leaf, Tensor):
        return f"a tensor {list(leaf.shape)} of {leaf.dtype}"
    return f"a number of type {type(leaf).__name__}" if type(leaf) in _DTYPE_OF_NUMBER else repr(leaf)


def _zeros(leaf: Any) -> Tensor | None:
    """Return a zero tensor that can store a leaf of the state, or None if it is no tensor or number."""
    if isinstance(leaf, Tensor):
        return torch.zeros_like(leaf)
    return torch.zeros((), dtype=_DTYPE_OF_NUMBER[type(leaf)]) if type(leaf) in _DTYPE_OF_NUMBER else None
