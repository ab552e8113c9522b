"""Run unchanged datatrove scripts as tokenmill runs: each executor becomes a job, and each rank a shard.

    executors     the two executor classes, and how ``tokenmill datatrove`` substitutes them in a script
    script_run    the run to which a script adds its executors
    arguments     translates an executor's arguments into resources and site settings
    completions   tracks which ranks are done, and which pipeline did them
    script_end    records whether the script has reached its end
    ranks         the job entries that the workers run

Workers import this package too. The executor classes need the driver, so they are imported only on first use.
"""

import importlib
from typing import Any


def __getattr__(name: str) -> Any:
    if name not in ("LocalPipelineExecutor", "SlurmPipelineExecutor"):
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return importlib.import_module(f"{__name__}.executors").derive_class(name)
