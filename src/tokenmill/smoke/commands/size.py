"""Shrinks the nodes and ranks of a submitted script to a size that fits on this machine.

Several nodes stay several, and so do several ranks on a node, since each brings its own mistakes.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass, replace

from tokenmill.base import system
from tokenmill.config.values import build
from tokenmill.executors.sites.site import Site
from tokenmill.mapping.launchers import (
    ACCELERATE,
    find_launched_script,
    find_launcher,
    read_launcher_options,
)
from tokenmill.mapping.script import ScriptConfig
from tokenmill.run_folder.jobs.job import Job

_SEVERAL = 2
_USUAL_GPUS_PER_NODE = 8
_NODE_OPTIONS = ("--nnodes", "--num-machines")
_PROCESS_OPTIONS = ("--nproc-per-node", "--nproc")
_TOTAL_OPTION = "--num-processes"


@dataclass(frozen=True)
class ScriptSize:
    """The numbers of nodes, and of a script's processes on each, whether tasks or a launcher start them."""

    num_nodes: int
    ranks_per_node: int

    def __str__(self) -> str:
        nodes = "1 node" if self.num_nodes == 1 else f"{self.num_nodes} nodes"
        ranks = "1 rank" if self.ranks_per_node == 1 else f"{self.ranks_per_node} ranks"
        return f"{nodes} with {ranks}" + (" each" if self.num_nodes > 1 else "")

    @property
    def num_ranks(self) -> int:
        """The number of processes on all nodes."""
        return self.num_nodes * self.ranks_per_node


def find_full_size(job: Job, site: Site) -> ScriptSize:
    """Return the size of a script job on the cluster. If SLURM chooses the nodes, this assumes full ones."""
    config = build(ScriptConfig, job.config, job.name)
    resources = job.resources
    num_tasks = max(1, resources.tasks)
    if find_launcher(config.command, config.working_dir):
        options = read_launcher_options(config.command, config.working_dir)
        counts = [int(options[name]) for name in _PROCESS_OPTIONS if options.get(name, "").isdecimal()]
        if options.get(_TOTAL_OPTION, "").isdecimal():
            counts.append(int(options[_TOTAL_OPTION]) // num_tasks)
        return ScriptSize(num_tasks, max(1, counts[0] if counts else resources.gpus))
    tasks_per_node = resources.tasks_per_node or num_tasks
    if resources.gpus and not resources.tasks_per_node:
        tasks_that_fit = (site.gpus_per_node or _USUAL_GPUS_PER_NODE) // resources.gpus
        tasks_per_node = min(num_tasks, max(1, tasks_that_fit))
    return ScriptSize(math.ceil(num_tasks / tasks_per_node), tasks_per_node)


def choose_small_size(job: Job, full_size: ScriptSize) -> ScriptSize:
    """Return the size for the test. A count that a shell script gives its launcher cannot be changed."""
    config = build(ScriptConfig, job.config, job.name)
    is_in_shell_script = find_launched_script(config.command) is None
    options = read_launcher_options(config.command, config.working_dir) if is_in_shell_script else {}
    fixed = {name for name, value in options.items() if value.isdecimal()}
    has_fixed_nodes = fixed & {*_NODE_OPTIONS, _TOTAL_OPTION}
    has_fixed_ranks = fixed & {*_PROCESS_OPTIONS, _TOTAL_OPTION}
    return ScriptSize(
        full_size.num_nodes if has_fixed_nodes else min(_SEVERAL, full_size.num_nodes),
        full_size.ranks_per_node if has_fixed_ranks else min(_SEVERAL, full_size.ranks_per_node),
    )


def resize_job(job: Job, size: ScriptSize) -> Job:
    """Return a script job with another size.

    The job keeps its GPUs, since a launcher starts one process for each. The script sees none of them.
    """
    config = build(ScriptConfig, job.config, job.name)
    launcher = find_launcher(config.command, config.working_dir)
    tasks_per_node = 1 if launcher else size.ranks_per_node
    resources = replace(
        job.resources,
        tasks=size.num_nodes * tasks_per_node,
        tasks_per_node=tasks_per_node if job.resources.tasks_per_node else 0,
        gpus=min(job.resources.gpus, size.ranks_per_node if launcher else _SEVERAL),
        cpus=max(1, min(job.resources.cpus, system.count_cores() // size.num_ranks)),
        gpu_check_seconds=0,
        spare_nodes=0,
        parts=(),
    )
    command = _resize_launcher(config.command, launcher, size)
    return replace(job, resources=resources, config={**job.config, "command": command})


def _resize_launcher(command: Sequence[str], launcher: str, size: ScriptSize) -> list[str]:
    """Return a command whose launcher starts ``size``. Of a repeated option, the last value counts."""
    script = find_launched_script(command)
    if script is None:
        return list(command)
    launcher_words = command[: script.position]
    options = [f"--nnodes={size.num_nodes}", f"--nproc_per_node={size.ranks_per_node}"]
    if launcher == ACCELERATE:
        options = [f"--num_machines={size.num_nodes}", f"--num_processes={size.num_ranks}"]
        # On a cluster, accelerate turns this option on when it finds several GPUs.
        chooses_mode = any(word.startswith(("--use", "--cpu", "--config")) for word in launcher_words)
        if size.num_ranks > 1 and not chooses_mode:
            options.append("--multi_gpu")
    return [*launcher_words, *options, *command[script.position :]]
