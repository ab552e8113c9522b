"""Rendezvous of a gang: rank 0 opens a store on a free port and publishes its address.

The executor's roll call has already seen all ranks. Here they connect and run a test all-reduce.
"""

import functools
import time
from typing import Any

import torch

from tokenmill.errors import GangError
from tokenmill.executors.job import Task, TaskStopped
from tokenmill.parallel.collectives import Store, World, all_reduce, own_host
from tokenmill.parallel.devices import choose_device
from tokenmill.parallel.mesh import Mesh

__all__ = ["RENDEZVOUS", "check_sum", "choose_device", "connect"]

RENDEZVOUS = "rendezvous"
"""Key under which rank 0 publishes its host and port."""


def connect(task: Task, mesh: Mesh, device: torch.device, *, timeout_seconds: float) -> World:
    """Connect this rank to the others of its gang.

    Args:
        task: provides the rank and passes on the address.
        mesh: the grid of ranks.
        device: this rank's device.
        timeout_seconds: how long to wait for the others, here and in every collective.

    Raises:
        GangError: a rank did not join (the message names it), or the test all-reduce is wrong.
        TaskStopped: a stop was requested before all ranks had joined.
    """
    store = _open_store(task, timeout_seconds) if mesh.world_size > 1 else None
    world = World(rank=task.rank, mesh=mesh, device=device, store=store, timeout_seconds=timeout_seconds)
    check_sum(world)
    return world


def check_sum(world: World) -> None:
    """All-reduce a 1 on the compute device, so that a broken network fails here and not in the loss.

    Raises:
        GangError: the sum is not the number of ranks, or a rank is lost.
    """
    total = int(all_reduce(torch.ones(1, device=world.device), world.everyone).item())
    if total != world.mesh.world_size:
        raise GangError(
            "the ranks do not add up",
            where=f"rank {world.rank} of {world.mesh.world_size}, {world.device}",
            expected=f"{world.mesh.world_size} as the sum of 1 over the ranks",
            got=str(total),
            fix="test the nodes' network and GPUs; exclude the faulty node",
        )


def _open_store(task: Task, timeout_seconds: float) -> Store:
    open_store = functools.partial(Store, world_size=task.world_size, timeout_seconds=timeout_seconds)
    if task.rank == 0:
        store = open_store(host="0.0.0.0", port=0, is_server=True)  # noqa: S104 - other nodes must reach it
        task.publish(RENDEZVOUS, {"host": own_host(), "port": store.port})
        return store
    address = _wait_for_address(task, timeout_seconds)
    return open_store(host=str(address["host"]), port=int(address["port"]), is_server=False)


def _wait_for_address(task: Task, timeout_seconds: float) -> dict[str, Any]:
    deadline, pause = time.monotonic() + timeout_seconds, 0.02
    while (address := task.published(RENDEZVOUS)) is None:
        if task.stop_requested():
            raise TaskStopped
        if time.monotonic() > deadline:
            raise GangError(
                "rank 0 did not publish where it listens",
                where=f"rank {task.rank} of {task.world_size}, attempt {task.attempt}",
                expected=f"an address within {timeout_seconds:g} s",
                fix="check the log of rank 0",
            )
        time.sleep(pause)
        pause = min(1.0, pause * 1.5)  # back off to spare the shared file system
    return address
