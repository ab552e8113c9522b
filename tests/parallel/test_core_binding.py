"""The masks with which ranks bind themselves, on made-up nodes with several NUMA domains."""

import os
import subprocess
import sys
from dataclasses import replace
from types import SimpleNamespace

import pytest
import torch

from tokenmill.backends.slurm.scripts.script import passed_variables
from tokenmill.base import system
from tokenmill.base.environment import SITE_BINDS_CORES
from tokenmill.executors.sites.site import Site
from tokenmill.parallel.core_binding import bind_to_gpu

# As on Perlmutter, the first GPU is near the last of four domains. A domain has 16 cores of two threads.
MASKS = {
    "0000:03:00.0": "ffff0000,00000000,ffff0000,00000000\n",
    "0000:41:00.0": "0000ffff,00000000,0000ffff,00000000\n",
    "0000:82:00.0": "00000000,ffff0000,00000000,ffff0000\n",
    "0000:c1:00.0": "00000000,0000ffff,00000000,0000ffff\n",
}


@pytest.fixture
def bind(monkeypatch):
    """Return a function that binds a rank, and returns the masks that were set."""
    gpus = [SimpleNamespace(pci_domain_id=0, pci_bus_id=int(key[5:7], 16), pci_device_id=0) for key in MASKS]
    monkeypatch.setattr(torch.cuda, "device_count", lambda: len(gpus))
    monkeypatch.setattr(torch.cuda, "get_device_properties", gpus.__getitem__)
    monkeypatch.setattr(system, "_read_text", lambda path: MASKS.get(path.split("/")[-2], ""))

    def bind_rank(gpu, allowed):
        masks = []
        monkeypatch.setattr(system, "read_allowed_cores", lambda: set(allowed))
        monkeypatch.setattr(system, "set_allowed_cores", masks.append)
        bind_to_gpu(torch.device("cuda", gpu), cores_per_rank=4)
        return masks

    return bind_rank


def test_rank_takes_the_allowed_cores_near_its_gpu_if_they_are_enough(bind):
    assert bind(0, range(128)) == [{*range(48, 64), *range(112, 128)}]
    assert bind(3, range(128)) == [{*range(16), *range(64, 80)}]
    assert bind(2, range(20)) == [{16, 17, 18, 19}]
    assert bind(2, range(18)) == bind(0, range(18)) == []


def test_site_with_its_own_binding_keeps_it(bind, monkeypatch):
    site = Site(name="s")
    assert SITE_BINDS_CORES not in passed_variables(site)
    assert SITE_BINDS_CORES in passed_variables(replace(site, srun_args=("--cpu-bind=none",)))
    monkeypatch.setenv(SITE_BINDS_CORES, "1")
    assert bind(0, range(128)) == []


@pytest.mark.skipif(len(system.read_allowed_cores()) < 2, reason="needs two cores, and Linux")
def test_mask_reaches_the_threads_that_already_run():
    core = max(os.sched_getaffinity(0))
    program = f"""
import os, threading
from tokenmill.base import system
thread = threading.Thread(target=threading.Event().wait, daemon=True)
thread.start()
system.set_allowed_cores({{{core}}})
assert os.sched_getaffinity(0) == os.sched_getaffinity(thread.native_id) == {{{core}}}
"""
    subprocess.run([sys.executable, "-c", program], check=True)
