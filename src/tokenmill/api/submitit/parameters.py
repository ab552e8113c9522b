"""Translate the parameters of submitit's SLURM executor into tokenmill's flags and site values.

The executor builds a ``CallRequest`` here for every submission. Parameters that cannot work when calls share
SLURM jobs are refused with a suggestion. Unknown ones are passed on to sbatch.
"""

import re
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from tokenmill.base.quantities import parse_duration
from tokenmill.errors import ConfigError

_DEFAULT_MINUTES = 5
_DEFAULT_NOTICE_SECONDS = 90
_PLACEMENT = ("partition", "account", "qos", "constraint", "reservation", "exclude", "begin")
_RESOURCES = ("cpus_per_task", "mem", "mem_per_cpu", "mem_per_gpu")
_LOGS = "the logs are in the executor's folder"
_REFUSED = {
    "teardown": "calls share SLURM jobs; clean up in a `finally` block of the function",
    "array": "use map_array",
    "ntasks": "pass nodes and tasks_per_node",
    "gpus": "pass gpus_per_node",
    "signal": "pass slurm_signal_delay_s",
    "no_requeue": "omit it; an interrupted call is always restarted",
    "requeue": "omit it; an interrupted call is always restarted",
    "chdir": "call os.chdir before you submit",
    "output": f"omit it; {_LOGS}",
    "error": f"omit it; {_LOGS}",
}
"""The parameters that are not supported, each with the advice for the error message."""


@dataclass(frozen=True, kw_only=True)
class CallRequest:
    """The resources and options that each call of an executor requests."""

    name: str
    num_nodes: int
    tasks_per_node: int
    limit_seconds: float
    notice_seconds: int
    max_parallel: int
    """Maximum number of calls that run at once. 0 if the user has set no limit."""
    stderr_to_stdout: bool
    dependency: str
    """The dependency in sbatch's syntax, with the ids of SLURM jobs or of calls."""
    setup: list[str]
    srun_args: list[str]
    placement: dict[str, Any]
    """Fields of ``PlacementOptions``."""
    resources: dict[str, Any]
    """Keywords for the size of a task, as for ``tokenmill.map``."""
    sbatch_flags: dict[str, str | bool]
    """All other options, which are passed to SLURM unchanged."""

    @property
    def num_tasks(self) -> int:
        """The number of ranks of a call."""
        return self.num_nodes * self.tasks_per_node

    @property
    def takes_all_memory(self) -> bool:
        """Whether a call gets all memory of its nodes."""
        return self.sbatch_flags.get("mem") == "0"

    @property
    def is_gang(self) -> bool:
        """Whether a call needs ``srun``, and therefore its own SLURM job."""
        return self.num_tasks > 1 or bool(self.srun_args)


def refuse(name: str, fix: str) -> ConfigError:
    """Return the error for an unsupported option of submitit's SLURM executor."""
    return ConfigError("tokenmill cannot honour this option of submitit", where=f"slurm_{name}", fix=fix)


def check_names(parameters: Mapping[str, Any]) -> dict[str, Any]:
    """Merge ``additional_parameters`` into the parameters, and return those that have a value.

    Raises ConfigError for a parameter that is not supported.
    """
    merged = dict(parameters)
    merged |= merged.pop("additional_parameters", None) or {}
    given = {name.replace("-", "_"): value for name, value in merged.items() if value not in (None, "", [])}
    for name, fix in _REFUSED.items():
        if name in given:
            raise refuse(name if name in parameters else f"additional_parameters[{name!r}]", fix)
    return given


def build_request(parameters: Mapping[str, Any]) -> CallRequest:
    """Translate submitit's parameters into a request. Raises ConfigError for an unsupported combination."""
    # Each recognized parameter is popped from ``remaining``. Whatever is left at the end goes to sbatch.
    remaining = check_names(parameters)
    tasks_per_node = max(1, int(remaining.pop("ntasks_per_node", 1)))
    resources = _take_resources(remaining)
    placement = {name: str(remaining.pop(name)) for name in _PLACEMENT if name in remaining}
    gpu_type, num_gpus = _take_gpus(remaining, tasks_per_node)
    if gpu_type:
        placement["gpu_type"] = gpu_type
    if num_gpus:
        resources["gpus_per_task"] = num_gpus
    if "cpus_per_gpu" in remaining:
        if not num_gpus or "cpus_per_task" in resources:
            raise refuse("cpus_per_gpu", "pass only cpus_per_task")
        resources["cpus_per_task"] = int(remaining.pop("cpus_per_gpu")) * num_gpus
    limit_seconds = parse_duration(
        str(remaining.pop("time", _DEFAULT_MINUTES)), "timeout_min", unit_seconds=60
    )
    if not limit_seconds:
        raise refuse("time", "pass a timeout_min above 0")
    uses_srun = remaining.pop("use_srun", True)
    request = CallRequest(
        name=re.sub(r"[^\w.-]", "_", str(remaining.pop("job_name", "submitit")))[:100],
        num_nodes=int(remaining.pop("nodes", 1)),
        tasks_per_node=tasks_per_node,
        limit_seconds=limit_seconds,
        notice_seconds=int(min(remaining.pop("signal_delay_s", _DEFAULT_NOTICE_SECONDS), limit_seconds / 2)),
        max_parallel=remaining.pop("array_parallelism", 0),
        stderr_to_stdout=remaining.pop("stderr_to_stdout", False),
        dependency=str(remaining.pop("dependency", "")),
        setup=list(remaining.pop("setup", ())),
        srun_args=list(remaining.pop("srun_args", ())),
        placement=placement,
        resources=resources,
        sbatch_flags={
            name: value if isinstance(value, bool) else str(value) for name, value in remaining.items()
        },
    )
    if request.is_gang and not uses_srun:
        raise refuse("use_srun", "omit it; a job with several tasks needs srun to start them")
    return request


def _take_resources(remaining: dict[str, Any]) -> dict[str, Any]:
    """Pop the parameters for cores and memory from ``remaining``, and return them.

    ``mem=0`` means all memory of a node and is not an amount, so it stays a flag of sbatch.
    """
    resources = {name: remaining.pop(name) for name in _RESOURCES if name in remaining}
    if re.fullmatch(r"0+([KMGT]B?)?", str(resources.get("mem")), re.IGNORECASE):
        if conflicting := resources.keys() & {"mem_per_cpu", "mem_per_gpu"}:
            raise refuse(min(conflicting), "omit it; mem_gb=0 already asks for all memory of a node")
        del resources["mem"]
        remaining["mem"] = "0"
    return resources


def _take_gpus(remaining: dict[str, Any], tasks_per_node: int) -> tuple[str, int]:
    """Pop the GPU parameters from ``remaining``, and return the GPU type and the number of GPUs per task."""
    given = {name: remaining.pop(name, 0) for name in ("gpus_per_task", "gpus_per_node", "num_gpus")}
    if re.search(r"\bgpu\b", remaining.get("gres", "")):
        given["gres"] = remaining.pop("gres").removeprefix("gpu").removeprefix(":") or 1  # "gpu" means one
    # Each parameter is [TYPE:]COUNT. Convert it to a (type, GPUs per task) pair. The counts must agree.
    requests = set()
    for name, value in given.items():
        match = re.fullmatch(r"(?:([\w.-]+):)?(\d+)", str(value))
        if not match:
            raise refuse(name, 'request only GPUs, and include their number, as in slurm_gres="gpu:a100:2"')
        num_tasks = 1 if name == "gpus_per_task" else tasks_per_node
        gpus_per_task, remainder = divmod(int(match[2]), num_tasks)
        if remainder:
            raise refuse(
                name, f"tasks do not share GPUs; pass a multiple of tasks_per_node, {tasks_per_node}"
            )
        if gpus_per_task:
            requests.add((match[1] or "", gpus_per_task))
        if len({count for _, count in requests}) > 1:
            raise refuse(name, "another option gives a different number of GPUs; keep only one of them")
    return max(requests, default=("", 0))  # a pair that names a type wins over one that does not
