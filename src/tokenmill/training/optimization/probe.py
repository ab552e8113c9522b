"""Try out a custom ``torch.optim.Optimizer`` class on three tiny parameters, before a job is submitted.

The table of optimizers calls ``probe_optimizer`` to reject a class that tokenmill would run wrongly, and to
measure its state. The reference is a plain torch loop. The trainer departs from that loop in three ways, and
none may change the result:

1. It uses one optimizer instance per parameter.
2. It creates a new instance from the saved state after a restart.
3. It gives an elementwise optimizer only some rows of a parameter.

If a class has a period among its options, such as the steps between two decompositions, it is also run on one
matrix for longer than that period.
"""

import copy
import functools
import inspect
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any

import torch
from torch import Tensor, nn

from tokenmill.config.custom import blaming, name_of, source_of
from tokenmill.errors import ConfigError
from tokenmill.run_folder.files.checkpoint_index import STORED_DTYPES
from tokenmill.training.optimization.class_options import (
    checked_options,
    find_optimizer,
    has_modes,
    options_of,
)
from tokenmill.training.optimization.entry import PROBE_SHAPES, OptimizerEntry
from tokenmill.training.optimization.optimizer_config import OptimizerConfig
from tokenmill.training.optimization.parameter_update import ParameterUpdate

_RATES = (0.01, 0.03, 0.02, 0.01, 0.02)
"""Learning rates of the trial steps, which cycle through them."""
_NUM_STEPS = 16
"""Steps per trial, more than the periods built into classes, such as the first steps of RAdam."""
_NUM_DRAWS = 20
"""Number of repeated trials for a class that draws random numbers, since rounding may hide their effect."""
_MAX_PERIOD = 1000
"""Largest integer option that is taken for a period in steps. A larger one is taken for a size."""
_BATCH_ROUNDING = 0.01
"""Share of an update by which rounding may differ if a class stacks matrices, as some Muons do."""
_HALVES = (slice(None, 3), slice(3, None))
"""Two slices of a probe parameter's rows, which imitate a parameter that is sharded over two ranks."""
_ELEMENTWISE = {
    name_of(getattr(torch.optim, name))
    for name in "Adadelta Adagrad Adam Adamax AdamW ASGD NAdam RAdam RMSprop Rprop SGD".split()  # noqa: SIM905
}
"""Torch's optimizers that update each value independently.

A subclass may do anything, so it counts as elementwise only if it sets ``is_elementwise``.
"""
_ENTRIES: dict[str, OptimizerEntry] = {}
"""Cache of probe results, since the checks, the estimate and the trainer all ask for them."""
_Case = Sequence[Tensor]
"""The values of a parameter, followed by its gradient in each step."""


def probe_optimizer(config: OptimizerConfig) -> OptimizerEntry:
    """Try out a custom optimizer and return its entry. Raises ConfigError if it fails a trial."""
    key = repr(config)  # its options are a mapping, which has no hash
    if key not in _ENTRIES:
        _ENTRIES[key] = _probe(config)
    return _ENTRIES[key]


def _probe(config: OptimizerConfig) -> OptimizerEntry:
    """Run all trials on an optimizer class, and describe its state and properties."""
    cls = find_optimizer(config.kind)
    _check_arguments(config, cls)
    hidden_only = config.applies_to == "hidden_matrices"
    is_elementwise = name_of(cls) in _ELEMENTWISE or bool(getattr(cls, "is_elementwise", False))
    with torch.random.fork_rng([]), torch.no_grad():
        torch.default_generator.manual_seed(0)  # so that the driver and all ranks reach the same verdict
        dtype = _choose_dtype(config, cls)
        # There are three cases, and the second is always a matrix.
        cases = _draw_cases([PROBE_SHAPES[1]] * 3 if hidden_only else PROBE_SHAPES, _NUM_STEPS, dtype)
        matrix_case = cases[1]
        _check_shapes(config, cls, cases)
        with blaming(cls, "optimizer, in a trial on small tensors", ConfigError):
            _check_closure(config, cls, matrix_case)
            _check_same_results(config, cls, cases, is_elementwise=is_elementwise)
            if (period := _longest_period(config, cls)) > _NUM_STEPS // 2:
                long_cases = _draw_cases([PROBE_SHAPES[1]], period + _NUM_STEPS, dtype)
                _check_same_results(config, cls, long_cases, is_elementwise=is_elementwise)
            states = [ParameterUpdate(config, case[0]).state for case in cases]
            scales_decay = _scales_decay(config, matrix_case)
    matrix_state = states[1]
    for name, tensor in matrix_state.items():
        if str(tensor.dtype).removeprefix("torch.") not in STORED_DTYPES:
            raise ConfigError(
                f"{config.kind} has state in a dtype that checkpoints cannot store",
                where=f"{source_of(cls.step)}: {name}",
                expected=", ".join(STORED_DTYPES),
                got=str(tensor.dtype),
            )
    return OptimizerEntry(
        name=cls.__name__,
        builder="tokenmill.training.optimization.torch_optimizer:TorchOptimizer",
        state=tuple(tuple(tuple(tensor.shape) for tensor in state.values()) for state in states),
        hidden_only=hidden_only,
        needs_whole=not is_elementwise,
        is_custom=True,
        scales_decay=scales_decay,
        has_modes=has_modes(cls),
    )


def _check_arguments(config: OptimizerConfig, cls: type[torch.optim.Optimizer]) -> None:
    """Reject classes that need more than one dense gradient, or that lack a needed ``weight_decay``."""
    if issubclass(cls, torch.optim.LBFGS | torch.optim.SparseAdam):
        need = (
            "evaluates the loss several times"
            if issubclass(cls, torch.optim.LBFGS)
            else "takes sparse gradients"
        )
        raise ConfigError(
            f"the trainer computes one dense gradient per step, but {config.kind} {need}",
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


def _find_error(config: OptimizerConfig, cls: type[Any], case: _Case) -> ConfigError | None:
    """Return the error that a class raises in two steps on a parameter, if any."""
    try:
        with blaming(cls, f"optimizer, in a trial on a parameter {list(case[0].shape)}", ConfigError):
            _run_plain_loop(config, [case[:3]])
    except ConfigError as error:
        return error
    return None


def _choose_dtype(config: OptimizerConfig, cls: type[torch.optim.Optimizer]) -> torch.dtype:
    """Return the widest dtype in which a class can update a matrix. Raises ConfigError if there is none."""
    for dtype in (torch.float64, torch.float32):
        [case] = _draw_cases([PROBE_SHAPES[1]], 2, dtype)
        if (error := _find_error(config, cls, case)) is None:
            return dtype
    assert error is not None
    # If passing parameter groups changes the outcome, the class probably needs keys in its groups.
    if config.group_options is None:
        error_with_groups = _find_error(replace(config, group_options={}), cls, case)
        if error_with_groups is None or error_with_groups.what != error.what:
            shown = error_with_groups or error
            fix = (
                "if it needs keys in its groups: --set 'jobs.JOB.config.optimizer.group_options={KEY: VALUE}'"
            )
            raise ConfigError(shown.what, where=shown.where, got=shown.got, fix=fix) from shown
    raise error


def _draw_cases(shapes: Sequence[Sequence[int]], num_steps: int, dtype: torch.dtype) -> list[_Case]:
    """Return random values and ``num_steps`` random gradients for a parameter of each shape."""
    draw = functools.partial(torch.randn, dtype=dtype, generator=torch.Generator().manual_seed(0))
    return [[draw(shape) for _ in range(1 + num_steps)] for shape in shapes]


def _longest_period(config: OptimizerConfig, cls: type[torch.optim.Optimizer]) -> int:
    """Return the largest integer option of a class that could be a period in steps, or 0."""
    options = {key: option.default for key, option in options_of(cls).items()} | dict(config.options or {})
    periods = (value for value in options.values() if type(value) is int and value <= _MAX_PERIOD)
    return max(periods, default=0)


def _check_closure(config: OptimizerConfig, cls: type[torch.optim.Optimizer], case: _Case) -> None:
    """Reject a class that runs without a closure, but would use one to take gradients at other weights."""
    if "closure" not in inspect.signature(cls.step).parameters:
        return
    parameter = nn.Parameter(case[0].clone())
    optimizer = _construct(config, [parameter])
    weights_seen_by_closure: list[Tensor] = []

    def closure() -> Tensor:
        weights_seen_by_closure.append(parameter.detach().clone())
        return torch.ones((), dtype=parameter.dtype)

    for gradient in case[1:]:
        before = parameter.detach().clone()
        parameter.grad = gradient.clone()
        weights_seen_by_closure.clear()
        optimizer.step(closure=closure)
        if not all(
            torch.allclose(weights, before, rtol=0, atol=0, equal_nan=True)
            for weights in weights_seen_by_closure
        ):
            raise ConfigError(
                f"{config.kind} needs a closure to take gradients at other weights, which is not supported",
                where=source_of(cls.step),
                fix="choose a variant of the optimizer that works without a closure",
            )


def _check_shapes(config: OptimizerConfig, cls: type[torch.optim.Optimizer], cases: Sequence[_Case]) -> None:
    """Raise ConfigError, suggesting ``applies_to: hidden_matrices``, if a class fails on some shape."""
    for case in cases:
        if (error := _find_error(config, cls, case)) is not None:
            fix = "if it is meant for matrices: --set jobs.JOB.config.optimizer.applies_to=hidden_matrices"
            raise ConfigError(error.what, where=error.where, got=error.got, fix=fix) from error


def _check_same_results(
    config: OptimizerConfig, cls: type[torch.optim.Optimizer], cases: Sequence[_Case], *, is_elementwise: bool
) -> None:
    """Check that a class is deterministic, and that the trainer's way of running it changes no result."""
    # The reference: a plain torch loop on each parameter alone.
    random_state = torch.get_rng_state()
    separate_runs = [_run_plain_loop(config, [case]) for case in cases]
    uses_random_numbers = not torch.equal(random_state, torch.get_rng_state())
    expected = [result for [result], _ in separate_runs]

    def check(run: Callable[[_Case], Tensor], what: str, fix: str) -> None:
        for case, wanted in zip(cases, expected, strict=True):
            if not _is_close(run(case), wanted):
                raise ConfigError(f"{config.kind} {what}", where=source_of(cls.step), fix=fix)

    def run_again(case: _Case) -> Tensor:
        [result], _ = _run_plain_loop(config, [case])
        return result

    def run_in_halves(case: _Case) -> Tensor:
        halves = [_run_with_restarts(config, [tensor[rows] for tensor in case]) for rows in _HALVES]
        return torch.cat(halves, 1)  # dim 0 stacks the weights before and after eval()

    for _ in range(_NUM_DRAWS if uses_random_numbers else 1):
        check(
            run_again,
            "gives a different result each time, so a resumed run would not reach the same weights",
            "keep state in self.state[parameter], not in the class or module, and use no random numbers",
        )
    # 1. The trainer uses one instance per parameter.
    if len(cases) > 1 and _couples_parameters(config, cases, separate_runs):
        raise ConfigError(
            f"{config.kind} updates a parameter using other parameters, which may be on other ranks",
            where=source_of(cls.step),
            fix="update each parameter by its own gradient and state; "
            "optimizer.max_gradient_norm clips globally",
        )
    # 2. It creates new instances from the saved state.
    check(
        functools.partial(_run_with_restarts, config),
        "keeps state that it does not declare, which checkpoints do not save",
        "keep every value that changes in self.state[parameter]",
    )
    # 3. It gives an elementwise class only some rows.
    if is_elementwise:
        check(
            run_in_halves,
            "declares is_elementwise, but gives a different result on a slice of a parameter",
            "remove is_elementwise, so that the optimizer gets whole parameters",
        )


def _couples_parameters(
    config: OptimizerConfig, cases: Sequence[_Case], separate_runs: Sequence[tuple[list[Tensor], str]]
) -> bool:
    """Return whether a class's update of one parameter depends on the other parameters.

    ``separate_runs`` holds the result of ``_run_plain_loop`` for each of the three cases on its own.
    """
    # Run all parameters in one instance. Altering the second one must not affect the other two.
    joint_results, joint_numbers = _run_plain_loop(config, cases)
    altered_results, _ = _run_plain_loop(config, [cases[0], [tensor**3 + 1 for tensor in cases[1]], cases[2]])
    if not all(_is_close(altered_results[index], joint_results[index]) for index in (0, 2)):
        return True

    # Each parameter must also get the same result alone as together with the others.
    may_stack = cases[0][0].shape == cases[1][0].shape
    for case, joint, ([separate], separate_numbers) in zip(cases, joint_results, separate_runs, strict=True):
        # A sum over all parameters shows in the group long before it changes the weights, as in D-Adaptation.
        if separate_numbers != joint_numbers:
            return True
        is_rounding = may_stack and (separate - joint).norm() < _BATCH_ROUNDING * (joint - case[0]).norm()
        if not (is_rounding or _is_close(separate, joint)):
            return True
    return False


def _is_close(result: Tensor, expected: Tensor) -> bool:
    if result.dtype == torch.float64:
        return torch.allclose(result, expected, rtol=1e-9, atol=1e-12, equal_nan=True)
    return torch.allclose(result, expected, rtol=1e-5, atol=1e-6, equal_nan=True)


def _scales_decay(config: OptimizerConfig, case: _Case) -> bool:
    """Return whether a class multiplies its weight decay by the learning rate.

    It does if half the learning rate with twice the weight decay shrinks the weights equally.
    """

    def train(rate: float, decay: float) -> Tensor:
        values = case[0].clone()
        update = ParameterUpdate(config, values)
        # Start with a learning rate of 0, since RAdam is like SGD in its first five steps.
        for step, step_rate in enumerate([0.0] * 6 + [rate] * 2):
            gradient = case[1 + step % len(_RATES)].clone()
            update.step(values, gradient, is_first=not step, learning_rate=step_rate, weight_decay=decay)
        return values

    def effect_of_decay(decay: float) -> Tensor:
        rate = 1e-3 / decay
        return train(rate, decay) - train(rate, 0.0)

    baseline = effect_of_decay(1.0)
    with_doubled_decay = effect_of_decay(2.0)
    return bool((baseline - with_doubled_decay).norm() < 0.01 * baseline.norm())


def _construct(config: OptimizerConfig, parameters: Sequence[Tensor]) -> Any:
    """Construct the optimizer as a plain script would, independently of the trainer's code under test."""
    cls = find_optimizer(config.kind)
    options = copy.deepcopy(checked_options(config.kind, config.options or {}))
    if "lr" in options_of(cls):
        options["lr"] = max(_RATES)
    if "weight_decay" in options_of(cls):
        options["weight_decay"] = config.weight_decay
    if config.group_options is None:
        optimizer = cls(parameters, **options)
    else:
        optimizer = cls([{"params": parameters, **copy.deepcopy(config.group_options)}], **options)
    if has_modes(cls):
        optimizer.train()
    return optimizer


def _run_plain_loop(config: OptimizerConfig, cases: Sequence[_Case]) -> tuple[list[Tensor], str]:
    """Run one optimizer instance on some parameters in a plain torch loop, as the reference.

    Returns:
        Each parameter's final values, stacked with its values after ``eval()``. Then the numbers in the
        first parameter group, as text.
    """
    parameters = [nn.Parameter(case[0].clone()) for case in cases]
    optimizer = _construct(config, parameters)
    for step in range(1, len(cases[0])):
        for group in optimizer.param_groups:
            group["lr"] = _RATES[step % len(_RATES)]
        for parameter, case in zip(parameters, cases, strict=True):
            parameter.grad = case[step].clone()
        optimizer.step()
    numbers = {key: float(value) for key, value in optimizer.param_groups[0].items() if _is_number(value)}
    trained = [parameter.detach().clone() for parameter in parameters]
    if has_modes(type(optimizer)):
        optimizer.eval()
    results = [
        torch.stack([values, evaluated.detach()])
        for values, evaluated in zip(trained, parameters, strict=True)
    ]
    return results, repr(numbers)


def _is_number(value: Any) -> bool:
    return isinstance(value, float) or (isinstance(value, Tensor) and value.numel() == 1)


def _run_with_restarts(config: OptimizerConfig, case: _Case) -> Tensor:
    """Run a case as the trainer does, restarting from the saved state at several steps.

    Returns the final values stacked with those after ``eval()``, as ``_run_plain_loop`` does.
    """
    values = case[0].clone()
    update = ParameterUpdate(config, values)
    for step in range(1, len(case)):
        is_restart = step in (2, 3, len(case) - 8, len(case) - 3)  # two early steps and two late ones
        if is_restart:
            saved = update.state
            update = ParameterUpdate(config, values)
            for name, tensor in saved.items():
                update.state[name].copy_(tensor)
        update.peak_rate = max(_RATES)
        rate = _RATES[step % len(_RATES)]
        gradient = case[step].clone()
        update.step(
            values, gradient, is_first=step == 1, learning_rate=rate, weight_decay=config.weight_decay
        )
    evaluated = values.clone()
    if has_modes(find_optimizer(config.kind)):
        update.evaluate(evaluated)
    return torch.stack([values, evaluated])
