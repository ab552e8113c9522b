"""Answers of several turns: the policy calls tools, reads their results, and continues.

    ids    prompt │ call │ result │ call │ result │ answer
    mask          │ 1 1  │ 0 0 0  │ 1 1  │ 0 0 0  │ 1 1

Sampled ids are only appended to, never decoded and encoded again, so the policy learns from exactly what it
read and wrote. Earlier reasoning therefore stays, also where the chat template would drop it. Of the ranks
that share a model the first one runs the tools, and the others get its results.
"""

import contextlib
import itertools
import json
import math
import numbers
import random
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import asdict, dataclass, field, replace
from typing import Any, NamedTuple

from tokenmill.alignment.examples import Answer, Example
from tokenmill.alignment.reinforcement.environments import CallTimeoutError, EnvironmentConfig, call_within
from tokenmill.custom import find_user_line
from tokenmill.errors import FormatError, InputError, TrainingError
from tokenmill.parallel.collectives import Group, gather_objects
from tokenmill.tokens.chat.messages import Chat, Message, ToolCall
from tokenmill.tokens.chat.parsing import parse_reply, reads_calls
from tokenmill.tokens.chat.turns import ids_after_turn
from tokenmill.tokens.prompts import prompt_ids
from tokenmill.tokens.tokenizer import Tokenizer

__all__ = ["Episode", "Episodes", "Turn", "episodes_of", "row_of"]

_COLUMN = "_episodes"
_TIMEOUT = "tool_timeout"
_MAX_CHARACTERS_PER_TOKEN = 64
"""A result with more does not fit, and is not tokenized."""
Row = Mapping[str, Any]


class Turn(NamedTuple):
    """Ids to continue."""

    name: str
    """Seeds the draws."""
    ids: Sequence[int]
    max_new_tokens: int


@dataclass(kw_only=True)
class Episode:
    """An answer of several turns as rewards read it, in plain values."""

    prompt: list[dict[str, Any]]
    """Messages before the first turn."""
    messages: list[dict[str, Any]] = field(default_factory=list)
    """Turns of the policy, and results of tools."""
    content: str = ""
    """Text of the last turn, without reasoning and calls."""
    is_finished: bool = False
    """It ended with a turn without calls."""
    num_calls: int = 0
    problems: list[str] = field(default_factory=list)
    """Words to count, such as ``tool_error``."""
    error: str = ""
    """The last error that a tool raised."""
    reward: float | None = None
    """Of ``get_reward``, if there is one."""
    attributes: dict[str, Any] = field(default_factory=dict)
    """Public attributes of the environment at the end, as far as JSON can hold them."""

    @property
    def score(self) -> float | None:
        """The environment's term of the reward; NaN after a timeout."""
        return math.nan if _TIMEOUT in self.problems else self.reward


def episodes_of(example: Example) -> Sequence[Episode | None]:
    """For each answer its episode; None without an environment."""
    if _COLUMN not in example.columns:
        return [None] * len(example.answers)
    return [Episode(**each) for each in example.columns[_COLUMN]]


def row_of(example: Example) -> Row:
    """Columns of an example's row."""
    return {name: value for name, value in example.columns.items() if name != _COLUMN}


class Episodes:
    """Runs episodes, all of them turn by turn together.

    Args:
        config: the environment.
        tokenizer: that of the policy.
        ranks: those that share the model; they call ``run`` alike.
        max_new_tokens: limit of all turns and results of an episode together.
    """

    def __init__(
        self, config: EnvironmentConfig, tokenizer: Tokenizer, ranks: Group, max_new_tokens: int
    ) -> None:
        self._config, self._tokenizer, self._ranks = config, tokenizer, ranks
        self._max_new_tokens, self._schemas = max_new_tokens, config.schemas()

    def run(
        self,
        rows: Mapping[str, Row],
        num_samples: int,
        seed: int,
        generate: Callable[[Sequence[Turn]], Sequence[Sequence[Answer]]],
    ) -> list[Example]:
        """An example for each row, given by its name; ``generate`` gives one answer for each turn.

        Raises:
            TrainingError: the environment fails outside a tool, or makes a prompt too long.
            ChatError: the chat template has no tools.
        """
        states = [
            _State(self._config, self._tokenizer, f"{name}/{number}", row, f"{seed}/{name}")
            for name, row in rows.items()
            for number in range(num_samples if self._ranks.rank == 0 else 0)
        ]
        self._each(lambda state: state.begin(self._schemas, self._max_new_tokens), states)
        active = states
        while turns := self._shared([state.next_turn() for state in active]):
            answers = generate(turns)
            for state, [answer] in zip(active, answers, strict=False):
                state.add_turn(answer)
            self._each(_State.call_tools, active)
            active = [state for state in active if state.is_active]
        self._each(_State.end, states)
        groups = [states[start : start + num_samples] for start in range(0, len(states), num_samples)]
        return self._shared(list(map(_example_of, groups)))

    def _shared(self, values: list[Any]) -> list[Any]:
        first: list[Any] = gather_objects(values, self._ranks)[0]
        return first

    def _each(self, function: Callable[["_State"], None], states: Sequence["_State"]) -> None:
        before = random.getstate()
        with ThreadPoolExecutor(self._config.num_threads) as pool:
            list(pool.map(function, states))
        random.setstate(before)


def _example_of(states: Sequence["_State"]) -> Example:
    """Episodes of one row; where ``reset`` gave them different prompts, the rest of each is masked."""
    columns = zip(*(state.ids[: state.num_prompt] for state in states), strict=False)
    shared = sum(1 for _ in itertools.takewhile(lambda ids: len(set(ids)) == 1, columns))
    assert shared, "every prompt begins with its tools, or with the row's own text"
    answers = [Answer(state.ids[shared:], state.mask[shared:], state.logprobs) for state in states]
    return Example(states[0].ids[:shared], answers, {_COLUMN: [asdict(state.episode) for state in states]})


class _State:
    """One episode, with its object of the environment."""

    def __init__(
        self, config: EnvironmentConfig, tokenizer: Tokenizer, name: str, row: Row, seed: str
    ) -> None:
        self._config, self._tokenizer, self._name, self._row, self._seed = config, tokenizer, name, row, seed
        self.ids: list[int] = []
        self.mask: list[int] = []
        self.logprobs: list[float] = []
        self.num_prompt = self._max_tokens = self._num_turns = 0
        self.is_active = True

    def begin(self, schemas: Sequence[Row], max_new_tokens: int) -> None:
        row, config = self._row, self._config
        random.seed(self._seed)  # alike for the answers of a prompt, which are compared with each other
        self._environment = self._own("its constructor", config.environment_class)
        self._tools = config.functions(self._environment)
        messages = (
            [{"role": "user", "content": row["prompt"]}] if isinstance(row["prompt"], str) else row["prompt"]
        )
        self._chat = Chat.read(messages, options=row.get("chat_template_kwargs"), unused=set())
        num_own = len(prompt_ids(self._tokenizer, self._chat))
        *before, last = self._chat.messages
        if hasattr(self._environment, "reset"):
            copy = json.loads(json.dumps({**row, "prompt": messages}))  # other episodes have the same row
            text = self._own("reset", lambda: self._environment.reset(**copy))
            last = last if text is None else replace(last, content=f"{last.content}{text}")
        self._chat = replace(self._chat, messages=(*before, last), tools=tuple(schemas))
        self.episode = Episode(prompt=[each.as_dict() for each in self._chat.messages])
        self._append(prompt_ids(self._tokenizer, self._chat), is_sampled=False)
        if not reads_calls(self._tokenizer):
            raise TrainingError(
                "the tool calls of the model's chat template cannot be parsed",
                where="chat_template",
                fix="teach the model other tags by SFT: --set jobs.examples.config.chat_template=plain",
            )
        self.num_prompt, self._max_tokens = len(self.ids), len(self.ids) + max_new_tokens
        if (num_added := self.num_prompt - num_own) > config.max_added_tokens:
            raise TrainingError(
                "the tools' schemas and the text of reset make a prompt too long",
                where=f"prompt {last.content!r:.80}",
                expected=f"at most {config.max_added_tokens} added tokens",
                got=str(num_added),
                fix=f"--set jobs.JOB.config.environment.max_added_tokens={2 * num_added}",
            )

    def next_turn(self) -> Turn:
        return Turn(f"{self._name}/{self._num_turns}", self.ids, self._max_tokens - len(self.ids))

    def add_turn(self, answer: Answer) -> None:
        reply = parse_reply(self._tokenizer, answer.ids, prompt=self.ids, tools=self._chat.tools)
        self._append(answer.ids, is_sampled=True)
        self.logprobs += answer.logprobs
        self._num_turns += 1
        # some templates insist on ids of nine characters
        calls = [
            replace(call, id=call.id or f"call{self.episode.num_calls + place:05d}")
            for place, call in enumerate(reply.message.tool_calls)
        ]
        self._message, episode = replace(reply.message, tool_calls=tuple(calls)), self.episode
        episode.messages.append(self._message.as_dict())
        episode.content = self._message.content
        episode.problems += reply.problems
        has_ended = answer.ids[-1] in self._tokenizer.special.stop_ids
        episode.is_finished, self.is_active = has_ended and not calls, has_ended and bool(calls)
        if self.is_active and self._num_turns > self._config.max_tool_calling_iterations:
            episode.problems.append("too_many_turns")
            self.is_active = False

    def call_tools(self) -> None:
        """Answer the calls of the last turn; the episode ends if their results leave no room for another."""
        if not self.is_active:
            return
        random.seed(f"{self._seed}/{self._name}/{self._num_turns}")
        self.is_active = False
        try:
            results = [self._result(call) for call in self._message.tool_calls]
        except CallTimeoutError:
            self.episode.problems.append(_TIMEOUT)
            return
        num_free = self._max_tokens - len(self.ids)
        if sum(len(each.content) for each in results) > _MAX_CHARACTERS_PER_TOKEN * num_free:
            return
        chat = self._chat.then(self._message)
        try:
            ids = ids_after_turn(self._tokenizer, chat, results, self.ids[-1])
        except (FormatError, InputError):  # Llama 3's refuses two calls at once, which a policy may sample
            self.episode.problems.append("template_error")
            return
        if len(ids) < num_free:
            self._chat, self.is_active = chat.then(*results), True
            self._append(ids, is_sampled=False)
            self.episode.messages += [each.as_dict() for each in results]

    def end(self) -> None:
        if _TIMEOUT not in self.episode.problems and self._config.has_reward:
            random.seed(f"{self._seed}/{self._name}")
            reward = self._own("get_reward", self._environment.get_reward)
            if reward is not None and not (isinstance(reward, numbers.Real) and math.isfinite(reward)):
                raise TrainingError(
                    "a reward is not a number",
                    where=f"{self._config.factory}.get_reward",
                    expected="a finite number, or None where the reward does not apply",
                    got=f"{reward!r:.200}",
                )
            self.episode.reward = None if reward is None else float(reward)
        for name, value in list(getattr(self._environment, "__dict__", {}).items()):
            if not name.startswith("_"):
                with contextlib.suppress(TypeError, ValueError):  # such as a connection
                    self.episode.attributes[name] = json.loads(json.dumps(value))

    def _append(self, ids: Sequence[int], *, is_sampled: bool) -> None:
        self.ids += ids
        self.mask += [int(is_sampled)] * len(ids)

    def _result(self, call: ToolCall) -> Message:
        """Result of a call; an error is one too, from which the policy can learn."""
        self.episode.num_calls += 1
        if call.name not in self._tools:
            self.episode.problems.append("unknown_tool")
            value: Any = {"error": f"no tool {call.name}; there are: {', '.join(self._tools)}"}
        else:
            arguments = json.loads(json.dumps(call.arguments))  # the tool may change them
            try:
                value = call_within(self._config.timeout_seconds, lambda: self._tools[call.name](**arguments))
            except CallTimeoutError:
                raise
            except Exception as error:
                self.episode.problems.append("tool_error")
                value = {"error": f"{type(error).__name__}: {error}"}
                self.episode.error = f"{call.name} raised {error!r:.200}"
        text = str(value).encode(errors="replace").decode()  # a lone surrogate cannot be tokenized
        return Message("tool", text, name=call.name, tool_call_id=call.id)

    def _own(self, what: str, function: Callable[[], Any]) -> Any:
        """Result of a call that the policy has no part in; raises TrainingError if it fails."""
        name, seconds = self._config.factory, self._config.timeout_seconds
        try:
            return call_within(seconds, function)
        except CallTimeoutError as error:
            raise TrainingError(
                f"the environment {name} hangs in {what}",
                where=f"prompt {self._row['prompt']!r:.80}",
                expected=f"a result within {seconds:g} s",
                fix=f"--set jobs.JOB.config.environment.timeout_seconds={10 * seconds:g}",
            ) from error
        except Exception as error:
            line = find_user_line(error, name) or "its call"
            raise TrainingError(
                f"the environment {name} raised {type(error).__name__} in {what}",
                where=f"{line}, prompt {self._row['prompt']!r:.80}",
                got=str(error),
                fix="fix it and run the same command again; the training resumes",
            ) from error
