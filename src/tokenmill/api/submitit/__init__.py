"""A drop-in replacement for submitit, imported with ``from tokenmill import submitit``.

It is submitit with its SLURM executor replaced, so that many *calls* (submitted functions) share the workers
of one tokenmill run instead of each being a SLURM job.

    submit ─▶ pickles in submitit's folder ─▶ a group of calls ─▶ a detached map, or a script for a gang
    ``executor``, ``parameters``              ``groups``          ``starting``

A program that imports submitit itself gets here only with ``cluster="tokenmill"``, through the module
``tokenmill_submitit``. ``hydra_sweep`` submits the jobs of a Hydra sweep. A *gang* is a call whose tasks run
together as ranks. Calls import this package on the nodes, so its large imports from the rest of tokenmill are
deferred or kept in ``starting``.
"""

from typing import Any

import submitit

from tokenmill.api.submitit.executor import AutoExecutor, PoolingExecutor
from tokenmill.api.submitit.jobs import PooledJob

_REPLACED = {"AutoExecutor": AutoExecutor, "SlurmExecutor": PoolingExecutor, "SlurmJob": PooledJob}


def __getattr__(name: str) -> Any:
    return _REPLACED.get(name) or getattr(submitit, name)
