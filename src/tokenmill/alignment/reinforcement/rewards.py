"""Rewards of sampled answers: a weighted sum of a reward model, functions, checkers and judges.

A reward that is unknown is NaN, never zero. Callers leave such answers out and count them.
"""

import math
import numbers
import traceback
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Literal, NamedTuple

import torch
from torch import Tensor

from tokenmill.alignment.examples import Example
from tokenmill.alignment.planning.work import HeldModel
from tokenmill.alignment.preferences.reward_model import scored_at_end
from tokenmill.alignment.reinforcement.judge import RUBRIC, ratings
from tokenmill.alignment.session import Session
from tokenmill.alignment.weights import Role
from tokenmill.data.filters.custom_code import import_custom
from tokenmill.errors import ConfigError, InputError, TrainingError
from tokenmill.evaluation.answers import check_judge, judge
from tokenmill.evaluation.sandbox import Sandbox, SandboxConfig
from tokenmill.evaluation.tasks.items import Problem
from tokenmill.inference.configs import EndpointConfig
from tokenmill.parallel.collectives import gather_objects
from tokenmill.parallel.parts import divide
from tokenmill.tokens.tokenizer import Tokenizer

MODEL_INPUT = "reward_model"
Scores = Sequence[float | None]
"""For each answer a number; NaN if it is unknown; None if this reward does not apply to its prompt."""


class RewardSample(NamedTuple):
    """An answer as rewards read it."""

    columns: Mapping[str, Any]
    """The row of its prompt."""
    ids: Sequence[int]
    text: str
    is_finished: bool

    @property
    def question(self) -> str:
        """The prompt as plain text."""
        prompt = self.columns["prompt"]
        if isinstance(prompt, str):
            return prompt
        return "\n\n".join(f"{each['role']}: {each['content']}" for each in prompt)


def samples_of(examples: Sequence[Example], tokenizer: Tokenizer) -> list[RewardSample]:
    """All answers of some examples."""
    stop_ids = tokenizer.special.stop_ids
    return [
        RewardSample(example.columns, ids, tokenizer.decode(ids, skip_special=True), ids[-1] in stop_ids)
        for example in examples
        for ids in (answer.ids for answer in example.answers)
    ]


@dataclass(frozen=True, kw_only=True)
class ModelReward:
    """The score of the job's input ``reward_model``."""

    kind: Literal["model"] = "model"
    weight: float = 1.0
    """Factor in the sum of rewards."""


@dataclass(frozen=True, kw_only=True)
class LengthReward:
    """-1 for an answer that does not end by itself; else 0, or less the further it is from a length."""

    kind: Literal["length"] = "length"
    weight: float = 1.0
    """Factor in the sum of rewards."""
    target_tokens: int = 0
    """Best length; twice as many tokens give -1. 0: any length."""

    def scores(self, samples: Sequence[RewardSample]) -> Scores:
        """Rewards of some answers."""
        gaps = [abs(len(each.ids) / (self.target_tokens or len(each.ids)) - 1) for each in samples]
        return [-min(gap, 1.0) if each.is_finished else -1.0 for each, gap in zip(samples, gaps, strict=True)]


@dataclass(frozen=True, kw_only=True)
class FunctionReward:
    """A custom function, called as TRL calls it: ``f(prompts, completions, completion_ids, **columns)``."""

    kind: Literal["function"] = "function"
    weight: float = 1.0
    """Factor in the sum of rewards."""
    function: str
    """Its dotted name. It returns a number for each answer, or None where it does not apply."""

    def __post_init__(self) -> None:
        import_custom(self.function, "function", "function")

    def scores(self, samples: Sequence[RewardSample]) -> Scores:
        """Rewards of some answers; raises TrainingError if the function raises or gives no numbers."""
        names = {name for each in samples for name in each.columns}
        arguments: dict[str, list[Any]] = {
            name: [each.columns.get(name) for each in samples] for name in names
        }
        arguments["prompts"] = arguments.pop("prompt")
        arguments["completion_ids"] = [list(each.ids) for each in samples]
        arguments["completions"] = [
            each.text
            if isinstance(each.columns["prompt"], str)
            else [{"role": "assistant", "content": each.text}]
            for each in samples
        ]
        try:
            found = import_custom(self.function, "function", "function")(**arguments)
        except Exception as error:
            frames = traceback.extract_tb(error.__traceback__)[1:]  # the first is ours
            raise TrainingError(
                f"the reward {self.function} raised {type(error).__name__}",
                where=f"{frames[0].filename} line {frames[0].lineno}" if frames else "its call",
                expected=f"a function that takes {', '.join(sorted(arguments))}, or **columns for the rest",
                got=str(error),
                fix="fix it and run the same command again; the training resumes",
            ) from error
        return self._checked(found.tolist() if hasattr(found, "tolist") else found, samples)

    def _checked(self, found: Any, samples: Sequence[RewardSample]) -> Scores:
        if not isinstance(found, list | tuple) or len(found) != len(samples):
            raise TrainingError(
                "a reward function must return a list",
                where=self.function,
                expected=f"{len(samples)} numbers, one for each answer",
                got=f"{found!r:.200}",
            )
        for value, sample in zip(found, samples, strict=True):
            if value is not None and not (isinstance(value, numbers.Real) and math.isfinite(value)):
                raise TrainingError(
                    "a reward is not a number",
                    where=f"{self.function}, for the answer {sample.text!r:.200}",
                    expected="a finite number, or None where the reward does not apply",
                    got=f"{value!r:.200}",
                )
        return [None if value is None else float(value) for value in found]


@dataclass(frozen=True, kw_only=True)
class CheckerReward:
    """1 for an answer that a checker of ``evaluation`` accepts, else 0."""

    kind: Literal["checker"] = "checker"
    weight: float = 1.0
    """Factor in the sum of rewards."""
    checker: str = "number"
    """number, boxed, exact, text, letter; or python, which runs the answer's code with the tests."""
    column: str = "answer"
    """Column with the right answer, a list of right ones, or the tests of a program."""
    sandbox: SandboxConfig = field(default_factory=SandboxConfig)
    """Options for running programs."""

    def __post_init__(self) -> None:
        check_judge(self.checker, Sandbox(self.sandbox))

    def scores(self, samples: Sequence[RewardSample]) -> Scores:
        """Rewards of some answers; raises InputError if no row has the column."""
        known = [each for each in samples if self._accepted(each)]
        if not any(self.column in each.columns for each in samples):
            raise InputError(
                "the rows lack the column with the right answer",
                where=f"prompt {samples[0].question!r:.80}",
                expected=self.column,
                got=", ".join(samples[0].columns),
                fix="--set jobs.JOB.config.rewards.checker.column=NAME",
            )
        problems = [
            Problem(
                id="", task="", prompt_version="", query="", answers=self._accepted(each), judge=self.checker
            )
            for each in known
        ]
        texts = [_code(each.text) if self.checker == "python" else each.text for each in known]
        judged = iter(judge(problems, texts, Sandbox(self.sandbox)))
        return [float(next(judged).right) if self._accepted(each) else math.nan for each in samples]

    def _accepted(self, sample: RewardSample) -> tuple[str, ...]:
        value = sample.columns.get(self.column)
        values = [each for each in (value if isinstance(value, list) else [value]) if each not in (None, "")]
        # tables with gaps store 72 as 72.0
        texts = tuple(
            str(each).removesuffix(".0") if isinstance(each, float) else str(each) for each in values
        )
        return ("\n".join(texts),) if texts and self.checker == "python" else texts


def _code(text: str) -> str:
    """The first fenced block of a text, or all of it."""
    return text.split("```")[1].partition("\n")[2] if "```" in text else text


@dataclass(frozen=True, kw_only=True)
class JudgeReward:
    """The rating of a served model, from 0 to 1."""

    kind: Literal["judge"] = "judge"
    weight: float = 1.0
    """Factor in the sum of rewards."""
    endpoint: EndpointConfig
    """Its server, which has OpenAI's chat API with JSON schemas."""
    rubric: str = RUBRIC
    """The instruction, which asks for a score from 1 to 9."""

    def scores(self, samples: Sequence[RewardSample]) -> Scores:
        """Rewards of some answers; raises EndpointError if the judge is down."""
        return ratings(self.endpoint, self.rubric, [(each.question, each.text) for each in samples])


Reward = ModelReward | LengthReward | FunctionReward | CheckerReward | JudgeReward


def models_of(rewards: Sequence[Reward]) -> tuple[HeldModel, ...]:
    """Models that some rewards need."""
    return tuple(HeldModel(label="reward model", input=name, has_score=True) for name in inputs_of(rewards))


def inputs_of(rewards: Sequence[Reward]) -> tuple[str, ...]:
    """Inputs that some rewards need; raises ConfigError if there are no rewards."""
    if not rewards:
        raise ConfigError("no reward", where="rewards", expected="a list such as [{kind: model}]")
    return (MODEL_INPUT,) if any(isinstance(each, ModelReward) for each in rewards) else ()


class Rewards:
    """Scores answers on all ranks together.

    Args:
        rewards: the terms of the sum.
        session: this rank.
    """

    def __init__(self, rewards: Sequence[Reward], session: Session) -> None:
        self._rewards, self._session = rewards, session
        self._model = session.model(Role(head="reward"), MODEL_INPUT) if inputs_of(rewards) else None

    def __call__(self, examples: Sequence[Example]) -> tuple[Tensor, dict[str, float]]:
        """Rewards [prompts, answers] in float64, and the mean of each term."""
        terms, means = [], {}
        for place, reward in enumerate(self._rewards):
            scores = self._scores(reward, examples)
            terms.append([None if score is None else reward.weight * score for score in scores])
            if known := [score for score in scores if score is not None and math.isfinite(score)]:
                means[f"reward_{place}_{reward.kind}"] = sum(known) / len(known)
        totals = [
            sum([term for term in own if term is not None] or [math.nan]) for own in zip(*terms, strict=True)
        ]
        return torch.tensor(totals, dtype=torch.float64).view(len(examples), -1), means

    def _scores(self, reward: Reward, examples: Sequence[Example]) -> Scores:
        tokenizer, everyone = self._session.tokenizer, self._session.world.everyone
        if isinstance(reward, ModelReward):
            assert self._model is not None
            ended = [scored_at_end(example, tokenizer.special) for example in examples]
            return [float(each) for each in self._model.outputs(ended)]
        mine = samples_of(examples[slice(*divide(len(examples), everyone.size, everyone.rank))], tokenizer)
        return [
            score for part in gather_objects(reward.scores(mine) if mine else [], everyone) for score in part
        ]
