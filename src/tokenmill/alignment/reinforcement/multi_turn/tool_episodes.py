"""The episode of an environment with tools: the policy calls tools, reads their results, and continues.

``plays`` creates a ``ToolEpisode`` for each episode of a batch. Tool results are appended to the sampled
token ids, and the conversation is never rendered again. Earlier reasoning therefore stays in the context,
even if the chat template would drop it.
"""

import contextlib
import json
import logging
import random
import threading
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Any

from tokenmill.alignment.examples import Answer, without_messages
from tokenmill.alignment.reinforcement.environments import EnvironmentConfig
from tokenmill.alignment.reinforcement.multi_turn.calls import Caller, CallTimeoutError
from tokenmill.alignment.reinforcement.multi_turn.episode_pool import AbortedError, PolicyHandle, Turn
from tokenmill.alignment.reinforcement.multi_turn.trajectories import (
    TOOL_TIMEOUT,
    Episode,
    Row,
    TokenSequence,
    Trajectory,
    printable,
    read_prompt,
)
from tokenmill.config.custom import find_user_line
from tokenmill.errors import FormatError, InputError, TrainingError
from tokenmill.tokens.chat.messages import Chat, Message, ToolCall
from tokenmill.tokens.chat.parsing import parse_reply, reads_calls
from tokenmill.tokens.chat.turns import ids_after_turn
from tokenmill.tokens.prompts import prompt_ids
from tokenmill.tokens.tokenizer import Tokenizer

_MAX_CHARACTERS_PER_TOKEN = 64
"""Tool results with more characters than this per free token count as too long, and are not tokenized."""
_log = logging.getLogger("tokenmill.alignment")


class _FailedError(Exception):
    """Ends an episode whose failure has already been recorded."""


@dataclass(frozen=True)
class ToolSetup:
    """The values that all episodes of a batch share."""

    config: EnvironmentConfig
    tokenizer: Tokenizer
    schemas: Sequence[Row]
    max_new_tokens: int
    """Maximum number of tokens in all turns and tool results of an episode together."""
    slots: threading.Semaphore
    """Limits how many calls of custom code run at once. Each call holds the semaphore."""


class ToolEpisode:
    """One episode with tools, which gets its own instance of the environment class.

    Args:
        setup: the environment's config, and the other values that the episodes of a batch share.
        name: name of the episode, which seeds the sampling of its turns.
        row: the data set row that holds the prompt.
        seed: seed of Python's ``random`` module for the custom code. All episodes of a prompt get the same
            seed, because their rewards are compared with each other.
    """

    def __init__(self, setup: ToolSetup, name: str, row: Row, seed: str) -> None:
        self._setup = setup
        self._config = setup.config
        self._tokenizer = setup.tokenizer
        self._name = name
        self._row = row
        self._seed = seed
        self._sequence = TokenSequence()
        self._episode = Episode(prompt=read_prompt(row))
        self._num_turns = 0
        self._random_state: tuple[Any, ...] | None = None

    def play(self, policy: PolicyHandle) -> Trajectory:
        """Run the episode and return its trajectory.

        Raises:
            TrainingError: the environment makes the prompt too long, or its reward is not a number.
            ChatError: the chat template does not support tools.
        """
        self._policy = policy
        with Caller(self._config.timeout_seconds) as self._caller, contextlib.suppress(_FailedError):
            self._seed_random(self._seed)
            self._environment = self._own("its constructor", self._config.environment_class)
            with self._closing():
                self._begin()
                while self._take_turn() and self._call_tools():
                    pass
                self._end()
        return Trajectory(self._episode, [self._sequence] if self._num_turns else [])

    @contextlib.contextmanager
    def _closing(self) -> Iterator[None]:
        try:
            yield
        finally:
            if hasattr(self._environment, "close"):
                self._close()

    def _close(self) -> None:
        try:
            with self._setup.slots:
                self._call_seeded(self._environment.close)
        except Exception as error:  # a failed cleanup does not invalidate the episode
            self._episode.problems.append("close_error")
            _log.warning("%s.close has failed: %r", self._config.factory, error)

    def _seed_random(self, seed: str) -> None:
        """Give the episode its own state of the ``random`` module, if custom code runs one call at a time.

        That state is global, so concurrent calls could not have one each.
        """
        if self._config.num_threads == 1:
            self._random_state = random.Random(seed).getstate()

    def _begin(self) -> None:
        """Reset the environment, and build the first prompt with the tool schemas and ``reset``'s text."""
        row = self._row
        config = self._config
        self._tools = config.functions(self._environment)
        messages = read_prompt(row)
        self._chat = Chat.read(messages, options=row.get("chat_template_kwargs"), unused=set())
        num_row_tokens = len(prompt_ids(self._tokenizer, self._chat))
        *before, last = self._chat.messages
        if hasattr(self._environment, "reset"):
            # Copy the row, since other episodes have the same one.
            copy = json.loads(json.dumps({**without_messages(row), "prompt": messages}))
            text = self._own("reset", lambda: self._environment.reset(**copy))
            last = last if text is None else replace(last, content=f"{last.content}{text}")
        self._chat = replace(self._chat, messages=(*before, last), tools=tuple(self._setup.schemas))
        self._episode.prompt = [message.as_dict() for message in self._chat.messages]
        self._sequence.add_context(prompt_ids(self._tokenizer, self._chat))
        if not reads_calls(self._tokenizer):
            raise TrainingError(
                "the tool calls of the model's chat template cannot be parsed",
                where="chat_template",
                fix="first fine-tune the model with SFT on another chat template: "
                "--set jobs.examples.config.chat_template=plain",
            )
        self._max_tokens = len(self._sequence.ids) + self._setup.max_new_tokens
        if (num_added := len(self._sequence.ids) - num_row_tokens) > config.max_added_tokens:
            raise TrainingError(
                "the tool schemas and the text that reset() returns make a prompt too long",
                where=f"prompt {last.content!r:.80}",
                expected=f"at most {config.max_added_tokens} added tokens",
                got=str(num_added),
                fix=f"--set jobs.JOB.config.environment.max_added_tokens={2 * num_added}",
            )

    def _take_turn(self) -> bool:
        """Sample one turn of the policy, and return whether its tool calls should be run."""
        ids = tuple(self._sequence.ids)
        turn = Turn(f"{self._name}/{self._num_turns}", ids, self._max_tokens - len(ids))
        answer = self._policy.submit(turn).result()
        self._add_turn(answer)
        has_ended = answer.ids[-1] in self._tokenizer.special.stop_ids
        self._episode.is_finished = has_ended and not self._message.tool_calls
        if not (has_ended and self._message.tool_calls):
            return False
        if self._num_turns > self._config.max_tool_calling_iterations:
            self._episode.problems.append("too_many_turns")
            return False
        return True

    def _add_turn(self, answer: Answer) -> None:
        episode = self._episode
        reply = parse_reply(self._tokenizer, answer.ids, prompt=self._sequence.ids, tools=self._chat.tools)
        self._sequence.add_sample(answer)
        self._num_turns += 1
        # Some chat templates require tool call ids of exactly nine characters.
        calls = [
            replace(call, id=call.id or f"call{episode.num_calls + index:05d}")
            for index, call in enumerate(reply.message.tool_calls)
        ]
        self._message = replace(reply.message, tool_calls=tuple(calls))
        episode.messages.append(self._message.as_dict())
        episode.content = self._message.content
        episode.problems += reply.problems

    def _call_tools(self) -> bool:
        """Run the tool calls of the last turn, and return whether the episode can take another turn.

        It cannot if the results exceed the token limit, or if the chat template rejects them.
        """
        self._seed_random(f"{self._seed}/{self._name}/{self._num_turns}")
        results = [self._result(call) for call in self._message.tool_calls]
        num_free = self._max_tokens - len(self._sequence.ids)
        if sum(len(result.content) for result in results) > _MAX_CHARACTERS_PER_TOKEN * num_free:
            return False
        chat = self._chat.then(self._message)
        try:
            ids = ids_after_turn(self._tokenizer, chat, results, self._sequence.ids[-1])
        except (FormatError, InputError):  # e.g. Llama 3's template rejects two tool calls in one turn
            self._episode.problems.append("template_error")
            return False
        if len(ids) >= num_free:
            return False
        self._chat = chat.then(*results)
        self._sequence.add_context(ids)
        self._episode.messages += [result.as_dict() for result in results]
        return True

    def _end(self) -> None:
        """Record the environment's reward and its public attributes in the episode."""
        if self._config.has_reward:
            self._seed_random(f"{self._seed}/{self._name}")
            reward = self._own("get_reward", self._environment.get_reward)
            self._episode.set_reward(reward, f"{self._config.factory}.get_reward")
        for name, value in list(getattr(self._environment, "__dict__", {}).items()):
            if not name.startswith("_"):
                with contextlib.suppress(TypeError, ValueError):  # skip non-JSON values such as connections
                    self._episode.attributes[name] = json.loads(json.dumps(value))

    def _result(self, call: ToolCall) -> Message:
        """Run a tool call and return the tool's message.

        An exception of the tool becomes its result, so that the policy can learn from it. A timeout fails the
        episode.
        """
        episode = self._episode
        episode.num_calls += 1
        if call.name not in self._tools:
            episode.problems.append("unknown_tool")
            value: Any = {"error": f"no tool {call.name}; there are: {', '.join(self._tools)}"}
        else:
            arguments = json.loads(json.dumps(call.arguments))  # the tool may change them
            name = self._config.find_tool_name(call.name)
            try:
                value = self._call(lambda: self._tools[call.name](**arguments))
            except AbortedError:
                raise
            except CallTimeoutError as error:
                episode.fail(error, name, "", self._config.timeout_seconds, TOOL_TIMEOUT)
                raise _FailedError from error
            except Exception as error:
                episode.problems.append("tool_error")
                value = {"error": f"{type(error).__name__}: {error}"}
                line = find_user_line(error, name)
                episode.error = f"{call.name} raised {error!r:.200}" + (f" at {line}" if line else "")
        return Message("tool", printable(str(value)), name=call.name, tool_call_id=call.id)

    def _own(self, what: str, function: Callable[[], Any]) -> Any:
        """Call environment code that the policy does not control, and fail the episode if it raises or hangs.

        ``what`` names the called method in the error message.
        """
        try:
            return self._call(function)
        except AbortedError:
            raise
        except Exception as error:
            self._episode.fail(error, self._config.factory, f" in {what}", self._config.timeout_seconds)
            raise _FailedError from error

    def _call(self, function: Callable[[], Any]) -> Any:
        with self._setup.slots:
            if self._policy.is_closed:
                raise AbortedError
            return self._call_seeded(function)

    def _call_seeded(self, function: Callable[[], Any]) -> Any:
        """Call ``function`` with this episode's state of the ``random`` module, if the episode has one.

        The state is swapped in and out because other episodes and agents run between the calls.
        """
        if self._random_state is None:
            return self._caller.call(function)
        outer_state = random.getstate()
        random.setstate(self._random_state)
        try:
            return self._caller.call(function)
        finally:
            self._random_state = random.getstate()
            random.setstate(outer_state)
