"""Lets a mapped function use ``JobEnvironment``, ``TorchDistributedEnvironment`` and ``Checkpointable``.

The child process of every map (``mapping.calls``) uses ``ItemJobs`` to make each item look like a one-task
job of submitit's local executor. That needs only environment variables, so a map that does not use submitit
never imports it.
"""

import functools
import os
import signal
import sys
import time
from collections.abc import Callable
from typing import Any

from tokenmill.base.environment import set_variables, unset_variables, variable, variables
from tokenmill.base.internals import read_internal
from tokenmill.mapping.records import Codec
from tokenmill.mapping.signals import handling_signals
from tokenmill.storage.names import PICKLES

TORCH_VARIABLES = ("MASTER_ADDR", "MASTER_PORT", "RANK", "WORLD_SIZE", "LOCAL_RANK", "LOCAL_WORLD_SIZE")
"""``TorchDistributedEnvironment.export`` sets these, and raises an error if one is set already."""
_ID_REUSE_SECONDS = 1e-4
"""Time for which a job id is reused for the following items, while submitit is not imported.

No item can import submitit or start a program that quickly, so nothing has seen the id. Setting a new
variable would take longer than such an item.
"""


class ItemJobs:
    """Presents each item that this process runs as a submitit job.

    A function is *checkpointable* if it has submitit's ``checkpoint`` method. ``signals`` are the signals
    on which such a function saves its state.
    """

    def __init__(
        self, function: Callable[[Any], object], codec: Codec, run_url: str, signals: set[int]
    ) -> None:
        self._function = function
        self._codec = codec
        self._folder = f"{run_url}/{PICKLES}"
        self._signals = signals
        self._named_at = 0.0
        # Pickle a checkpointable function now, so that each item can start from a fresh copy.
        is_checkpointable = callable(getattr(type(function), "checkpoint", None))
        self._initial_state = (
            codec.dumps(function) if is_checkpointable and "submitit" in sys.modules else b""
        )
        unset_variables(name for name in variables() if name.startswith("SUBMITIT_LOCAL_"))
        set_variables({"SUBMITIT_EXECUTOR": "local", "SUBMITIT_FOLDER": self._folder})

    def enter(self, batch: str, position: int) -> Callable[[Any], object]:
        """Set up the job environment for the next item, and return the function to call for it."""
        has_submitit = "submitit" in sys.modules
        if not has_submitit and time.monotonic() < self._named_at + _ID_REUSE_SECONDS:
            return self._function
        job_id = f"{batch}-{position}"
        set_variables({"SUBMITIT_LOCAL_JOB_ID": job_id})  # submitit derives MASTER_PORT from it
        self._named_at = time.monotonic()
        if has_submitit:
            keep_own_gpus()
            _leave_process_group()
        if self._initial_state:
            return functools.partial(self._call_checkpointable, f"{self._folder}/{job_id}.checkpoint")
        return self._function

    def _call_checkpointable(self, url: str, item: object) -> object:
        """Run a checkpointable function on an item, and save its checkpoint if a stop signal arrives.

        It resumes from the item's checkpoint if there is one. Otherwise it starts from a fresh copy of the
        function, because the function's state belongs to one item.
        """
        from tokenmill import storage

        if storage.exists(url):
            call = self._codec.loads(storage.read_bytes(url))
        else:
            function = self._codec.loads(self._initial_state)
            call = sys.modules["submitit"].helpers.DelayedSubmission(function, item)
        checkpoint = read_internal(call, "submitit.DelayedSubmission._checkpoint_function", "Checkpointable")
        pid = os.getpid()

        def save_and_exit(number: int, frame: object) -> None:
            for stop_signal in self._signals:  # ignore further signals: SIGTERM may follow the notice at once
                signal.signal(stop_signal, lambda *_: None)
            if os.getpid() == pid:  # the function's forks inherit the handler
                continuation = checkpoint()
                if continuation is not None:
                    storage.write_atomic(url, self._codec.dumps(continuation))
            sys.exit(128 + number)

        with handling_signals(self._signals, save_and_exit):
            return call.result()


def _leave_process_group() -> None:
    """Clear torch's distributed variables and process group, left by an earlier item or by torchrun."""
    if not all(map(variable, TORCH_VARIABLES)):
        return
    unset_variables([*TORCH_VARIABLES, "TORCHELASTIC_USE_AGENT_STORE"])
    distributed = sys.modules.get("torch.distributed")
    if distributed and distributed.is_initialized():
        distributed.destroy_process_group()


@functools.cache
def keep_own_gpus() -> None:
    """Patch ``TorchDistributedEnvironment.export`` to choose among this worker's own GPUs.

    Otherwise all workers of a node would take the node's first GPU.
    """
    environment_class = sys.modules["submitit"].helpers.TorchDistributedEnvironment
    export = environment_class.export

    @functools.wraps(export)
    def export_own_gpu(self: Any, set_cuda_visible_devices: bool = True, overwrite: bool = False) -> Any:
        gpus = variable("CUDA_VISIBLE_DEVICES").replace(",", " ").split()
        export(self, set_cuda_visible_devices, overwrite)
        if set_cuda_visible_devices and gpus:
            set_variables({"CUDA_VISIBLE_DEVICES": gpus[self.local_rank % len(gpus)]})
        return self

    environment_class.export = export_own_gpu
