"""Translate sbatch's flags, such as ``--nodes`` and ``--mem``, into overrides of ``resources``.

``flags.translation`` calls this module. Names and units are those of sbatch(1). sbatch describes one job, but
a recipe has many, so the flags apply to the recipe's main jobs. These are its training jobs, or else its
script jobs, or else the jobs that run a model, or else all jobs. ``--job`` chooses other jobs.
"""

import math
import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

from tokenmill.base.quantities import parse_duration, parse_size
from tokenmill.config.yaml_values import Override
from tokenmill.errors import ConfigError
from tokenmill.executors.capabilities import AllocatedNode
from tokenmill.recipes.draft import read_mapping
from tokenmill.recipes.flags.allocation import FILL_FLAG, choose_filling_flags
from tokenmill.recipes.flags.outline import RecipeOutline
from tokenmill.recipes.flags.standard import find_standard_name
from tokenmill.recipes.flags.typed import TypedFlag
from tokenmill.run_folder.jobs.kinds import RESIZABLE_ROLES
from tokenmill.run_folder.jobs.notice import parse_notice

_GPU_COUNTS = ("gpus", "gpus-per-node", "gpus-per-task")
COUNTS = (*_GPU_COUNTS, "nodes", "ntasks", "ntasks-per-node")
"""The flags that decide how many tasks a job has."""
_MEMORY_FLAGS = ("mem", "mem-per-gpu", "mem-per-cpu")
_MAX_TASKS_ON_UNKNOWN_NODE = 8
"""The most tasks that are assumed to fit on one node when ``--mem`` is given without ``--nodes``."""


@dataclass(frozen=True, kw_only=True)
class NodeFacts:
    """Facts about the cluster's nodes, used for the values that the resource flags do not give.

    A count of 0 means unknown.
    """

    is_one_machine: bool = False
    cores_per_node: int = 0
    gpus_per_node: int = 0
    allocation: Sequence[AllocatedNode] = ()
    """The nodes that ``--fill-allocation`` is to fill."""
    node_range: tuple[int, int] | None = None
    """The ends of the range of nodes that SLURM was asked for, if that allocation has one."""


def translate_resources(
    outline: RecipeOutline,
    flags: Mapping[str, TypedFlag],
    named: Sequence[str],
    nodes: NodeFacts,
    note: Callable[[str], object],
) -> list[Override]:
    """Return the overrides of ``resources`` that the resource flags ask for.

    Args:
        outline: the recipe.
        flags: the resource flags, by their standard names.
        named: the jobs that ``--job`` names. If empty, the flags apply to the recipe's main jobs.
        nodes: what is known about the nodes.
        note: is called with a message for the user about each assumption.

    Raises:
        ConfigError: a value is malformed, flags contradict each other, or no job can use them.
    """
    if FILL_FLAG in flags:
        flags = _fill_allocation(outline, flags, named, nodes, note)
    if not flags:
        return []
    request = _Request(flags, nodes)
    model_jobs = [] if named else _find_model_jobs(outline)
    jobs = list(named or model_jobs or outline.jobs)
    if request.wants_gpus and not (named or model_jobs):
        raise request.refuse(
            "no job of this recipe is known to use a GPU",
            f"--ntasks N gives more workers; or name the job with --job, one of {', '.join(outline.jobs)}",
        )
    overrides = []
    # The counts of tasks go only to jobs that can use more tasks. That leaves out the gangs of a data recipe,
    # which are small and have their size in their identity.
    resizable_jobs = named or model_jobs or [job for job in jobs if _is_sharded(outline.jobs[job])] or jobs
    has_budget = "budget" in outline.values.mapping and not named
    ranged_jobs = _select_ranged_jobs(outline, request, [] if has_budget else jobs, note)
    if has_budget and request.counts:
        overrides += request.translate_for_budget()
    for name in jobs:
        job = outline.jobs.get(name, {})  # the loader adds some jobs later, and rejects unknown ones
        if isinstance(job.get("resources"), str) and not named:
            continue  # a ${jobs.…} reference, which will copy the other job's changed resources
        counts = request.translate_counts(job) if name in resizable_jobs else {}
        # A fixed count replaces a range that the job has.
        if name in ranged_jobs or ("tasks" in counts and _read_numbers(job).get("max_nodes")):
            counts["max_nodes"] = request.max_nodes if name in ranged_jobs else 0
        if tasks := request.count_tasks_on_one_node(job, counts):
            counts["tasks_per_node"] = tasks
            note(f"job {name}: its {tasks} tasks share the memory of --mem, as with --nodes 1")
        changes: dict[str, Any] = request.translate_limits(job, counts)
        if "signal" in flags:
            changes["signal"] = flags["signal"].read_word()
            parse_notice(changes["signal"], "--signal")
        if job.get("layout") != "gang":
            counts.pop("tasks_per_node", 0)  # SLURM places the tasks of an array wherever there is room
        if not has_budget:
            overrides += _update_sizing_job(outline, job, counts)
            changes = counts | changes
        if changes:
            overrides.append(Override.from_value(f"jobs.{name}.resources+", changes))
    return overrides


def _select_ranged_jobs(
    outline: RecipeOutline, request: "_Request", jobs: Sequence[str], note: Callable[[str], object]
) -> list[str]:
    """Return the jobs that get the range of ``--nodes MIN-MAX``. The other jobs get its lower end.

    Raises:
        ConfigError: a range is given, but none of ``jobs`` can use it.
    """
    if not request.max_nodes:
        return []
    ranged_jobs = _list_resizable_trainings(outline, jobs)
    min_nodes = request.counts["nodes"]
    if not ranged_jobs:
        what = "a range of nodes needs a pretraining or SFT job, in a recipe without a budget"
        raise request.refuse(what, f"pass one number, such as --nodes {min_nodes}")
    if other_jobs := [name for name in jobs if name not in ranged_jobs]:
        note(
            f"only pretraining and SFT can use a range, so --nodes is {min_nodes} for {', '.join(other_jobs)}"
        )
    return ranged_jobs


def _list_resizable_trainings(outline: RecipeOutline, jobs: Sequence[str]) -> list[str]:
    """Return those of ``jobs`` that can change their number of ranks between attempts."""
    return [
        name
        for role in RESIZABLE_ROLES
        for name in outline.select_jobs(role)
        if name in jobs and outline.jobs[name].get("layout") == "gang"
    ]


def _find_range_to_fill(outline: RecipeOutline, jobs: Sequence[str], nodes: NodeFacts) -> str:
    """Return the range of nodes that contains the allocation, such as ``4-8``, or "" if there is none.

    It is the range that SLURM was asked for, or else the one that a training job already has.
    """
    trainings = _list_resizable_trainings(outline, jobs)
    if not trainings or "budget" in outline.values.mapping:
        return ""
    candidates = [nodes.node_range] if nodes.node_range else []
    for name in trainings:
        written = _read_numbers(outline.jobs[name])
        if written.get("max_nodes") and written.get("tasks_per_node"):
            candidates.append((written.get("tasks", 1) // written["tasks_per_node"], written["max_nodes"]))
    for min_nodes, max_nodes in candidates:
        if min_nodes <= len(nodes.allocation) <= max_nodes:
            return f"{min_nodes}-{max_nodes}"
    return ""


def _fill_allocation(
    outline: RecipeOutline,
    flags: Mapping[str, TypedFlag],
    named: Sequence[str],
    nodes: NodeFacts,
    note: Callable[[str], object],
) -> dict[str, TypedFlag]:
    """Replace ``--fill-allocation`` with the flags that it implies. Typed flags take precedence."""
    typed_flags = {name: flag for name, flag in flags.items() if name != FILL_FLAG}
    if not nodes.allocation:
        return typed_flags
    names = named or _find_model_jobs(outline)
    # Only its user knows whether a script wants a task for each GPU, or one for each node as torchrun does.
    if not names or set(names) & set(outline.select_jobs("script")):
        note(f"--{FILL_FLAG} changes no job: it resizes only jobs that train or run a model, but not scripts")
        return typed_flags
    jobs = [outline.jobs.get(name, {}) for name in names]
    node_range = _find_range_to_fill(outline, names, nodes)
    if node_range and not _Request(typed_flags, nodes).has_total:
        typed_flags.setdefault("nodes", TypedFlag("nodes", (node_range,)))
    implied_flags = choose_filling_flags(nodes.allocation, jobs, _Request(typed_flags, nodes).counts, note)
    if typed_flags.keys() & _MEMORY_FLAGS:
        implied_flags = {name: flag for name, flag in implied_flags.items() if name not in _MEMORY_FLAGS}
    return implied_flags | typed_flags


def refuse_unchanged_jobs(outline: RecipeOutline, job_flag: TypedFlag, overrides: Sequence[Override]) -> None:
    """Raise ConfigError if ``--job`` names a job that none of the command's flags changes."""
    for job in job_flag.read_items():
        if not any(override.path[:2] == ("jobs", job) for override in overrides):
            raise ConfigError(
                f"no flag changes the job {job}",
                where=str(job_flag),
                expected=f"a flag such as --time, and one of {', '.join(outline.jobs)}",
                fix="remove --job; it only selects the jobs that flags apply to, and all jobs run anyway",
            )


def describe_resized_gangs(before: RecipeOutline, after: RecipeOutline, nodes: NodeFacts) -> list[str]:
    """Return notes on the memory and the nodes of each gang job whose number of tasks changes."""
    notes = []
    for name, job in after.jobs.items():
        old = _read_numbers(before.jobs.get(name, {}))
        new = _read_numbers(job)
        if job.get("layout") != "gang" or old.get("tasks") == new.get("tasks"):
            continue
        parts = []
        old_memory_bytes = old.get("memory_bytes")
        if old_memory_bytes and old_memory_bytes == new.get("memory_bytes"):
            parts.append(f"the memory per task stays at {old_memory_bytes / 2**30:.4g}G (--mem changes it)")
        if old.get("tasks_per_node") and not new.get("tasks_per_node") and not nodes.is_one_machine:
            parts.append("the nodes are now chosen for you (--nodes sets their number)")
        if parts:
            notes.append(f"job {name}: {'; '.join(parts)}")
    return notes


def _find_model_jobs(outline: RecipeOutline) -> list[str]:
    """Return the training jobs, or else the script jobs, or else the jobs with an option ``device``."""
    trainings = outline.select_jobs("training") or outline.select_jobs("script")
    if trainings:
        return trainings
    # A job that only chooses a size or fits a curve may name a device too, but takes no time.
    jobs = list(dict.fromkeys(path[1] for path in outline.keys if path[0] == "jobs" and path[-1] == "device"))
    return [job for job in jobs if _is_sharded(outline.jobs[job])] or jobs


def _is_sharded(job: Mapping[str, Any]) -> bool:
    return job.get("layout") != "gang" and read_mapping(job, "sharding").get("mode") != "whole"


def _update_sizing_job(
    outline: RecipeOutline, job: Mapping[str, Any], changes: Mapping[str, int]
) -> list[Override]:
    """Return overrides that give a training job's new GPUs and ranks to the job that sizes its model.

    The sizing job then measures on the same kind of device, and plans for the same number of ranks.
    """
    sizing_job = str(read_mapping(job, "inputs").get("size")).partition(".")[0]
    if job.get("layout") != "gang" or sizing_job not in outline.select_jobs("size"):
        return []
    overrides = []
    if "gpus" in changes:
        overrides.append(Override.from_value(f"jobs.{sizing_job}.resources+", {"gpus": changes["gpus"]}))
    if "tasks" in changes and ("jobs", sizing_job, "config", "num_ranks") in outline.keys:
        overrides.append(Override.from_value(f"jobs.{sizing_job}.config.num_ranks", changes["tasks"]))
    return overrides


def _read_numbers(job: Mapping[str, Any]) -> dict[str, int]:
    return {key: value for key, value in read_mapping(job, "resources").items() if isinstance(value, int)}


def split_gpu_type(flag: TypedFlag) -> tuple[TypedFlag, str]:
    """Split a GPU flag such as ``--gres gpu:a100:2`` into the flag without the GPU type, and that type.

    >>> [str(part) for part in split_gpu_type(TypedFlag("gres", ("gpu:a100",)))]
    ['--gres gpu:1', 'a100']
    """
    prefix = "gpu:" if flag.name == "gres" else ""
    # A GPU type has at least one letter. Only --gres may give a type without a count.
    match = re.fullmatch(rf"{prefix}([\w.-]*[A-Za-z][\w.-]*)(?::(\d+))?", " ".join(flag.words))
    if not match or not (prefix or match[2]) or find_standard_name(flag.name) not in _GPU_COUNTS:
        return flag, ""
    return replace(flag, words=(prefix + (match[2] or "1"),), python_value=""), match[1]


def _read_count(flag: TypedFlag, *, at_least: int) -> int:
    count, gpu_type = split_gpu_type(flag)
    if gpu_type:  # only in a Python call, since the command line has already split the type off
        fix = f"{flag.name}={count.read_count(at_least=0)}, gpu_type={gpu_type!r}"
        raise ConfigError("the GPU type must be given as the keyword gpu_type", where=str(flag), fix=fix)
    return flag.read_count(at_least=at_least)


def _split_node_range(flag: TypedFlag) -> tuple[TypedFlag, int]:
    """Split ``--nodes 4-8`` into a flag with the lower end, and the upper end, which is 0 if absent."""
    text = flag.read_word()
    if text.isdecimal():
        return flag, 0
    ends = re.fullmatch(r"(\d+)-(\d+)", text)
    if not ends or not 1 <= int(ends[1]) <= int(ends[2]):
        raise ConfigError(
            "not a valid count of nodes",
            where=str(flag),
            expected="a whole number of at least 1, or a range MIN-MAX",
            got=text,
            fix='nodes=2, or nodes="2-4"' if flag.python_value else f"{flag.option} 2, or {flag.option} 2-4",
        )
    max_nodes = int(ends[2]) if int(ends[2]) > int(ends[1]) else 0
    return replace(flag, words=(ends[1],)), max_nodes


class _Request:
    """The resource flags of one command, with their parsed counts of GPUs, tasks and nodes."""

    def __init__(self, flags: Mapping[str, TypedFlag], nodes: NodeFacts) -> None:
        self.flags = flags
        self.nodes = nodes
        self.max_nodes = 0
        """The upper end of ``--nodes MIN-MAX``, whose lower end is in ``counts``. 0 without a range."""
        if "nodes" in flags:
            lower_end, self.max_nodes = _split_node_range(flags["nodes"])
            flags = {**flags, "nodes": lower_end}
        self.counts = {
            name: _read_count(flag, at_least=0 if name in _GPU_COUNTS else 1)
            for name, flag in flags.items()
            if name in COUNTS
        }
        self.cpus = _read_count(flags["cpus-per-task"], at_least=1) if "cpus-per-task" in flags else 0
        gpus = [self.counts[name] for name in _GPU_COUNTS if name in self.counts]
        self.names_gpus = bool(gpus)
        self.wants_gpus = any(gpus)
        if self.wants_gpus and not all(gpus):
            raise self.refuse("the numbers of GPUs contradict each other", "pass only one of these flags")
        if nodes.is_one_machine and (self.max_nodes or self.counts.get("nodes", 1) > 1):
            raise self.refuse("several nodes need SLURM", "add --partition NAME or --site NAME")
        self.has_total = bool(self.counts.get("gpus") or self.counts.get("ntasks"))
        if self.max_nodes and self.has_total:
            fix = "pass a count per node instead, with --gpus-per-node or --ntasks-per-node"
            raise self.refuse("a total number of GPUs or tasks contradicts a range of nodes", fix)

    def refuse(self, what: str, fix: str) -> ConfigError:
        """Return a ConfigError that quotes all the resource flags as its location."""
        return ConfigError(what, where=" ".join(map(str, self.flags.values())), fix=fix)

    def translate_for_budget(self) -> list[Override]:
        """Return the overrides for a recipe whose budget divides the hardware among its jobs."""
        changes = self.translate_counts({"layout": "gang"})
        overrides = []
        if self.names_gpus:
            overrides.append(Override.from_value("budget.gpus", changes["gpus"] * changes.get("tasks", 1)))
        if "tasks" in changes and not self.wants_gpus:
            overrides.append(Override.from_value("budget.cpus", changes["tasks"] * (self.cpus or 1)))
        return overrides

    def translate_counts(self, job: Mapping[str, Any]) -> dict[str, int]:
        """Return ``tasks``, ``gpus`` and ``tasks_per_node`` of a job, as far as the flags change them."""
        written = _read_numbers(job)
        changes = {}
        if self.names_gpus:
            # An inference engine starts its tensor parallel ranks within one task.
            tp = read_mapping(read_mapping(job, "config"), "engine").get("tp")
            default_gpus = tp if isinstance(tp, int) and tp > 0 else 1
            changes["gpus"] = self.counts.get("gpus-per-task", default_gpus) if self.wants_gpus else 0
        gpus_per_task = changes.get("gpus", written.get("gpus", 0))
        # Complete the total number of tasks, the tasks per node and the nodes from each other. 0 means not
        # given.
        tasks = self._count_tasks("ntasks", "gpus", gpus_per_task)
        per_node = self._count_tasks("ntasks-per-node", "gpus-per-node", gpus_per_task)
        num_nodes = self.counts.get("nodes", 0)
        if num_nodes and not per_node:
            per_node = math.ceil(tasks / num_nodes) or self._choose_tasks_per_node(job, gpus_per_task)
        tasks = tasks or (num_nodes or 1) * per_node
        if per_node and tasks != (num_nodes or tasks // per_node) * per_node:
            fix = "pass --nodes with a count per node, or only the total count"
            raise self.refuse(f"{tasks} tasks do not fill the nodes evenly at {per_node} per node", fix)
        if tasks:
            changes["tasks"] = tasks
        if tasks and (per_node or written.get("tasks_per_node")):
            changes["tasks_per_node"] = per_node
        return changes

    def _count_tasks(self, tasks_flag: str, gpus_flag: str, gpus_per_task: int) -> int:
        """Return the number of tasks that a flag for tasks or a flag for GPUs asks for, or 0 for neither."""
        tasks = self.counts.get(tasks_flag, 0)
        gpus = self.counts.get(gpus_flag, 0)
        if not gpus:
            return tasks
        if gpus % gpus_per_task:
            fix = f"--{gpus_flag} {math.ceil(gpus / gpus_per_task) * gpus_per_task}"
            raise self.refuse(f"{gpus} GPUs are not a multiple of the {gpus_per_task} GPUs of each task", fix)
        if tasks and tasks * gpus_per_task != gpus:
            fix = f"remove --{tasks_flag}; tokenmill starts the processes for all GPUs, without torchrun"
            raise self.refuse(f"{gpus} GPUs need {gpus // gpus_per_task} tasks, not {tasks}", fix)
        return gpus // gpus_per_task

    def _choose_tasks_per_node(self, job: Mapping[str, Any], gpus: int) -> int:
        """Return the number of tasks per node if ``--nodes`` is given without a count of tasks or GPUs."""
        written = _read_numbers(job)
        if written.get("tasks_per_node"):
            return written["tasks_per_node"]
        if gpus and self.nodes.gpus_per_node:
            return max(1, self.nodes.gpus_per_node // gpus)
        if gpus or job.get("layout") == "gang":
            fix = "add --gpus-per-node 8 with your number of GPUs, or --ntasks-per-node N to run on CPUs"
        elif self.nodes.cores_per_node:
            return max(1, self.nodes.cores_per_node // (self.cpus or written.get("cpus") or 1))
        else:
            fix = "add --ntasks-per-node 64 with your number of cores"
        raise self.refuse("--nodes does not say how much of each node to use", fix)

    def count_tasks_on_one_node(self, job: Mapping[str, Any], counts: Mapping[str, int]) -> int:
        """Return the number of tasks of a small gang for which ``--mem`` implies ``--nodes 1``, else 0."""
        resources = {**_read_numbers(job), **counts}
        if "mem" not in self.flags or job.get("layout") != "gang" or self.nodes.is_one_machine:
            return 0
        if resources.get("tasks_per_node") or (resources.get("gpus") and self.nodes.gpus_per_node):
            return 0
        tasks = resources.get("tasks", 0)
        if not resources.get("gpus") and 0 < self.nodes.cores_per_node < tasks * (
            self.cpus or resources.get("cpus", 1)
        ):
            return 0
        return tasks if 1 < tasks <= _MAX_TASKS_ON_UNKNOWN_NODE else 0

    def translate_limits(self, job: Mapping[str, Any], counts: Mapping[str, int]) -> dict[str, int]:
        """Return the cores, the time and the memory of a job's tasks, as far as the flags change them."""
        changes = {"cpus": self.cpus} if self.cpus else {}
        if flag := self.flags.get("time"):
            changes["time_seconds"] = math.ceil(parse_duration(flag.read_word(), str(flag), unit_seconds=60))
        memory_flags = [name for name in _MEMORY_FLAGS if name in self.flags]
        if len(memory_flags) > 1:
            raise self.refuse("the memory is given in two ways", f"keep only --{memory_flags[0]}")
        for name in memory_flags:
            flag = self.flags[name]
            num_bytes = parse_size(flag.read_word(), str(flag), unit_bytes=2**20)
            resources = {**_read_numbers(job), **counts, **changes}
            if name == "mem-per-cpu":
                # Set the cores explicitly, or a task with GPUs would get more cores for the same memory.
                changes["cpus"] = resources.get("cpus", 1)
                num_bytes *= changes["cpus"]
            elif name == "mem-per-gpu":
                if not (resources.get("gpus") or self.wants_gpus):
                    raise self.refuse("the job has no GPUs", "add --gpus N, or use --mem")
                num_bytes *= resources.get("gpus") or 1
            else:
                num_bytes //= self._count_sharing_tasks(job, resources)
            changes["memory_bytes"] = num_bytes
        if not all(changes.values()):
            fix = "pass an amount, such as --time 12:00:00 or --mem 64G"
            raise self.refuse("0 does not mean unlimited here, since planning tasks needs their limits", fix)
        return changes

    def _count_sharing_tasks(self, job: Mapping[str, Any], resources: Mapping[str, int]) -> int:
        """Return the number of a job's tasks that share the memory of one node."""
        if resources.get("tasks_per_node"):
            return resources["tasks_per_node"]
        if job.get("layout") != "gang":
            return 1  # as with sbatch --array, each task is a separate SLURM job
        tasks = resources.get("tasks") or 1
        tasks_that_fit = self.nodes.gpus_per_node if resources.get("gpus") else 1
        if self.nodes.is_one_machine or tasks <= max(1, tasks_that_fit):
            return tasks
        if tasks_that_fit > 1 and tasks % tasks_that_fit == 0:
            return tasks_that_fit
        # The tasks per node are unknown. Suggest the fewest nodes that the tasks divide evenly among.
        typed = " ".join(map(str, self.flags.values()))
        candidates = range(1, (tasks_that_fit or 8) + 1)
        num_nodes = tasks // max(per_node for per_node in candidates if tasks % per_node == 0)
        ntasks_option = "" if self.counts.keys() & {"gpus", "ntasks"} else f" --ntasks {tasks}"
        fix = f"{typed}{ntasks_option} --nodes {num_nodes}, with your number of nodes; "
        fix += "or use --mem-per-gpu or --mem-per-cpu"
        raise self.refuse("--mem is per node, but the number of nodes is not known", fix)
