"""Choose the device and dtype of a job, and query what the device supports.

Training, alignment and inference jobs use this module. By default a job runs on its GPU in bfloat16, or on
the CPU in float32.
"""

import contextlib
import logging
from collections.abc import Iterator

import torch

from tokenmill.base.installer import install_hint
from tokenmill.errors import ConfigError

DTYPES = {"float64": torch.float64, "float32": torch.float32, "bfloat16": torch.bfloat16}
GPU_PATH_DEVICES = {"cuda"}
"""Device types on which training uses the bucket layouts and collectives that are tuned for GPUs."""
_AMPERE = 8
"""The first major compute capability whose tensor cores support bfloat16."""
_TORCH_FOR_CUDA_12 = "torch==2.13.0+cu126"
"""PyTorch publishes no build for CUDA 12 from 2.15 on. Without the suffix, pip would keep another build."""


def choose_device(name: str, local_rank: int) -> torch.device:
    """Return the device of a rank. A GPU is also made the current device of this thread.

    Args:
        name: ``auto``, ``cpu``, ``cuda``, or one GPU, as in ``cuda:1``.
        local_rank: the rank within the node. It picks the GPU if a task sees several.

    Raises:
        ConfigError: there is no such device.
    """
    if name == "cpu":
        return torch.device("cpu")
    num_gpus = torch.cuda.device_count() if torch.cuda.is_available() else 0
    if name == "auto" and not num_gpus:
        return torch.device("cpu")
    index_by_name = {f"cuda:{index}": index for index in range(num_gpus)}
    if num_gpus:
        index_by_name |= dict.fromkeys(("auto", "cuda"), local_rank % num_gpus)
    if name not in index_by_name:
        raise ConfigError(
            "the device is unknown or not available",
            where="device",
            expected="auto or cpu" if name == "cuda" else "auto, cpu or cuda",
            got=f"{name}, with {num_gpus} GPUs visible to torch {torch.__version__}",
            fix="" if num_gpus else _fix_without_gpu(),
        )
    device = torch.device("cuda", index_by_name[name])
    torch.cuda.set_device(device)
    return device


def _fix_without_gpu() -> str:
    return f"if nvidia-smi lists a GPU, install a torch that its driver supports: {install_command()}"


def install_command() -> str:
    """Return the command that installs torch for CUDA 12, for drivers from 525 and V100s."""
    return install_hint(_TORCH_FOR_CUDA_12, "--index-url", "https://download.pytorch.org/whl/cu126")


def choose_dtype(name: str, device: torch.device) -> torch.dtype:
    """Return the dtype for a name. ``auto`` is bfloat16 on a GPU that supports it, and otherwise float32.

    Raises:
        ConfigError: the name is unknown.
    """
    if name == "auto":
        has_bfloat16 = device.type == "cuda" and torch.cuda.get_device_capability(device)[0] >= _AMPERE
        return torch.bfloat16 if has_bfloat16 else torch.float32
    if name not in DTYPES:
        raise ConfigError("unknown dtype", where="dtype", expected=", ".join(["auto", *DTYPES]), got=name)
    return DTYPES[name]


def takes_gpu_paths(device: torch.device) -> bool:
    """Return whether training on this device uses the bucket layouts and collectives tuned for GPUs.

    The results differ only by rounding. Parity tests add ``cpu`` to ``GPU_PATH_DEVICES``.
    """
    return device.type in GPU_PATH_DEVICES


def has_wide_matmuls(device: torch.device) -> bool:
    """Return whether bfloat16 matmuls on this device can write a float32 result."""
    is_nvidia = device.type == "cuda" and not torch.version.hip
    return is_nvidia and torch.cuda.get_device_capability(device)[0] >= _AMPERE


def cpu_has_bfloat16() -> bool:
    """Whether this processor has instructions for matmuls in bfloat16."""
    features = torch.cpu.get_capabilities()
    return any(features.get(name) for name in ("avx512_bf16", "amx_bf16", "bf16"))


@contextlib.contextmanager
def threads(count: int) -> Iterator[None]:
    """Limit the number of torch's CPU threads within a ``with`` block.

    Two processes that each have a thread per core would stall each other.
    """
    previous_count = torch.get_num_threads()
    torch.set_num_threads(max(count, 1))
    try:
        yield
    finally:
        torch.set_num_threads(previous_count)


@contextlib.contextmanager
def capped_allocator(device: torch.device, share: float) -> Iterator[None]:
    """Limit torch's allocator to a share of a GPU's memory within a ``with`` block.

    Otherwise its cache grows until CUDA refuses more, and NCCL, cuBLAS and Triton cannot reclaim any of it. A
    lower limit that the user has set stays in effect. Nothing is limited if CUDA is not initialized.
    """
    with contextlib.ExitStack() as stack:
        if torch.cuda.is_initialized():  # type: ignore[no-untyped-call]
            previous_share = torch.cuda.get_per_process_memory_fraction(device)
            torch.cuda.set_per_process_memory_fraction(min(previous_share, share), device)
            stack.callback(_restore_cap, device, previous_share)
        yield


def _restore_cap(device: torch.device, share: float) -> None:
    with contextlib.suppress(RuntimeError):  # after a CUDA fault every call fails, which would hide the fault
        torch.cuda.set_per_process_memory_fraction(share, device)


def free_bytes(device: torch.device) -> int:
    """Return the bytes that torch's allocator can still get from a GPU, within its cap."""
    free, total = torch.cuda.mem_get_info(device)
    if not torch.cuda.is_initialized():  # type: ignore[no-untyped-call]
        return free
    cap = int(total * torch.cuda.get_per_process_memory_fraction(device))
    return min(free, cap - torch.cuda.memory_reserved(device))


def dtype_name(dtype: torch.dtype) -> str:
    """Return the name of a dtype as it is written in configs.

    >>> dtype_name(torch.bfloat16)
    'bfloat16'
    """
    return str(dtype).removeprefix("torch.")


def describe(device: torch.device, dtype: torch.dtype, *, plain: bool = False) -> str:
    """Describe a device and dtype for a log, including the model name of a GPU.

    >>> describe(torch.device("cpu"), torch.float32)
    'device cpu, dtype float32'
    """
    model = f" ({torch.cuda.get_device_name(device)})" if device.type == "cuda" else ""
    mode = ", plain mode" if plain else ""
    return f"device {device}{model}, dtype {dtype_name(dtype)}{mode}"


def log_device(log: logging.Logger, device: torch.device, dtype: torch.dtype, *, plain: bool = False) -> None:
    """Log a task's device and dtype, for the first line of its attempt's log."""
    log.info("%s", describe(device, dtype, plain=plain), extra={"device": str(device)})
