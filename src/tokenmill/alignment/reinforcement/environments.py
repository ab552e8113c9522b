"""Environments and tools for reinforcement learning, in the convention of TRL's ``GRPOTrainer``.

This module has their options, and builds the tools' JSON schemas. A user writes either a class with tools or
an agent::

    class Shop:                                  one object for each episode
        def reset(self, **row): ...              optional; a text that it returns is added to the question
        def buy(self, item: str) -> str: ...     every other public method is a tool
        def get_reward(self) -> float: ...       optional; added to the other rewards
        def close(self): ...                     optional; called however the episode ends

    def play(row, endpoint) -> float: ...        an agent, which runs its own loop and calls the model
"""

import contextlib
import inspect
import re
import types
import typing
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

from tokenmill.alignment.reinforcement.mixture.kinds import Member, check_names
from tokenmill.alignment.reinforcement.mixture.members import KEY_COLUMN, NAME_COLUMN, CustomTools
from tokenmill.alignment.reinforcement.multi_turn.agents import check_server, load_agent
from tokenmill.config.custom import import_custom
from tokenmill.config.values import added, check_range
from tokenmill.errors import ConfigError, InputError

_NO_TOOLS = ("reset", "get_reward", "close")
"""The public methods of an environment class that are not tools."""
_TOOL_OPTIONS = ("factory", "tools", "max_tool_calling_iterations", "num_threads")
_TYPES = {str: "string", int: "integer", float: "number", bool: "boolean", type(None): "null"}
_SECTION = re.compile(r"^(Args|Returns|Raises):", re.MULTILINE)
_ARGUMENT = re.compile(r"^\s*(\w+)(?: \([^)]*\))?:", re.MULTILINE)


@dataclass(frozen=True, kw_only=True)
class EnvironmentConfig:
    """Tools that a model calls over several turns, or an agent that calls the model."""

    factory: str = ""
    """Dotted name of an environment class, which is instantiated for each episode.

    Its public methods are tools, except ``reset(**row)``, ``get_reward()`` and ``close()``.
    """
    tools: tuple[str, ...] = ()
    """Dotted names of functions that are tools."""
    max_tool_calling_iterations: int = 8
    """Maximum number of turns with tool calls. An answer that calls a tool after that is cut off."""
    timeout_seconds: float = 60.0
    """Time limit for a tool call, or for an agent between two requests. The episode fails after it."""
    max_added_tokens: int = 2048
    """Maximum tokens that the tool schemas and the text from ``reset`` add to a prompt.

    Memory is planned for this many. An agent's conversation may exceed its row's prompt by this number plus
    ``max_new_tokens``.
    """
    num_threads: int = 1
    """Number of episodes on a rank whose tools run at the same time.

    With 1, episodes advance in a fixed order, and Python's ``random`` is seeded for every call. With more,
    each episode advances independently.
    """
    agent: str = added("")
    """Dotted name of an agent function ``play(row, endpoint)``, used instead of ``factory`` and ``tools``.

    The function may be async. It sends chat completion requests to the policy and returns a reward.
    """
    max_requests: int = added(100)
    """Maximum number of requests that an agent may make in one episode."""
    max_concurrent_episodes: int = added(256)
    """Maximum number of episodes that are in progress on a rank at the same time."""
    max_failed_share: float = added(0.25)
    """Share of a batch's episodes, rounded up, that may raise an error or hang and be left out.

    If more episodes fail, the job ends.
    """
    num_retries: int = added(0)
    """Number of retries of a failed episode. If it still fails, its prompt is dropped from the step."""
    mixture: tuple[Member, ...] = added(())
    """Several environments, used instead of ``factory``, ``tools`` and ``agent``.

    The other options apply to all of them. The rows come from the ``tasks`` job of the ``environments``
    recipe, which applies the weights.
    """

    def __post_init__(self) -> None:
        check_range(self, "max_tool_calling_iterations", "max_added_tokens", above=0, finite=True)
        check_range(self, "num_threads", "timeout_seconds", above=0, finite=True)
        check_range(self, "max_requests", "max_concurrent_episodes", above=0, finite=True)
        check_range(self, "max_failed_share", at_least=0, at_most=1)
        check_range(self, "num_retries", at_least=0, at_most=10)
        if self.mixture:
            self._check_mixture()
            return
        if self.agent:
            self._refuse(_TOOL_OPTIONS, "with an agent")
            load_agent(self.agent, "environment.agent")
            return
        self._refuse(["max_requests"], "without an agent")
        if not self.schemas():
            raise ConfigError(
                "the environment has neither tools nor an agent",
                where="environment",
                expected="{factory: MODULE.CLASS} with public methods, {tools: [MODULE.FUNCTION]}, "
                "or {agent: MODULE.FUNCTION}",
            )

    def _refuse(self, names: Sequence[str], condition: str) -> None:
        """Raise ConfigError if any of the options ``names`` differs from its default."""
        for name in names:
            if getattr(self, name) != getattr(EnvironmentConfig, name):
                raise ConfigError(
                    f"this option has no effect {condition}",
                    where=f"environment.{name}",
                    fix="remove this option",
                )

    def _check_mixture(self) -> None:
        self._refuse(["factory", "tools", "agent"], "together with a mixture")
        check_names(self.mixture, "environment.mixture")
        with_tools = [
            self.with_tools_of(member) for member in self.mixture if isinstance(member, CustomTools)
        ]
        if not with_tools:
            self._refuse(_TOOL_OPTIONS, "without an environment of the kind tools")
        if len(with_tools) < len(self.mixture):
            check_server()

    def with_tools_of(self, member: CustomTools) -> "EnvironmentConfig":
        """Return the config of one tool environment of the mixture, with the same limits as this one."""
        default = EnvironmentConfig.max_requests
        return replace(self, mixture=(), factory=member.factory, tools=member.tools, max_requests=default)

    def find_member(self, row: Mapping[str, Any]) -> Member | None:
        """Return the mixture's environment that a row names, or None if there is no mixture.

        Raises:
            InputError: the row names none of the environments.
        """
        if not self.mixture:
            return None
        for member in self.mixture:
            if KEY_COLUMN in row and member.label == row.get(NAME_COLUMN):
                return member
        raise InputError(
            "a row is not a task of any environment in the mixture",
            where="environment.mixture",
            expected=f"a row from the job `tasks`, for {' or '.join(known.label for known in self.mixture)}",
            got=f"{row!r:.200}",
            fix="use the recipe `environments`, and --set 'environments=[…]'",
        )

    @property
    def is_lockstep(self) -> bool:
        """True if episodes advance in a fixed order."""
        has_agent = bool(self.agent) or not all(isinstance(member, CustomTools) for member in self.mixture)
        return not has_agent and self.num_threads == 1

    def find_tool_name(self, tool: str) -> str:
        """Return the dotted name of a tool."""
        return next((name for name in self.tools if name.endswith(f".{tool}")), f"{self.factory}.{tool}")

    @property
    def environment_class(self) -> Any:
        """The class that ``factory`` names, or ``object``."""
        return import_custom(self.factory, "class", "environment.factory") if self.factory else object

    @property
    def has_reward(self) -> bool:
        """True if the environment gives a reward itself."""
        if self.mixture:
            return all(
                self.with_tools_of(member).has_reward
                for member in self.mixture
                if isinstance(member, CustomTools)
            )
        return bool(self.agent) or hasattr(self.environment_class, "get_reward")

    def functions(self, environment: object) -> dict[str, Callable[..., Any]]:
        """Return all tools by name. ``environment`` is an instance of the class, or the class itself.

        Raises:
            ConfigError: two tools have the same name.
        """
        functions = [import_custom(name, "function", "environment.tools") for name in self.tools]
        tools = [(name.rpartition(".")[2], tool) for name, tool in zip(self.tools, functions, strict=True)]
        for name, _ in inspect.getmembers(self.environment_class, inspect.isroutine):
            if not name.startswith("_") and name not in _NO_TOOLS:
                tools.append((name, getattr(environment, name)))
        if len(dict(tools)) < len(tools):
            names = ", ".join(name for name, _ in tools)
            raise ConfigError("two tools have the same name", where="environment.tools", got=names)
        return dict(tools)

    def schemas(self) -> list[dict[str, Any]]:
        """Return the tools' JSON schemas, in the form of chat templates and the ``tools`` column."""
        return [schema_of(name, tool) for name, tool in self.functions(self.environment_class).items()]


def max_added_tokens(config: EnvironmentConfig | None) -> int:
    """Return the number of tokens that an environment may add to a prompt, or 0 without one."""
    return config.max_added_tokens if config else 0


def schema_of(name: str, function: Callable[..., Any]) -> dict[str, Any]:
    """Build a tool's JSON schema from its type hints and Google-style docstring, as transformers does.

    Raises:
        ConfigError: the docstring or a type hint is missing, or JSON cannot express a type.
    """
    description, *parts = _SECTION.split(inspect.getdoc(function) or "")
    sections = dict(zip(parts[::2], parts[1::2], strict=True))
    parameters = {
        key: parameter for key, parameter in inspect.signature(function).parameters.items() if key != "self"
    }
    try:
        hints = typing.get_type_hints(function)
        properties = {key: _type_schema(hints[key]) for key in parameters}
    except (KeyError, NameError, TypeError) as error:
        raise ConfigError(
            "a tool's argument has no type hint that JSON can express",
            where=f"tool {name}",
            expected="str, int, float, bool, list, dict, Literal or a union of these",
            got=f"no hint for {error}" if isinstance(error, KeyError) else str(error),
            fix=f"add the type hint; or, if the function is not a tool, rename it to _{name}",
        ) from error
    if not description.strip():
        fix = f"add a docstring that says what it does; or, if it is not a tool, rename it to _{name}"
        raise ConfigError("a tool has no description", where=f"tool {name}", fix=fix)
    for key, text in _argument_texts(sections.get("Args", ""), parameters).items():
        properties[key]["description"] = text
    required = [key for key, parameter in parameters.items() if parameter.default is parameter.empty]
    schema = {"type": "object", "properties": properties} | ({"required": required} if required else {})
    function_schema = {"name": name, "description": description.strip(), "parameters": schema}
    with contextlib.suppress(KeyError, TypeError):  # a result may be of any type
        text = sections.get("Returns", "").strip()
        function_schema["return"] = _type_schema(hints["return"]) | ({"description": text} if text else {})
    return {"type": "function", "function": function_schema}


def _argument_texts(section: str, names: Mapping[str, object]) -> dict[str, str]:
    """Return the description of each argument from the ``Args:`` section of a docstring."""
    starts = [match for match in _ARGUMENT.finditer(section) if match[1] in names]
    ends = [*(match.start() for match in starts[1:]), len(section)]
    return {
        match[1]: " ".join(section[match.end() : end].split())
        for match, end in zip(starts, ends, strict=False)
    }


def _type_schema(hint: Any) -> dict[str, Any]:
    """Return the JSON schema of a type, or raise TypeError if it has none."""
    origin = typing.get_origin(hint) or hint
    arguments = typing.get_args(hint)
    if origin in _TYPES:
        return {"type": _TYPES[origin]}
    if origin is Any:
        return {}
    if origin is typing.Literal:
        kinds = list(dict.fromkeys(_type_schema(type(value))["type"] for value in arguments))
        return {"type": kinds[0] if len(kinds) == 1 else kinds, "enum": list(arguments)}
    if origin in (typing.Union, types.UnionType):
        return _union_schema(arguments)
    if origin in (list, Sequence):
        return {"type": "array"} | ({"items": _type_schema(arguments[0])} if arguments else {})
    if origin in (dict, Mapping):
        return {"type": "object"} | (
            {"additionalProperties": _type_schema(arguments[1])} if arguments else {}
        )
    raise TypeError(str(hint))


def _union_schema(hints: Sequence[Any]) -> dict[str, Any]:
    schemas = [_type_schema(hint) for hint in hints if hint is not type(None)]
    nullable = {"nullable": True} if len(schemas) < len(hints) else {}
    if len(schemas) == 1:
        return schemas[0] | nullable
    if all(list(schema) == ["type"] for schema in schemas):
        return {"type": sorted(schema["type"] for schema in schemas), **nullable}
    return {"anyOf": schemas, **nullable}
