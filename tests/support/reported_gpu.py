"""A GPU that only reports its name and memory, for the choices that a job makes before it allocates."""

from types import SimpleNamespace

import torch

from tokenmill.parallel.collectives import Group

REPORTED = {
    "h100": ("NVIDIA H100 80GB HBM3", 84_929_347_584),
    "a100": ("NVIDIA A100-SXM4-80GB", 85_097_971_712),
    "h200": ("NVIDIA H200", 143_156 * 2**20),
}
"""Hardware file -> name and ``total_memory`` of ``torch.cuda.get_device_properties``."""


def world_on(monkeypatch, name, memory_bytes, mesh, *, obstacle=""):
    """Return rank 0's world on GPUs that are all alike, so that it need not ask the other ranks."""
    properties = SimpleNamespace(name=name, total_memory=memory_bytes)
    monkeypatch.setattr(torch.cuda, "get_device_properties", lambda *_: properties)
    monkeypatch.setattr(torch.cuda, "get_device_name", lambda *_: name)
    monkeypatch.setattr(torch.cuda, "get_device_capability", lambda *_: (9, 0))
    monkeypatch.setattr("tokenmill.training.planning.job_start.triton_obstacle", lambda: obstacle)
    alone = Group(rank=0, ranks=(0,), device=torch.device("cpu"), handle=None)
    return SimpleNamespace(device=torch.device("cuda", 0), mesh=mesh, everyone=alone)
