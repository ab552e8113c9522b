"""Reads what a submission tells SLURM: the flags of its script, its place, and the token in its name."""

import re
from collections.abc import Mapping

from tokenmill.base.environment import variable

__all__: list[str] = []

NEXT_COMPONENT = "\n#SBATCH hetjob\n"
_FLAG = re.compile(r"^#SBATCH --([\w-]+)(?:='?(.*?)'?)?$", re.MULTILINE)
_PLACE = ("partition", "account", "qos")


def parse_headers(script: str) -> list[dict[str, str]]:
    """Return the flags that are written in each component of a script."""
    return [dict(_FLAG.findall(text)) for text in script.split(NEXT_COMPONENT)]


def read_headers(script: str) -> list[dict[str, str]]:
    """As ``parse_headers``, with the defaults that sbatch takes from the shell."""
    shell = {name: shell_default(name) for name in (*_PLACE, "reservation")}
    return [shell | flags for flags in parse_headers(script)]


def read_place(flags: Mapping[str, str | bool]) -> list[str]:
    """Return the partition, account and QOS of a job with these flags; an empty one is SLURM's default."""
    return [str(flags.get(name) or shell_default(name)) for name in _PLACE]


def shell_default(flag: str) -> str:
    """Return the value that the shell gives to a flag which a script leaves out."""
    return variable(f"SBATCH_{flag.upper()}")


def read_token(job_name: str) -> str:
    """Return the token in the name of one of our SLURM jobs.

    >>> read_token("tokenmill-import-model-0a1b2c3d-c0"), read_token("bash")
    ('0a1b2c3d', '')
    """
    return job_name.rpartition("-")[0].rpartition("-")[2]
