"""Estimate the disk space, the number of files and the interval of a training job's checkpoints.

The estimates of pretraining and alignment add this to the output of ``tokenmill plan``.
"""

import math
from dataclasses import asdict, dataclass, replace

from tokenmill.executors.planning.estimate import EstimateTable, JobEstimate
from tokenmill.run_folder.reporting import units

COPY_SHARE = 0.5
"""Share of a task's memory that the copy for a background save may take."""
_ITEM_BYTES = {"bfloat16": 2, "float32": 4, "float64": 8}
_MAX_TOKENIZER_FILES = 5


@dataclass(frozen=True, kw_only=True)
class CheckpointPlan:
    """The size, number and interval of the checkpoints of one training job."""

    num_bytes: int
    """Size of one checkpoint, in bytes."""
    num_recent: int
    """Number of recent checkpoints that are kept for resuming and for a rollback."""
    num_permanent: int = 0
    """Number of permanent checkpoints: those kept by their step, and the last before a WSD decay."""
    num_ranks: int = 1
    every_steps: int
    every_seconds: float
    """Maximum seconds between checkpoints. 0 means no limit."""
    step_seconds: float | None = None
    """Estimated seconds per step, or None if unknown."""

    @property
    def peak_bytes(self) -> int:
        """Peak disk space.

        An old checkpoint is removed only when the new one is complete, so one extra counts.
        """
        return self.num_bytes * (self.num_recent + self.num_permanent + 1)

    @property
    def files_per_checkpoint(self) -> int:
        """Maximum number of files in one checkpoint: a shard for each rank, the index and the tokenizer."""
        return self.num_ranks + 1 + _MAX_TOKENIZER_FILES

    def count_saves(self, num_steps: int, seconds: float) -> int:
        """Return the maximum number of saves in a run of this length. The last step is always saved."""
        by_clock = int(seconds / self.every_seconds) if self.every_seconds else 0
        return math.ceil(num_steps / self.every_steps) + by_clock

    @property
    def interval_seconds(self) -> float | None:
        """Longest time between two checkpoints, or None if it is unknown."""
        by_steps = self.every_steps * self.step_seconds if self.step_seconds else math.inf
        by_clock = max(self.every_seconds or math.inf, self.step_seconds or 0.0)  # at least one step
        seconds = min(by_steps, by_clock)
        return seconds if math.isfinite(seconds) else None


def checkpoint_bytes(num_parameters: int, dtype: str, *, num_moments: int = 2) -> int:
    """Return the bytes of a checkpoint: parameters, optimizer moments and, for bfloat16, master weights.

    Muon has one moment for most parameters, so AdamW's two are an upper bound for it.

    >>> checkpoint_bytes(1000, "bfloat16"), checkpoint_bytes(1000, "float32")
    (14000, 12000)
    """
    parameter_bytes = _ITEM_BYTES[dtype]
    state_bytes = max(parameter_bytes, _ITEM_BYTES["float32"])
    master_bytes = state_bytes if parameter_bytes < state_bytes else 0
    return num_parameters * (parameter_bytes + num_moments * state_bytes + master_bytes)


def weight_bytes(num_parameters: int, dtype: str) -> int:
    """Return the bytes of the parameters alone, without optimizer state."""
    return num_parameters * _ITEM_BYTES[dtype]


def with_checkpoints(
    estimate: JobEstimate,
    plan: CheckpointPlan,
    *,
    expected_bytes: int | None = None,
    num_saves: int = 0,
    num_models: int = 0,
) -> JobEstimate:
    """Add a table on checkpoints, and their disk space and number of files, to a job's estimate.

    Args:
        estimate: the job's estimate so far.
        plan: the job's checkpoints.
        expected_bytes: their peak size, if the job may end before it has saved as many as it would keep.
        num_saves: number of saves in the whole job, each of which leaves a file of metrics.
        num_models: number of weights-only outputs. Their files are counted here, but not their bytes.
    """
    disk_bytes = plan.peak_bytes if expected_bytes is None else expected_bytes
    disk_rows = {"disk, at most": plan.peak_bytes}
    if disk_bytes < plan.peak_bytes:
        disk_rows = {
            "disk, counted in the summary": disk_bytes,
            "disk, if it trains for longer": plan.peak_bytes,
        }
    num_folders = disk_bytes // max(1, plan.num_bytes) + num_models
    num_markers = plan.num_ranks  # in the checkpoint that is being written
    num_files = num_folders * plan.files_per_checkpoint + num_markers + num_saves
    seconds = plan.interval_seconds
    rows = (
        ("size per checkpoint, at most", units.size(plan.num_bytes)),
        ("recent, permanent, being written", f"{plan.num_recent}, {plan.num_permanent:,}, 1"),
        *((label, units.size(num_bytes)) for label, num_bytes in disk_rows.items()),
        ("steps between saves, at most", f"{plan.every_steps:,}"),
        ("time between saves, at most", "unknown" if seconds is None else units.duration(seconds)),
    )
    table = EstimateTable(title="checkpoints", columns=("what", "number"), rows=rows)
    values = asdict(plan) | {"peak_bytes": plan.peak_bytes, "interval_seconds": seconds}
    # The last table stays last, since the message of a problem refers to it.
    tables = (*estimate.tables[:-1], table, *estimate.tables[-1:])
    return replace(
        estimate,
        tables=tables,
        values={**estimate.values, "checkpoints": values},
        disk_bytes=disk_bytes,
        num_files=num_files,
    )
