"""Options of the section ``budget``."""

from dataclasses import dataclass

from tokenmill.base.environment import count_free_cores
from tokenmill.config.values import added, check_range
from tokenmill.errors import ConfigError
from tokenmill.run_folder.jobs.hardware import DEFAULT_GPU

_DEFAULT_MINUTES = 30.0
_CPUS_PER_GPU = 8


@dataclass(frozen=True, kw_only=True)
class BudgetConfig:
    """The wall-clock time and the hardware for a whole run."""

    minutes: float | None = None
    """Time in minutes; 30 if neither this nor ``hours`` is given."""
    hours: float | None = None
    """Time in hours."""
    gpus: int = 0
    """Number of GPUs; 0: train on the CPU of one machine."""
    hardware: str = ""
    """The GPU model: a hardware file, or a name in configs/hardware. Empty: the site's GPUs, or h100."""
    cpus: int = 0
    """The number of cores for the whole run.

    0: eight per GPU, or without GPUs this machine's cores, up to ``OMP_NUM_THREADS``.
    """
    text_tokens: float = added(0.0)
    """The tokens in all documents after filtering. 0: estimate them from the files' names and sizes."""

    def __post_init__(self) -> None:
        check_range(self, "minutes", "hours", above=0, finite=True)
        check_range(self, "gpus", "cpus", at_least=0)
        check_range(self, "text_tokens", at_least=0, finite=True)
        if self.minutes and self.hours:
            raise ConfigError(
                "both minutes and hours are given",
                where="hours",
                expected="minutes or hours",
                got=f"{self.minutes:g} minutes and {self.hours:g} hours",
                fix="--set budget.minutes=null",
            )
        if self.hardware and not self.gpus:
            raise ConfigError(
                "a GPU model is given without a number of GPUs",
                where="hardware",
                got=self.hardware,
                fix="--set budget.gpus=8; to train on the CPU, remove `hardware`",
            )
        if 0 < self.cpus < self.gpus:
            raise ConfigError(
                "the budget has fewer cores than GPUs",
                where="cpus",
                expected=f"{self.gpus} or more",
                got=str(self.cpus),
                fix=f"--set budget.cpus={_CPUS_PER_GPU * self.gpus}",
            )

    @property
    def seconds(self) -> float:
        """The run's time budget in seconds."""
        return 3600 * self.hours if self.hours else 60 * (self.minutes or _DEFAULT_MINUTES)

    @property
    def num_cpus(self) -> int:
        """The number of cores for the run, with the default applied."""
        return self.cpus or _CPUS_PER_GPU * self.gpus or count_free_cores()

    @property
    def gpu_kind(self) -> str:
        """The GPU model's name or hardware file, or an empty string without GPUs."""
        return (self.hardware or DEFAULT_GPU) if self.gpus else ""
