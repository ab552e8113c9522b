"""Translate the arguments of a datatrove executor into tokenmill's resources and site settings.

``script_run`` calls this module for each executor of a script. Every argument is treated in one of three
ways: it is carried over, it is reported as having no effect, or it is refused because ignoring it could
change the results.
"""

import inspect
import math
import os
import shlex
import sys
from collections.abc import Iterator, Mapping
from typing import Any

from tokenmill.base.internals import read_internal
from tokenmill.base.quantities import parse_duration
from tokenmill.errors import ConfigError

CARRIED = (
    *("pipeline", "tasks", "workers", "logging_dir", "depends", "skip_completed", "randomize_start_duration"),
    *("local_tasks", "local_rank_offset", "cpus_per_task", "gpus_per_task", "job_name", "depends_job_id"),
)
"""The arguments that tokenmill honours."""
ONLY_ON_SLURM = (
    *("time", "mem_per_cpu_gb", "partition", "qos", "sbatch_args", "mail_type", "mail_user"),
    *("env_command", "condaenv", "venv_path"),
)
"""The arguments that are honoured only if the job is submitted to SLURM."""
REFUSED = ("nodes_per_task", "run_on_dependency_fail")
"""The arguments for which ``check_arguments`` refuses the values that could change the results."""
NO_EFFECT = {
    "tokenmill starts the workers": ("start_method", "with_srun", "srun_args"),
    "a worker takes ranks until none is left": ("tasks_per_job",),
    "arrays follow the cluster's limits": (
        "max_array_size",
        "max_array_launch_parallel",
        "stagger_max_array_jobs",
    ),
    "lost ranks are always retried": ("requeue", "requeue_signals"),
    "SLURM's output is in the run folder": ("slurm_logs_folder",),
    "tokenmill parses sbatch's output itself": ("job_id_position", "job_id_retriever"),
}
"""The arguments that have no effect, by the reason that is shown to the user."""
_OWN_FLAGS = ("job-name", "output", "error", "array", "requeue", "no-requeue", "signal")
"""The sbatch flags that tokenmill sets itself, and therefore ignores in ``sbatch_args``."""
_SCRIPT_METHODS = (
    "get_sbatch_args",
    "get_launch_file_contents",
    "launch_merge_stats",
    "_launch_run_for_rank",
)
"""The methods with which datatrove launches tasks. Overriding them in a subclass has no effect."""


def find_stock_class(executor: Any) -> Any:
    """Return the datatrove executor class (SLURM or local) that an executor derives from."""
    from datatrove.executor import LocalPipelineExecutor, SlurmPipelineExecutor

    return SlurmPipelineExecutor if is_for_slurm(executor) else LocalPipelineExecutor


def is_for_slurm(executor: Any) -> bool:
    """Return whether an executor is a ``SlurmPipelineExecutor``, regardless of where it actually runs."""
    from datatrove.executor import SlurmPipelineExecutor

    return isinstance(executor, SlurmPipelineExecutor)


def _read_flags(executor: Any) -> dict[str, str | bool]:
    """Return an executor's ``sbatch_args``, with True for a flag without a value.

    As in datatrove, any false value also gives a flag without a value.
    """
    if not is_for_slurm(executor):
        return {}
    flags = read_internal(executor, "datatrove.SlurmPipelineExecutor._sbatch_args", "a script's sbatch_args")
    return {name: str(value) if value and value is not True else True for name, value in flags.items()}


def _list_given_arguments(executor: Any) -> list[str]:
    """Return the names of the executor's arguments that differ from their defaults."""
    values = vars(executor) | {"sbatch_args": _read_flags(executor) or None}
    if is_for_slurm(executor):  # the constructor computes these two defaults, so the signature lacks them
        from datatrove.executor.slurm import default_job_id_retriever

        if getattr(executor.job_id_retriever, "func", None) is default_job_id_retriever:
            del values["job_id_retriever"]
        if executor.slurm_logs_folder == executor.logging_dir.resolve_paths("slurm_logs"):
            del values["slurm_logs_folder"]
    parameters = inspect.signature(find_stock_class(executor)).parameters
    return [
        name
        for name, parameter in parameters.items()
        if values.get(name, parameter.default) != parameter.default
    ]


def describe_unused(executor: Any, *, is_on_slurm: bool) -> Iterator[str]:
    """Yield one message for each reason why some of the executor's given arguments have no effect."""
    names_by_reason = NO_EFFECT | (
        {} if is_on_slurm else {"the job is not submitted to SLURM": ONLY_ON_SLURM}
    )
    given = _list_given_arguments(executor)
    unused = {reason: [name for name in names if name in given] for reason, names in names_by_reason.items()}
    known = set(CARRIED).union(ONLY_ON_SLURM, REFUSED, *NO_EFFECT.values())
    unused["this release of tokenmill does not know them"] = [name for name in given if name not in known]
    executor_class = type(executor)
    stock_class = find_stock_class(executor)
    ignored_flags = [
        f"sbatch_args[{name!r}]" for name in _read_flags(executor) if name in _OWN_FLAGS and is_on_slurm
    ]
    overridden_methods = [
        f"{name}()"
        for name in _SCRIPT_METHODS
        if getattr(executor_class, name, None) != getattr(stock_class, name, None)
    ]
    unused["tokenmill starts the tasks in its own way"] = ignored_flags + overridden_methods
    for reason, names in unused.items():
        if names:
            yield f"these settings have no effect, since {reason}: {', '.join(names)}"


def check_arguments(executor: Any, where: str, *, has_parent: bool) -> None:
    """Raise ``ConfigError`` for an argument that cannot be honoured, if ignoring it could change results."""
    if executor.workers < 1 and executor.workers != -1 and executor.tasks:
        raise ConfigError(
            "the executor has no workers",
            where=where,
            expected="workers=-1, or at least 1",
            got=str(executor.workers),
        )
    flags = _read_flags(executor)
    sizes = {f"sbatch_args[{name!r}]": flags.get(name, 1) for name in ("nodes", "ntasks", "ntasks-per-node")}
    sizes["nodes_per_task"] = getattr(executor, "nodes_per_task", 1)
    for name, size in sizes.items():
        if str(size) != "1":
            raise ConfigError(
                "this argument is not supported: tokenmill runs each rank as one process on one node",
                where=where,
                got=f"{name}={size}",
                fix="remove this argument, or run this executor with datatrove",
            )
    if has_parent and getattr(executor, "run_on_dependency_fail", False):
        raise ConfigError(
            "this argument is not supported: a job starts only when the job that it depends on is complete",
            where=where,
            got="run_on_dependency_fail=True",
            fix="remove this argument; tokenmill retries the ranks that were preempted or timed out",
        )


def read_resources(executor: Any, where: str) -> dict[str, int]:
    """Return the ``Resources`` fields that a SLURM executor requests per task. Empty for a local one."""
    if not is_for_slurm(executor):
        return {}
    flags = _read_flags(executor)
    cpus = int(flags.get("cpus-per-task", executor.cpus_per_task))
    time = str(flags.get("time", executor.time))
    if time.upper() in ("0", "INFINITE", "UNLIMITED"):
        raise ConfigError("a job needs a time limit", where=where, got=time, fix='write time="7-00:00:00"')
    return {
        "cpus": cpus,
        "gpus": getattr(executor, "gpus_per_task", 0),
        "memory_bytes": int(cpus * float(executor.mem_per_cpu_gb) * 2**30),
        "time_seconds": math.ceil(parse_duration(time, f"{where}, time", unit_seconds=60)),
    }


def read_variables(executor: Any) -> dict[str, str]:
    """Return the environment that datatrove gives a rank on SLURM, except for the node's address.

    The result is empty for a local executor.
    """
    if not is_for_slurm(executor):
        return {}
    return {
        "datatrove_cpus_per_task": str(executor.cpus_per_task),
        "datatrove_mem_per_cpu": str(executor.mem_per_cpu_gb),
        "datatrove_gpus_on_node": str(getattr(executor, "gpus_per_task", 0)),
        "datatrove_executor": "SLURM",
    }


def build_section(executor: Any, site_setup: tuple[str, ...] | None, outside_job: str) -> dict[str, Any]:
    """Return the site section (partition, flags and setup) with which an executor's job is submitted.

    Args:
        executor: the script's executor.
        site_setup: the shell lines that the user's site file sets up for this job, or None without a site.
        outside_job: the id of a SLURM job outside this run that the job must wait for, or "".
    """
    if not is_for_slurm(executor):
        return {}
    flags: dict[str, Any] = {"partition": executor.partition}
    if executor.mail_user:
        flags |= {"mail-type": executor.mail_type, "mail-user": executor.mail_user}
    flags |= _read_flags(executor)
    if executor.qos and (site_setup is None or "qos" in _list_given_arguments(executor)):
        flags["qos"] = executor.qos  # as in datatrove, this argument overrides sbatch_args
    if outside_job:
        flags["dependency"] = f"{'afterany' if executor.run_on_dependency_fail else 'afterok'}:{outside_job}"
    # A site section has keys of its own for these four flags.
    section = {key: flags.pop(key) for key in ("partition", "account", "qos", "constraint") if flags.get(key)}
    # These flags are not passed on: tokenmill sets them itself, or derives them from the resources.
    handled_flags = (*_OWN_FLAGS, "partition", "time", "cpus-per-task", "nodes", "ntasks", "ntasks-per-node")
    section["flags"] = {name: value for name, value in flags.items() if name not in handled_flags}
    if activation := _build_activation(executor):
        # Put this Python first on PATH. The activation lines may then switch to another environment, or only
        # set variables and so keep this one.
        own_python = f'export PATH={shlex.quote(os.path.dirname(sys.executable))}:"$PATH"'
        section |= {"setup": [own_python, *(site_setup or ()), activation], "python": "python3"}
    return section


def _build_activation(executor: Any) -> str:
    """Return the shell lines for ``env_command``, ``condaenv`` or ``venv_path``, in datatrove's order."""
    if executor.env_command:
        return str(executor.env_command)
    # Avoid datatrove's `conda init`, which would edit ~/.bashrc from every task.
    if executor.condaenv:
        return f'eval "$(conda shell.bash hook)"; conda activate {executor.condaenv}'
    return f"source {executor.venv_path}" if executor.venv_path else ""


def extend_site(values: Mapping[str, Any], sections: Mapping[str, Mapping[str, Any]]) -> dict[str, Any]:
    """Return the user's site settings (which may be empty) with the sections of a script's jobs added."""
    site = {"name": "datatrove", **values, "sections": {**values.get("sections", {}), **sections}}
    # Export all variables, as datatrove does, so that blocks find the script's credentials and settings.
    site["flags"] = {"export": "ALL", **values.get("flags", {})}
    if not values:  # the controller jobs, such as a gate, need an account and a partition too
        first_section = next(iter(sections.values()))
        site["controllers"] = {
            key: first_section[key] for key in first_section.keys() - {"flags", "constraint"}
        }
    return site
