"""Tries a ``torch.optim.Optimizer`` class on three tiny parameters, before it gets a place in a queue.

The reference is a plain loop in torch. Each way in which the trainer departs from that must change nothing:

    an instance for each parameter ──▶ a new instance after a restart ──▶ if elementwise, some rows at a time
"""

import functools
from collections.abc import Callable, Sequence

import torch
from torch import Tensor, nn

from tokenmill.checkpoint_index import STORED_DTYPES
from tokenmill.custom import blaming, name_of, source_of
from tokenmill.errors import ConfigError
from tokenmill.training.optimization.class_options import find_optimizer, options_of
from tokenmill.training.optimization.entry import PROBE_SHAPES, OptimizerEntry
from tokenmill.training.optimization.optimizer_config import OptimizerConfig
from tokenmill.training.optimization.parameter_update import ParameterUpdate, construct

__all__: list[str] = []

_RATES = (0.01, 0.03, 0.02, 0.01)
_HALVES = (slice(None, 3), slice(3, None))
_ELEMENTWISE = {
    name_of(getattr(torch.optim, name))
    for name in "Adadelta Adagrad Adam Adamax AdamW ASGD NAdam RAdam RMSprop Rprop SGD".split()  # noqa: SIM905
}
"""A subclass of these may do anything, so it is not taken for elementwise unless it says so."""
_ENTRIES: dict[str, OptimizerEntry] = {}
"""Results so far: checks, estimate and trainer all ask."""
_Case = Sequence[Tensor]
"""The values of a parameter, followed by its gradient in each step."""


def probe_optimizer(config: OptimizerConfig) -> OptimizerEntry:
    """Return the entry of a custom optimizer; raises ConfigError if it fails a trial."""
    key = repr(config)  # its options are a mapping, which has no hash
    if key not in _ENTRIES:
        _ENTRIES[key] = _probe(config)
    return _ENTRIES[key]


def _probe(config: OptimizerConfig) -> OptimizerEntry:
    cls = find_optimizer(config.kind)
    _check_arguments(config, cls)
    hidden_only = config.applies_to == "hidden_matrices"
    is_elementwise = name_of(cls) in _ELEMENTWISE or bool(getattr(cls, "is_elementwise", False))
    cases = _draw_cases([PROBE_SHAPES[1]] * 3 if hidden_only else PROBE_SHAPES)
    with torch.random.fork_rng([]), torch.no_grad():
        _check_dims(config, cls, cases)
        with blaming(cls, "optimizer, in a trial on small tensors", ConfigError):
            _check_departures(config, cls, cases, is_elementwise=is_elementwise)
            states = [ParameterUpdate(config, case[0]).state for case in cases]
            scales_decay = _scales_decay(config, cases[1])
    for name, tensor in states[1].items():
        if str(tensor.dtype).removeprefix("torch.") not in STORED_DTYPES:
            raise ConfigError(
                f"{config.kind} has state of a dtype that checkpoints do not hold",
                where=f"{source_of(cls.step)}: {name}",
                expected=", ".join(STORED_DTYPES),
                got=str(tensor.dtype),
            )
    return OptimizerEntry(
        name=cls.__name__,
        builder="tokenmill.training.optimization.torch_optimizer:TorchOptimizer",
        state=tuple(tuple(tuple(each.shape) for each in state.values()) for state in states),
        hidden_only=hidden_only,
        needs_whole=not is_elementwise,
        is_custom=True,
        scales_decay=scales_decay,
    )


def _check_arguments(config: OptimizerConfig, cls: type[torch.optim.Optimizer]) -> None:
    if issubclass(cls, torch.optim.LBFGS | torch.optim.SparseAdam):
        need = (
            "evaluates the loss several times"
            if issubclass(cls, torch.optim.LBFGS)
            else "takes sparse gradients"
        )
        raise ConfigError(
            f"a step has one dense gradient, but {config.kind} {need}",
            where="optimizer.kind",
            fix="choose another optimizer",
        )
    has_decay = bool(config.weight_decay or config.last_weight_decay)
    if has_decay and config.applies_to == "all" and "weight_decay" not in options_of(cls):
        raise ConfigError(
            f"{config.kind} has no argument weight_decay",
            where=f"optimizer.weight_decay, {source_of(cls)}",
            expected="0",
            got=str(config.weight_decay or config.last_weight_decay),
            fix="--set jobs.JOB.config.optimizer.weight_decay=0",
        )


def _draw_cases(shapes: Sequence[Sequence[int]]) -> list[_Case]:
    draw = functools.partial(torch.randn, dtype=torch.float64, generator=torch.Generator().manual_seed(0))
    return [[draw(shape) for _ in range(1 + len(_RATES))] for shape in shapes]


def _check_dims(config: OptimizerConfig, cls: type[torch.optim.Optimizer], cases: Sequence[_Case]) -> None:
    """Try a matrix first: if only other shapes fail, the optimizer can still have the hidden matrices."""
    for case in sorted(cases, key=lambda case: case[0].dim() != 2):
        shape = list(case[0].shape)
        try:
            with blaming(cls, f"optimizer, in a trial on a parameter {shape}", ConfigError):
                _plain(config, [case])
        except ConfigError as error:
            if len(shape) == 2:
                raise
            fix = "if it is meant for matrices: --set jobs.JOB.config.optimizer.applies_to=hidden_matrices"
            raise ConfigError(error.what, where=error.where, got=error.got, fix=fix) from error


def _check_departures(
    config: OptimizerConfig, cls: type[torch.optim.Optimizer], cases: Sequence[_Case], *, is_elementwise: bool
) -> None:
    expected = _plain(config, cases)

    def check(run: Callable[[_Case], Tensor], what: str, fix: str) -> None:
        for case, wanted in zip(cases, expected, strict=True):
            if not torch.allclose(run(case), wanted, rtol=1e-9, atol=1e-12, equal_nan=True):
                raise ConfigError(f"{config.kind} {what}", where=source_of(cls.step), fix=fix)

    again = dict(zip(map(id, cases), _plain(config, cases), strict=True))
    check(
        lambda case: again[id(case)],
        "gives another result each time, so a training could not be resumed to the same weights",
        "keep state in self.state[parameter], not in the class or module, and draw no random numbers",
    )
    check(
        lambda case: _plain(config, [case])[0],
        "updates a parameter by what it sees in others, which may be on other ranks",
        "update each parameter by its own gradient and state; optimizer.max_gradient_norm clips globally",
    )
    check(
        functools.partial(_restarted, config),
        "keeps state that it does not declare, which a checkpoint would lose",
        "keep all that changes in self.state[parameter]",
    )
    if is_elementwise:
        check(
            lambda case: torch.cat([_restarted(config, [each[rows] for each in case]) for rows in _HALVES]),
            "says is_elementwise, but gives another result on a part of a parameter",
            "remove is_elementwise: it then gets whole parameters",
        )


def _scales_decay(config: OptimizerConfig, case: _Case) -> bool:
    """Return whether half the rate with twice the weight decay shrinks the weights as much."""

    def after(rate: float, decay: float) -> Tensor:
        values = case[0].clone()
        update = ParameterUpdate(config, values)
        for step, own in enumerate([0.0] * 6 + [rate] * 2):  # RAdam is like SGD in its first five steps
            gradient = case[1 + step % len(_RATES)].clone()
            update.step(values, gradient, is_first=not step, learning_rate=own, weight_decay=decay)
        return values

    first, second = (after(1e-3 / decay, decay) - after(1e-3 / decay, 0.0) for decay in (1.0, 2.0))
    return bool((first - second).norm() < 0.01 * first.norm())


def _plain(config: OptimizerConfig, cases: Sequence[_Case]) -> list[Tensor]:
    """Return the parameters after the steps of one optimizer."""
    parameters = [nn.Parameter(case[0].clone()) for case in cases]
    optimizer = construct(config, parameters)
    for step, rate in enumerate(_RATES, 1):
        optimizer.param_groups[0]["lr"] = rate
        for parameter, case in zip(parameters, cases, strict=True):
            parameter.grad = case[step].clone()
        optimizer.step()
    return [parameter.detach() for parameter in parameters]


def _restarted(config: OptimizerConfig, case: _Case) -> Tensor:
    """Return a parameter after steps of which each begins with nothing but what a checkpoint holds."""
    values = case[0].clone()
    saved: dict[str, Tensor] = {}
    for step, rate in enumerate(_RATES, 1):
        update = ParameterUpdate(config, values)
        for name, tensor in saved.items():
            update.state[name].copy_(tensor)
        gradient = case[step].clone()
        update.step(
            values, gradient, is_first=step == 1, learning_rate=rate, weight_decay=config.weight_decay
        )
        saved = update.state
    return values
