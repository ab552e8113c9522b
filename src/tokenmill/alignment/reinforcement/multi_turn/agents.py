"""An agent as an episode sees it: a function of a row and an endpoint."""

import contextlib
import inspect
from collections.abc import Callable
from contextlib import AbstractContextManager
from dataclasses import dataclass, field
from typing import Any

from tokenmill.config.custom import import_custom
from tokenmill.errors import ConfigError
from tokenmill.native import optional

__all__: list[str] = []

MODEL_NAME = "policy"
KEY_HEADER = "api-key"
"""Carries the key of a client that keeps ``Authorization`` for itself; the name is that of Azure's API."""


@dataclass(frozen=True, kw_only=True)
class AgentEndpoint:
    """The policy as a server of OpenAI's chat completions, for the time of one episode."""

    base_url: str
    api_key: str = field(repr=False)
    """Identifies the requests of this episode."""
    model: str = MODEL_NAME


AgentFunction = Callable[[dict[str, Any], AgentEndpoint], Any]


@dataclass(frozen=True)
class Agent:
    """The code that plays episodes."""

    name: str
    """Its name in errors, which show the innermost line in the package that this name begins with."""
    function: AgentFunction
    slots: AbstractContextManager[Any] = field(default_factory=contextlib.nullcontext)
    """Is held for each episode; the wait for it does not count towards the episode's time limit."""


def load_agent(name: str, where: str) -> Agent:
    """Return the agent with a dotted name; raises ConfigError or MissingExtraError if it cannot run."""
    function = import_custom(name, "function", where)
    signature = inspect.signature(function)
    try:
        signature.bind("row", "endpoint")
    except TypeError as error:
        raise ConfigError(
            "an agent does not take a row and an endpoint",
            where=where,
            expected=f"{name}(row, endpoint)",
            got=f"{name}{signature}",
        ) from error
    check_server()
    return Agent(name, function)


def check_server() -> None:
    """Raise MissingExtraError if the policy cannot be served to agents."""
    for package in ("fastapi", "uvicorn"):
        optional(package, "the training of an agent", "serve")
