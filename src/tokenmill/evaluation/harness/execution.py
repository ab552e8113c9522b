"""Redirect the generated programs of lm-eval's tasks to tokenmill's sandbox.

HumanEval, MBPP and their variants run programs through ``evaluate.load("code_eval")``, and CRUXEval through
its own function ``check_correctness``. This module replaces both. Any other task that is marked
``unsafe_code`` is refused, so that generated code does not run outside the sandbox.
"""

import contextlib
import dataclasses
import importlib
import importlib.util
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path
from types import ModuleType
from typing import Any

import numpy as np

from tokenmill.errors import ConfigError
from tokenmill.evaluation.grading.answers import pass_at_k
from tokenmill.evaluation.grading.sandbox import Sandbox, SandboxConfig, refusal_error

_CRUXEVAL = "lm_eval.tasks.cruxeval.utils"


class _CodeEval:
    """A replacement for the ``code_eval`` metric of the package ``evaluate`` that uses the sandbox."""

    def __init__(self, config: SandboxConfig) -> None:
        # the tests of HumanEval+ and MBPP+ import numpy
        packages = (*config.packages, str(Path(np.__file__).parents[1]))
        environment = {"OPENBLAS_NUM_THREADS": "1", **config.environment}
        self._sandbox = Sandbox(dataclasses.replace(config, packages=packages, environment=environment))

    def compute(
        self,
        *,
        predictions: Sequence[Sequence[str]],
        references: Sequence[str],
        k: Sequence[int] = (1, 10, 100),
        **_: Any,
    ) -> tuple[dict[str, float], list[list[bool]]]:
        """Return pass@k for each k that all problems have enough programs for, and which programs passed."""
        passed = [
            self.passed([f"{program}\n{test}" for program in programs])
            for programs, test in zip(predictions, references, strict=True)
        ]
        pass_rates = {}
        for size in k:
            if size <= min(map(len, passed)):
                total = sum(pass_at_k(len(verdicts), sum(verdicts), size) for verdicts in passed)
                pass_rates[f"pass@{size}"] = total / len(passed)
        return pass_rates, passed

    def passed(self, programs: Sequence[str]) -> list[bool]:
        """Run the programs, and return for each whether it ran to its end without an error."""
        results = self._sandbox.run_many(programs)
        for result in results:
            if result.outcome == "refused":
                raise refusal_error(result)
        return [result.outcome == "passed" for result in results]


class _Evaluate(ModuleType):
    """A stand-in for the package ``evaluate`` whose ``code_eval`` metric uses the sandbox.

    Any other use is passed to the real package, which is imported only then, because that takes seconds.
    """

    def __init__(self, config: SandboxConfig) -> None:
        super().__init__("evaluate")
        self.__spec__ = importlib.util.find_spec("evaluate")
        self._config = config
        self.real = sys.modules.get("evaluate")

    def load(self, path: str, *args: Any, **options: Any) -> Any:
        if str(path).rpartition("/")[2] == "code_eval":
            return _CodeEval(self._config)
        return self._imported().load(path, *args, **options)

    def __getattr__(self, name: str) -> Any:
        if name.startswith("__") and name not in ("__path__", "__version__"):
            raise AttributeError(name)
        return getattr(self._imported(), name)

    def _imported(self) -> Any:
        if self.real is None:
            # Take the stand-in out of `sys.modules` for the import, or the import would return it.
            current = sys.modules.pop("evaluate", None)
            self.real = importlib.import_module("evaluate")
            sys.modules["evaluate"] = current or self.real
        return self.real


@contextlib.contextmanager
def sandboxed_code_eval(config: SandboxConfig) -> Iterator[None]:
    """Make tasks that load ``code_eval`` inside the ``with`` block use the sandbox."""
    sys.modules["evaluate"] = replacement = _Evaluate(config)
    try:
        yield
    finally:
        del sys.modules["evaluate"]
        if replacement.real is not None:
            sys.modules["evaluate"] = replacement.real


def confine(task: Any, config: SandboxConfig) -> None:
    """Make a task run its programs in the sandbox that ``config`` describes.

    The task must have been loaded inside ``sandboxed_code_eval``.

    Raises:
        ConfigError: programs are not allowed, or the task runs them in a way that cannot be redirected.
    """
    if not getattr(task, "UNSAFE_CODE", False):
        return
    Sandbox(config).check_allowed()
    metrics = [task.config.process_results, *(entry["metric"] for entry in task.config.metric_list or ())]
    namespaces = [getattr(function, "__globals__", {}) for function in metrics if callable(function)]
    if not namespaces or not all(_replace_runner(namespace, _CodeEval(config)) for namespace in namespaces):
        raise ConfigError(
            "a task would run generated code outside the sandbox",
            where=f"lm-eval task {task.task_name}",
            expected='a task that runs programs through evaluate.load("code_eval")',
            fix="remove the task, or run it with lm_eval in a virtual machine",
        )


def _replace_runner(namespace: dict[str, Any], runner: _CodeEval) -> bool:
    """Replace the code runner in the globals of a metric function. Returns False if none is found."""
    if namespace.get("__name__") == _CRUXEVAL and "check_correctness" in namespace:
        namespace["check_correctness"] = lambda program, **_: runner.passed([program])[0]
        return True
    names = [name for name, value in namespace.items() if isinstance(value, _CodeEval)]
    namespace.update(dict.fromkeys(names, runner))
    return bool(names)
