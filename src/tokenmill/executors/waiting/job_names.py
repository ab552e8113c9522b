"""Build and recognize the names of the SLURM jobs that tokenmill submits.

    web.extract-0a1b2c3d-c0     the run ``runs/web``, its job ``extract``, the submission's token, and chunk 0

The run's name comes first, since ``squeue`` shows only eight characters by default. A controller has its kind
in the place of the job. A run may be renamed while its jobs are queued, so each submission records its name.
"""

import os
import re

from tokenmill.base.deferred import lazy_pattern
from tokenmill.base.environment import variable
from tokenmill.migrations.job_names import FIXED_PREFIX

PREFIX_KEY = "name_prefix"
"""The key of a launch's ``intent.json`` that holds the result of ``build_prefix``."""
_MAX_RUN_CHARACTERS = 64
_NAME = lazy_pattern(rf"(?:[\w.-]+\.|{FIXED_PREFIX})(?P<job>[\w-]+)-\w{{8}}-c\d+")


def build_prefix(run_url: str) -> str:
    """Return the start of the names of a run's SLURM jobs.

    Commas, spaces and the like are replaced, since they separate names in the commands and answers of SLURM.

    >>> build_prefix("/scratch/runs/web/"), build_prefix("/runs/lr=0.1,my test")
    ('web.', 'lr_0.1_my_test.')
    """
    name = os.path.basename(run_url.rstrip("/"))[:_MAX_RUN_CHARACTERS] or "tokenmill"
    return re.sub(r"[^\w.-]", "_", name) + "."


def build_name(prefix: str, job: str, token: str, chunk: int = 0) -> str:
    """Return the SLURM job name of one chunk of a submission."""
    return f"{prefix}{job}-{token}-c{chunk}"


def read_job(name: str) -> str:
    """Return the job or the kind of controller in a SLURM job's name, or "" if the job is not tokenmill's.

    >>> read_job("llama-1.2b.import-model-0a1b2c3d-c0"), read_job("upload.sbatch")
    ('import-model', '')
    """
    match = _NAME.fullmatch(name)
    return match["job"] if match else ""


def is_controller() -> bool:
    """Return whether this process runs in a controller job or a gate."""
    return read_job(variable("SLURM_JOB_NAME")) in ("job", "gate")
