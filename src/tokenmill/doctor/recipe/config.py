"""The config and the plan of the gangs that ``tokenmill doctor --recipe`` runs.

A gang is the group of ranks of one distributed job. Here each gang checks one job of the recipe.
``planning`` fills in these classes, and ``rank`` reads the config. This module does not import torch.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from tokenmill.inference.configs import EngineConfig
from tokenmill.models.transformer_config import TransformerConfig
from tokenmill.run_folder.jobs.job import Recipe
from tokenmill.training.trainer_config import TrainerConfig


@dataclass(frozen=True, kw_only=True)
class AlignmentJob:
    """The alignment job to check.

    Its config is kept as plain values, because each alignment method has a different config class.
    """

    entry: str
    """The entry function of the alignment job."""
    config: Mapping[str, Any]
    """The config of the alignment job, as plain values."""
    max_tokens: int
    """Number of tokens in the job's longest example."""


@dataclass(frozen=True, kw_only=True)
class JobCheckConfig:
    """Config of a gang that checks one job of a recipe.

    One of ``pretraining``, ``alignment`` and ``engine`` is set, depending on the kind of job.
    """

    started: str = ""
    """Start time of the command. It changes the job's identity, so that no earlier result is reused."""
    models: Mapping[str, TransformerConfig] = field(default_factory=dict)
    """The architecture of each model, by input name. A pretraining job's model is under ``checkpoint``."""
    pretraining: TrainerConfig | None = None
    """The trainer options, if the checked job is a pretraining job."""
    alignment: AlignmentJob | None = None
    """The entry and config, if the checked job is an alignment job."""
    engine: EngineConfig | None = None
    """The engine options, if the checked job evaluates a model or generates text."""


@dataclass(frozen=True, kw_only=True)
class CheckPlan:
    """The gangs that check a recipe."""

    name: str
    """Name of the checked recipe."""
    gangs: Mapping[str, Recipe]
    """For each checked job, by name, a recipe with a single gang of the same name."""
    left_out: tuple[str, ...]
    """Names of the GPU jobs that the doctor cannot check."""
