"""Bind a rank to the CPU cores near its GPU.

On a node with several NUMA domains, each GPU is attached to one of them. A rank that runs elsewhere launches
its kernels and copies its tensors across the link between the sockets. ``gpu_check`` binds each rank of a
gang once it has its GPU. torch has such a binding too, but offers it only through torchrun.
"""

from collections.abc import Sequence

import torch

from tokenmill.base import system
from tokenmill.base.environment import SITE_BINDS_CORES, variable


def bind_to_gpu(device: torch.device, cores_per_rank: int) -> set[int]:
    """Bind this process to its cores near a GPU, and return them. The set is empty if nothing has changed."""
    if variable(SITE_BINDS_CORES):
        return set()
    near_cores = [_read_near_cores(index) for index in range(torch.cuda.device_count())]
    cores = choose_near_cores(near_cores, device.index, system.read_allowed_cores(), cores_per_rank)
    if cores:
        system.set_allowed_cores(cores)
    return cores


def choose_near_cores(
    near_cores: Sequence[set[int]], gpu: int, allowed: set[int], cores_per_rank: int
) -> set[int]:
    """Return the cores for the rank of a GPU, or an empty set if the rank should keep the allowed ones.

    On a shared node, the job may have only a few cores near the GPU. Its ranks would then crowd on these.

    >>> near_cores = [{0, 1, 2, 3}, {4, 5, 6, 7}]
    >>> choose_near_cores(near_cores, 1, {2, 3, 4, 5}, 2), choose_near_cores(near_cores, 1, {1, 2, 3, 4}, 2)
    ({4, 5}, set())

    Args:
        near_cores: the cores near each GPU that the process sees.
        gpu: the index of the rank's GPU among those.
        allowed: the cores on which the process may run.
        cores_per_rank: the number of cores that each rank has requested.
    """
    cores = near_cores[gpu] & allowed
    num_sharing_ranks = near_cores.count(near_cores[gpu])
    if cores == allowed or len(cores) < num_sharing_ranks * max(1, cores_per_rank):
        return set()
    return cores


def _read_near_cores(gpu: int) -> set[int]:
    properties = torch.cuda.get_device_properties(gpu)
    domain, bus, device = (
        getattr(properties, f"pci_{name}_id", None) for name in ("domain", "bus", "device")
    )
    if not (isinstance(domain, int) and isinstance(bus, int) and isinstance(device, int)):
        return set()
    return system.read_device_cores(f"{domain:04x}:{bus:02x}:{device:02x}.0")
