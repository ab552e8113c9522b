"""The doctor's checks of a single node, which ``doctor.rank`` calls.

They cover software versions, the sandbox, access to the run folder, and the speed of matmuls and memory.
"""

import contextlib
import hashlib
import importlib.metadata
import platform
import random
import re
import shutil
import subprocess
import time

import torch

from tokenmill import storage
from tokenmill.base import system
from tokenmill.base.environment import variable
from tokenmill.doctor.journal import CheckJournal, CheckResult
from tokenmill.doctor.timing import best_seconds, sustained_rate
from tokenmill.errors import ConfigError, StorageError
from tokenmill.evaluation.grading.sandbox import Sandbox, SandboxConfig
from tokenmill.executors.machine_gpus import visible_gpus
from tokenmill.run_folder.jobs.job import Task

_FILE_BYTES = 8_000_000
"""Size of the test file that each rank writes to the run folder."""
_PROGRAM_SECONDS = 30.0
"""Timeout for asking the C compiler for its version."""


def _driver_version() -> str:
    match = re.search(r" (\d+\.\d+[.\d]*) ", system.read_nvidia_driver())
    return match[1] if match else ""


def _compiler() -> str:
    """Return the version of the C compiler that Triton would use, or an empty string if none runs."""
    if program := variable("CC") or shutil.which("gcc") or shutil.which("clang"):
        with contextlib.suppress(OSError, subprocess.SubprocessError):
            command = [program, "--version"]
            output = subprocess.check_output(command, text=True, timeout=_PROGRAM_SECONDS)
            return output.partition("\n")[0]
    return ""


def _package_version(name: str) -> str:
    with contextlib.suppress(importlib.metadata.PackageNotFoundError):
        return importlib.metadata.version(name)
    return ""


def versions() -> CheckResult:
    """Return the versions of the software that training depends on, by name.

    Missing software has an empty version. Missing optional libraries are left out.
    """
    optional = {name: _package_version(name) for name in ("fla-core", "flash-attn-3", "flash-attn-4")}
    optional["ROCm"] = torch.version.hip or ""
    has_nccl = torch.version.cuda is not None and torch.distributed.is_nccl_available()
    nccl = torch.cuda.nccl.version() if has_nccl else ()  # type: ignore[no-untyped-call]  # torch's
    return {
        "tokenmill": _package_version("tokenmill"),
        "Python": platform.python_version(),
        "torch": str(torch.__version__),
        "CUDA": torch.version.cuda or "",
        "driver": _driver_version(),
        "NCCL": ".".join(map(str, nccl)),
        "Triton": _package_version("triton") or _package_version("triton-rocm"),
        "C compiler": _compiler(),
        "kernel": platform.release(),
        **{name: version for name, version in optional.items() if version},
    }


def try_sandbox() -> CheckResult:
    """Return the isolation that model-generated code gets on this node, or why it cannot run here."""
    try:
        return {"isolation": Sandbox(SandboxConfig(allow=True)).find_isolation()}
    except ConfigError as error:
        return {"isolation": "", "refusal": f"{error.what} ({error.got})"}


def device_facts(device: torch.device, dtype: torch.dtype) -> CheckResult:
    """Return the type, name and memory of a device.

    For a GPU, the result also has its free memory and its entry in ``CUDA_VISIBLE_DEVICES``.
    """
    facts: CheckResult = {"type": device.type, "dtype": str(dtype).removeprefix("torch.")}
    if device.type == "cpu":
        name = system.read_processor_name()
        return facts | {"name": name, "memory_bytes": 0}
    free_bytes, memory_bytes = torch.cuda.mem_get_info(device)
    gpu_id_by_index = dict(enumerate(visible_gpus()))
    facts |= {
        "name": torch.cuda.get_device_name(device),
        "id": gpu_id_by_index.get(device.index, str(device.index)),
    }
    return facts | {"memory_bytes": memory_bytes, "free_bytes": free_bytes}


def matmul_speed(device: torch.device, dtype: torch.dtype, seconds: float) -> CheckResult:
    """Measure the sustained FLOP/s of a large matmul, and the share of time spent waiting for a core."""
    size = 8192 if device.type == "cuda" else 384
    left, right = (torch.randn(size, size, device=device).to(dtype) for _ in range(2))
    product = torch.empty_like(left)
    rate, busy = sustained_rate(lambda: torch.mm(left, right, out=product), device, seconds)
    return {"flops": 2 * size**3 * rate, "busy": busy}


def memory_speed(device: torch.device) -> CheckResult:
    """Measure the memory bandwidth: the bytes per second that a large copy reads and writes."""
    num_bytes = 2**30 if device.type == "cuda" else 2**25
    source = torch.ones(num_bytes, dtype=torch.uint8, device=device)
    target = torch.empty_like(source)
    seconds = best_seconds(lambda: target.copy_(source), device, repeats=10)
    return {"bandwidth": 2 * num_bytes / seconds}  # each byte is read once and written once


def _test_file_content(rank: int) -> bytes:
    """Return the reproducible random bytes of a rank's test file."""
    return random.Random(rank).randbytes(_FILE_BYTES)


def check_folder(journal: CheckJournal, task: Task, peer: int) -> None:
    """Write a file to the run folder, and read back the file that the rank ``peer`` wrote.

    All ranks must call this function, because it contains barriers.
    """
    own_url = storage.join(task.exchange_url, f"probe-{task.rank}.bin")
    peer_url = storage.join(task.exchange_url, f"probe-{peer}.bin")
    with journal.check("folder/write", is_fatal=True) as result:
        content = _test_file_content(task.rank)
        start = time.perf_counter()
        storage.write_atomic(own_url, content)
        result["bandwidth"] = _FILE_BYTES / (time.perf_counter() - start)
    # The first barrier lines the ranks up. Barriers work through files, so the second one takes as long as a
    # new file needs to become visible on all nodes.
    task.world.barrier()
    start = time.perf_counter()
    task.world.barrier()
    visible_seconds = time.perf_counter() - start
    with journal.check("folder/read") as result:
        start = time.perf_counter()
        content = storage.read_bytes(peer_url)
        result |= {"bandwidth": _FILE_BYTES / (time.perf_counter() - start), "seconds": visible_seconds}
        if content != _test_file_content(peer):
            digest = hashlib.sha256(content).hexdigest()[:12]
            raise StorageError(
                f"the file that rank {peer} wrote has different content when it is read here",
                where=peer_url,
                got=f"{len(content)} of {_FILE_BYTES} bytes, SHA-256 {digest}",
            )
    task.world.barrier()  # all ranks have finished reading, so the files can be removed
    storage.remove(own_url)
