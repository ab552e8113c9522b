"""The options that pretraining and fine-tuning share; ``option_effects`` explains their marks.

A subclass repeats an option only for another default, since defaults are part of the identities of jobs.
"""

from dataclasses import dataclass, field
from typing import Any, Literal

from tokenmill.checkpoint.index import NUM_KEPT_CHECKPOINTS
from tokenmill.config.values import added, changed, check_range, plain
from tokenmill.run_folder.jobs.tracking import TrackerKind
from tokenmill.training.optimization.optimizer_config import OptimizerConfig
from tokenmill.training.option_effects import execution, fixed, learning, list_execution_options, measurement
from tokenmill.training.parallel_config import ParallelConfig

__all__: list[str] = []


@dataclass(frozen=True, kw_only=True)
class ComputeOptions:
    """Options of a job that runs a model on a gang of ranks."""

    dtype: Literal["auto", "float32", "bfloat16", "float64"] = learning(changed("auto", was="float32"))
    """Dtype of weights and activations; gradients and optimizer state are at least float32. auto: bfloat16 on
    a GPU that supports it, and otherwise float32; a pretraining that continues another keeps its dtype."""
    parallel: ParallelConfig = execution(field(default_factory=ParallelConfig))
    """Parallelism options."""
    device: Literal["auto", "cpu", "cuda"] = execution("auto")
    """Device type; auto: a GPU if there is one."""
    plain: bool = execution(added(False))
    """Plain mode: only stock operators of torch and no overlap, to rule out a fault of a fast path."""
    check_first_step: bool = execution(added(True))
    """On a GPU, first compare a microbatch with plain mode, and turn off a fast path that disagrees."""
    triton: bool = execution(added(True))
    """Use tokenmill's Triton kernels on a GPU; false: torch's operations, which take more time and memory."""
    num_threads: int = execution(1)
    """CPU threads per rank; sums depend on it in their last bits. Unless it is written, a fine-tuning on this
    machine takes its share of the cores: see ``resources.threads``."""
    seed: int = fixed(0)
    """Seed of the order of the data, of new weights and of sampled answers. A training that continues the
    state of a checkpoint takes that one's seed, unless this is written."""
    gang_timeout_seconds: float = execution(600.0)
    """Timeout of the rendezvous and of every collective, in seconds."""


@dataclass(frozen=True, kw_only=True)
class LoopOptions(ComputeOptions):
    """Options of a job that trains a model."""

    num_steps: int = learning(200)
    """Optimizer steps."""
    optimizer: OptimizerConfig = learning(field(default_factory=OptimizerConfig))
    """AdamW, Muon or a ``torch.optim`` class."""
    heldout_every_steps: int = measurement(50)
    """Steps between two measurements of the held-out loss; the last step is always measured."""
    checkpoint_every_steps: int = execution(100)
    """Steps between two checkpoints; the last step is always saved."""
    checkpoint_every_seconds: float = execution(added(900.0))
    """Most training time that a failure may cost: further checkpoints are saved by the clock; 0: none."""
    keep_checkpoints: int = execution(NUM_KEPT_CHECKPOINTS)
    """Newest checkpoints to keep."""
    keep_checkpoints_every_steps: int = execution(0)
    """Multiples of this step are saved and kept, and form the output ``checkpoints``; 0: none."""
    slow_step_factor: float = execution(20.0)
    """A step, evaluation or save that takes this multiple of its median time counts as hung: the gang ends
    and logs the stacks of all ranks. 0 disables the check. ``resources.hang_seconds`` applies regardless."""
    slow_step_seconds: float = execution(120.0)
    """A step shorter than this many seconds never counts as hung."""
    straggler_seconds: float = execution(added(300.0))
    """A rank that costs a fifth of the speed for so long is reported as a node to replace; the first alert
    comes sooner. 0: ranks are not timed."""
    trackers: tuple[TrackerKind, ...] = execution(())
    """Trackers of this job alone, beside those of the recipe's section ``tracking``."""

    def check_loop_options(self) -> None:
        """Raise ConfigError if one of these options is out of range."""
        check_range(self, "heldout_every_steps", "checkpoint_every_steps", "keep_checkpoints", at_least=1)
        check_range(self, "checkpoint_every_seconds", "straggler_seconds", at_least=0)
        check_range(self, "slow_step_factor", "slow_step_seconds", at_least=0)

    def learned(self) -> dict[str, Any]:
        """Plain values of the fields that determine what the run learns and measures."""
        left_out = list_execution_options(type(self))
        return {key: value for key, value in plain(self).items() if key not in left_out}
