"""The plugin behind ``submitit.AutoExecutor(folder, cluster="tokenmill")``.

submitit loads all plugins in every program and in every job, even those that never choose tokenmill. This
module is outside the package so that such programs do not import tokenmill. It also means that the module is
still found by a run whose frozen copy of tokenmill lacks it.
"""

import inspect
from pathlib import Path
from typing import Any

import submitit


class TokenmillExecutor(submitit.Executor):
    """Placeholder for tokenmill in submitit's table of executors.

    Calling the class returns a ``PoolingExecutor``. The class declares no parameters. Otherwise submitit
    would treat a legacy parameter without a prefix, such as ``partition``, as tokenmill's, and a plain SLURM
    job would lose that parameter.
    """

    def __new__(cls, folder: str | Path, **_: Any) -> Any:
        """Build the executor for the ``AutoExecutor`` that is being initialized."""
        from tokenmill.api.submitit.executor import build_for_plugin

        return build_for_plugin(folder, inspect.currentframe())

    @classmethod
    def affinity(cls) -> int:
        """Return a negative affinity, so that submitit never chooses this executor automatically."""
        return -1
