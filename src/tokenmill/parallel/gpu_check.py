"""Choose the device of a task, and check that its GPU is usable and computes correctly.

Training, alignment and inference jobs call ``choose_task_device`` when they start. A faulty GPU raises
NodeError, which blames the node rather than the job. A *gang* is a job whose ranks run together.
"""

from typing import Any

import torch

from tokenmill.base.environment import variable
from tokenmill.errors import ConfigError, NodeError
from tokenmill.executors.gangs.gpu_health import count_own_gpus, read_driver_version
from tokenmill.executors.gangs.roll_call import list_node_ranks, spans_nodes
from tokenmill.executors.machine_gpus import were_gpus_given
from tokenmill.parallel.core_binding import bind_to_gpu
from tokenmill.parallel.devices import choose_device, choose_dtype, install_command
from tokenmill.run_folder.jobs.job import Task

_SIDE = 1024
_INNER_DIM = 256
"""Inner dimension of the test matmul. Sums of this many products of -1, 0 and 1 are exact in bfloat16."""
_CPU_FIX = "to compute on the CPU: --set jobs.JOB.resources.gpus=0"


def choose_task_device(name: str, task: Task) -> torch.device:
    """Return the device of a task, like ``choose_device``, and test the GPU of a gang's rank.

    A gang's rank is also bound to the cores near its GPU.

    ``auto`` means the task's GPU if it was given one. The ranks of a gang never share a GPU, which NCCL would
    refuse. If a gang on one node requests no GPUs and finds too few, ``auto`` means the CPU for all its
    ranks.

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
        if cores := bind_to_gpu(device, task.job.resources.cpus):
            task.log.info("rank %d runs on the %d cores near %s", task.rank, len(cores), device)
        check_matmul(device, f"node {task.host}, rank {task.rank}, {device}")
    return device


def _choose_gang_device(name: str, task: Task) -> str:
    """Return the device name ``name`` if each rank on this node has its own GPU.

    Otherwise return ``cpu`` if all ranks can safely fall back to it, or raise ConfigError.
    """
    asks_for_gpus = bool(task.job.resources.mean_gpus)
    if name == "auto" and asks_for_gpus and not count_own_gpus(task):  # only other ranks of the job have GPUs
        return "cpu"
    # Trust srun to give each rank its own GPUs. If it binds them with cgroups, every rank sees its GPU as 0,
    # which would look like sharing. But ranks that were started from a shell inside srun all inherit one
    # local id, so check the ids of all ranks on this node.
    is_from_srun = all(
        node_rank["slurm_local_id"] == str(node_rank["local_rank"]) for node_rank in list_node_ranks(task)
    )
    if is_from_srun and (asks_for_gpus or variable("SLURM_GPUS_PER_TASK")):
        return name
    sharing = _describe_sharing(task)
    if not sharing:
        return name
    fewer_tasks_option = f"--set jobs.{task.job.name}.resources.tasks={torch.cuda.device_count()}"
    if spans_nodes(task):  # no fallback: other nodes may have enough GPUs, and all ranks must compute alike
        fix = "start at most one rank for each GPU of a node, or set the job's device to cpu"
    elif name == "auto" and not asks_for_gpus:
        task.log.warning("%s, so the job runs on the CPU; to use the GPUs: %s", sharing, fewer_tasks_option)
        return "cpu"
    else:
        fix = f"{fewer_tasks_option}, or set the job's device to cpu"
    raise ConfigError(
        "this node has too few GPUs for its ranks",
        where=f"job {task.job.name}, node {task.host}",
        expected="a GPU for each rank",
        got=sharing,
        fix=fix,
    )


def _describe_sharing(task: Task) -> str:
    """Describe the first two ranks on this node that would use the same GPU, or return an empty string."""
    num_gpus = torch.cuda.device_count()
    first_user_by_gpu: dict[str, dict[str, Any]] = {}
    for node_rank in list_node_ranks(task):
        if task.job.resources.mean_gpus and not count_own_gpus(task, node_rank["rank"]):
            continue
        # Find the GPU that ``choose_device`` would pick. A launcher may set different visible GPUs for each
        # rank.
        visible_gpus = node_rank["visible_gpus"] or ",".join(map(str, range(num_gpus)))
        gpu_ids = visible_gpus.split(",")[:num_gpus]
        gpu = gpu_ids[node_rank["local_rank"] % len(gpu_ids)].strip()
        first_user = first_user_by_gpu.setdefault(gpu, node_rank)
        # Two ranks with the same local rank are on different machines that have the same host name.
        if first_user["local_rank"] != node_rank["local_rank"]:
            return f"ranks {first_user['rank']} and {node_rank['rank']} would share GPU {gpu}"
    return ""


def require_given_gpu(where: str) -> None:
    """Raise an error if a task was given a GPU that torch cannot use.

    Raises:
        ConfigError: torch is a build without CUDA, so every node would fail.
        NodeError: the cause may be specific to this node.
    """
    if torch.cuda.is_available() or not were_gpus_given():
        return
    if not (torch.version.cuda or torch.version.hip):
        raise ConfigError(
            "the job was given a GPU, but torch was built without CUDA",
            where=where,
            expected="torch with CUDA",
            got=f"torch {torch.__version__}",
            fix=f"{install_command()}; {_CPU_FIX}",
        )
    driver = read_driver_version()
    build = f"CUDA {torch.version.cuda}" if torch.version.cuda else f"ROCm {torch.version.hip}"
    found_driver = f"driver {driver}" if driver else "no NVIDIA driver that responds"
    raise NodeError(
        "the job was given a GPU, but torch cannot use it",
        where=where,
        expected=f"a GPU and a driver for {build}, for which torch {torch.__version__} is built",
        got=f"{found_driver}, CUDA_VISIBLE_DEVICES={variable('CUDA_VISIBLE_DEVICES') or 'unset'}",
        fix=f"run nvidia-smi on the node. If it lists the GPU, with a driver before 580 (CUDA 13): "
        f"{install_command()}; if not, report the node to the cluster's administrators",
    )


def check_matmul(device: torch.device, where: str) -> None:
    """Test a GPU with a matmul whose result is exact in every dtype, and compare it with the CPU's.

    Raises:
        NodeError: the product is wrong, or the device cannot compute it.
    """
    generator = torch.Generator().manual_seed(0)
    left, right = torch.randint(-1, 2, (2, _SIDE, _INNER_DIM), generator=generator, dtype=torch.float32)
    expected = left @ right.T
    fix = "report the node to the cluster's administrators, with the output of `nvidia-smi -q` on it"
    try:
        for dtype in dict.fromkeys((torch.float32, choose_dtype("auto", device))):
            # The negation tests one of torch's own kernels too, since cuBLAS supports more GPUs than they do.
            product = -(left.to(dtype).to(device) @ right.to(dtype).to(device).T)
            if num_wrong := int((product.cpu().float() != -expected).sum()):
                got = f"{num_wrong:,} of {expected.numel():,} values are wrong in {dtype}"
                raise NodeError("a GPU computes wrong results", where=where, got=got, fix=fix)
    except RuntimeError as error:
        if "no kernel image" in str(error):
            fix = f"install a torch that is built for this GPU; for a V100: {install_command()}"
        got = str(error).partition("\n")[0]
        raise NodeError("a GPU failed to run a test matmul", where=where, got=got, fix=fix) from error
