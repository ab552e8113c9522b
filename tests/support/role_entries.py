"""Entries of a user who declares their roles. Plans read them; none is run."""

from dataclasses import dataclass, field

from tokenmill.errors import ConfigError
from tokenmill.executors.planning.estimate import Findings, checker
from tokenmill.run_folder.jobs.job import Task
from tokenmill.run_folder.jobs.ports import ROLES, Ports, ports, role
from tokenmill.training.trainer_config import TrainerConfig


@dataclass(frozen=True, kw_only=True)
class Extended(TrainerConfig):
    noise: float = 0.1


@dataclass(frozen=True, kw_only=True)
class Nested:
    training: TrainerConfig = field(default_factory=TrainerConfig)


@dataclass(frozen=True, kw_only=True)
class Custom:
    model: str = "my-rnn"
    vocab_size: int = 0
    seq_len: int = 32


@dataclass(frozen=True, kw_only=True)
class Bare:
    """It has no option of any role, or has it with another type."""

    vocab_size: str = "auto"
    mixture: float = 0.5
    seq_len: None = None


@role("pretraining")
def extended(config: Extended, task: Task) -> None: ...


@role("pretraining", config_at="training")
def nested(config: Nested, task: Task) -> None: ...


@role("pretraining")
def custom(config: Custom, task: Task) -> None: ...


def undeclared(config: Custom, task: Task) -> None: ...


@role("sft", model_from="checkpoint")
def tune(config: Bare, task: Task) -> None: ...


@role("pretraining", config_at="trainig")
def mistyped_field(config: Nested, task: Task) -> None: ...


@role("sft", model_from="token")
@ports(lambda _: Ports(needs=("tokens",), gives=("checkpoint",)))
def mistyped_input(config: Bare, task: Task) -> None: ...


@role("pretraining")
@checker(lambda config, request: Findings(refusal=ConfigError("it needs two ranks")))
def refusing(config: Custom, task: Task) -> None: ...


def _bare_entry(name):
    def run(config: Bare, task: Task) -> None: ...

    return role(name)(run)


globals().update({f"bare_{name}": _bare_entry(name) for name in ROLES})
