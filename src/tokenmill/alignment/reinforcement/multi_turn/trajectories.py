"""The result of an episode: its token sequences for the trainer, and its record for rewards.

    ids    prompt │ turn │ result │ turn │ result │ turn
    mask          │ 1 1  │ 0 0 0  │ 1 1  │ 0 0 0  │ 1 1

Sampled ids are only appended to, never decoded and encoded again, so the policy learns from exactly what it
read and wrote. An agent that edits its history begins a further sequence.
"""

import itertools
import math
import numbers
import re
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field
from typing import Any

import numpy as np

from tokenmill.alignment.examples import Answer, Example, JoinedAnswer
from tokenmill.alignment.reinforcement.multi_turn.calls import CallTimeoutError
from tokenmill.config.custom import find_user_line
from tokenmill.errors import TrainingError

__all__: list[str] = []

COLUMN = "_episodes"
TOOL_TIMEOUT = "tool_timeout"
TERM_NAME = r"[\w.-]{0,60}"
Row = Mapping[str, Any]


@dataclass(kw_only=True)
class Episode:
    """An answer of several turns as rewards read it, in plain values."""

    prompt: list[dict[str, Any]]
    """Messages before the first turn."""
    messages: list[dict[str, Any]] = field(default_factory=list)
    """Turns of the policy, and the messages between them."""
    content: str = ""
    """Text of the last turn, without reasoning and calls."""
    is_finished: bool = False
    """It was not cut off."""
    num_calls: int = 0
    problems: list[str] = field(default_factory=list)
    """Words to count, such as ``tool_error``."""
    error: str = ""
    """The last error that a tool raised."""
    reward: float | None = None
    """Of ``get_reward`` or of the agent, if there is one."""
    terms: dict[str, float] = field(default_factory=dict)
    """Named terms whose sum is that reward."""
    attributes: dict[str, Any] = field(default_factory=dict)
    """Public attributes of the environment at the end, as far as JSON can hold them."""
    failure: dict[str, str] = field(default_factory=dict)
    """The cause of its failure, as the arguments of an error; empty if it has not failed."""

    @property
    def has_failed(self) -> bool:
        """True if custom code raised or hung, so that no reward applies."""
        return bool(self.failure) or TOOL_TIMEOUT in self.problems  # earlier releases stored only the word

    @property
    def score(self) -> float | None:
        """The environment's term of the reward; NaN if the episode has failed."""
        return math.nan if self.has_failed else self.reward

    def set_reward(self, value: Any, where: str) -> None:
        """Take a number, None or named terms from the code at ``where``; raises TrainingError for others."""
        given = value if isinstance(value, Mapping) else {"": value}
        known = {name: each for name, each in given.items() if each is not None}
        for name, each in known.items():
            if not (
                isinstance(name, str) and isinstance(each, numbers.Real | np.bool_) and math.isfinite(each)
            ):
                raise TrainingError(
                    "a reward is not a number",
                    where=where,
                    expected="a finite number, a dict of such by name, or None where no reward applies",
                    got=f"{value!r:.200}",
                )
            if not re.fullmatch(TERM_NAME, name):
                raise TrainingError(
                    "the name of a reward is unfit for a metric",
                    where=where,
                    expected="at most 60 letters, digits and _ . -",
                    got=f"{name!r:.200}",
                )
        self.terms = {name: float(each) for name, each in known.items() if name}
        self.reward = sum(map(float, known.values())) if known else None

    def fail(self, error: Exception, name: str, during: str, seconds: float, problem: str = "") -> None:
        """Record that the code with a dotted name has raised or hung; the first failure is the cause."""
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
                "fix": "fix it and run the same command again; the training resumes",
            }
        self.failure = self.failure or failure


def printable(text: str) -> str:
    """Return a text without lone surrogates, which can be neither tokenized nor stored."""
    return text.encode(errors="replace").decode()


def read_prompt(row: Row) -> list[dict[str, Any]]:
    """Return the prompt of a row as messages."""
    prompt = row["prompt"]
    return [{"role": "user", "content": prompt}] if isinstance(prompt, str) else list(prompt)


@dataclass
class TokenSequence:
    """Ids that the policy has read and written in one context."""

    ids: list[int] = field(default_factory=list)
    mask: list[int] = field(default_factory=list)
    """1 for each id that carries loss."""
    logprobs: list[float] = field(default_factory=list)
    """Of those ids."""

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
    """Each has sampled ids; there is none if the episode has failed before its first turn."""


def join_group(group: Sequence[Trajectory], end_id: int) -> Example:
    """Return the example of a row's episodes; where their prompts differ, the rest of each is masked."""
    firsts = [each.sequences[0] for each in group if each.sequences]
    columns = zip(*(each.ids[: each.mask.index(1)] for each in firsts), strict=False)
    shared = [ids[0] for ids in itertools.takewhile(lambda ids: len(set(ids)) == 1, columns)]
    answers = [_join_sequences(each.sequences, len(shared), end_id) for each in group]
    return Example(shared or [end_id], answers, {COLUMN: [asdict(each.episode) for each in group]})


def _join_sequences(sequences: Sequence[TokenSequence], num_shared: int, end_id: int) -> Answer:
    if not sequences:
        return Answer([end_id], [0])
    ids = [token for each in sequences for token in each.ids][num_shared:]
    mask = [flag for each in sequences for flag in each.mask][num_shared:]
    logprobs = [logprob for each in sequences for logprob in each.logprobs]
    starts = list(itertools.accumulate((len(each.ids) for each in sequences[:-1]), initial=-num_shared))
    starts = [start for start in starts if start >= 0]
    return JoinedAnswer(ids, mask, logprobs, starts=starts) if starts else Answer(ids, mask, logprobs)
