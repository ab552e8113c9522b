"""Parse the ``#SBATCH`` flags of a batch script, and the token in a SLURM job's name.

The SLURM backend reads its own scripts back, for example to estimate costs and to check limits. A job's
*place* is its partition, account and QOS. A *token* is the unique ID of a submission, which tokenmill puts
into the job name.
"""

import re
from collections.abc import Mapping

from tokenmill.base.environment import variable

NEXT_COMPONENT = "\n#SBATCH hetjob\n"
"""The line that separates the components of a heterogeneous job in a batch script."""
_FLAG = re.compile(r"^#SBATCH --([\w-]+)(?:='?(.*?)'?)?$", re.MULTILINE)
_PLACE = ("partition", "account", "qos")


def parse_headers(script: str) -> list[dict[str, str]]:
    """Return the ``#SBATCH`` flags of a script, as one dict per heterogeneous component."""
    return [dict(_FLAG.findall(text)) for text in script.split(NEXT_COMPONENT)]


def read_headers(script: str) -> list[dict[str, str]]:
    """Return each component's flags, including the defaults from ``SBATCH_`` environment variables."""
    defaults = {name: shell_default(name) for name in (*_PLACE, "reservation")}
    return [defaults | flags for flags in parse_headers(script)]


def read_place(flags: Mapping[str, str | bool]) -> list[str]:
    """Return the partition, account and QOS of a job with these flags. "" means SLURM's default."""
    return [str(flags.get(name) or shell_default(name)) for name in _PLACE]


def shell_default(flag: str) -> str:
    """Return a flag's default from its ``SBATCH_`` environment variable, or an empty string."""
    return variable(f"SBATCH_{flag.upper()}")


def read_token(job_name: str) -> str:
    """Extract the submission's token from the name of a SLURM job that tokenmill submitted.

    >>> read_token("web.import-model-0a1b2c3d-c0"), read_token("bash")
    ('0a1b2c3d', '')
    """
    return job_name.rpartition("-")[0].rpartition("-")[2]
