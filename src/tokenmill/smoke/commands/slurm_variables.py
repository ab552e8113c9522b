"""The environment variables that SLURM gives a task, for the simulated nodes of ``nodes``.

The names are those of the sections "Output environment variables" in sbatch(1) and srun(1). The worker
derives torchrun's variables from them, as it does on a cluster.
"""

import os
import socket
from dataclasses import dataclass

from tokenmill.executors.launch import Launch
from tokenmill.executors.waiting.job_names import build_name, build_prefix
from tokenmill.storage.sharing import user_name


@dataclass(frozen=True, kw_only=True)
class SimulatedRequest:
    """The identity and the shape of a simulated SLURM job."""

    launch: Launch
    job_id: int
    num_nodes: int
    num_requeues: int = 0
    partition: str = ""

    @property
    def node_names(self) -> list[str]:
        """The nodes. They are named by loopback addresses, since many scripts connect to the first name."""
        return [f"127.0.0.{number}" for number in range(1, self.num_nodes + 1)]


def list_slurm_variables(request: SimulatedRequest, task: int) -> dict[str, str]:
    """Return SLURM's variables for a rank of a gang, or for a task of a job array."""
    launch = request.launch
    if launch.folder.job.layout == "gang":
        values = _describe_task(request, task, launch.num_tasks) | _describe_step(request)
    else:  # each task of an array is a job of its own
        values = _describe_task(request, 0, 1) | _describe_array_task(request, task)
    if request.num_requeues:
        values["SLURM_RESTART_COUNT"] = request.num_requeues
    return {name: str(value) for name, value in values.items()}


def _describe_task(request: SimulatedRequest, rank: int, num_tasks: int) -> dict[str, object]:
    job = request.launch.folder.job
    resources = job.resources
    num_nodes = request.num_nodes
    tasks_per_node = num_tasks // num_nodes
    node, local_rank = divmod(rank, tasks_per_node)
    node_list = f"127.0.0.[1-{num_nodes}]" if num_nodes > 1 else request.node_names[0]
    values: dict[str, object] = {
        "SLURM_CLUSTER_NAME": "smoke-test",
        "SLURM_JOB_ID": request.job_id,
        "SLURM_JOBID": request.job_id,
        "SLURM_JOB_NAME": build_name(build_prefix("smoke-test"), job.name, request.launch.token),
        "SLURM_JOB_PARTITION": request.partition or "default",
        "SLURM_JOB_USER": user_name(os.getuid()),
        "SLURM_JOB_UID": os.getuid(),
        "SLURM_JOB_GID": os.getgid(),
        "SLURM_SUBMIT_DIR": os.getcwd(),
        "SLURM_SUBMIT_HOST": socket.gethostname(),
        "SLURM_JOB_NODELIST": node_list,
        "SLURM_NODELIST": node_list,
        "SLURM_JOB_NUM_NODES": num_nodes,
        "SLURM_NNODES": num_nodes,
        "SLURM_NTASKS": num_tasks,
        "SLURM_NPROCS": num_tasks,
        "SLURM_TASKS_PER_NODE": _repeat_for_nodes(tasks_per_node, num_nodes),
        "SLURM_CPUS_PER_TASK": resources.cpus,
        "SLURM_CPUS_ON_NODE": resources.cpus * tasks_per_node,
        "SLURM_JOB_CPUS_PER_NODE": _repeat_for_nodes(resources.cpus * tasks_per_node, num_nodes),
        "SLURM_MEM_PER_CPU": resources.memory_bytes // max(1, resources.cpus) // 2**20,
        "SLURMD_NODENAME": request.node_names[node],
        "SLURM_NODEID": node,
        "SLURM_PROCID": rank,
        "SLURM_LOCALID": local_rank,
        "SLURM_GTIDS": ",".join(str(node * tasks_per_node + index) for index in range(tasks_per_node)),
    }
    if resources.tasks_per_node:
        values["SLURM_NTASKS_PER_NODE"] = tasks_per_node
    if resources.gpus:
        num_gpus = resources.gpus * tasks_per_node
        values["SLURM_GPUS_ON_NODE"] = num_gpus
        values["SLURM_JOB_GPUS"] = ",".join(map(str, range(num_gpus)))
    return values


def _describe_step(request: SimulatedRequest) -> dict[str, object]:
    """Return the variables that srun adds for the ranks of a gang."""
    job_values = _describe_task(request, 0, request.launch.num_tasks)
    values: dict[str, object] = {
        "SLURM_STEP_ID": 0,
        "SLURM_STEPID": 0,
        "SLURM_STEP_NODELIST": job_values["SLURM_NODELIST"],
        "SLURM_STEP_NUM_NODES": request.num_nodes,
        "SLURM_STEP_NUM_TASKS": request.launch.num_tasks,
        "SLURM_STEP_TASKS_PER_NODE": job_values["SLURM_TASKS_PER_NODE"],
        "SLURM_LAUNCH_NODE_IPADDR": request.node_names[0],
    }
    if "SLURM_JOB_GPUS" in job_values:
        values["SLURM_STEP_GPUS"] = job_values["SLURM_JOB_GPUS"]
    return values


def _describe_array_task(request: SimulatedRequest, task: int) -> dict[str, object]:
    num_tasks = request.launch.num_tasks
    return {
        "SLURM_JOB_ID": request.job_id + task,
        "SLURM_JOBID": request.job_id + task,
        "SLURM_ARRAY_JOB_ID": request.job_id,
        "SLURM_ARRAY_TASK_ID": task,
        "SLURM_ARRAY_TASK_COUNT": num_tasks,
        "SLURM_ARRAY_TASK_MIN": 0,
        "SLURM_ARRAY_TASK_MAX": num_tasks - 1,
        "SLURM_ARRAY_TASK_STEP": 1,
    }


def _repeat_for_nodes(count: int, num_nodes: int) -> str:
    """Return a count for each node in SLURM's short form, such as ``8(x2)``."""
    return f"{count}(x{num_nodes})" if num_nodes > 1 else str(count)
