"""A ``torch.optim.Optimizer`` for one parameter, with its state in tensors that a checkpoint can fill.

Such optimizers create their state in their first step, but a checkpoint is loaded before any. So a trial step
on a scratch copy finds out what the state consists of, and tensors for it are allocated at once.
"""

import functools
from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor, nn

from tokenmill.custom import source_of
from tokenmill.errors import ConfigError
from tokenmill.internals import require_internal
from tokenmill.training.optimization.class_options import checked_options, find_optimizer, options_of
from tokenmill.training.optimization.optimizer_config import OptimizerConfig

__all__: list[str] = []

_GROUP = "param_group"
"""Key of what an optimizer adds to its parameter group, as some do with the number of the step."""
_ANY_RATE = 1e-3
"""The rate with which every optimizer is constructed, so that a resumed one is like the first."""
_NUMBERS: dict[type[Any], torch.dtype] = {bool: torch.int64, int: torch.int64, float: torch.float64}


def construct(config: OptimizerConfig, parameters: Sequence[Tensor]) -> torch.optim.Optimizer:
    """Return the optimizer that a config names, as a script in plain torch would make it."""
    cls = find_optimizer(config.kind)
    scheduled = {"lr": _ANY_RATE, "weight_decay": config.weight_decay}
    options = {key: value for key, value in scheduled.items() if key in options_of(cls)}
    optimizer: torch.optim.Optimizer = cls(
        parameters, **options, **checked_options(config.kind, config.options or {})
    )
    return optimizer


class ParameterUpdate:
    """Updates a parameter, or its rows. Exceptions of the optimizer's class propagate.

    Args:
        config: names the class and its options.
        like: has the shape, dtype and device of the values to update.

    Attributes:
        state: name -> tensor, of all that is kept between steps; a number is a tensor without dims.
    """

    @torch.no_grad()
    def __init__(self, config: OptimizerConfig, like: Tensor) -> None:
        self._config = config
        self._parameter = nn.Parameter(torch.ones_like(like))
        self._parameter.grad = torch.ones_like(like)
        self._construct()
        self._optimizer.step()
        leaves, self._tree = self._take_state()
        self._forms = {name: _form(leaf) for name, leaf in leaves.items()}
        self._constants = {name: leaf for name, leaf in leaves.items() if not isinstance(leaf, Tensor)}
        self.state = {name: zeros for name, leaf in leaves.items() if (zeros := _zeros(leaf)) is not None}
        self._is_fresh = False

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
        """Change the values in place. The first step of a training begins without state.

        Raises:
            ConfigError: the state has other parts than after the trial step.
        """
        self._parameter.data = values
        self._parameter.grad = gradient
        if is_first or not self._is_fresh:  # the trial's optimizer has seen the scratch copy
            self._construct()
            self._is_fresh = True
        if not is_first:
            self._give_state()
        group = self._optimizer.param_groups[0]
        group["lr"] = learning_rate
        if "weight_decay" in group:
            group["weight_decay"] = weight_decay
        if isinstance(eps := self._initial_group.get("eps"), float):
            group["eps"] = eps * eps_factor
        self._optimizer.step()
        if self._parameter.data_ptr() != values.data_ptr():  # it has assigned to ``data``
            values.copy_(self._parameter.detach())
        self._keep(self._take_state()[0])

    def _construct(self) -> None:
        self._optimizer = construct(self._config, [self._parameter])
        self._initial_group = {"lr": _ANY_RATE, **self._optimizer.param_groups[0]}

    def _give_state(self) -> None:
        leaves = {**self._constants, **self.state}
        for name in self._constants.keys() & self.state.keys():
            leaves[name] = type(self._constants[name])(self.state[name].item())
        state = _pytree("tree_unflatten")([leaves[name] for name in self._forms], self._tree)
        self._optimizer.param_groups[0].update(state.pop(_GROUP))
        self._optimizer.state[self._parameter] = state

    def _take_state(self) -> tuple[dict[str, Any], Any]:
        """Return the state's leaves by name and their nesting, and let go of values and gradient."""
        group = self._optimizer.param_groups[0]
        added = {key: value for key, value in group.items() if key not in self._initial_group}
        state = {**self._optimizer.state.pop(self._parameter, {}), _GROUP: added}
        self._parameter.grad = None
        self._parameter.data = self._parameter.new_empty(0)
        leaves, tree = _pytree("tree_flatten_with_path")(state)
        return {"_".join(str(key).strip("[]'.") for key in path): leaf for path, leaf in leaves}, tree

    def _keep(self, leaves: dict[str, Any]) -> None:
        forms = {name: _form(leaf) for name, leaf in leaves.items()}
        if forms != self._forms:
            name = min(key for key in {*forms, *self._forms} if forms.get(key) != self._forms.get(key))
            raise ConfigError(
                f"the state of {self._config.kind} changes its form, so a checkpoint could not restore it",
                where=f"{source_of(type(self._optimizer).step)}: {name}",
                expected=f"{self._forms.get(name, 'nothing')}, as after the first step",
                got=forms.get(name, "nothing"),
                fix="create all state in the first step, with its final shape and type",
            )
        for name, kept in self.state.items():
            if not isinstance(leaves[name], Tensor):
                kept.fill_(leaves[name])
            elif leaves[name] is not kept:
                kept.copy_(leaves[name].detach())


@functools.cache
def _pytree(function: str) -> Any:
    return require_internal(f"torch.utils._pytree.{function}", "an optimizer that is named by its class")


def _form(leaf: Any) -> str:
    """Describe what must stay the same in a part of the state."""
    if isinstance(leaf, Tensor):
        return f"a tensor {list(leaf.shape)} of {leaf.dtype}"
    return f"a number of type {type(leaf).__name__}" if type(leaf) in _NUMBERS else repr(leaf)


def _zeros(leaf: Any) -> Tensor | None:
    if isinstance(leaf, Tensor):
        return torch.zeros_like(leaf)
    return torch.zeros((), dtype=_NUMBERS[type(leaf)]) if type(leaf) in _NUMBERS else None
