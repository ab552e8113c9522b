"""Write the log of a pretraining job: its opening lines, and one line for each logged step.

``StepLog`` also completes each step's metrics with throughput, MFU and memory. The training loop creates it,
and ``TrainingMonitor`` calls it.
"""

from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Any

from tokenmill.models.huggingface.router_losses import describe_unbalanced
from tokenmill.parallel.collectives import World
from tokenmill.parallel.devices import DTYPES
from tokenmill.run_folder.jobs.job import Task
from tokenmill.training.monitoring.heldout import announce_heldout
from tokenmill.training.monitoring.metrics import (
    format_log_line,
    mean_flops_per_token,
    model_flops_utilization,
    peak_flops,
    peak_memory_bytes,
)
from tokenmill.training.trainer_config import TrainerConfig
from tokenmill.training.training_data import TrainingData


class StepLog:
    """Measures the throughput between logged steps, and writes their log lines."""

    def __init__(self, config: TrainerConfig, task: Task, world: World, data: TrainingData) -> None:
        self._config = config
        self._task = task
        self._world = world
        self._data = data
        # Matmuls in reduced precision run on tensor cores, so the float32 peak does not apply to them.
        is_reduced = config.dtype == "float32" and config.products != "exact"
        self._peak = None if is_reduced else peak_flops(world.device, DTYPES[config.dtype], task.hardware)
        # Totals since the last logged step.
        self._tokens_since = 0
        self._seconds_since = 0.0
        self._lengths_since: Counter[int] = Counter()

    def count_step(self, num_tokens: int, seconds: float, document_lengths: Sequence[int] = ()) -> None:
        """Add a step, logged or not, to the throughput since the last logged step."""
        self._tokens_since += num_tokens
        self._seconds_since += seconds
        self._lengths_since.update(document_lengths)

    def log_step(self, fields: Mapping[str, Any]) -> dict[str, Any]:
        """Return a step's record, which is ``fields`` plus throughput and memory. Rank 0 also logs it."""
        lengths = self._lengths_since or {self._config.seq_len: 1}
        speed = self._tokens_since / max(self._seconds_since, 1e-9)
        per_rank = speed / self._world.mesh.world_size
        flops_per_second = per_rank * mean_flops_per_token(self._data.model, lengths, is_causal=False)
        causal_flops_per_second = per_rank * mean_flops_per_token(self._data.model, lengths, is_causal=True)
        record = {
            **fields,
            "tokens_per_second": speed,
            "tokens_per_second_per_rank": per_rank,
            "mfu": model_flops_utilization(flops_per_second, self._peak),
            "mfu_causal": model_flops_utilization(causal_flops_per_second, self._peak),
            "peak_memory_bytes": peak_memory_bytes(self._world.device),
        }
        self._tokens_since = 0
        self._seconds_since = 0.0
        self._lengths_since.clear()
        if self._task.rank == 0:
            self._task.log.info(format_log_line(record, self._config.num_steps))
            if record["heldout_loss"] is not None:
                self._task.log.info("step %d: held-out loss %.4f", record["step"], record["heldout_loss"])
        return record

    def log_start(self) -> None:
        """Log this rank's number and device, the model's size, and any warnings about the options."""
        mesh = self._world.mesh
        num_steps = self._config.num_steps
        axes = f"pp {mesh.pp}, dp {mesh.dp}, cp {mesh.cp}, tp {mesh.tp}"
        rank = f"rank {self._task.rank} of {mesh.world_size} ({axes}) on {self._world.device}"
        size = f"{self._data.model.num_parameters / 1e6:.2f} million parameters, {num_steps} steps"
        self._task.log.info("%s: %s of %s", rank, size, self._config.optimizer.kind)
        if self._task.rank != 0:
            return
        if self._data.model_changes:
            self._task.log.warning("%s", self._data.model_changes)
            self._task.report.note(f"Options of the model of {self._task.job.name}", self._data.model_changes)
        announce_heldout(self._config, self._task, self._data)
        for warning in describe_unbalanced(self._data.model):
            self._task.log.warning("%s", warning)
        if self._config.parallel.compile and mesh.tp > 1:
            self._task.log.warning(
                "compile breaks the graph at every tensor parallel collective and turns off the fused "
                "kernels, so it is probably slower: --set jobs.%s.config.parallel.compile=false",
                self._task.job.name,
            )
