"""Check that a training run can continue from a checkpoint's full state, including its optimizer.

Jobs call these checks when they load a checkpoint. The code that plans a resumed run calls them too, so this
module does not import torch.
"""

from typing import TYPE_CHECKING

from tokenmill.errors import ConfigError
from tokenmill.run_folder.files.checkpoint_index import State
from tokenmill.training.trainer_config import TrainerConfig

if TYPE_CHECKING:
    from tokenmill.models.checkpoint.tensor_files import Checkpoint


def check_branch(opened: "Checkpoint", config: TrainerConfig, job: str) -> None:
    """Raise ConfigError if a run that branches from a checkpoint has no steps left or another optimizer."""
    num_done = opened.state.step
    if num_done >= config.num_steps:
        raise ConfigError(
            "no steps are left: num_steps includes the steps that the checkpoint has already completed",
            where=f"num_steps of job {job}",
            expected=f"more than {num_done}, the steps of {opened.url}",
            got=str(config.num_steps),
            fix=f"to train as many more steps: --set jobs.JOB.config.num_steps={num_done + config.num_steps}",
        )
    other_fix = ", or --set jobs.JOB.config.start=weights"
    check_optimizer_kind(opened.state, config.optimizer.kind, opened.url, other_fix)


def check_continuation(state: State, url: str, config: TrainerConfig) -> None:
    """Raise ConfigError if a pretraining job cannot resume from a checkpoint of another job."""
    if "mixture" not in state.extra.get("config", {}):
        raise ConfigError(
            "the checkpoint is from a fine-tuning job, but this job does pretraining",
            where=url,
            fix="to start from its weights: tokenmill run continue-pretraining --model CHECKPOINT",
        )
    check_steps_left(state, config.num_steps, url)
    check_optimizer_kind(state, config.optimizer.kind, url)


def check_optimizer_kind(state: State, kind: str, url: str, other_fix: str = "") -> None:
    """Raise ConfigError if a checkpoint has the state of another kind of optimizer.

    ``other_fix`` is appended to the fix that the error suggests.
    """
    saved_kind = state.extra.get("config", {}).get("optimizer", {}).get("kind", "adamw")
    if saved_kind != kind:
        raise ConfigError(
            "the checkpoint has the state of another optimizer",
            where=url,
            expected=kind,
            got=saved_kind,
            fix=f"--set jobs.JOB.config.optimizer.kind={saved_kind}{other_fix}",
        )


def refuse_weights_alone(state: State, url: str) -> None:
    """Raise ConfigError if a checkpoint has only weights, and no training state to resume from."""
    if "counters" not in state.extra:
        raise ConfigError(
            "this checkpoint has only weights, and no optimizer state to resume from",
            where=url,
            fix="name a checkpoint with optimizer state, which `tokenmill status RUN --checkpoints` lists; "
            "or start a new run from these weights: pass them as --model to sft or continue-pretraining",
        )


def check_steps_left(state: State, num_steps: int, url: str) -> None:
    """Raise ConfigError if ``num_steps`` is less than the step of the checkpoint to continue from."""
    if state.step > num_steps:
        raise ConfigError(
            "num_steps is lower than the step of the checkpoint to continue from",
            where=url,
            expected=f"at least {state.step} steps, since the checkpoint's steps count as well",
            got=str(num_steps),
            fix=f"--steps {state.step + num_steps}, or an earlier checkpoint",
        )
