"""Rewards of sampled answers: a weighted sum of a reward model, functions, checkers and judges.

A reward that is unknown is NaN, never zero. Callers leave such answers out and count them.
"""

import json
import math
import re
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from decimal import Decimal
from types import SimpleNamespace
from typing import Any, Literal, NamedTuple

import torch
from torch import Tensor

from tokenmill.alignment.examples import Answer, Example
from tokenmill.alignment.planning.work import HeldModel
from tokenmill.alignment.preferences.reward_model import scored_at_end
from tokenmill.alignment.reinforcement.environments import EnvironmentConfig
from tokenmill.alignment.reinforcement.episodes import Episode, episodes_of, row_of
from tokenmill.alignment.reinforcement.judge import RUBRIC, ratings
from tokenmill.alignment.session import Session
from tokenmill.alignment.weights import Role
from tokenmill.custom import import_custom
from tokenmill.errors import ConfigError, InputError, TrainingError
from tokenmill.evaluation.grading.answers import TIMEOUT, check_judge, judge
from tokenmill.evaluation.grading.rewards import call_reward
from tokenmill.evaluation.grading.sandbox import Sandbox, SandboxConfig
from tokenmill.evaluation.tasks.items import Problem
from tokenmill.inference.configs import EndpointConfig
from tokenmill.parallel.collectives import gather_objects
from tokenmill.parallel.parts import divide
from tokenmill.tokens.chat.messages import Chat, Message
from tokenmill.tokens.chat.parsing import final_answer, parse_reply
from tokenmill.tokens.files import load_tokenizer
from tokenmill.tokens.prompts import conversation_ids, prompt_ids
from tokenmill.tokens.special import CONFIG_NAME
from tokenmill.tokens.tokenizer import Tokenizer
from tokenmill.training.parallel_model import evaluation_mode
from tokenmill.values import added

__all__ = [
    "MODEL_INPUT",
    "TOKENIZER_INPUT",
    "ModelReward",
    "Reward",
    "RewardSample",
    "Rewards",
    "check_rewards",
    "inputs_of",
    "models_of",
    "samples_of",
]

MODEL_INPUT = "reward_model"
TOKENIZER_INPUT = "reward_tokenizer"
"""Tokenizer of a published reward model, which reads conversations in its own chat template."""
_RESERVED = re.compile("[\ufdd0-\ufdef]")
"""Unicode noncharacters, which a policy may sample and no message may hold."""
Scores = Sequence[float | None]
"""For each answer a number; NaN if it is unknown; None if this reward does not apply to its prompt."""


class RewardSample(NamedTuple):
    """An answer as rewards read it."""

    columns: Mapping[str, Any]
    """The row of its prompt."""
    ids: Sequence[int]
    text: str
    is_finished: bool
    content: str | None = None
    """Text of the last turn without reasoning and calls; None: ``text`` is not parsed yet."""
    episode: Episode | None = None
    """Its turns in an environment."""
    problems: Sequence[str] = ()
    """Words to count, such as ``unfinished_reasoning``."""

    @property
    def final(self) -> str:
        """The answer that follows the reasoning."""
        return final_answer(self.text if self.content is None else self.content)

    @property
    def question(self) -> str:
        """The prompt as plain text."""
        prompt = self.columns["prompt"]
        if isinstance(prompt, str):
            return prompt
        return "\n\n".join(f"{each['role']}: {each.get('content') or ''}" for each in prompt)


def samples_of(examples: Sequence[Example], tokenizer: Tokenizer) -> list[RewardSample]:
    """All answers of some examples."""
    found = []
    for example in examples:
        row = row_of(example)
        for answer, episode in zip(example.answers, episodes_of(example), strict=True):
            ids, text = answer.ids, tokenizer.decode(answer.ids, skip_special=True)
            if episode is None:
                reply = parse_reply(tokenizer, ids, prompt=example.prompt)
                is_finished, content = ids[-1] in tokenizer.special.stop_ids, reply.message.content
                found.append(RewardSample(row, ids, text, is_finished, content, problems=reply.problems))
            else:
                own, content = {**row, "prompt": episode.prompt}, episode.content
                found.append(
                    RewardSample(own, ids, text, episode.is_finished, content, episode, episode.problems)
                )
    return found


@dataclass(frozen=True, kw_only=True)
class ModelReward:
    """The score of the job's input ``reward_model``."""

    kind: Literal["model"] = "model"
    name: str = added("")
    """Its name in metrics and reports; by default that of its function or checker, or else its kind."""
    weight: float = 1.0
    """Factor in the sum of rewards."""


@dataclass(frozen=True, kw_only=True)
class LengthReward:
    """-1 for an answer that does not end by itself; else 0, or less the further it is from a length."""

    kind: Literal["length"] = "length"
    name: str = added("")
    """Its name in metrics and reports; by default that of its function or checker, or else its kind."""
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
    name: str = added("")
    """Its name in metrics and reports; by default that of its function or checker, or else its kind."""
    weight: float = 1.0
    """Factor in the sum of rewards."""
    function: str
    """Its dotted name. It returns a number for each answer, or None where it does not apply."""

    def __post_init__(self) -> None:
        import_custom(self.function, "function", "function")

    def scores(self, samples: Sequence[RewardSample]) -> Scores:
        """Rewards of some answers; raises TrainingError if the function raises or gives no numbers."""
        answers: dict[str, list[Any]] = {"completion_ids": [list(each.ids) for each in samples]}
        answers["completions"] = list(map(_completion, samples))
        if episodes := [each.episode for each in samples if each.episode]:
            answers["environments"] = [SimpleNamespace(**each.attributes) for each in episodes]
        rows = [each.columns for each in samples]
        texts = [each.text for each in samples]
        return call_reward(self.function, rows, answers, texts, TrainingError, "training")


def _completion(sample: RewardSample) -> str | Sequence[Mapping[str, Any]]:
    if sample.episode:
        return sample.episode.messages
    is_text = isinstance(sample.columns["prompt"], str)
    return sample.text if is_text else [{"role": "assistant", "content": sample.text}]


@dataclass(frozen=True, kw_only=True)
class CheckerReward:
    """1 if a checker of ``evaluation`` accepts what follows the reasoning, else 0."""

    kind: Literal["checker"] = "checker"
    name: str = added("")
    """Its name in metrics and reports; by default that of its function or checker, or else its kind."""
    weight: float = 1.0
    """Factor in the sum of rewards."""
    checker: str = "number"
    """number, boxed, exact, text, letter; or python, which runs the answer's code with the tests."""
    column: str = "answer"
    """Column with the right answer, a list of right ones, or the tests of a program. Dots lead into a
    nested column: ``reward_model.ground_truth``."""
    sandbox: SandboxConfig = field(default_factory=SandboxConfig)
    """Options for running programs."""

    def __post_init__(self) -> None:
        check_judge(self.checker, Sandbox(self.sandbox))

    def scores(self, samples: Sequence[RewardSample], counts: Counter[str] | None = None) -> Scores:
        """Rewards of some answers; raises InputError if no row has the column.

        An answer that keeps the checker busy has no reward, and is added to ``counts``.
        """
        known = [each for each in samples if self._accepted(each)]
        if not any(
            self.column.partition(".")[0] in each.columns or self.column in each.columns for each in samples
        ):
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
        texts = [_code(each.final) if self.checker == "python" else each.final for each in known]
        grades = judge(problems, texts, Sandbox(self.sandbox))
        if counts is not None:
            counts.update(each.remark for each in grades if each.remark == TIMEOUT)
        judged = (math.nan if each.remark == TIMEOUT else float(each.right) for each in grades)
        return [next(judged) if self._accepted(each) else math.nan for each in samples]

    def _accepted(self, sample: RewardSample) -> tuple[str, ...]:
        value: Any = sample.columns
        for key in [self.column] if self.column in value else self.column.split("."):
            value = value.get(key) if isinstance(value, Mapping) else None
        values = [each for each in (value if isinstance(value, list) else [value]) if each not in (None, "")]
        # tables with gaps store 72 as 72.0
        texts = tuple(
            f"{Decimal(str(each)):f}".removesuffix(".0") if isinstance(each, float) else str(each)
            for each in values
        )
        return ("\n".join(texts),) if texts and self.checker == "python" else texts


def _code(text: str) -> str:
    """The first fenced block of a text, or all of it."""
    return text.split("```")[1].partition("\n")[2] if "```" in text else text


@dataclass(frozen=True, kw_only=True)
class JudgeReward:
    """The rating of a served model, from 0 to 1."""

    kind: Literal["judge"] = "judge"
    name: str = added("")
    """Its name in metrics and reports; by default that of its function or checker, or else its kind."""
    weight: float = 1.0
    """Factor in the sum of rewards."""
    endpoint: EndpointConfig
    """Its server, which has OpenAI's chat API with JSON schemas."""
    rubric: str = RUBRIC
    """The instruction, which asks for a score from 1 to 9."""

    def scores(self, samples: Sequence[RewardSample]) -> Scores:
        """Rewards of some answers; raises EndpointError if the judge is down."""
        return ratings(self.endpoint, self.rubric, [(each.question, each.final) for each in samples])


Reward = ModelReward | LengthReward | FunctionReward | CheckerReward | JudgeReward


def models_of(rewards: Sequence[Reward]) -> tuple[HeldModel, ...]:
    """Models that some rewards need."""
    return tuple(HeldModel(label="reward model", input=name, has_score=True) for name in inputs_of(rewards))


def inputs_of(rewards: Sequence[Reward]) -> tuple[str, ...]:
    """Inputs that some rewards need."""
    return (MODEL_INPUT,) if any(isinstance(each, ModelReward) for each in rewards) else ()


def check_rewards(rewards: Sequence[Reward], environment: EnvironmentConfig | None) -> None:
    """Raise ConfigError if nothing gives a reward."""
    if not rewards and not (environment and environment.has_reward):
        raise ConfigError(
            "no reward",
            where="rewards",
            expected="a list such as [{kind: model}], or an environment with get_reward",
        )


def name_terms(rewards: Sequence[Reward]) -> list[str]:
    """Return a different name for each reward; raises ConfigError if one is unfit for a tracker's metric."""
    names = ["environment"]
    for reward in rewards:
        if not re.fullmatch(r"[\w.-]{0,60}", reward.name):
            raise ConfigError(
                "the name of a reward is unfit for a metric",
                where="rewards",
                expected="at most 60 letters, digits and _ . -",
                got=repr(reward.name),
            )
        first: str = reward.kind
        if isinstance(reward, FunctionReward):
            first = reward.function.rpartition(".")[2]
        elif isinstance(reward, CheckerReward):
            first = reward.checker
        first = reward.name or first
        candidates = [first, *(f"{first}_{number}" for number in range(2, len(names) + 2))]
        names.append(next(each for each in candidates if each not in names))
    return names[1:]


class Rewards:
    """Scores answers on all ranks together.

    Args:
        rewards: the terms of the sum.
        session: this rank.

    Attributes:
        counts: problems of the answers of the last call, by name.
        terms: their scores under each term, before its weight, by the metric ``reward/NAME``.
    """

    def __init__(self, rewards: Sequence[Reward], session: Session) -> None:
        self._rewards, self._session = rewards, session
        for reward in rewards:
            if isinstance(reward, CheckerReward) and reward.checker == "python":
                Sandbox(reward.sandbox).find_isolation()  # refuses before anything is sampled
        self.counts = Counter[str]()
        self.terms: dict[str, Scores] = {}
        pieces = session.task.inputs(TOKENIZER_INPUT)
        self._reader = load_tokenizer(pieces, where=TOKENIZER_INPUT) if pieces else None
        session = replace(session, tokenizer=self._reader or session.tokenizer)
        self._model = session.model(Role(head="reward"), MODEL_INPUT) if inputs_of(rewards) else None

    def __call__(self, examples: Sequence[Example]) -> tuple[Tensor, dict[str, float]]:
        """Rewards [prompts, answers] in float64, and each term's mean, by its place and by its name."""
        samples = samples_of(examples, self._session.tokenizer)
        self.counts = Counter(name for each in samples for name in each.problems)
        found = {
            f"reward_{place}_{reward.kind}": (reward.weight, self._scores(reward, examples, samples))
            for place, reward in enumerate(self._rewards)
        }
        found["reward_environment"] = (
            1.0,
            [each.episode.score if each.episode else None for each in samples],
        )
        names = [f"reward/{name}" for name in (*name_terms(self._rewards), "environment")]
        self.terms = {name: scores for name, (_, scores) in zip(names, found.values(), strict=True)}
        terms, means = [], {}
        for name, (key, (weight, scores)) in zip(names, found.items(), strict=True):
            terms.append([None if score is None else weight * score for score in scores])
            if known := [score for score in scores if score is not None and math.isfinite(score)]:
                means[key] = means[name] = sum(known) / len(known)
        totals = [
            sum([term for term in own if term is not None] or [math.nan]) for own in zip(*terms, strict=True)
        ]
        return torch.tensor(totals, dtype=torch.float64).view(len(examples), -1), means

    def _scores(self, reward: Reward, examples: Sequence[Example], samples: Sequence[RewardSample]) -> Scores:
        tokenizer, everyone = self._session.tokenizer, self._session.world.everyone
        if isinstance(reward, ModelReward):
            assert self._model is not None
            if self._reader is None:
                ended = [scored_at_end(example, tokenizer.special) for example in examples]
            else:
                prompts = [example.prompt for example in examples for _ in example.answers]
                ended = [
                    _as_published(
                        self._reader, each, is_text=tokenizer.decode(ids, skip_special=True) == each.question
                    )
                    for each, ids in zip(samples, prompts, strict=True)
                ]
            with evaluation_mode(self._model.chunks):
                return [float(each) for each in self._model.outputs(ended)]
        first, end = (
            len(examples[0].answers) * n for n in divide(len(examples), everyone.size, everyone.rank)
        )
        mine, counts = samples[first:end], Counter[str]()
        scores: Scores = []
        if mine:
            scores = reward.scores(mine, counts) if isinstance(reward, CheckerReward) else reward.scores(mine)
        parts = gather_objects((scores, counts), everyone)
        self.counts += sum((own for _, own in parts), Counter[str]())
        return [score for own, _ in parts for score in own]


def _as_published(reader: Tokenizer, sample: RewardSample, *, is_text: bool) -> Example:
    """An answer as a ``…ForSequenceClassification`` reads it, scored at the last token that is no padding.

    With ``is_text`` the policy has continued the prompt, without a chat template.
    """
    prompt, answer = sample.columns["prompt"], _RESERVED.sub("", sample.final)
    if is_text or not reader.special.chat_template:
        ids = list(prompt_ids(reader, sample.question + ("" if is_text else "\n\n") + answer))
    else:
        before = Chat.read([Message("user", prompt)] if isinstance(prompt, str) else prompt, unused=set())
        ids = list(conversation_ids(reader, before.then(Message("assistant", answer))))
    padding = json.loads(reader.companions()[CONFIG_NAME]).get("pad_token")
    padding = padding.get("content") if isinstance(padding, Mapping) else padding
    while len(ids) > 1 and reader.token(ids[-1]) == padding:
        ids.pop()
    return Example(ids, [Answer([reader.end_id])])
