"""Warn when a site's settings give jobs something other than what they request.

The ``api`` package shows these warnings before a run is submitted. A site's sbatch ``flags`` override the
requests of a recipe, since they hold the computing centre's rules. An option that the user has typed, such as
``--time``, is never overridden. If the site's flags contradict it, the command is refused.
"""

import math
import re
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from tokenmill.base.quantities import parse_duration, parse_size
from tokenmill.errors import ConfigError
from tokenmill.executors.sites.command_line import read_options
from tokenmill.executors.sites.expansion import find_unset_references, may_be_text
from tokenmill.executors.sites.flags import GPUS, MEMORY, Flags, canonical_name, with_dashes
from tokenmill.executors.sites.site import Site
from tokenmill.run_folder.jobs.job import GangPart, Job, Resources
from tokenmill.run_folder.reporting import units

_MAX_SHOWN = 4
_TYPED_REQUESTS = (frozenset({"time"}), MEMORY, frozenset({"cpus-per-task", "cpus-per-gpu"}))
"""Groups of flags that request the same thing, and that a user can leave to the site."""


def describe_conflicts(jobs: Sequence[Job], site: Site) -> list[str]:
    """Return warnings about flags that override requests, surprising options and unset variables."""
    return [*_describe_replaced_requests(jobs, site), *_describe_options(jobs, site), *_describe_unset(site)]


def _describe_unset(site: Site) -> Iterator[str]:
    """Yield a warning for each unset variable that the site's ``variables`` refer to."""
    for unset, names in find_unset_references(site.variables).items():
        failing_names = [name for name in names if not may_be_text(unset, name, site.variables)]
        if failing_names:
            yield (
                f"variables.{failing_names[-1]} of site {site.name} needs ${unset}, which is not set in this "
                "shell. Jobs will fail at startup unless `setup` or the node sets it: "
                f"export {unset}=VALUE, or write ${{{unset}:-DEFAULT}}; $$ is a dollar sign"
            )
        else:
            yield (
                f"variables.{names[-1]} of site {site.name} uses ${unset}, which is not set in this shell. "
                "Jobs get the literal text unless `setup` or the node sets it: "
                f"export {unset}=VALUE, or write $${unset} if you mean the literal text"
            )


def refuse_overruled_option(option: str, value: str, resources: Mapping[str, Any], site: Site) -> None:
    """Raise ``ConfigError`` if the site's flags would replace a typed request for time, memory or cores.

    Args:
        option: the option's name in ``sbatch``, such as "time" or "mem-per-cpu".
        value: its value, as it was typed.
        resources: the ``resources`` of a job to which the option applies. They select the site's section.
        site: the site, with all its sections.
    """
    rivals = next((group for group in _TYPED_REQUESTS if option in group), frozenset())
    for name, site_value in _read_job_flags(resources, site).items():
        if name not in rivals or (name in MEMORY and _is_unlimited_memory(site_value)):
            continue
        if name != option or _read_amount(name, str(site_value)) != _read_amount(name, value):
            raise ConfigError(
                f"a flag of site {site.name} would replace --{option} in the request to SLURM",
                where=f"--{option} {value}",
                got=f'{name}: "{site_value}"',
                fix=f"remove `{name}` from `flags` in the site's file, or omit --{option}",
            )


def refuse_overruled_gpu_type(jobs: Sequence[Job], site: Site) -> None:
    """Raise ``ConfigError`` if ``--gpu-type`` is given, but the site's flags do not name that type."""
    gpu_type = read_options(site).get("gpu_type")
    if not gpu_type:
        return
    for section in {job.resources.section for job in jobs if job.resources.mean_gpus}:
        for name, value in with_dashes(site.for_kind(has_gpus=True, section=section).flags).items():
            if (
                value
                and canonical_name(name, value) in GPUS
                and gpu_type not in re.split("[,:=]", str(value))
            ):
                raise ConfigError(
                    f"a flag of site {site.name} would replace --gpu-type in the request to SLURM",
                    where=f"--gpu-type {gpu_type}",
                    got=f'{name}: "{value}"',
                    fix=f"remove `{name}` from `flags` in the site's file, or write the type into that flag",
                )


def find_unlimited_memory(resources: Mapping[str, Any], site: Site) -> str:
    """Return the site's flags that request no memory for a job, or all of a node's, or "" if there are none.

    ``describe_conflicts`` skips these flags, since they would cause a warning for every recipe.
    """
    flags = _read_job_flags(resources, site)
    names = [name for name in sorted(MEMORY & flags.keys()) if _is_unlimited_memory(flags[name])]
    return ", ".join(f'{name}: "{flags[name] or ""}"' for name in names)


def _read_job_flags(resources: Mapping[str, Any], site: Site) -> Flags:
    has_gpus = bool(resources.get("gpus"))
    return with_dashes(site.for_kind(has_gpus=has_gpus, section=resources.get("section", "")).flags)


def _is_unlimited_memory(value: str | bool) -> bool:
    """Return whether a memory flag is empty, which requests no memory, or zero, which requests all of it."""
    return bool(re.fullmatch(r"(0+[A-Za-z]*)?", str(value or "")))


def _read_amount(name: str, value: str) -> float:
    """Return the minutes, bytes or cores that a flag requests."""
    if name == "time":
        return _count_minutes(value)
    if name in MEMORY:
        return parse_size(value, name, unit_bytes=2**20)
    return _read_number(value)


def _join(names: Sequence[str]) -> str:
    more = f" and {len(names) - _MAX_SHOWN} more" if len(names) > _MAX_SHOWN else ""
    return ", ".join(names[:_MAX_SHOWN]) + more


def _describe_options(jobs: Sequence[Job], site: Site) -> Iterator[str]:
    """Yield warnings about the command's sbatch options that have no effect, or an unexpected one."""
    options = read_options(site)
    cpu_jobs = [job.name for job in jobs if not job.resources.mean_gpus]

    # The partition, the constraint and the type of GPU.
    placement = " ".join(
        f"--{name} {options[name]}" for name in ("partition", "constraint") if name in options
    )
    if placement and 0 < len(cpu_jobs) < len(jobs):
        yield (
            f"{placement} also applies to the jobs without GPUs ({_join(cpu_jobs)}). To place them "
            "elsewhere, use a site with the sections cpu_jobs and gpu_jobs instead"
        )
    flags = {name.replace("_", "-") for name in site.for_kind(has_gpus=True).flags}
    if "gpu_type" in options and len(cpu_jobs) == len(jobs):
        yield "--gpu-type has no effect, since no job has GPUs; add --gpus N"

    # Mail.
    if "mail_user" in options and "mail-type" not in flags:
        yield "--mail-user has no effect without --mail-type, such as END,FAIL"
    if "mail_type" in options and len(jobs) > 1:
        yield (
            "SLURM sends mail for each job of the run; --notify mailto:ADDRESS reports on the run as a whole"
        )

    yield from _describe_node_options(jobs, options)


def _describe_node_options(jobs: Sequence[Job], options: Mapping[str, str]) -> Iterator[str]:
    """Yield warnings about ``--exclusive``, ``--nodelist`` and ``--constraint``."""
    for name in ("exclusive", "nodelist"):
        if options.get(name) and len(jobs) > 1:
            yield f"--{name} applies to each job of the run, including the small ones"
    single_node_jobs = [job.name for job in jobs if job.layout != "gang" or job.resources.tasks == 1]
    lists_several_nodes = any(sign in options.get("nodelist", "") for sign in ",[")
    if single_node_jobs and lists_several_nodes:
        yield (
            "SLURM may refuse a --nodelist of several nodes for single-node jobs "
            f"({_join(single_node_jobs)}). To restrict a run to certain nodes: --nodelist '' --exclude "
            "OTHER_NODES"
        )
    if "constraint" in options:
        for job in jobs:
            if any(part.constraint for part in job.resources.parts):
                yield f"--constraint does not replace the constraints in jobs.{job.name}.resources.parts"


def _describe_replaced_requests(jobs: Sequence[Job], site: Site) -> Iterator[str]:
    requests_by_flag: dict[str, list[str]] = {}
    # Gangs come first, so that the training job is not cut from a long list.
    for job in sorted(jobs, key=lambda job: job.layout != "gang"):
        for flag, request in _list_replaced(job, site):
            requests_by_flag.setdefault(flag, []).append(f"{job.name} ({request})")
    for flag, replaced in requests_by_flag.items():
        yield (
            f"the flag `{flag}` of site {site.name} replaces the request of {_join(replaced)}. "
            "To let jobs have what they ask for, remove it from `flags` in the site's file"
        )


def _list_replaced(job: Job, site: Site) -> Iterator[tuple[str, str]]:
    """Yield each flag that replaces a request of a job, with that request."""
    asked = job.resources
    ranks = max(1, asked.tasks) if job.layout == "gang" else 1
    # A job without parts is treated as a single part.
    only_part = GangPart(ranks=ranks, cpus=asked.cpus, gpus=asked.gpus, memory_bytes=asked.memory_bytes)
    for part in asked.parts or (only_part,):
        flags = with_dashes(site.for_kind(has_gpus=part.gpus > 0, section=asked.section).flags)
        for name, value in flags.items():
            if request := _find_replaced(name, flags, job, part):
                yield f'{name}: "{value}"', request


def _count_minutes(value: str) -> float:
    try:
        return math.ceil(parse_duration(value, "time", unit_seconds=60) / 60)
    except ConfigError:  # UNLIMITED, or a removed flag
        return math.inf


def _find_replaced(name: str, flags: Flags, job: Job, part: GangPart) -> str:
    """Describe the job's request that the flag ``name`` overrides.

    Returns "" if the flag agrees with the request, or if the job only has the default for that resource.
    For example, a gang asks for 2 ranks, each with 1 GPU and 8 cores:

        flag of the site      result
        cpus-per-task: 4      "8 cores per task"
        cpus-per-gpu: 8       "", since that is the same request
        gpus: 4               "2 GPUs"
        mem: 100G             "", since the job has the default memory
    """
    value = str(flags[name] or "")
    if name == "time" and "time_seconds" not in job.sized:
        seconds = job.resources.time_seconds
        return "" if _count_minutes(value) == math.ceil(seconds / 60) else units.duration(seconds)

    requests_cores = "cpus" not in job.sized and (part.gpus or part.cpus != Resources.cpus)
    if name in ("cpus-per-task", "cpus-per-gpu") and requests_cores:
        cores = _read_number(value) * (part.gpus if name == "cpus-per-gpu" else 1)
        return "" if cores == part.cpus else f"{units.counted(part.cpus, 'core')} per task"

    # An empty value removes a flag. That is no conflict for memory and GPUs, which then come with the cores
    # or with the node.
    if value and name in MEMORY and part.memory_bytes != Resources.memory_bytes:
        is_same = _count_bytes(name, flags, job, part) == part.memory_bytes
        return "" if is_same else f"{units.size(part.memory_bytes)} per task"
    if value and canonical_name(name, value) in GPUS and part.gpus:
        num_gpus = part.ranks * part.gpus
        return "" if _count_gpus(name, flags, job, part) == num_gpus else units.counted(num_gpus, "GPU")

    site_sets_task_count = job.layout == "gang" and not job.resources.tasks_per_node
    if value and name == "ntasks" and site_sets_task_count and _read_number(value) != part.ranks:
        return units.counted(part.ranks, "task")
    return ""


def _read_number(value: object) -> int:
    """Return the number at the end of a value such as ``4`` or ``gpu:a100:4``; 0 if there is none."""
    match = re.search(r"(?:^|[:=])([0-9]+)$", str(value))
    return int(match[1]) if match else 0


def _count_nodes(flags: Flags, job: Job, part: GangPart) -> int:
    """Return the number of nodes that the site or the job fixes, or 0 if neither does."""
    if job.resources.tasks_per_node:  # the script then sets nodes and tasks, whatever the site says
        return math.ceil(part.ranks / job.resources.tasks_per_node)
    per_node = _read_number(flags.get("ntasks-per-node"))
    return _read_number(flags.get("nodes")) or (math.ceil(part.ranks / per_node) if per_node else 0)


def _count_bytes(name: str, flags: Flags, job: Job, part: GangPart) -> int:
    """Return the memory that a flag gives to one task; 0 if that is not known."""
    try:
        num_bytes = parse_size(str(flags[name]), name, unit_bytes=2**20)
    except ConfigError:  # sbatch reports it
        return 0
    if name == "mem-per-cpu":
        return num_bytes * (_read_number(flags.get("cpus-per-task")) or part.cpus)
    if name == "mem-per-gpu":
        return num_bytes * part.gpus
    if not num_bytes:  # all memory of the node, which includes any request
        return part.memory_bytes
    return num_bytes * (_count_nodes(flags, job, part) or 1) // part.ranks  # --mem is per node


def _count_gpus(name: str, flags: Flags, job: Job, part: GangPart) -> int:
    """Return the GPUs that a flag gives to all ranks together."""
    items = [item for item in str(flags[name]).split(",") if canonical_name(name, item) in GPUS]
    count = sum(_read_number(item) or 1 for item in items)
    if name == "gpus":
        return count
    if name.endswith("-per-task"):
        return count * part.ranks
    # The other flags are per node. If the number of nodes is open, assume as many as the job needs.
    num_nodes = _count_nodes(flags, job, part) or math.ceil(part.ranks * part.gpus / count)
    return count * num_nodes
