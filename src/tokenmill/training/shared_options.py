"""The options that pretraining and fine-tuning share.

``TrainerConfig`` and the alignment configs inherit from these classes. ``option_effects`` explains the marks
``execution``, ``measurement``, ``learning`` and ``fixed``. Defaults are part of a job's identity, so a
subclass redeclares an option only to give it a different default.
"""

from dataclasses import dataclass, field, replace
from typing import Any, Literal, Self

from tokenmill.config.values import added, check_range, plain
from tokenmill.executors.planning.estimate import EstimateRequest
from tokenmill.executors.planning.shrinking import NUM_SMOKE_STEPS
from tokenmill.run_folder.files.checkpoint_index import NUM_KEPT_CHECKPOINTS
from tokenmill.run_folder.jobs.tracking import TrackerKind
from tokenmill.training.optimization.optimizer_config import OptimizerConfig
from tokenmill.training.option_effects import execution, fixed, learning, list_execution_options, measurement
from tokenmill.training.parallel_config import ParallelConfig


@dataclass(frozen=True, kw_only=True)
class ComputeOptions:
    """Options of a job that runs a model on a gang of ranks."""

    dtype: Literal["auto", "float32", "bfloat16", "float64"] = learning("auto")
    """Dtype of weights and activations. Gradients and optimizer state are at least float32.

    ``auto`` is bfloat16 on a GPU that supports it, and otherwise float32. A pretraining run that continues an
    earlier run keeps that run's dtype.
    """
    parallel: ParallelConfig = execution(field(default_factory=ParallelConfig))
    """Parallelism options."""
    device: Literal["auto", "cpu", "cuda"] = execution("auto")
    """Device type. ``auto`` uses a GPU if there is one."""
    plain: bool = execution(added(False))
    """Use only stock torch operators and no overlapped communication, to rule out a faulty fast path."""
    check_first_step: bool = execution(added(True))
    """On a GPU, first compare a microbatch with plain mode, and turn off any fast path that disagrees."""
    triton: bool = execution(added(True))
    """Use tokenmill's Triton kernels on a GPU. If false, torch's operations need more time and memory."""
    num_threads: int = execution(1)
    """CPU threads per rank. The last bits of floating-point sums depend on this number.

    If it is not set explicitly, a job on the local machine uses its share of the cores (see
    ``resources.threads``).
    """
    seed: int = fixed(0)
    """Seed for the data order, the initial weights and sampled answers.

    A run that continues from a checkpoint's training state uses the checkpoint's seed, unless this option is
    set explicitly.
    """
    gang_timeout_seconds: float = execution(600.0)
    """Timeout of the rendezvous and of every collective, in seconds."""

    def for_smoke_test(self, request: EstimateRequest) -> Self:
        """Return the options for one CPU thread per rank, and for operators that need no compiling."""
        return replace(self, device="cpu", num_threads=1, plain=True)


@dataclass(frozen=True, kw_only=True)
class LoopOptions(ComputeOptions):
    """Options of a job that trains a model."""

    num_steps: int = learning(200)
    """Number of optimizer steps."""
    optimizer: OptimizerConfig = learning(field(default_factory=OptimizerConfig))
    """The optimizer and its hyperparameters: AdamW, Muon or a ``torch.optim`` class."""
    heldout_every_steps: int = measurement(50)
    """Steps between measurements of the held-out loss. The last step is always measured."""
    checkpoint_every_steps: int = execution(100)
    """Steps between checkpoints. The last step is always saved."""
    checkpoint_every_seconds: float = execution(added(900.0))
    """Maximum training time, in seconds, that a failure may cost.

    Additional checkpoints are saved on a timer to keep to this limit. 0 disables them.
    """
    keep_checkpoints: int = execution(NUM_KEPT_CHECKPOINTS)
    """Number of most recent checkpoints to keep."""
    keep_checkpoints_every_steps: int = execution(0)
    """Save a permanent checkpoint at every multiple of this step. 0 disables this.

    The permanent checkpoints form the job's output ``checkpoints``.
    """
    slow_step_factor: float = execution(20.0)
    """A step, evaluation or save that takes this multiple of its median time counts as hung.

    The job then logs the stacks of all ranks and ends. 0 disables the check. ``resources.hang_seconds``
    applies regardless.
    """
    slow_step_seconds: float = execution(120.0)
    """A step shorter than this many seconds never counts as hung."""
    straggler_seconds: float = execution(added(300.0))
    """Seconds for which a rank must cost a fifth of the speed before its node is reported for replacement.

    The first alert comes sooner. 0 disables the timing of ranks.
    """
    trackers: tuple[TrackerKind, ...] = execution(())
    """Trackers for this job only, in addition to those in the recipe's ``tracking`` section."""

    def check_loop_options(self) -> None:
        """Raise ConfigError if a checkpoint, held-out or slow-step option is out of range."""
        check_range(self, "heldout_every_steps", "checkpoint_every_steps", "keep_checkpoints", at_least=1)
        check_range(self, "checkpoint_every_seconds", "straggler_seconds", at_least=0)
        check_range(self, "slow_step_factor", "slow_step_seconds", at_least=0)

    def learned(self) -> dict[str, Any]:
        """Return the options that determine what the run learns and measures, as plain values."""
        left_out = list_execution_options(type(self))
        return {key: value for key, value in plain(self).items() if key not in left_out}

    def for_smoke_test(self, request: EstimateRequest) -> Self:
        """Return the options without trackers, and with permanent checkpoints that a few steps reach."""
        return replace(
            super().for_smoke_test(request),
            trackers=(),
            keep_checkpoints_every_steps=min(self.keep_checkpoints_every_steps, NUM_SMOKE_STEPS // 2),
        )
