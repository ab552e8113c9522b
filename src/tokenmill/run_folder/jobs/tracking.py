"""The section ``tracking`` of a recipe or a site, which configures experiment trackers such as W&B.

It is not part of any job's identity, so changing it does not restart a job.
"""

import re
from dataclasses import dataclass
from typing import Literal

from tokenmill.errors import ConfigError

TrackerKind = Literal["tensorboard", "wandb", "mlflow", "trackio"]
"""The supported trackers. Each name is also that of the tracker's Python package."""


@dataclass(frozen=True, kw_only=True)
class TrackingConfig:
    """The experiment trackers to which all training and evaluation jobs of a run report."""

    trackers: tuple[TrackerKind, ...] = ()
    """Any of tensorboard, wandb, mlflow and trackio."""
    project: str = ""
    """The tracker's project, or the MLflow experiment. Default: the recipe's name."""
    name: str = ""
    """Prefix of the run names in the tracker, which are NAME/JOB. Default: the name of the run folder."""
    tags: tuple[str, ...] = ()
    """Tags to attach to each run in the tracker."""
    entity: str = ""
    """The W&B team. Default: the account's default team."""
    mlflow_uri: str = ""
    """URI of the MLflow tracking server. Default: ``MLFLOW_TRACKING_URI``."""
    offline: bool = False
    """Write only TensorBoard files in jobs. ``tokenmill sync`` on a login node then feeds other trackers."""

    def __post_init__(self) -> None:
        if re.search(r"://[^/]*:[^/]*@", self.mlflow_uri):
            raise ConfigError(
                "the MLflow address contains a password, which would be stored in the run folder",
                where="mlflow_uri",
                fix="set MLFLOW_TRACKING_USERNAME and MLFLOW_TRACKING_PASSWORD instead",
            )
