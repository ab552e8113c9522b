"""The job that represents a followed training in an evaluation's run.

An evaluation that follows a training grows in rounds (see ``api.following``). Its recipe has this one job
besides those that score the checkpoints. The job's config says what to follow, and lists the checkpoints that
the recipe has jobs for. No driver launches the job, so the run stays incomplete, and can be shown, cancelled
and resumed like any other. When the training has ended and everything is scored, the driver runs the job
in its own process.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, Self

from tokenmill import storage
from tokenmill.errors import ConfigError
from tokenmill.executors.planning.estimate import EstimateRequest
from tokenmill.executors.planning.shrinking import SkipSmokeTest
from tokenmill.run_folder.jobs.job import Task
from tokenmill.run_folder.jobs.ports import Ports, ports, role

STAND_IN = ("the first checkpoint",)
"""The ``models`` of a job that takes the place of the training, while the options are checked in advance."""


@dataclass(frozen=True, kw_only=True)
class FollowedModel:
    """A model for which the recipe has scoring jobs."""

    place: str
    """The name from which the model is resolved, such as ``RUN:JOB@STEP``."""
    training: str = ""
    """The name of the followed training. Empty for a model that is only compared with the checkpoints."""
    folder_name: str = ""
    """The folder of the training job that saved the checkpoint."""
    step: int = 0
    version: str = ""
    """A text that changes if the step is saved again."""


@dataclass(frozen=True, kw_only=True)
class FollowingState:
    """The progress of following, which each round rewrites."""

    working_dir: str
    """The folder that relative paths refer to."""
    trainings: Mapping[str, str]
    """Each followed training job as ``RUN:JOB``, by its name in the table of scores."""
    models: Mapping[str, FollowedModel] = field(default_factory=dict)
    """The models of the table of scores, by name."""
    has_ended: bool = False
    """Whether the trainings have ended and all their checkpoints are scored."""
    num_restarts: int = 0
    """The number of times that following has started again after it had ended."""


@dataclass(frozen=True, kw_only=True)
class FollowingConfig:
    """Config of the job that scores each checkpoint of a training while the training runs."""

    models: tuple[str, ...]
    """The models, each as ``[NAME=]MODEL``. A run, or one of its training jobs as ``RUN:JOB``, is followed.

    Any other model is scored once.
    """
    tasks: tuple[str, ...] = ()
    """A suite, benchmarks by name, or files."""
    tokenizer: str = ""
    """A tokenizer in place of the models' own."""
    benchmarks: Mapping[str, Any] = field(default_factory=dict)
    """Further keys of the section ``benchmarks``, such as ``limit`` or ``resources``."""
    overrides: tuple[str, ...] = ()
    """``KEY=VALUE`` changes to the recipe of the scoring jobs."""
    state: FollowingState | None = None
    """The progress so far. Only tokenmill sets it."""

    def __post_init__(self) -> None:
        if not self.models:
            raise ConfigError("no training is named", where="models", fix="name a run: --folder RUN")

    def for_smoke_test(self, request: EstimateRequest) -> Self:
        """Leave the job out."""
        raise SkipSmokeTest("it waits for the checkpoints of the real training job")


@role("following")
@ports(
    lambda config: Ports(gives=("checkpoint", "tokenizer") if config.models == STAND_IN else ("followed",))
)
def run(config: FollowingConfig, task: Task) -> None:
    """Score each checkpoint of a training run while the training runs."""
    models = config.state.models if config.state else {}
    steps = {name: model.step for name, model in models.items() if model.training}
    with task.output("followed/steps.json") as file:
        file.write(storage.dump_json(steps, indent=1))
    task.counters.add("scored_checkpoints", len(steps))
