"""The entry of a gang that checks one job of a recipe. Its results are the verdicts in its folder."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from tokenmill.executors.job import Task
from tokenmill.executors.ports import Ports, ports
from tokenmill.inference.configs import EngineConfig
from tokenmill.models.transformer_config import TransformerConfig
from tokenmill.training.trainer_config import TrainerConfig

__all__: list[str] = []


@dataclass(frozen=True, kw_only=True)
class AlignmentJob:
    """An alignment job; each method has its own class of config."""

    entry: str
    """Its entry."""
    config: Mapping[str, Any]
    """Its config."""
    max_tokens: int
    """Tokens of its longest example."""


@dataclass(frozen=True, kw_only=True)
class JobCheckConfig:
    """The models of a job, and its options as one of three kinds."""

    started: str = ""
    """Time of the command; part of the identity, so that every call checks anew."""
    models: Mapping[str, TransformerConfig] = field(default_factory=dict)
    """Input -> the sizes of its model; that of a pretraining counts as ``checkpoint``."""
    pretraining: TrainerConfig | None = None
    """Options of a pretraining."""
    alignment: AlignmentJob | None = None
    """An alignment job."""
    engine: EngineConfig | None = None
    """Options of a job that evaluates or generates."""


@ports(lambda config: Ports(packages=("torch",)))
def run(config: JobCheckConfig, task: Task) -> None:
    """Entry: build a job's models as it would, and record their first-step checks.

    Raises:
        ConfigError: the job does not fit its ranks or their memory.
        GangError: a rank is lost.
    """
    from tokenmill.doctor.recipe.rank import check_job  # torch takes seconds to import; the command skips it

    check_job(config, task)
