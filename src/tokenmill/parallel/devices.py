"""Device and dtype of a job: by default the GPU that it has, in bfloat16."""

import contextlib
import logging
from collections.abc import Iterator

import torch

from tokenmill.base.installer import install_hint
from tokenmill.errors import ConfigError

__all__ = [
    "DTYPES",
    "choose_device",
    "choose_dtype",
    "cpu_has_bfloat16",
    "describe",
    "dtype_name",
    "has_wide_matmuls",
    "install_command",
    "takes_gpu_paths",
    "threads",
]

DTYPES = {"float64": torch.float64, "float32": torch.float32, "bfloat16": torch.bfloat16}
GPU_PATH_DEVICES = {"cuda"}
_AMPERE = 8
"""First major compute capability whose tensor cores take bfloat16."""


def choose_device(name: str, local_rank: int) -> torch.device:
    """Device of a rank; a GPU also becomes the current one of this thread.

    Args:
        name: ``auto``, ``cpu``, ``cuda``, or one GPU, as in ``cuda:1``.
        local_rank: rank within the node; it picks the GPU where a task sees several.

    Raises:
        ConfigError: there is no such device.
    """
    if name == "cpu":
        return torch.device("cpu")
    num_gpus = torch.cuda.device_count() if torch.cuda.is_available() else 0
    if name == "auto" and not num_gpus:
        return torch.device("cpu")
    indices = {f"cuda:{index}": index for index in range(num_gpus)}
    if num_gpus:
        indices |= dict.fromkeys(("auto", "cuda"), local_rank % num_gpus)
    if name not in indices:
        raise ConfigError(
            "no such device",
            where="device",
            expected="auto or cpu" if name == "cuda" else "auto, cpu or cuda",
            got=f"{name}, with {num_gpus} GPUs visible to torch {torch.__version__}",
            fix="" if num_gpus else _fix_without_gpu(),
        )
    device = torch.device("cuda", indices[name])
    torch.cuda.set_device(device)
    return device


def _fix_without_gpu() -> str:
    return f"if nvidia-smi lists a GPU, install a torch that its driver supports: {install_command()}"


def install_command() -> str:
    """Command that installs this torch for CUDA 12, which drivers from 525 on support, and V100s too."""
    # with the suffix, since pip takes any installed build of the same version for the right one
    version = str(torch.__version__).partition("+")[0]
    return install_hint(f"torch=={version}+cu126", "--index-url", "https://download.pytorch.org/whl/cu126")


def choose_dtype(name: str, device: torch.device) -> torch.dtype:
    """Dtype of a name; ``auto`` is bfloat16 on a GPU that computes in it, else float32.

    Raises:
        ConfigError: the name is unknown.
    """
    if name == "auto":
        is_fast = device.type == "cuda" and torch.cuda.get_device_capability(device)[0] >= _AMPERE
        return torch.bfloat16 if is_fast else torch.float32
    if name not in DTYPES:
        raise ConfigError("unknown dtype", where="dtype", expected=", ".join(["auto", *DTYPES]), got=name)
    return DTYPES[name]


def takes_gpu_paths(device: torch.device) -> bool:
    """Return whether a training arranges its buckets and messages for the speed of a GPU.

    The results differ only by rounding. Tests of parity add ``cpu`` to ``GPU_PATH_DEVICES``.
    """
    return device.type in GPU_PATH_DEVICES


def has_wide_matmuls(device: torch.device) -> bool:
    """Return whether torch's matmuls of bfloat16 can write float32 there."""
    is_nvidia = device.type == "cuda" and not torch.version.hip
    return is_nvidia and torch.cuda.get_device_capability(device)[0] >= _AMPERE


def cpu_has_bfloat16() -> bool:
    """Whether this processor has instructions for matmuls in bfloat16."""
    features = torch.cpu.get_capabilities()
    return any(features.get(name) for name in ("avx512_bf16", "amx_bf16", "bf16"))


@contextlib.contextmanager
def threads(count: int) -> Iterator[None]:
    """Limit torch's CPU threads in a block; two processes with a thread per core would stall each other."""
    before = torch.get_num_threads()
    torch.set_num_threads(max(count, 1))
    try:
        yield
    finally:
        torch.set_num_threads(before)


@contextlib.contextmanager
def capped_allocator(device: torch.device, share: float) -> Iterator[None]:
    """Limit torch's allocator to a share of a GPU that is in use; a lower limit of the user's stays.

    Its cache grows until CUDA refuses it more, and NCCL, cuBLAS and Triton cannot make it give any back.
    """
    with contextlib.ExitStack() as stack:
        if torch.cuda.is_initialized():  # type: ignore[no-untyped-call]
            before = torch.cuda.get_per_process_memory_fraction(device)
            torch.cuda.set_per_process_memory_fraction(min(before, share), device)
            stack.callback(_restore_cap, device, before)
        yield


def _restore_cap(device: torch.device, share: float) -> None:
    with contextlib.suppress(RuntimeError):  # after a fault of CUDA every call fails, and would hide it
        torch.cuda.set_per_process_memory_fraction(share, device)


def free_bytes(device: torch.device) -> int:
    """Return the bytes that torch's allocator can still get from a GPU, within its cap."""
    free, total = torch.cuda.mem_get_info(device)
    if not torch.cuda.is_initialized():  # type: ignore[no-untyped-call]
        return free
    cap = int(total * torch.cuda.get_per_process_memory_fraction(device))
    return min(free, cap - torch.cuda.memory_reserved(device))


def dtype_name(dtype: torch.dtype) -> str:
    """Name of a dtype in configs.

    >>> dtype_name(torch.bfloat16)
    'bfloat16'
    """
    return str(dtype).removeprefix("torch.")


def describe(device: torch.device, dtype: torch.dtype, *, plain: bool = False) -> str:
    """Device and dtype for a log, with the model of a GPU.

    >>> describe(torch.device("cpu"), torch.float32)
    'device cpu, dtype float32'
    """
    model = f" ({torch.cuda.get_device_name(device)})" if device.type == "cuda" else ""
    mode = ", plain mode" if plain else ""
    return f"device {device}{model}, dtype {dtype_name(dtype)}{mode}"


def log_device(log: logging.Logger, device: torch.device, dtype: torch.dtype, *, plain: bool = False) -> None:
    """Log a task's device and dtype, for the first line of its attempt's log."""
    log.info("%s", describe(device, dtype, plain=plain), extra={"device": str(device)})
