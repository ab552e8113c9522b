"""The job that writes the tasks of a mixture of RL environments to one file, a row per task.

Each environment's share of the rows is proportional to its weight. Every task appears at least once, and the
tasks of a small environment are repeated. The training job therefore needs no weighted sampler: it gets the
right shares by shuffling the rows.

An environment from a library lists its own tasks. A custom environment (``agent`` or ``tools``) takes its
tasks from the job's input ``problems``.
"""

import itertools
import random
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from tokenmill import storage
from tokenmill.alignment.reinforcement.mixture.kinds import Member, check_names
from tokenmill.alignment.reinforcement.mixture.members import (
    KEY_COLUMN,
    NAME_COLUMN,
    NUMBER_COLUMN,
    LibraryAdapter,
    hash_task,
)
from tokenmill.data.chat_rows import read_chat_rows
from tokenmill.data.readers import ReaderConfig
from tokenmill.data.task_reading import account_of, report_reading
from tokenmill.errors import ConfigError, InputError
from tokenmill.executors.planning.estimate import EstimateRequest, Findings, checker
from tokenmill.run_folder.jobs.job import Task
from tokenmill.run_folder.jobs.ports import Ports, ports, role

MAX_ROWS = 5_000_000
_INPUT = "problems"


@dataclass(frozen=True, kw_only=True)
class EnvironmentTasksConfig:
    """Options of the job that writes the tasks of several environments as rows."""

    environments: tuple[Member, ...] = ()
    """The environments to mix. The training job's ``environment.mixture`` must list the same ones."""
    reader: ReaderConfig = field(default_factory=ReaderConfig)
    """Format and encoding of the input ``problems``."""

    def __post_init__(self) -> None:
        check_names(self.environments, "environments")

    @property
    def custom_names(self) -> list[str]:
        """Names of the environments whose tasks are rows of the input."""
        return [member.label for member in self.environments if not isinstance(member, LibraryAdapter)]


def _check(config: EnvironmentTasksConfig, request: EstimateRequest) -> Findings:
    _check_environments(config, has_input=_INPUT in request.origins)
    return Findings()


def _check_environments(config: EnvironmentTasksConfig, *, has_input: bool) -> None:
    """Check that the environments fit the job's input, and that their libraries accept their options."""
    if not config.environments:
        raise ConfigError(
            "no environment is configured",
            where="environments",
            expected="a list of the kinds agent, tools, verifiers, openenv and reasoning_gym",
            fix="--set 'environments=[{kind: reasoning_gym, dataset: chain_sum}]'",
        )
    if config.custom_names and not has_input:
        raise ConfigError(f"the environment {config.custom_names[0]} has no rows", fix=f"--{_INPUT} FILE")
    if has_input and not config.custom_names:
        raise ConfigError(
            "no environment reads the input rows, because all of them supply their own tasks",
            where=f"inputs.{_INPUT}",
            fix="remove the input, or add an environment that uses its rows: "
            "--set 'environments=[{kind: agent, function: F}]'",
        )
    for member in config.environments:
        if isinstance(member, LibraryAdapter):
            member.check()


@checker(_check)
@role("task_rows")
@ports(lambda _: Ports(takes=(_INPUT,), gives=("rows",)))
def run(config: EnvironmentTasksConfig, task: Task) -> None:
    """Write the tasks of all environments as shuffled rows, in proportion to their weights.

    The job runs as one shard (``mode: whole``).

    Raises:
        ConfigError: a library rejects its options, or the weights need too many rows.
        InputError: an environment has no tasks, or an input row does not name a custom environment.
    """
    _check_environments(config, has_input=bool(task.inputs(_INPUT)))
    lines: dict[str, list[bytes]] = {member.label: [] for member in config.environments}
    keys: dict[str, set[str]] = {name: set() for name in lines}
    for number, row in enumerate(_list_rows(config, task)):
        if number >= MAX_ROWS:
            raise _too_many(f"more than {number:,} tasks", "lower num_tasks")
        lines[row[NAME_COLUMN]].append(storage.dump_json(row))
        keys[row[NAME_COLUMN]].add(str(row[KEY_COLUMN]))
    for name, task_lines in lines.items():
        if not task_lines:
            fix = ""
            if name in config.custom_names:
                fix = f"set the column {NAME_COLUMN} to {name} in the rows that belong to it"
            raise InputError(f"the environment {name} has no tasks", fix=fix)
    sizes = [len(task_lines) for task_lines in lines.values()]
    counts = count_rows(sizes, [member.weight for member in config.environments])
    # Repeat each environment's tasks until it has its number of rows.
    mixed = [
        line
        for task_lines, count in zip(lines.values(), counts, strict=True)
        for line in itertools.islice(itertools.cycle(task_lines), count)
    ]
    random.Random(0).shuffle(mixed)  # so that the first held-out rows are not all of one environment
    with task.output("rows/tasks.jsonl") as file:
        file.writelines(mixed)
    table = [
        [name, f"{len(keys[name]):,}", f"{count:,}", f"{100 * count / sum(counts):.1f}"]
        for name, count in zip(lines, counts, strict=True)
    ]
    task.report.table(
        "Environments", columns=["environment", "distinct tasks", "rows", "share %"], rows=table
    )


def count_rows(sizes: Sequence[int], weights: Sequence[float]) -> list[int]:
    """Return the number of rows to write for each environment.

    These are the smallest counts that are proportional to ``weights`` and include every task. ``sizes`` holds
    the number of tasks of each environment.

    >>> count_rows([100, 30], [1, 3])
    [100, 300]
    """
    rows_per_weight = max(size / weight for size, weight in zip(sizes, weights, strict=True))
    if (total := rows_per_weight * sum(weights)) > MAX_ROWS:
        raise _too_many(
            f"{total:,.0f}", "give the environment with the most tasks more weight, or fewer tasks"
        )
    return [round(rows_per_weight * weight) for weight in weights]


def _too_many(got: str, fix: str) -> ConfigError:
    return ConfigError(
        "the mixture of environments would have too many rows",
        where="environments",
        expected=f"at most {MAX_ROWS:,}",
        got=got,
        fix=fix,
    )


def _list_rows(config: EnvironmentTasksConfig, task: Task) -> Iterator[Mapping[str, Any]]:
    """Yield the tasks of the library environments and then the input rows, each with its environment."""
    for member in config.environments:
        if isinstance(member, LibraryAdapter):
            for number, row in enumerate(member.list_tasks()):
                yield {**row, NAME_COLUMN: member.label, NUMBER_COLUMN: number}
    if not (names := config.custom_names):
        return
    account = account_of(task)
    for location, input_row in read_chat_rows(task.inputs(_INPUT), config.reader, {}, account):
        # A row may omit the environment's name if there is only one custom environment.
        name = input_row.get(NAME_COLUMN, names[0] if len(names) == 1 else None)
        if name not in names:
            raise InputError(
                f"a row does not name its environment in the column {NAME_COLUMN}",
                where=location,
                expected=" or ".join(names),
                got="no such column" if name is None else f"{name!r:.80}",
            )
        yield {KEY_COLUMN: hash_task(input_row), **input_row, NAME_COLUMN: name}
    report_reading(task, account)
