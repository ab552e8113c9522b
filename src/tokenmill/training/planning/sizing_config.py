"""The options of the sizing job, which chooses a model and its training length for a budget."""

from dataclasses import dataclass, replace
from typing import Literal, Self

from tokenmill.config.values import added, check_range
from tokenmill.errors import ConfigError
from tokenmill.executors.planning.estimate import EstimateRequest


@dataclass(frozen=True, kw_only=True)
class SizingConfig:
    """A training budget: minutes on this machine, unless ``gpu_hours`` or ``flops`` is given."""

    minutes: float = 10.0
    """Training time on this machine, in minutes. The machine's speed is measured."""
    gpu_hours: float = added(0.0)
    """Training time summed over all GPUs, in hours. The layout and speed are predicted for ``hardware``."""
    flops: float = added(0.0)
    """Training compute in floating point operations. The result is the same on every machine."""
    num_ranks: int = added(1)
    """Number of ranks of the training job, as in its ``resources.tasks``."""
    hardware: str = added("h100")
    """The hardware that ``gpu_hours`` refers to: a file, or a name in configs/hardware."""
    num_threads: int = added(0)
    """Maximum CPU threads per rank. 0 gives each rank an equal share of the cores."""
    tokens_per_parameter: float = 0.0
    """Minimum training tokens per parameter. 0 uses the ratio that is best for the budget."""
    max_epochs: float = 30.0
    """Maximum passes over the data."""
    min_tokens: int = 5000
    """Minimum size of the data, in tokens."""
    preset: str = ""
    """A model preset. If it is set, only the other options are chosen."""
    device: Literal["auto", "cpu", "cuda"] = "auto"
    """Device to train on."""
    seq_len: int = added(0)
    """Tokens per sequence. 0 uses the length that is best for the budget."""
    expected_tokens: int = added(0)
    """The number of tokens that ``tokenmill plan`` assumes before the text is tokenized.

    0 assumes enough text for one epoch.
    """
    batch_size_factor: float = added(1.0)
    """Multiplies the batch size that the rules choose.

    From 16 sequences per rank on, the result is rounded to a power of two.
    """
    learning_rate_factor: float = added(1.0)
    """Multiplies the learning rates that the rules choose."""

    def __post_init__(self) -> None:
        check_range(self, "minutes", "num_ranks", "max_epochs", "min_tokens", above=0, finite=True)
        check_range(self, "gpu_hours", "flops", "tokens_per_parameter", at_least=0, finite=True)
        check_range(self, "num_threads", "seq_len", "expected_tokens", at_least=0, finite=True)
        check_range(self, "batch_size_factor", "learning_rate_factor", above=0, finite=True)
        given = [
            name
            for name in ("minutes", "gpu_hours", "flops")
            if getattr(self, name) != getattr(SizingConfig, name)
        ]
        if len(given) > 1:
            raise ConfigError(
                "several budgets are given",
                where=given[-1],
                expected="one of minutes, gpu_hours and flops",
                got=" and ".join(given),
                fix=f"--set jobs.JOB.config.{given[-1]}=0, or remove the other budget",
            )

    @property
    def dial(self) -> str:
        """Name of the field that holds the budget."""
        if self.flops:
            return "flops"
        return "gpu_hours" if self.gpu_hours else "minutes"

    def for_smoke_test(self, request: EstimateRequest) -> Self:
        """Return a small budget in FLOPs, which needs no measurement and accepts a sample of any size."""
        return replace(
            self,
            minutes=SizingConfig.minutes,
            gpu_hours=0.0,
            flops=1e10,
            num_ranks=1,
            min_tokens=1,
            device="cpu",
        )
