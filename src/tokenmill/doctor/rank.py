"""Run all of the doctor's checks on one rank of its gang. ``doctor.job`` calls this module.

The checks of the node and its device come before the ranks connect through NCCL or gloo. A fault therefore
shows on the rank that has it, before it can disturb other ranks.
"""

import json

import torch

from tokenmill.base.environment import variable
from tokenmill.doctor import link_checks, model_checks, node_checks
from tokenmill.doctor.config import DoctorConfig
from tokenmill.doctor.journal import CheckJournal
from tokenmill.doctor.kernel_checks import check_kernels
from tokenmill.doctor.library_checks import check_libraries
from tokenmill.doctor.pairs import network_partners
from tokenmill.errors import ConfigError
from tokenmill.executors.gangs.fabric import TRANSPORT_KEY
from tokenmill.executors.task_process import VISIBLE_GPUS
from tokenmill.kernels.jit import reporting_compilations
from tokenmill.parallel.devices import choose_dtype, log_device
from tokenmill.parallel.gpu_check import choose_task_device
from tokenmill.parallel.mesh import Mesh
from tokenmill.run_folder.jobs.job import Task
from tokenmill.training.compute_settings import compute_settings
from tokenmill.training.gang import connect


def check_rank(config: DoctorConfig, task: Task) -> None:
    """Run all checks on this rank, and write the results to the job's output.

    Raises the same errors as ``doctor.job.run``.
    """
    journal = CheckJournal(task)
    # The gang's watchdog names the rank that hangs. Extend the timeout so that the watchdog fires first.
    task.world.timeout_seconds += task.job.resources.hang_seconds
    with journal.check("node/versions") as result:
        result.update(node_checks.versions())
    if task.local_rank == 0:
        with journal.check("node/sandbox") as result:
            result.update(node_checks.try_sandbox())
    # Ranks finish their imports at different times. Wait for all, since the next check may end the gang.
    task.world.barrier()
    with journal.check("node/device", is_fatal=True) as facts:
        device = _choose_device(task)
        dtype = choose_dtype(config.dtype, device)
        log_device(task.log, device, dtype)
        facts.update(node_checks.device_facts(device, dtype))
    # Exchange node names and free GPU memory. Then test the run folder, with a peer on another node if there
    # is one.
    payload = json.dumps([journal.record.node, facts.get("free_bytes", 0)]).encode()
    nodes, free_bytes = zip(*map(json.loads, task.world.all_gather(payload)), strict=True)
    remote_ranks = [rank for rank in network_partners(nodes, task.rank) if rank is not None]
    peer = remote_ranks[0] if remote_ranks else (task.rank + 1) % task.world_size
    node_checks.check_folder(journal, task, peer)
    with compute_settings(device, num_threads=1, products="exact"):
        _check_device(journal, config, task, device, dtype)
        model_checks.check_generation(journal, device, facts["dtype"])
        model_checks.check_alone(journal, task.world_size, device, facts["dtype"])
        # The remaining checks need a connection between the ranks.
        task.world.barrier()
        with journal.check("connect/all ranks", is_fatal=True) as result:
            mesh = Mesh(dp=task.world_size)
            world = connect(task, mesh, device, timeout_seconds=task.world.timeout_seconds)
            result.update(task.findings.get(TRANSPORT_KEY, {}))
        with world:
            if task.world_size > 1:
                link_checks.check_pairs(journal, world, nodes)
                link_checks.check_collectives(journal, world, nodes)
            model_checks.check_layouts(journal, world, facts["dtype"])
            model_checks.check_speed(journal, world, facts["dtype"], min(free_bytes))
    with task.output(f"checks/{task.rank:05d}.json") as file:
        file.write(journal.dump())


def _choose_device(task: Task) -> torch.device:
    """Return this rank's device. Raises ``ConfigError`` if the job asks for GPUs and torch sees none."""
    if task.job.resources.gpus and not torch.cuda.is_available():
        if torch.version.cuda:
            fix = "run nvidia-smi on the node, and install a build of torch for its driver's CUDA version"
        else:
            fix = "install a build of torch with CUDA, or check the CPUs with --gpus-per-node 0"
        raise ConfigError(
            "torch finds no GPU",
            got=f"torch {torch.__version__}, {VISIBLE_GPUS}={variable(VISIBLE_GPUS) or 'unset'}",
            fix=fix,
        )
    return choose_task_device("cuda" if task.job.resources.gpus else "cpu", task)


def _check_device(
    journal: CheckJournal, config: DoctorConfig, task: Task, device: torch.device, dtype: torch.dtype
) -> None:
    """Measure the speed of this rank's device, and compare its kernels with their references."""
    # All ranks run the matmuls at the same time, because the GPUs of a node share power and cooling.
    with journal.check("speed/matmul") as result:
        result.update(node_checks.matmul_speed(device, dtype, config.matmul_seconds))
    with journal.check("speed/memory") as result:
        result.update(node_checks.memory_speed(device))
    check_kernels(journal, device, dtype)
    if device.type == "cuda":
        # A library may compile kernels for minutes. Report progress, so that the watchdog does not see a
        # hang.
        with reporting_compilations(lambda: task.tell(journal.record.current)):
            check_libraries(journal, device)
    task.world.barrier()
