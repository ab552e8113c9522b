"""The episode of an agent, which is custom code that runs its own loop and calls the policy as a chat API.

``plays`` creates an ``AgentEpisode`` for each episode, and ``agent_server`` passes the agent's requests to
it. The episode records the requests and replies as token sequences to train on.

An *exchange* is a request together with its reply. A request that repeats an earlier exchange and adds
messages continues the token ids of that exchange. Any other request is rendered by the chat template and
starts a new sequence. Either way the recorded ids are exactly those that the policy read, so the recorded
log-probabilities match the trainer's.
"""

import contextlib
import json
import logging
import math
import secrets
import threading
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Any, NamedTuple

from tokenmill.alignment.examples import MESSAGES_COLUMN, Answer, without_messages
from tokenmill.alignment.reinforcement.environments import EnvironmentConfig
from tokenmill.alignment.reinforcement.multi_turn.agents import MODEL_NAME, Agent, AgentEndpoint
from tokenmill.alignment.reinforcement.multi_turn.calls import Caller
from tokenmill.alignment.reinforcement.multi_turn.episode_pool import AbortedError, PolicyHandle, Turn
from tokenmill.alignment.reinforcement.multi_turn.trajectories import (
    Episode,
    Row,
    TokenSequence,
    Trajectory,
    read_prompt,
)
from tokenmill.errors import ContextLengthError, FormatError, InputError
from tokenmill.inference.api.bodies import ChatRequest, OpenAIMessage
from tokenmill.inference.api.completions import ApiModel, Completions
from tokenmill.inference.api.prompts import check_context
from tokenmill.inference.api.reading import UnsupportedOptionError
from tokenmill.inference.generation.detokenise import StopStrings, whole_text
from tokenmill.inference.generation.sequences import TokenScore
from tokenmill.tokens.chat.messages import Chat, Message, template_options
from tokenmill.tokens.chat.turns import ids_after_turn, num_shared
from tokenmill.tokens.tokenizer import Tokenizer

_OVERRIDDEN = (
    "temperature",
    "top_p",
    "top_k",
    "min_p",
    "seed",
    "ignore_eos",
    "logit_bias",
    "presence_penalty",
    "frequency_penalty",
    "repetition_penalty",
)
"""Request options that are ignored, because they make samples off-policy or identical for a prompt."""
_log = logging.getLogger("tokenmill.alignment")
_warned: set[str] = set()


@dataclass(frozen=True)
class AgentSetup:
    """The values that all episodes of a batch share."""

    config: EnvironmentConfig
    tokenizer: Tokenizer
    max_new_tokens: int
    """Maximum number of tokens in one reply."""
    base_url: str
    running: dict[str, "AgentEpisode"]
    """The episodes that the server currently answers, by API key."""
    agent: Agent


class _Exchange(NamedTuple):
    """A reply that a later request may continue."""

    chat: Chat
    """The conversation, ending with the reply as the agent received it."""
    sequence: TokenSequence
    num_ids: int
    """Length of ``sequence`` at the end of the reply, in tokens."""


@dataclass(frozen=True)
class OpenCall:
    """An agent's request whose reply is still being sampled."""

    completions: Completions
    chat: Chat
    turn: Turn
    parent: _Exchange | None


class AgentEpisode:
    """One episode of an agent, with the record of its requests.

    The agent server calls ``begin`` and ``finish`` from other threads than the one that runs ``play``.

    Args:
        setup: the agent, and the other values that the episodes of a batch share.
        name: name of the episode, which seeds the sampling of its turns.
        row: the data set row that holds the prompt.
        max_tokens: maximum number of tokens in a request plus its reply.
    """

    def __init__(self, setup: AgentSetup, name: str, row: Row, max_tokens: int) -> None:
        self._setup = setup
        self._name = name
        self._row = row
        self._model = ApiModel(
            name=MODEL_NAME,
            tokenizer=setup.tokenizer,
            vocab_size=setup.tokenizer.vocab_size,
            max_tokens=max_tokens,
            template_options=template_options(row.get("chat_template_kwargs")),
        )
        self._episode = Episode(prompt=read_prompt(row))
        self._sequences: list[TokenSequence] = []
        self._exchanges: list[_Exchange] = []
        self._last_messages: Sequence[Message] = ()
        self._lock = threading.Lock()
        self._num_requests = 0
        self._num_open = 0
        self._is_over = False

    def play(self, policy: PolicyHandle) -> Trajectory:
        """Run the agent and return its trajectory.

        Raises TrainingError if the agent's reward is not a number.
        """
        with self._setup.agent.slots:
            if policy.is_closed:  # sampling ended while this episode waited for a slot
                raise AbortedError
            return self._play(policy)

    def _play(self, policy: PolicyHandle) -> Trajectory:
        setup = self._setup
        config = setup.config
        agent = setup.agent
        self.policy = policy
        endpoint = AgentEndpoint(base_url=setup.base_url, api_key=secrets.token_urlsafe(24))
        row = json.loads(json.dumps(without_messages(self._row)))  # a copy, since episodes share the row
        reward = None
        failure = None
        self._answered = time.monotonic()
        setup.running[endpoint.api_key] = self
        with Caller(config.timeout_seconds) as caller:
            try:
                reward = caller.call(lambda: agent.function(row, endpoint), self._find_idle_seconds)
            except Exception as error:
                failure = error
        del setup.running[endpoint.api_key]
        with self._lock:  # a reply that is still being sampled has no part in the reward
            self._is_over = True
        if failure is not None:
            self._episode.fail(failure, agent.name, "", config.timeout_seconds)
        elif not self._sequences:
            self._episode.problems.append("episode_error")
            self._episode.failure = {
                "what": f"{agent.name} returned without getting a reply from the policy",
                "got": f"{reward!r:.200}",
                "fix": "pass endpoint.base_url and endpoint.api_key to the agent's client, "
                "and let the agent raise the client's errors",
            }
        else:
            self._episode.set_reward(reward, agent.name)
        return Trajectory(self._episode, self._sequences)

    def _find_idle_seconds(self) -> float:
        """Return the seconds since the agent last got a reply, which count towards its time limit.

        The result is 0 during a request. It is infinite once sampling has ended, so that the agent is
        interrupted.
        """
        if self.policy.is_closed:
            return math.inf
        return 0.0 if self._num_open else time.monotonic() - self._answered

    @contextlib.contextmanager
    def answering(self) -> Iterator[None]:
        """Pause the agent's time limit while a request is being answered.

        Only the server's event loop may call this method.
        """
        self._num_open += 1
        try:
            yield
            # A refused request does not reset the clock, since an agent may repeat it forever.
            self._answered = time.monotonic()
        finally:
            self._num_open -= 1

    def begin(self, body: ChatRequest) -> OpenCall:
        """Validate a request and return it with the turn that the policy must sample.

        Raises InputError, ConfigError or FormatError if the request is refused.
        """
        body = self._with_system_prompt(_on_policy(body))
        tokenizer = self._model.tokenizer
        limit = self._setup.config.max_requests
        with self._lock:
            number = self._num_requests
            self._num_requests += 1
        if number >= limit:
            raise InputError(
                "the episode has made too many requests",
                expected=f"at most {limit}",
                fix=f"--set jobs.JOB.config.environment.max_requests={2 * limit}",
            )
        name = f"{self._name}/{number}"
        with self._naming_limit():
            completions = Completions(body, self._model, name)
            _check_unconstrained(completions)
            chat = body.chat(tokenizer.special.chat_template, self._model.template_options)
            parent, ids = self._find_parent(chat) if body.has_generation_prompt else (None, ())
            ids = ids or completions.requests[0].ids
            check_context(len(ids), self._model.max_tokens, "messages")
        limits = [self._setup.max_new_tokens, self._model.max_tokens - len(ids)]
        if body.max_new_tokens:
            limits.append(body.max_new_tokens)
        return OpenCall(completions, chat, Turn(name, ids, min(limits)), parent)

    def _with_system_prompt(self, body: ChatRequest) -> ChatRequest:
        """Add the row's system prompt to a request that has none, if the agent got the prompt as a text."""
        first = self._row.get(MESSAGES_COLUMN, [{}])[0]
        has_own = any(message.role in ("system", "developer") for message in body.messages)
        if first.get("role") != "system" or has_own or not body.trained_prompt:
            return body
        return replace(
            body, messages=[OpenAIMessage(role="system", content=first["content"]), *body.messages]
        )

    @contextlib.contextmanager
    def _naming_limit(self) -> Iterator[None]:
        """Reword a ContextLengthError so that it names the training option that sets the limit."""
        try:
            yield
        except ContextLengthError as error:
            doubled_limit = 2 * self._setup.config.max_added_tokens
            raise ContextLengthError(
                "the conversation is longer than the training job allows",
                where="messages",
                expected=error.expected,
                got=error.got,
                fix=f"shorten it, or --set jobs.JOB.config.environment.max_added_tokens={doubled_limit}",
            ) from error

    def _find_parent(self, chat: Chat) -> tuple[_Exchange | None, tuple[int, ...]]:
        """Return the longest earlier exchange that ``chat`` continues, and the token ids of ``chat``.

        Returns ``(None, ())`` if the conversation must be rendered from the start.
        """
        continued = [
            exchange
            for exchange in self._exchanges[::-1]  # newest first, so that the newest wins a tie below
            if len(exchange.chat.messages) < len(chat.messages)
            and exchange.chat == chat.first(len(exchange.chat.messages))
        ]
        if not continued:
            return None, ()
        parent = max(continued, key=lambda exchange: len(exchange.chat.messages))
        earlier_ids = parent.sequence.ids[: parent.num_ids]
        new_messages = chat.messages[len(parent.chat.messages) :]
        try:
            return parent, (
                *earlier_ids,
                *ids_after_turn(self._model.tokenizer, parent.chat, new_messages, earlier_ids[-1]),
            )
        except (FormatError, InputError):  # the template can render the conversation only as a whole
            return None, ()

    def finish(self, call: OpenCall, answer: Answer) -> dict[str, Any]:
        """Record the sampled answer to a request, and return the ``choice`` object of the response.

        Raises AbortedError if the episode has already ended.
        """
        tokenizer = self._model.tokenizer
        body = call.completions.body
        # ``num_kept`` is 0 unless the answer contains one of the request's stop strings.
        num_kept = _find_stop(tokenizer, answer.ids, body.stops)
        if num_kept:
            answer = Answer(answer.ids[:num_kept], logprobs=answer.logprobs[:num_kept])
        has_ended = answer.ids[-1] in tokenizer.special.stop_ids
        ids = answer.ids[:-1] if has_ended else answer.ids
        scores = [TokenScore(logprob=logprob, top=()) for logprob in answer.logprobs[: len(ids)]]
        reason = "stop" if has_ended or num_kept else "length"
        text = whole_text(tokenizer, ids, body.stops)
        choice = call.completions.choice(0, text, ids, scores if body.logprobs else (), reason)
        reply = Message.read({**choice["message"], "content": choice["message"]["content"] or ""})
        with self._lock:
            if self._is_over:
                raise AbortedError
            sequence = self._add_ids(call, answer)
            # A reply that was cut at a stop string cannot be continued: its ids contain the stop string,
            # which the agent did not receive.
            if not num_kept and isinstance(body, ChatRequest) and body.has_generation_prompt:
                self._exchanges.append(_Exchange(call.chat.then(reply), sequence, len(sequence.ids)))
            self._add_messages(call, reply)
            # A reply that reaches the agent's own token limit also counts as finished.
            self._episode.is_finished = reason == "stop" or len(ids) == body.max_new_tokens
        return choice

    def _add_ids(self, call: OpenCall, answer: Answer) -> TokenSequence:
        """Record the token ids of a request and its answer, and return the sequence that holds them."""
        parent = call.parent
        if parent is not None and parent.num_ids == len(parent.sequence.ids):
            sequence = parent.sequence
        else:
            # A new conversation, or a second branch of one. In a branch the shared replies are only
            # context, so that they do not enter the loss twice.
            sequence = TokenSequence()
            self._sequences.append(sequence)
        sequence.add_context(call.turn.ids[len(sequence.ids) :])
        sequence.add_sample(answer)
        return sequence

    def _add_messages(self, call: OpenCall, reply: Message) -> None:
        """Add the new messages of a request, and its reply, to the episode's transcript."""
        episode = self._episode
        messages = call.chat.messages
        new_messages = [
            message.as_dict() for message in messages[num_shared(self._last_messages, messages) :]
        ]
        if episode.messages:
            episode.messages += new_messages
        else:
            episode.prompt = new_messages
        episode.messages.append(reply.as_dict())
        episode.content = reply.content
        episode.num_calls += len(reply.tool_calls)
        episode.problems += call.completions.problems
        self._last_messages = (*messages, reply)


def _on_policy(body: ChatRequest) -> ChatRequest:
    """Return the request with the sampling options that training controls reset to their defaults.

    Raises InputError if the request asks for several choices or for ``top_logprobs``.
    """
    if body.n > 1 or body.top_logprobs:
        raise UnsupportedOptionError(
            "the request has an option that is not supported while the policy is being trained",
            where="n" if body.n > 1 else "top_logprobs",
            fix="remove this option from the request",
        )
    defaults = ChatRequest(messages=[])
    resets = {
        name: getattr(defaults, name)
        for name in _OVERRIDDEN
        if getattr(body, name) != getattr(defaults, name)
    }
    for name in resets.keys() - _warned:
        _warned.add(name)
        _log.warning(
            "the agent's option %s is ignored: training must sample from the policy at the job's temperature",
            name,
        )
    return replace(body, **resets)


def _check_unconstrained(completions: Completions) -> None:
    if completions.rule is not None:
        raise UnsupportedOptionError(
            "a constrained reply is not sampled from the policy's distribution, so it cannot be trained on",
            where="tool_choice" if completions.rule.kind == "tools" else "response_format",
            fix='ask for the format in the prompt and reward it; send "tool_choice": "auto"',
        )


def _find_stop(tokenizer: Tokenizer, ids: Sequence[int], stops: Sequence[str]) -> int:
    """Return the number of ids up to the end of the first stop string, or 0 if there is none."""
    if not stops:
        return 0
    is_over = StopStrings(tokenizer, stops)
    return next((count for count in range(1, len(ids) + 1) if is_over(ids[:count])), 0)
