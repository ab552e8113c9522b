"""Optional import of Triton, which GPU builds of torch include.

Kernels are defined either way; only starting one needs Triton. Other builds leave an installed Triton alone:
importing it takes a third of a second, and workers start by the thousand. A program that imports it before
this module has it all the same: with ``TRITON_INTERPRET=1`` kernels then run on CPU tensors, which is how
they are tested without a GPU.

Kernel arguments are annotated ``Value`` or ``constexpr``: Triton resolves annotations and accepts no others.
"""

import contextlib
import functools
import logging
import shutil
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Protocol, TypeAlias

import torch
from torch import Tensor

from tokenmill.errors import MissingExtraError
from tokenmill.kernels.checking import fast_paths
from tokenmill.kernels.checking.fast_paths import TRITON_PATHS, allow_triton, is_off

if TYPE_CHECKING:
    tl: Any
    triton: Any
    constexpr: TypeAlias = Any
    Value: TypeAlias = Any
else:
    triton = tl = None
    constexpr = Value = int
    _builds = (torch.version.cuda, torch.version.hip, getattr(torch.version, "xpu", None))
    if any(_builds) or "triton" in sys.modules:
        with contextlib.suppress(ImportError):
            import triton
            import triton.language as tl

            constexpr, Value = tl.constexpr, tl.tensor

__all__ = [
    "apply",
    "divide_up",
    "power_of_two",
    "reporting_compilations",
    "set_triton",
    "triton_kernels",
    "triton_obstacle",
    "use_triton",
]


_MIN_CAPABILITY = (8, 0)

Grid = Sequence[int] | Callable[[Mapping[str, int]], Sequence[int]]
"""Number of programs in every direction, or how to find it from the block sizes chosen."""


class Kernel(Protocol):
    """A Triton function: launched over a grid, or called by another one."""

    def __getitem__(self, grid: Grid) -> Callable[..., object]:
        """The kernel over a grid of programs."""

    def __call__(self, *arguments: Any) -> Any:
        """Its value within another kernel."""


class _Missing:
    def __getitem__(self, grid: Grid) -> Callable[..., object]:
        raise MissingExtraError.of("triton", "dev", "a kernel for GPUs")

    def __call__(self, *arguments: Any) -> Any:
        return self[()]


def jit(function: Callable[..., Any]) -> Kernel:
    """Make a function a kernel; without Triton, one that raises when it is launched."""
    kernel: Kernel = _Missing() if triton is None else triton.jit(function)
    return kernel


def tuned(configs: Sequence[Mapping[str, int]], key: Sequence[str]) -> Callable[[Kernel], Kernel]:
    """Choose the fastest of some block sizes by trying them, once per value of the key arguments.

    The kernel has a constexpr argument ``EXACT``, true for float32, whose products tensor cores do not make:
    it then takes the first, for large blocks of such numbers fit in no registers.

    Args:
        configs: values of constexpr arguments, and ``num_warps`` and ``num_stages``; the smallest first,
            which is the interpreter's.
        key: arguments for whose values another choice may be best.
    """

    def decorate(kernel: Kernel) -> Kernel:
        if triton is None:
            return kernel
        chosen = configs[:1] if triton.knobs.runtime.interpret else configs
        options = ("num_warps", "num_stages")
        made = [
            triton.Config(
                {name: value for name, value in config.items() if name not in options},
                **{name: value for name, value in config.items() if name in options},
            )
            for config in chosen
        ]
        prune = {"early_config_prune": _fewer}
        result: Kernel = triton.autotune(configs=made, key=[*key, "EXACT"], prune_configs_by=prune)(kernel)
        return result

    return decorate


def _fewer(configs: list[Any], arguments: Mapping[str, Any], **more: Any) -> list[Any]:
    return configs[:1] if {**arguments, **more}["EXACT"] else configs


def use_triton(*tensors: Tensor) -> bool:
    """Whether to use the Triton version of a kernel; else torch's operations take over.

    Not for float64, not within torch.compile, which fuses the reference with the surrounding operations,
    not in plain mode or if ``set_triton`` has turned it off, and not if ``triton_obstacle`` finds one.
    Each kernel also has a switch of its own in ``fast_paths``.
    """
    if triton is None or torch.compiler.is_compiling() or all(map(is_off, TRITON_PATHS)):
        return False
    suits = all(t.is_cuda and t.dtype in (torch.float32, torch.bfloat16, torch.float16) for t in tensors)
    return suits and not triton_obstacle()


def set_triton(*, is_on: bool) -> None:
    """Turn Triton's kernels on or off in this process."""
    allow_triton(is_allowed=is_on)


@contextlib.contextmanager
def triton_kernels(*, is_on: bool) -> Iterator[None]:
    """``set_triton`` within a block."""
    before = allow_triton(is_allowed=is_on)
    try:
        yield
    finally:
        set_triton(is_on=before)


@contextlib.contextmanager
def reporting_compilations(report: Callable[[], object]) -> Iterator[None]:
    """Call a function whenever Triton has compiled a kernel within a block."""
    if triton is None:
        yield
        return
    before = triton.knobs.runtime.jit_post_compile_hook
    triton.knobs.runtime.jit_post_compile_hook = lambda **_: report()
    try:
        yield
    finally:
        triton.knobs.runtime.jit_post_compile_hook = before


@functools.cache
def triton_obstacle() -> str:
    """Reason why Triton cannot launch kernels on the current GPU, logged once; empty if it can."""
    if obstacle := _find_obstacle():
        logging.getLogger("tokenmill.kernels").warning(
            "torch's operations replace Triton's kernels, and need more time and memory: %s", obstacle
        )
    return obstacle


def _find_obstacle() -> str:
    if triton is None:
        return "Triton is not installed"
    if triton.knobs.runtime.interpret:
        return ""
    if (capability := torch.cuda.get_device_capability()) < _MIN_CAPABILITY:
        return f"the GPU has compute capability {capability[0]}.{capability[1]}, and they need 8.0"
    # Triton builds its launcher from C on every node (triton/runtime/build.py).
    if not (triton.knobs.build.cc or shutil.which("gcc") or shutil.which("clang")):
        return "there is no C compiler; put gcc on PATH, or set CC"
    try:
        triton.runtime.driver.active.get_current_target()
    except Exception as error:  # whatever the compiler or the loader raises, such as for a missing Python.h
        return f"Triton cannot build its launcher ({type(error).__name__}: {error})"
    return ""


def use_manual_backward(*tensors: Tensor) -> bool:
    """Whether to use a manual backward pass, which saves operations on a CPU.

    In one dtype of at least float32, and not within torch.compile, which has its own.
    """
    if torch.compiler.is_compiling():
        return False
    first = tensors[0].dtype
    suits = first in (torch.float32, torch.float64) and all(t.is_cpu and t.dtype == first for t in tensors)
    return suits and fast_paths.is_on("cpu_kernels")


def apply(function: type[torch.autograd.Function], *arguments: Any) -> Any:
    """Call an autograd function."""
    return function.apply(*arguments)  # type: ignore[no-untyped-call]  # torch's


def divide_up(size: int, block: int) -> int:
    """Number of blocks that cover a size."""
    return -(-size // block)


def power_of_two(size: int) -> int:
    """The least power of two that is not smaller.

    >>> [power_of_two(size) for size in (1, 5, 64)]
    [1, 8, 64]
    """
    return 1 << max(0, size - 1).bit_length()
