"""The plugin behind ``submitit.AutoExecutor(folder, cluster="tokenmill")``.

submitit loads all plugins in every program and in every job, also in those that never choose tokenmill. This
module is outside of the package, so that they do not import tokenmill. A run whose frozen copy of tokenmill
is from an earlier release thus finds the module too.
"""

import inspect
from pathlib import Path
from typing import Any

import submitit

__all__: list[str] = []


class TokenmillExecutor(submitit.Executor):
    """Stands for tokenmill in submitit's table of executors. Calling it returns a ``PoolingExecutor``.

    It declares no parameters. submitit would otherwise take an old name without a prefix, such as
    ``partition``, for ours, and a plain SLURM job would lose that parameter.
    """

    def __new__(cls, folder: str | Path, **_: Any) -> Any:
        """Build the executor for the ``AutoExecutor`` that is being initialized."""
        from tokenmill.api.submitit.executor import build_for_plugin

        return build_for_plugin(folder, inspect.currentframe())

    @classmethod
    def affinity(cls) -> int:
        """Return a value with which submitit never chooses this executor by itself."""
        return -1
