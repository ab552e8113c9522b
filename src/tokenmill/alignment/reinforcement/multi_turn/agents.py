"""The interface of an agent, which is a function that plays one episode of reinforcement learning.

The function receives a data set row and an endpoint through which it calls the policy, and returns the
reward. Custom agents and the library adapters in ``mixture`` both have this form.
"""

import contextlib
import inspect
from collections.abc import Callable
from contextlib import AbstractContextManager
from dataclasses import dataclass, field
from typing import Any

from tokenmill.base.extras import optional
from tokenmill.config.custom import import_custom
from tokenmill.errors import ConfigError

MODEL_NAME = "policy"
KEY_HEADER = "api-key"
"""Header for the episode's key if a client uses ``Authorization`` itself. Azure's API has the same name."""


@dataclass(frozen=True, kw_only=True)
class AgentEndpoint:
    """The address at which an agent reaches the policy during one episode.

    The server there implements OpenAI's chat completions API.
    """

    base_url: str
    api_key: str = field(repr=False)
    """Identifies the requests of this episode."""
    model: str = MODEL_NAME


AgentFunction = Callable[[dict[str, Any], AgentEndpoint], Any]


@dataclass(frozen=True)
class Agent:
    """The code that plays episodes."""

    name: str
    """Name of the agent in error messages.

    Errors show the innermost source line in the package that this dotted name starts with.
    """
    function: AgentFunction
    slots: AbstractContextManager[Any] = field(default_factory=contextlib.nullcontext)
    """A semaphore that each episode holds while it runs, if concurrency is limited.

    The wait for it does not count towards the episode's time limit.
    """


def load_agent(name: str, where: str) -> Agent:
    """Import the agent function with the dotted name ``name`` and check its signature.

    Raises ConfigError or MissingExtraError if the agent cannot run. ``where`` is the config key that errors
    name.
    """
    function = import_custom(name, "function", where)
    signature = inspect.signature(function)
    try:
        signature.bind("row", "endpoint")
    except TypeError as error:
        raise ConfigError(
            "the agent function does not take a row and an endpoint",
            where=where,
            expected=f"{name}(row, endpoint)",
            got=f"{name}{signature}",
        ) from error
    check_server()
    return Agent(name, function)


def check_server() -> None:
    """Raise MissingExtraError if the packages of the agent server are not installed."""
    for package in ("fastapi", "uvicorn"):
        optional(package, "training an agent", "serve")
