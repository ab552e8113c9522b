"""The section ``tracking`` of a recipe or a site. It is not part of any job's identity."""

import re
from dataclasses import dataclass
from typing import Literal

from tokenmill.errors import ConfigError

__all__ = ["TrackerKind", "TrackingConfig"]

TrackerKind = Literal["tensorboard", "wandb", "mlflow", "trackio"]
"""Each is also the name of its Python package."""


@dataclass(frozen=True, kw_only=True)
class TrackingConfig:
    """The trackers of all trainings and evaluations of a run."""

    trackers: tuple[TrackerKind, ...] = ()
    """Any of tensorboard, wandb, mlflow and trackio."""
    project: str = ""
    """The project, or MLflow's experiment; empty: the recipe's name."""
    name: str = ""
    """A tracker's run is named NAME/JOB; empty: the name of the run folder."""
    tags: tuple[str, ...] = ()
    """Labels of each run."""
    entity: str = ""
    """The team at W&B; empty: the account's default."""
    mlflow_uri: str = ""
    """MLflow's tracking server; empty: ``MLFLOW_TRACKING_URI``."""
    offline: bool = False
    """Jobs write only TensorBoard's files, and ``tokenmill sync`` on a login node sends the rest."""

    def __post_init__(self) -> None:
        if re.search(r"://[^/]*:[^/]*@", self.mlflow_uri):
            raise ConfigError(
                "the address has a password, and would be stored in the run folder",
                where="mlflow_uri",
                fix="set MLFLOW_TRACKING_USERNAME and MLFLOW_TRACKING_PASSWORD instead",
            )
