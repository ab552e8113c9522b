"""Optional import of Triton, and the helpers that all Triton kernels share.

GPU builds of torch include Triton. Kernels can be defined without it, and only launching one needs it. With
other builds of torch, this module does not import Triton even if it is installed, because the import takes a
third of a second and workers start by the thousand. The exception is a program that has imported Triton
before this module. With ``TRITON_INTERPRET=1``, kernels then run on CPU tensors, which is how they are tested
without a GPU.

Kernel arguments are annotated with ``Value`` or ``constexpr``, because Triton resolves annotations and
accepts no others.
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
    constexpr = Value = int  # placeholders, so that the annotations of kernels can be evaluated
    _builds = (torch.version.cuda, torch.version.hip, getattr(torch.version, "xpu", None))
    if any(_builds) or "triton" in sys.modules:
        with contextlib.suppress(ImportError):
            import triton
            import triton.language as tl

            constexpr = tl.constexpr
            Value = tl.tensor


_MIN_CAPABILITY = (8, 0)

Grid = Sequence[int] | Callable[[Mapping[str, int]], Sequence[int]]
"""A launch grid: the number of programs per dim, or a function of the chosen block sizes."""


class Kernel(Protocol):
    """A Triton function, which is launched over a grid or called from another kernel."""

    def __getitem__(self, grid: Grid) -> Callable[..., object]:
        """Return a function that launches the kernel over a grid of programs."""

    def __call__(self, *arguments: Any) -> Any:
        """Call this function from inside another kernel."""


class _Missing:
    """Replaces a kernel when Triton is missing, and raises an error when it is launched."""

    def __getitem__(self, grid: Grid) -> Callable[..., object]:
        raise MissingExtraError.of("triton", "dev", "a kernel for GPUs")

    def __call__(self, *arguments: Any) -> Any:
        return self[()]


def jit(function: Callable[..., Any]) -> Kernel:
    """Turn a function into a Triton kernel.

    Without Triton, the result raises ``MissingExtraError`` when it is launched.
    """
    kernel: Kernel = _Missing() if triton is None else triton.jit(function)
    return kernel


def tuned(configs: Sequence[Mapping[str, int]], key: Sequence[str]) -> Callable[[Kernel], Kernel]:
    """Return a decorator that autotunes a kernel's block sizes, once per value of the key arguments.

    The kernel must have a constexpr argument ``EXACT``, which is true for float32. Such kernels always use
    the first config: float32 matmuls do not run on tensor cores, and large blocks would not fit in the
    registers.

    Args:
        configs: the candidates, each with values for constexpr arguments, ``num_warps`` and ``num_stages``.
            The smallest comes first, and is the only one that Triton's interpreter uses.
        key: the names of the arguments whose values may change the best choice.
    """

    def decorate(kernel: Kernel) -> Kernel:
        if triton is None:
            return kernel
        candidates = configs[:1] if triton.knobs.runtime.interpret else configs
        # triton.Config takes the constexpr arguments as a dict, and the launch options as keywords.
        launch_options = ("num_warps", "num_stages")
        triton_configs = [
            triton.Config(
                {name: value for name, value in config.items() if name not in launch_options},
                **{name: value for name, value in config.items() if name in launch_options},
            )
            for config in candidates
        ]
        prune = {"early_config_prune": _prune_configs}
        autotune = triton.autotune(configs=triton_configs, key=[*key, "EXACT"], prune_configs_by=prune)
        tuned_kernel: Kernel = autotune(kernel)
        return tuned_kernel

    return decorate


def _prune_configs(configs: list[Any], arguments: Mapping[str, Any], **more: Any) -> list[Any]:
    """Keep only the first, smallest config for float32 kernels."""
    return configs[:1] if {**arguments, **more}["EXACT"] else configs


def use_triton(*tensors: Tensor) -> bool:
    """Return whether to use a Triton kernel on these tensors, instead of torch's operations.

    The tensors must be on a GPU, in float32, bfloat16 or float16. Triton is not used inside torch.compile,
    which fuses the reference with the surrounding operations. It is also not used if the switches of all
    Triton kernels in ``fast_paths`` are off, as after ``set_triton(is_on=False)``, or if ``triton_obstacle``
    reports a problem. Callers must still check the switch of their own kernel.
    """
    if triton is None or torch.compiler.is_compiling() or all(map(is_off, TRITON_PATHS)):
        return False
    are_supported = all(
        t.is_cuda and t.dtype in (torch.float32, torch.bfloat16, torch.float16) for t in tensors
    )
    return are_supported and not triton_obstacle()


def set_triton(*, is_on: bool) -> None:
    """Turn Triton's kernels on or off in this process."""
    allow_triton(is_allowed=is_on)


@contextlib.contextmanager
def triton_kernels(*, is_on: bool) -> Iterator[None]:
    """Turn Triton's kernels on or off for the duration of a ``with`` block."""
    was_on = allow_triton(is_allowed=is_on)
    try:
        yield
    finally:
        set_triton(is_on=was_on)


@contextlib.contextmanager
def reporting_compilations(report: Callable[[], object]) -> Iterator[None]:
    """Call ``report`` each time Triton compiles a kernel inside the ``with`` block."""
    if triton is None:
        yield
        return
    previous_hook = triton.knobs.runtime.jit_post_compile_hook
    triton.knobs.runtime.jit_post_compile_hook = lambda **_: report()
    try:
        yield
    finally:
        triton.knobs.runtime.jit_post_compile_hook = previous_hook


@functools.cache
def triton_obstacle() -> str:
    """Return the reason why Triton cannot launch kernels on the current GPU, and log it once.

    Returns an empty string if Triton works.
    """
    if obstacle := _find_obstacle():
        logging.getLogger("tokenmill.kernels").warning(
            "falling back from Triton kernels to torch operations, which need more time and memory: %s",
            obstacle,
        )
    return obstacle


def _find_obstacle() -> str:
    if triton is None:
        return "Triton is not installed"
    if triton.knobs.runtime.interpret:
        return ""
    if (capability := torch.cuda.get_device_capability()) < _MIN_CAPABILITY:
        return f"the GPU has compute capability {capability[0]}.{capability[1]}, and the kernels need 8.0"
    # Triton builds its launcher from C on every node (triton/runtime/build.py).
    if not (triton.knobs.build.cc or shutil.which("gcc") or shutil.which("clang")):
        return "there is no C compiler; put gcc on PATH, or set CC"
    try:
        triton.runtime.driver.active.get_current_target()
    except Exception as error:  # whatever the compiler or the loader raises, such as for a missing Python.h
        return f"Triton cannot build its launcher ({type(error).__name__}: {error})"
    return ""


def use_manual_backward(*tensors: Tensor) -> bool:
    """Return whether to use a hand-written backward pass, which needs fewer operations on a CPU.

    All tensors must be on the CPU and have the same dtype, float32 or float64, and the fast path
    ``cpu_kernels`` must be on. The answer is False inside torch.compile, which generates its own backward
    pass.
    """
    if torch.compiler.is_compiling():
        return False
    dtype = tensors[0].dtype
    are_supported = dtype in (torch.float32, torch.float64) and all(
        t.is_cpu and t.dtype == dtype for t in tensors
    )
    return are_supported and fast_paths.is_on("cpu_kernels")


def apply(function: type[torch.autograd.Function], *arguments: Any) -> Any:
    """Call ``function.apply``, which torch leaves without type annotations."""
    return function.apply(*arguments)  # type: ignore[no-untyped-call]  # torch's


def divide_up(size: int, block: int) -> int:
    """Return the number of blocks needed to cover ``size``, that is, size / block rounded up."""
    return -(-size // block)


def power_of_two(size: int) -> int:
    """Return the smallest power of two that is at least ``size``.

    >>> [power_of_two(size) for size in (1, 5, 64)]
    [1, 8, 64]
    """
    return 1 << max(0, size - 1).bit_length()
