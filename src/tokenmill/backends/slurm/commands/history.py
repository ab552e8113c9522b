"""Look up earlier submissions: their SLURM job ids, and the requests that SLURM accepted.

If SLURM refuses or holds a request that it accepted before, the cluster has changed rather than the request
being wrong. Callers then wait instead of failing.

The evidence is in the folders of a job's launches or of a run's controllers: the batch scripts, the receipts
(files with the job id that sbatch returned), and the logs.
"""

import re
from pathlib import Path

from tokenmill import storage
from tokenmill.backends.slurm.commands.headers import parse_headers
from tokenmill.executors.launch import Launch

_INCIDENTAL = (
    "job-name",
    "comment",
    "output",
    "dependency",
    "kill-on-invalid-dep",
    "exclude",
    "time-min",
    "begin",
)
"""Flags that are ignored when comparing requests, because they differ between submissions."""
_SIZES = ("array", "nodes", "ntasks", "cpus-per-", "gpus", "mem", "time")
"""Prefixes of the flags that give a request's size, which may be smaller in a later submission."""
_AMOUNT = re.compile(r"(?:0-\d+%)?(\d+)M?")
"""A flag's value as a number: a count, megabytes such as ``512M``, or the N of ``--array=0-99%N``."""


def was_taken(script: Path) -> bool:
    """Return whether SLURM has accepted an earlier script that requested at least as much."""
    receipts = script.parent.parent.glob("*/receipt*.json")
    return _fits_earlier_request(script, {receipt.parent for receipt in receipts} - {script.parent})


def was_started(launch_folder: Path) -> bool:
    """Return whether SLURM has ever started a request like this launch's, or a larger one."""
    folders = {folder for folder in launch_folder.parent.glob("*") if any(folder.glob("*.out"))}
    script = min(launch_folder.glob("*.sbatch"), default=None)
    return script is not None and _fits_earlier_request(script, folders)


def read_request(script: Path) -> list[tuple[str, str]]:
    """Return the flags and values that define a script's request, or [] if the script is gone."""
    try:
        text = script.read_text(encoding="utf-8")
    except FileNotFoundError:
        return []
    flags = [flag for header in parse_headers(text) for flag in header.items()]
    return [(name, value) for name, value in flags if name not in _INCIDENTAL]


def _fits_earlier_request(script: Path, folders: set[Path]) -> bool:
    """Return whether one of the scripts in ``folders`` has the same flags, and sizes at least as large."""
    request = read_request(script)
    earlier = (read_request(path) for folder in folders for path in folder.glob("*.sbatch"))
    return any(len(request) == len(other) and all(map(_is_within, request, other)) for other in earlier)


def _is_within(flag: tuple[str, str], earlier: tuple[str, str]) -> bool:
    """Return whether a flag equals an earlier flag, or requests a smaller amount of the same thing."""
    name, value = flag
    earlier_name, earlier_value = earlier
    amount = _AMOUNT.fullmatch(value)
    earlier_amount = _AMOUNT.fullmatch(earlier_value)
    if amount and earlier_amount and name == earlier_name and name.startswith(_SIZES):
        return int(amount[1]) <= int(earlier_amount[1])
    return flag == earlier


def read_job_ids(launch: Launch) -> list[str]:
    """Return the SLURM job ids that have been submitted for a launch, in order."""
    names = [name for name in storage.list_names(launch.url) if name.startswith("receipt")]
    names.sort(key=lambda name: int(re.sub(r"\D", "", name)))
    return [storage.read_json(storage.join(launch.url, name))["job_id"] for name in names]
