"""Entries of a user's own with the role sft, for tests of budgets."""

from dataclasses import dataclass, field

from tokenmill.run_folder.jobs.job import Task
from tokenmill.run_folder.jobs.ports import role


@dataclass(frozen=True, kw_only=True)
class Tuning:
    max_total_tokens: int = 0
    learning_rate: float = 0.0


@dataclass(frozen=True, kw_only=True)
class NestedConfig:
    tuning: Tuning = field(default_factory=Tuning)


@role("sft", model_from="checkpoint", config_at="tuning")
def run(config: NestedConfig, task: Task) -> None:
    raise NotImplementedError
