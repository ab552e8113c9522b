"""The base classes of a mixture's environments, and the two kinds that run a user's own code.

A *member* is one environment of a mixture. A *task* is one row that an episode can be run on.
"""

import abc
import hashlib
import re
from collections.abc import Iterator, Mapping
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass
from typing import Any, Literal

import orjson

from tokenmill.alignment.reinforcement.multi_turn.agents import AgentFunction, load_agent
from tokenmill.config.values import check_range
from tokenmill.errors import ConfigError, TrainingError

NAME_COLUMN = "environment"
KEY_COLUMN = "task_key"
"""Column with a key that is the same for identical tasks, so that they are held out together."""
NUMBER_COLUMN = "task_number"
"""Column with a task's index among the tasks that its library generates."""
_MAX_NAME_CHARACTERS = 30
_UNFIT_IN_NAME = re.compile(r"[^\w-]")
Row = Mapping[str, Any]


@dataclass(frozen=True, kw_only=True)
class MixtureMember(abc.ABC):
    """An environment of a mixture."""

    name: str = ""
    """Name in metrics and in the column ``environment``. By default, the name of its code or data set."""
    weight: float = 1.0
    """The environment's share of the rows, relative to the other environments."""

    def __post_init__(self) -> None:
        check_range(self, "weight", above=0, finite=True)
        if len(self.name) > _MAX_NAME_CHARACTERS or _UNFIT_IN_NAME.search(self.name):
            raise ConfigError(
                "the name of an environment cannot be used in a metric name",
                where="name",
                expected=f"at most {_MAX_NAME_CHARACTERS} letters, digits and _ -",
                got=repr(self.name),
            )

    @property
    def label(self) -> str:
        """The environment's ``name``, or its default name if that is empty."""
        return self.name or _UNFIT_IN_NAME.sub("_", self._default_name())[:_MAX_NAME_CHARACTERS]

    @abc.abstractmethod
    def _default_name(self) -> str: ...


@dataclass(frozen=True, kw_only=True)
class CustomAgent(MixtureMember):
    """A custom agent that is run on rows of the input ``problems``."""

    kind: Literal["agent"] = "agent"
    function: str
    """Dotted name of ``play(row, endpoint)``."""

    def __post_init__(self) -> None:
        super().__post_init__()
        load_agent(self.function, "function")

    def _default_name(self) -> str:
        return self.function.split(".")[-2]  # the functions of several agents are all called play


@dataclass(frozen=True, kw_only=True)
class CustomTools(MixtureMember):
    """Custom tools in TRL's convention, for rows of the input ``problems``."""

    kind: Literal["tools"] = "tools"
    factory: str = ""
    """Dotted name of a class, as ``environment.factory``."""
    tools: tuple[str, ...] = ()
    """Dotted names of functions that are tools."""

    def _default_name(self) -> str:
        return self.factory.rpartition(".")[2] or "tools"


@dataclass(frozen=True, kw_only=True)
class LibraryAdapter(MixtureMember):
    """An environment from another library, which supplies its own tasks."""

    max_concurrent_episodes: int = 256
    """Maximum number of this environment's episodes that are in progress on a rank at the same time."""

    def __post_init__(self) -> None:
        super().__post_init__()
        check_range(self, "max_concurrent_episodes", above=0, finite=True)

    @abc.abstractmethod
    def check(self) -> None:
        """Raise a TokenmillError if the library is missing or rejects the options. No server is contacted."""

    @abc.abstractmethod
    def list_tasks(self) -> Iterator[dict[str, Any]]:
        """Yield a row for each task, with ``prompt`` and ``KEY_COLUMN``, in the same order every time."""

    @abc.abstractmethod
    def open(self) -> AbstractAsyncContextManager[AgentFunction]:
        """Set up the resources that a batch's episodes share, and yield the function that plays one."""

    def _refuse_options(self, error: Exception, fix: str = "") -> ConfigError:
        return ConfigError(
            "the environment's library rejected the options",
            where=f"environment {self.label}",
            got=f"{type(error).__name__}: {error!s:.1500}",
            fix=fix,
        )

    def _check_same_task(self, row: Row, key: str) -> None:
        """Raise TrainingError if the library now generates a different task than the row records."""
        if key != row[KEY_COLUMN]:
            raise TrainingError(
                f"task {row[NUMBER_COLUMN]} of {self.label} has changed since the run started",
                fix="give the environment a fixed seed and order, and keep the version of its library",
            )


def hash_task(value: object) -> str:
    """Return the ``KEY_COLUMN`` of a task with this content."""
    return hashlib.sha256(orjson.dumps(value, option=orjson.OPT_SORT_KEYS, default=str)).hexdigest()[:32]
