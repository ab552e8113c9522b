"""The device of a task, with checks that the GPU which it was given is usable and computes correctly."""

from typing import Any

import torch

from tokenmill.base.environment import variable
from tokenmill.errors import ConfigError, NodeError
from tokenmill.executors.gangs.gpu_health import count_own_gpus, read_driver_version
from tokenmill.executors.gangs.roll_call import list_node_ranks, spans_nodes
from tokenmill.executors.machine_gpus import were_gpus_given
from tokenmill.parallel.devices import choose_device, choose_dtype, install_command
from tokenmill.run_folder.jobs.job import Task

__all__ = ["check_matmul", "choose_task_device", "require_given_gpu"]

_SIDE = 1024
_DEPTH = 256
"""Sums of so many products of -1, 0 and 1 are exact in bfloat16, in any order."""
_ON_CPU = "to compute on the CPU: --set jobs.JOB.resources.gpus=0"


def choose_task_device(name: str, task: Task) -> torch.device:
    """``choose_device`` for a task: ``auto`` means its GPU if it was given one. A gang's GPU is tested.

    The ranks of a gang never share a GPU, which NCCL would refuse. If a gang on one node asks for no GPUs
    and finds too few, ``auto`` means the CPU for all its ranks.

    Raises:
        ConfigError: there is no such device, torch is a build without CUDA, or ranks would share a GPU.
        NodeError: torch cannot use the GPU on this node, or the GPU computes wrongly.
    """
    if name != "cpu" and count_own_gpus(task):
        require_given_gpu(f"node {task.host}")
    if name != "cpu" and task.world_size > 1 and torch.cuda.is_available():
        name = _choose_gang_device(name.partition(":")[0], task)  # cuda:1 cannot be the GPU of every rank
    device = choose_device(name, task.local_rank)
    if device.type == "cuda" and task.job.layout == "gang":
        check_matmul(device, f"node {task.host}, rank {task.rank}, {device}")
    return device


def _choose_gang_device(name: str, task: Task) -> str:
    """Return the name if each rank of this node has a GPU of its own, and else ``cpu`` where that is safe."""
    asks_for_gpus = bool(task.job.resources.mean_gpus)
    if name == "auto" and asks_for_gpus and not count_own_gpus(task):  # a part of the gang without GPUs
        return "cpu"
    # srun gives each rank its own GPUs. Where it binds them with cgroups, every rank calls its GPU 0.
    # Ranks that were started in a shell of srun all inherit one id, so every rank checks those of its node.
    is_from_srun = all(here["slurm_local_id"] == str(here["local_rank"]) for here in list_node_ranks(task))
    if is_from_srun and (asks_for_gpus or variable("SLURM_GPUS_PER_TASK")):
        return name
    sharing = _describe_sharing(task)
    if not sharing:
        return name
    fewer = f"--set jobs.{task.job.name}.resources.tasks={torch.cuda.device_count()}"
    if spans_nodes(task):  # other nodes may have enough GPUs, and all ranks must compute alike
        fix = "start at most one rank for each GPU of a node, or give the job the device cpu"
    elif name == "auto" and not asks_for_gpus:
        task.log.warning("%s, so the job runs on the CPU; to use the GPUs: %s", sharing, fewer)
        return "cpu"
    else:
        fix = f"{fewer}, or give the job the device cpu"
    raise ConfigError(
        "this node has too few GPUs for its ranks",
        where=f"job {task.job.name}, node {task.host}",
        expected="a GPU for each rank",
        got=sharing,
        fix=fix,
    )


def _describe_sharing(task: Task) -> str:
    """Name the first two ranks of this node that would take the same GPU; empty if there are none."""
    num_gpus = torch.cuda.device_count()
    owners: dict[str, dict[str, Any]] = {}
    for here in list_node_ranks(task):
        if task.job.resources.mean_gpus and not count_own_gpus(task, here["rank"]):
            continue
        # A launcher may show each rank other GPUs.
        ids = (here["visible_gpus"] or ",".join(map(str, range(num_gpus)))).split(",")[:num_gpus]
        gpu = ids[here["local_rank"] % len(ids)].strip()
        first = owners.setdefault(gpu, here)
        if first["local_rank"] != here["local_rank"]:  # equal ones are on two machines with the same name
            return f"ranks {first['rank']} and {here['rank']} would share GPU {gpu}"
    return ""


def require_given_gpu(where: str) -> None:
    """Fail, for a task that asks for a GPU, if it was given one that torch cannot use.

    Raises:
        ConfigError: torch is a build without CUDA, so every node would fail.
        NodeError: the cause may be this node's alone.
    """
    if torch.cuda.is_available() or not were_gpus_given():
        return
    if not (torch.version.cuda or torch.version.hip):
        raise ConfigError(
            "the job was given a GPU, but torch is a build without CUDA",
            where=where,
            expected="torch with CUDA",
            got=f"torch {torch.__version__}",
            fix=f"{install_command()}; {_ON_CPU}",
        )
    driver = read_driver_version()
    build = f"CUDA {torch.version.cuda}" if torch.version.cuda else f"ROCm {torch.version.hip}"
    raise NodeError(
        "the job was given a GPU, but torch cannot use it",
        where=where,
        expected=f"a GPU and a driver for {build}, for which torch {torch.__version__} is built",
        got=f"{f'driver {driver}' if driver else 'no NVIDIA driver that answers'}, "
        f"CUDA_VISIBLE_DEVICES={variable('CUDA_VISIBLE_DEVICES') or 'unset'}",
        fix=f"run nvidia-smi on the node. If it lists the GPU, with a driver before 580 (CUDA 13): "
        f"{install_command()}; if not, report the node to the cluster's administrators",
    )


def check_matmul(device: torch.device, where: str) -> None:
    """Multiply matrices whose product is exact in every dtype, and compare it with the CPU's.

    Raises:
        NodeError: the product is wrong, or the device cannot compute it.
    """
    generator = torch.Generator().manual_seed(0)
    left, right = torch.randint(-1, 2, (2, _SIDE, _DEPTH), generator=generator, dtype=torch.float32)
    expected = left @ right.T
    fix = "report the node to the cluster's administrators, with the output of `nvidia-smi -q` on it"
    try:
        for dtype in dict.fromkeys((torch.float32, choose_dtype("auto", device))):
            # the negation is one of torch's own kernels: cuBLAS runs on more GPUs than they do
            product = -(left.to(dtype).to(device) @ right.to(dtype).to(device).T)
            if num_wrong := int((product.cpu().float() != -expected).sum()):
                got = f"{num_wrong:,} of {expected.numel():,} values are wrong in {dtype}"
                raise NodeError("a GPU computes wrongly", where=where, got=got, fix=fix)
    except RuntimeError as error:
        if "no kernel image" in str(error):
            fix = f"install a torch that is built for this GPU; for a V100: {install_command()}"
        got = str(error).partition("\n")[0]
        raise NodeError("a GPU cannot compute", where=where, got=got, fix=fix) from error
