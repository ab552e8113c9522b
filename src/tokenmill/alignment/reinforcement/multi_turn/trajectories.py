"""The result of an episode: token sequences for the trainer, and a record for the reward functions.

Tool episodes and agent episodes both produce a ``Trajectory``. Only the policy's turns carry loss:

    ids    prompt │ turn │ result │ turn │ result │ turn
    mask          │ 1 1  │ 0 0 0  │ 1 1  │ 0 0 0  │ 1 1

Sampled ids are only appended to, never decoded and encoded again, so the policy learns from exactly what it
read and wrote. An agent that edits its history starts an additional sequence.
"""

import itertools
import math
import numbers
import re
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field
from typing import Any

import numpy as np

from tokenmill.alignment.examples import Answer, Example, JoinedAnswer, read_full_prompt
from tokenmill.alignment.reinforcement.multi_turn.calls import CallTimeoutError
from tokenmill.config.custom import find_user_line
from tokenmill.errors import TrainingError

COLUMN = "_episodes"
"""Column of an ``Example`` that holds the records of its episodes."""
TOOL_TIMEOUT = "tool_timeout"
TERM_NAME = r"[\w.-]{0,60}"
"""Regular expression for the name of a reward term, which becomes part of a metric's name."""
Row = Mapping[str, Any]


@dataclass(kw_only=True)
class Episode:
    """The record of a multi-turn episode that reward functions read. All values are JSON-serializable."""

    prompt: list[dict[str, Any]]
    """Messages before the first turn."""
    messages: list[dict[str, Any]] = field(default_factory=list)
    """Turns of the policy, and the messages between them."""
    content: str = ""
    """Text of the last turn, without its reasoning and tool calls."""
    is_finished: bool = False
    """Whether the last turn ended normally, instead of being cut off by a limit."""
    num_calls: int = 0
    """Number of tool calls that the policy made."""
    problems: list[str] = field(default_factory=list)
    """One label for each problem that occurred, such as ``tool_error``. The metrics count the labels."""
    error: str = ""
    """The last error that a tool raised."""
    reward: float | None = None
    """Reward from the environment's ``get_reward`` or from the agent. None if there is none."""
    terms: dict[str, float] = field(default_factory=dict)
    """Named terms of ``reward``. In a mixture, the total is added under the environment's name."""
    attributes: dict[str, Any] = field(default_factory=dict)
    """Public attributes of the environment when the episode ended, except those that JSON cannot hold."""
    failure: dict[str, str] = field(default_factory=dict)
    """Cause of the episode's failure, as keyword arguments of an error. Empty if it has not failed."""

    @property
    def has_failed(self) -> bool:
        """True if custom code raised or hung, so that no reward applies."""
        # A stored trajectory may record a tool timeout only in ``problems``.
        return bool(self.failure) or TOOL_TIMEOUT in self.problems

    @property
    def score(self) -> float | None:
        """The environment's part of the reward, or NaN if the episode has failed."""
        return math.nan if self.has_failed else self.reward

    def set_reward(self, value: Any, where: str) -> None:
        """Validate and store the reward that the custom code at ``where`` returned.

        ``value`` is a number, None, or a dict of named terms. Anything else raises TrainingError.
        """
        named_terms = value if isinstance(value, Mapping) else {"": value}
        known = {name: term for name, term in named_terms.items() if term is not None}
        for name, term in known.items():
            is_valid = (
                isinstance(name, str) and isinstance(term, numbers.Real | np.bool_) and math.isfinite(term)
            )
            if not is_valid:
                raise TrainingError(
                    "a reward is not a number",
                    where=where,
                    expected="a finite number, a dict of named finite numbers, or None if no reward applies",
                    got=f"{value!r:.200}",
                )
            if not re.fullmatch(TERM_NAME, name):
                raise TrainingError(
                    "the name of a reward cannot be used as a metric name",
                    where=where,
                    expected="at most 60 letters, digits and _ . -",
                    got=f"{name!r:.200}",
                )
        self.terms = {name: float(term) for name, term in known.items() if name}
        self.reward = sum(map(float, known.values())) if known else None

    def fail(self, error: Exception, name: str, during: str, seconds: float, problem: str = "") -> None:
        """Record that custom code raised an exception or timed out. Only the first failure's cause is kept.

        Args:
            error: the exception, or a CallTimeoutError.
            name: dotted name of the custom code.
            during: text to append to the message, such as ``" in reset"``.
            seconds: the time limit of a call.
            problem: label to count for a timeout. The default is ``episode_timeout``.
        """
        if isinstance(error, CallTimeoutError):
            self.problems.append(problem or "episode_timeout")
            failure = {
                "what": f"{name} hangs{during}",
                "where": error.find_line(name),
                "got": f"no result within {seconds:g} s",
                "fix": f"--set jobs.JOB.config.environment.timeout_seconds={10 * seconds:g}",
            }
        else:
            self.problems.append("episode_error")
            failure = {
                "what": f"{name} raised {type(error).__name__}{during}",
                "where": find_user_line(error, name) or "its call",
                "got": printable(f"{str(error) or repr(error):.1000}"),
                "fix": "fix that code and run the same command again; training then resumes",
            }
        self.failure = self.failure or failure


def printable(text: str) -> str:
    """Replace the lone surrogates in a text, because they can be neither tokenized nor stored."""
    return text.encode(errors="replace").decode()


def read_prompt(row: Row) -> list[dict[str, Any]]:
    """Return the prompt of a row as messages, with any system message."""
    prompt = read_full_prompt(row)
    return [{"role": "user", "content": prompt}] if isinstance(prompt, str) else list(map(dict, prompt))


@dataclass
class TokenSequence:
    """The token ids that the policy read and wrote in one context."""

    ids: list[int] = field(default_factory=list)
    mask: list[int] = field(default_factory=list)
    """1 for each id that carries loss, and 0 for the others."""
    logprobs: list[float] = field(default_factory=list)
    """Log-probabilities of the ids that carry loss."""

    def add_context(self, ids: Sequence[int]) -> None:
        """Append ids that carry no loss."""
        self.ids += ids
        self.mask += [0] * len(ids)

    def add_sample(self, answer: Answer) -> None:
        """Append sampled ids."""
        self.ids += answer.ids
        self.mask += [1] * len(answer.ids)
        self.logprobs += answer.logprobs


@dataclass
class Trajectory:
    """The result of one episode."""

    episode: Episode
    sequences: list[TokenSequence]
    """Token sequences, each with sampled ids. Empty if the episode failed before its first turn."""


def join_group(group: Sequence[Trajectory], end_id: int) -> Example:
    """Combine the episodes of one row into a training example, with one answer for each episode.

    The example's prompt is the common prefix of the episodes' prompts. The remainder of each prompt becomes a
    masked part of its answer. ``end_id`` is the placeholder for an empty prompt or answer.
    """
    first_sequences = [trajectory.sequences[0] for trajectory in group if trajectory.sequences]
    prompts = [sequence.ids[: sequence.mask.index(1)] for sequence in first_sequences]
    ids_by_position = zip(*prompts, strict=False)
    shared = [ids[0] for ids in itertools.takewhile(lambda ids: len(set(ids)) == 1, ids_by_position)]
    answers = [_join_sequences(trajectory.sequences, len(shared), end_id) for trajectory in group]
    episodes = [asdict(trajectory.episode) for trajectory in group]
    return Example(shared or [end_id], answers, {COLUMN: episodes})


def _join_sequences(sequences: Sequence[TokenSequence], num_shared: int, end_id: int) -> Answer:
    """Concatenate an episode's sequences into one answer, without the first ``num_shared`` prompt ids."""
    if not sequences:
        return Answer([end_id], [0])
    ids = [token for sequence in sequences for token in sequence.ids][num_shared:]
    mask = [flag for sequence in sequences for flag in sequence.mask][num_shared:]
    logprobs = [logprob for sequence in sequences for logprob in sequence.logprobs]
    # Offsets in the answer at which a sequence starts. The first is negative if it starts in the prompt.
    lengths = [len(sequence.ids) for sequence in sequences[:-1]]
    starts = list(itertools.accumulate(lengths, initial=-num_shared))
    starts = [start for start in starts if start >= 0]
    return JoinedAnswer(ids, mask, logprobs, starts=starts) if starts else Answer(ids, mask, logprobs)
