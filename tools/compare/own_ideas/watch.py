"""Callbacks with which tools.compare.own_ideas measures, pauses and breaks a training."""

import gc
import os
import time
import weakref
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from torch import Tensor, UntypedStorage
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves

from tokenmill.run_folder.jobs.job import Task
from tokenmill.training.custom.callbacks import FinishedStep

MAX_HOLD_SECONDS = 240.0


class LiveBytes(TorchDispatchMode):
    """Adds up the memory of all tensors of the process after every operation, and keeps the maximum."""

    def __init__(self) -> None:
        super().__init__()  # type: ignore[no-untyped-call]  # torch's
        self.peak = 0
        self._storages: weakref.WeakValueDictionary[int, UntypedStorage] = weakref.WeakValueDictionary()
        gc.collect()
        self._add(gc.get_objects())

    def _add(self, values: list[Any]) -> None:
        for value in values:
            # isinstance would ask each object for its class, at which some warn and a dead weak proxy raises
            if issubclass(type(value), Tensor) and value.is_cpu and not value.is_sparse:
                storage = value.untyped_storage()
                self._storages[id(storage)] = storage
        self.peak = max(self.peak, sum(each.nbytes() for each in self._storages.values() if each.data_ptr()))

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        result = func(*args, **(kwargs or {}))
        self._add(tree_leaves(result))
        return result


_measuring: list[LiveBytes] = []


@dataclass(frozen=True, kw_only=True)
class Measure:
    """Writes the peak bytes of each rank in a step to ``peak-PP_RANK-RANK``."""

    folder: str
    number: int

    def after_step(self, step: FinishedStep, _state: dict[str, Any]) -> None:
        """Begin before that step, and end after it."""
        if step.number == self.number - 1:
            _measuring.append(LiveBytes().__enter__())  # type: ignore[no-untyped-call]  # torch's
        elif _measuring:
            mode = _measuring.pop()
            mode.__exit__(None, None, None)  # type: ignore[no-untyped-call]  # torch's
            Path(self.folder, f"peak-{step.model.layout.pp.rank}-{step.rank}").write_text(str(mode.peak))


@dataclass(frozen=True, kw_only=True)
class Hold:
    """After a step, writes the node of rank 0 to ``held`` and waits until SLURM's signal has come."""

    folder: str
    number: int

    def after_step(self, step: FinishedStep, _state: dict[str, Any]) -> None:
        """Wait, if it is that step."""
        if step.number != self.number or step.rank:
            return
        Path(self.folder, "held").write_text(os.environ["SLURMD_NODENAME"])
        tasks = [each for each in gc.get_objects() if type(each) is Task]  # a callback is not given its task
        end = time.monotonic() + MAX_HOLD_SECONDS
        while not any(task.stop_requested() for task in tasks) and time.monotonic() < end:
            time.sleep(0.05)


@dataclass(frozen=True, kw_only=True)
class Fail:
    """Raises on rank 1."""

    def after_step(self, step: FinishedStep, _state: dict[str, Any]) -> dict[str, float]:
        """Divide by zero there."""
        return {"ratio": 1 / (1 - step.rank)}
