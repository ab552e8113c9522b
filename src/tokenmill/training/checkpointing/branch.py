"""The check of a checkpoint whose whole state another training is to continue (``start: state``)."""

from tokenmill.checkpoint import Checkpoint
from tokenmill.errors import ConfigError
from tokenmill.training.trainer_config import TrainerConfig

__all__: list[str] = []


def check_branch(opened: Checkpoint, config: TrainerConfig, job: str) -> None:
    """Raise ConfigError if a checkpoint leaves a training no steps, or is of another optimizer."""
    done = opened.state.step
    if done >= config.num_steps:
        raise ConfigError(
            "no steps are left: num_steps counts those of the checkpoint as well",
            where=f"num_steps of job {job}",
            expected=f"more than {done}, the steps of {opened.url}",
            got=str(config.num_steps),
            fix=f"for as many steps after it: --set jobs.JOB.config.num_steps={done + config.num_steps}",
        )
    kind = opened.state.extra.get("config", {}).get("optimizer", {}).get("kind", "adamw")
    if kind != config.optimizer.kind:
        raise ConfigError(
            "the checkpoint has the state of another optimizer",
            where=opened.url,
            expected=config.optimizer.kind,
            got=kind,
            fix=f"--set jobs.JOB.config.optimizer.kind={kind}, or --set jobs.JOB.config.start=weights",
        )
