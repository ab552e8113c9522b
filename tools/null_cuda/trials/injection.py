"""Spoils a kernel's outputs after each of its launches, also in the replay of a CUDA graph."""

import inspect
import traceback
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch
from tools.lib import injection
from tools.null_cuda.trials import traces
from tools.null_cuda.trials.catalogue import Target
from torch import Tensor

__all__ = ["Fault", "Injector"]


@dataclass(frozen=True)
class Fault:
    """A relative error of a kernel's outputs."""

    target: Target
    extent: str
    """``all rows``, ``last row``, or ``one rank``: all rows on the second of two ranks."""
    size: float

    def spoil(self, output: Tensor) -> None:
        """Multiply values by 1 ± size. The signs vary, since the next norm would undo a common factor."""
        part = output.select(self.target.row_dim, -1) if self.extent == "last row" else output
        signs = 2 * torch.randint(2, part.shape, generator=torch.Generator().manual_seed(0)) - 1
        largest = torch.finfo(part.dtype).max  # FP8 would overflow to NaN, which is no subtle fault
        part.copy_((part.float() * (1 + self.size * signs)).clamp(-largest, largest))


def _find_direction() -> str:
    """Return the innermost pass on the stack, so that a recomputation counts as forward."""
    names = (frame.f_code.co_name for frame, _ in traceback.walk_stack(inspect.currentframe()))
    return next((name for name in names if name in ("forward", "backward")), "forward")


class Injector:
    """Takes the place of ``compute.interpret``.

    Attributes:
        launches: the kernel and direction of every launch.
    """

    def __init__(self, fault: Fault | None) -> None:
        self._fault = fault
        self.launches: list[tuple[str, str]] = []

    def __call__(self, real: Callable[..., None], executor: Any, call: Any) -> None:
        """Run a kernel."""
        given = dict(zip(executor.arg_names, call[0], strict=False)) | call[1]
        with np.errstate(all="ignore"):  # masked lanes take the logarithm of zero
            traces.launch(real, executor, {name: given[name] for name in executor.arg_names})
        kernel = f"{executor.fn.__module__.rpartition('.')[2]}.{executor.fn.__name__}"
        direction = _find_direction()
        self.launches.append((kernel, direction))
        fault = self._fault
        if fault and (fault.target.kernel, fault.target.direction) == (kernel, direction):
            for name in fault.target.outputs.split():
                injection.act(fault.spoil, given[name])
