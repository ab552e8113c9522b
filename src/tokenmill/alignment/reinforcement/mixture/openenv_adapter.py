"""Use a running OpenEnv server as an environment, with one client session for each episode.

An observation becomes a user message, and the policy's reply becomes an action. If the server offers MCP
tools, the actions are the policy's tool calls.
"""

import asyncio
import contextlib
import functools
import json
import logging
import re
from collections.abc import AsyncIterator, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any, Literal, Self
from urllib.parse import urlsplit

from tokenmill.alignment.reinforcement.mixture.members import (
    KEY_COLUMN,
    NUMBER_COLUMN,
    LibraryAdapter,
    hash_task,
)
from tokenmill.alignment.reinforcement.mixture.policy_client import ask_policy, open_client
from tokenmill.alignment.reinforcement.multi_turn.agents import AgentEndpoint, AgentFunction
from tokenmill.alignment.reinforcement.multi_turn.calls import Caller, CallTimeoutError
from tokenmill.base.extras import optional
from tokenmill.config.values import check_range, unknown
from tokenmill.errors import ConfigError, ContextLengthError, TrainingError
from tokenmill.executors.planning.estimate import EstimateRequest
from tokenmill.executors.planning.shrinking import SkipSmokeTest

_EXTRA = "openenv"
_TOOL_ACTIONS = ("Action", "CallToolAction", "ListToolsAction")
"""Titles of the action schema on servers that take MCP tool calls."""
_FENCED = re.compile(r"```\w*\n(.*?)```", re.DOTALL)
_SCHEMA_SECONDS = 30
_TRIAL_SECONDS = 600
_RETRY_SECONDS = 0.2
_log = logging.getLogger("tokenmill.alignment")
Message = dict[str, Any]


@dataclass(frozen=True, kw_only=True)
class OpenEnvAdapter(LibraryAdapter):
    """An environment on an OpenEnv server. An episode's reward is the sum of its steps' rewards."""

    kind: Literal["openenv"] = "openenv"
    url: str
    """Address of the running server, such as ``http://127.0.0.1:8000``."""
    max_concurrent_episodes: int = 1
    """Sessions that a rank opens at the same time. Raise it with the server's ``max_concurrent_envs``."""
    num_tasks: int = 2000
    """Number of tasks. Each task is a call of ``reset`` with the task's number as the ``seed``."""
    reset: Mapping[str, Any] = field(default_factory=dict)
    """Additional arguments of ``reset``."""
    system_prompt: str = ""
    """Instructions that the policy gets before the first observation."""
    observation_key: str = ""
    """The field of an observation that the policy reads. Empty: all fields, as JSON."""
    max_turns: int = 8
    """Maximum number of the policy's replies in an episode."""

    def __post_init__(self) -> None:
        super().__post_init__()
        check_range(self, "num_tasks", "max_turns", above=0, finite=True)
        if not re.match(r"https?://[^/]", self.url):
            raise ConfigError(
                "the url is not an HTTP address", where="url", expected="http://HOST:PORT", got=self.url
            )
        if "seed" in self.reset:
            raise ConfigError(
                "reset cannot have a fixed seed, since all tasks would then be the same",
                where="reset.seed",
                fix="remove reset.seed",
            )

    def _default_name(self) -> str:
        return self.kind

    def check(self) -> None:
        """Raise an error if the package ``openenv`` is not installed."""
        optional("openenv", "an OpenEnv environment", _EXTRA)

    def list_tasks(self) -> Iterator[dict[str, Any]]:
        """Test the server, so that training does not wait for it in vain, and yield a row per task."""
        self._read_action_schema()
        try:
            with Caller(_TRIAL_SECONDS) as caller:
                first = caller.call(self._try_reset)
        except CallTimeoutError as error:
            raise TrainingError(
                "the OpenEnv server hangs in reset()",
                where=f"environment {self.label}, {self.url}",
                got=f"no result within {_TRIAL_SECONDS} s",
                fix="see the server's log, and run the same command again",
            ) from error
        if first is not None:
            _describe(first.observation, self.observation_key)
        for number in range(self.num_tasks):
            yield {"prompt": f"Task {number} of {self.label}", KEY_COLUMN: hash_task([self.label, number])}

    async def _try_reset(self) -> Any:
        try:
            async with self._connect() as session:
                return await self._reset(session, 0)
        except Exception as error:
            raise self._refuse_options(error, "see the server's log, and check the option `reset`") from error

    def _connect(self) -> Any:
        # The episode's own time limit applies, and not the client's.
        return optional("openenv", "an OpenEnv environment", _EXTRA).GenericEnvClient(
            base_url=self.url, message_timeout_s=None
        )

    def _read_action_schema(self) -> dict[str, Any]:
        httpx = optional("httpx", "an OpenEnv environment", _EXTRA)
        is_local = urlsplit(self.url).hostname in ("127.0.0.1", "localhost", "::1")
        url = f"{self.url.rstrip('/')}/schema"
        try:
            response = httpx.get(url, timeout=_SCHEMA_SECONDS, trust_env=not is_local)
            return dict(response.raise_for_status().json()["action"])
        except (httpx.HTTPError, ValueError, KeyError, TypeError) as error:
            raise TrainingError(
                "the OpenEnv server does not answer",
                where=f"environment {self.label}, {url}",
                expected="the JSON schemas of its actions and observations",
                got=f"{type(error).__name__}: {error}",
                fix="start the server where this job can reach it, and run the same command again",
            ) from error

    @contextlib.asynccontextmanager
    async def open(self) -> AsyncIterator[AgentFunction]:
        """Yield the function that runs one episode, which waits until the server has a free session."""
        schema = self._read_action_schema()
        self._connect()  # imports take seconds, which must not count towards an episode's time limit
        conversations: list[_Conversation] = []

        async def play(row: dict[str, Any], endpoint: AgentEndpoint) -> float:
            while True:
                async with self._connect() as session:
                    if (first := await self._reset(session, row[NUMBER_COLUMN])) is not None:
                        conversations.append(_Conversation(self, schema, session))
                        return await conversations[-1].play(first, client, endpoint)
                await asyncio.sleep(_RETRY_SECONDS)

        async with open_client(_EXTRA) as client:
            yield play
        invalid = [action for conversation in conversations for action in conversation.invalid_actions]
        if invalid:
            _log.warning(
                "%s has refused %d actions as invalid, such as %.200r", self.label, len(invalid), invalid[0]
            )

    async def _reset(self, session: Any, seed: int) -> Any:
        """Reset a session and return its first result, or None if the server has no free session."""
        try:
            return await session.reset(seed=seed, **self.reset)
        except Exception as error:
            if not _is_full(error):
                raise
        _warn_of_full_server(self.url)
        return None

    def for_smoke_test(self, request: EstimateRequest) -> Self:
        """Leave the job out."""
        raise SkipSmokeTest("it would send requests to the server of an environment")


def _is_full(error: Exception) -> bool:
    """Return whether an error means that the server has no free session.

    Its sessions may be taken by other ranks, or by a session that is still closing.
    """
    # Older clients miss the server's error if it has closed the connection before their first message.
    closed = optional("websockets.exceptions", "an OpenEnv environment", _EXTRA).ConnectionClosedOK
    return "CAPACITY_REACHED" in str(error) or isinstance(error, closed)


@functools.cache
def _warn_of_full_server(url: str) -> None:
    _log.warning(
        "%s has no free session, so episodes wait, for up to environment.timeout_seconds. If they time out, "
        "raise the server's max_concurrent_envs to max_concurrent_episodes x the number of sampling ranks",
        url,
    )


class _Conversation:
    """One episode on an OpenEnv session, with the reward that it has earned so far."""

    def __init__(self, options: OpenEnvAdapter, schema: Mapping[str, Any], session: Any) -> None:
        self._options = options
        self._schema = schema
        self._session = session
        self._has_tools = schema.get("title") in _TOOL_ACTIONS
        self._reward = 0.0
        self._is_done = False
        self.invalid_actions: list[Mapping[str, Any]] = []

    async def play(self, first: Any, client: Any, endpoint: AgentEndpoint) -> float:
        """Return the reward of an episode, given the result of its ``reset``."""
        tools = await self._list_tools() if self._has_tools else []
        messages = self._open_messages(first)
        for turn in range(self._options.max_turns):
            try:
                reply = await ask_policy(client, endpoint, messages, tools)
            except ContextLengthError:
                if not turn:
                    raise
                break  # the episode keeps what it has earned, as after its last turn
            answers = await self._call_tools(reply) if self._has_tools else [await self._act(reply)]
            if self._is_done or not answers:
                break
            messages += [reply, *answers]
        return self._reward

    def _open_messages(self, first: Any) -> list[Message]:
        """Return the first messages of an episode: any instructions, and the first observation."""
        instructions = [self._options.system_prompt]
        if not self._has_tools and _find_text_field(self._schema) is None:
            instructions.append(f"Reply with one JSON object of this schema: {json.dumps(self._schema)}")
        messages = [{"role": "user", "content": _describe(first.observation, self._options.observation_key)}]
        if any(instructions):
            messages.insert(0, {"role": "system", "content": "\n\n".join(filter(None, instructions))})
        return messages

    async def _list_tools(self) -> list[dict[str, Any]]:
        listed = await self._session.step({"type": "list_tools"})
        if not listed.observation["tools"]:  # this is how a server reports that listing has failed
            raise TrainingError(
                "the server lists no tools", got=_as_text(listed.observation), fix="see the server's log"
            )
        functions = [
            {"name": tool["name"], "description": tool["description"], "parameters": tool["input_schema"]}
            for tool in listed.observation["tools"]
        ]
        return [{"type": "function", "function": function} for function in functions]

    async def _call_tools(self, reply: Message) -> list[Message]:
        """Run the tool calls of a reply on the server, and return their results as tool messages."""
        answers = []
        for call in reply.get("tool_calls") or ():
            if self._is_done:
                break
            name = call["function"]["name"]
            arguments = json.loads(call["function"]["arguments"])
            text = await self._step({"type": "call_tool", "tool_name": name, "arguments": arguments})
            answers.append({"role": "tool", "tool_call_id": call["id"], "name": name, "content": text})
        return answers

    async def _act(self, reply: Message) -> Message:
        """Send a reply to the server as an action, and return the observation as a user message."""
        action = read_action(reply["content"] or "", self._schema)
        text = "Error: the reply is no JSON object." if action is None else await self._step(action)
        return {"role": "user", "content": text}

    async def _step(self, action: Mapping[str, Any]) -> str:
        """Send an action and return the resulting observation as text.

        An invalid action is the policy's mistake. It earns 0 and is not an error of the episode.
        """
        try:
            result = await self._session.step(action)
        except RuntimeError as error:
            # If an action's own validator rejects it, the server fails to serialize that error and ends the
            # session.
            self._is_done = "Unable to serialize unknown type: <class 'ValueError'>" in str(error)
            if "VALIDATION_ERROR" not in str(error) and not self._is_done:
                raise
            self.invalid_actions.append(action)
            return "Error: the action does not fit its schema."
        self._reward += result.reward or 0.0
        self._is_done = result.done
        if self._has_tools:
            return _as_text(result.observation.get("error") or _find_tool_result(result.observation))
        return _describe(result.observation, self._options.observation_key)


def _describe(observation: Mapping[str, Any], key: str) -> str:
    """Return an observation as text for the policy, or raise ConfigError if it has no field ``key``."""
    if not key:
        # Metadata is for the trainer, and may hold the solution.
        return _as_text({name: value for name, value in observation.items() if name != "metadata"})
    if key not in observation:
        raise unknown("field of an observation", key, observation, "observation_key")
    return _as_text(observation[key])


def read_action(reply: str, schema: Mapping[str, Any]) -> dict[str, Any] | None:
    """Parse the policy's reply into an action, or return None if it contains none.

    >>> word = {"required": ["guess"], "properties": {"guess": {"type": "string"}}}
    >>> read_action(" 42 ", word), read_action('{"x": 1}', {}), read_action("left", {})
    ({'guess': '42'}, {'x': 1}, None)
    """
    if (name := _find_text_field(schema)) is not None:
        return {name: reply.strip()}
    blocks = _FENCED.findall(reply)
    try:
        action = json.loads(blocks[-1] if blocks else reply)
    except (ValueError, RecursionError):
        return None
    return action if isinstance(action, dict) else None


def _find_text_field(schema: Mapping[str, Any]) -> str | None:
    """Return the name of an action's only required field if that is free text, and otherwise None."""
    required = schema.get("required", [])
    if len(required) != 1:
        return None
    field_schema = schema["properties"][required[0]]
    return str(required[0]) if field_schema.get("type") == "string" and "enum" not in field_schema else None


def _find_tool_result(observation: Mapping[str, Any]) -> Any:
    """Return the text of a tool result's MCP content blocks, or else the whole result.

    The result also holds that text in two other forms.
    """
    result = observation.get("result")
    blocks = result.get("content") if isinstance(result, dict) else None
    if isinstance(blocks, list) and all(isinstance(block, dict) and "text" in block for block in blocks):
        return "\n".join(block["text"] for block in blocks)
    return result


def _as_text(value: object) -> str:
    return value if isinstance(value, str) else json.dumps(value, ensure_ascii=False)
