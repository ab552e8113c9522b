"""The gangs that check the jobs of a recipe, and their options. Imports no torch."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from tokenmill.inference.configs import EngineConfig
from tokenmill.models.transformer_config import TransformerConfig
from tokenmill.run_folder.jobs.job import Recipe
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


@dataclass(frozen=True, kw_only=True)
class CheckPlan:
    """The gangs that check a recipe."""

    name: str
    """Of the recipe."""
    gangs: Mapping[str, Recipe]
    """Name of a job -> a recipe of one gang with that name."""
    left_out: tuple[str, ...]
    """Jobs with GPUs for which there is no check."""
