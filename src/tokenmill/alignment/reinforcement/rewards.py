"""The reward of a sampled answer: a weighted sum of terms.

A term can be a reward model, a length penalty, a custom function, a checker or a judge model. Each kind has a
config class here, and ``Rewards`` computes their sum on all ranks for on-policy learning, preference pairs
and model comparisons.

An unknown reward is NaN, never zero. Callers leave such answers out and count them.
"""

import logging
import math
import re
import statistics
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from types import SimpleNamespace
from typing import Any, Literal

import torch
from torch import Tensor

from tokenmill.alignment.examples import Example, without_messages
from tokenmill.alignment.joined_answers import keep_last_sequences
from tokenmill.alignment.planning.work import HeldModel
from tokenmill.alignment.preferences.reward_model import scored_at_end
from tokenmill.alignment.reinforcement.environments import EnvironmentConfig
from tokenmill.alignment.reinforcement.episodes import list_episodes
from tokenmill.alignment.reinforcement.judge import (
    JUDGE_REFUSED,
    RUBRIC,
    JudgeHistory,
    compile_template,
    rate_cases,
    reads_turns,
    write_case,
)
from tokenmill.alignment.reinforcement.multi_turn.trajectories import TERM_NAME
from tokenmill.alignment.reinforcement.reward_samples import (
    RewardSample,
    Scores,
    encode_as_published,
    list_environment_terms,
    samples_of,
)
from tokenmill.alignment.reinforcement.reward_trial import Row, read_example_rows, try_rewards
from tokenmill.alignment.reinforcement.right_answers import has_column, read_right_answers
from tokenmill.alignment.session import Session
from tokenmill.alignment.weights import Role
from tokenmill.config.user_functions import load_function
from tokenmill.config.values import added, check_range
from tokenmill.errors import ConfigError, InputError, TrainingError
from tokenmill.evaluation.grading.answers import PYTHON, TIMEOUT, GradedAnswer, check_judge, judge
from tokenmill.evaluation.grading.program_tests import LAYOUTS
from tokenmill.evaluation.grading.rewards import (
    RewardContext,
    TrainerState,
    call_reward,
    check_signature,
    find_needed_columns,
)
from tokenmill.evaluation.grading.sandbox import Sandbox, SandboxConfig, check_no_refusals
from tokenmill.evaluation.tasks.items import Problem
from tokenmill.inference.configs import EndpointConfig
from tokenmill.inference.endpoint.faults import MAX_JUDGE_REFUSED_SHARE
from tokenmill.inference.endpoint.fields import AdaptedFields, report_adaptations
from tokenmill.parallel.collectives import gather_objects
from tokenmill.parallel.parts import divide
from tokenmill.tokens.chat.begun import with_run_date
from tokenmill.tokens.files import load_tokenizer
from tokenmill.training.parallel_model import evaluation_mode

MODEL_INPUT = "reward_model"
TOKENIZER_INPUT = "reward_tokenizer"
"""Input with the tokenizer of a published reward model, which uses its own chat template."""
_NUM_EMPTY_PROGRAMS = 3
"""Number of rows on which an empty program is tried, to check that their tests can fail."""
_log = logging.getLogger(__name__)


def _read_rows(
    read: Callable[[RewardSample], Any], samples: Sequence[RewardSample], counts: Counter[str] | None
) -> list[Any]:
    """Return ``read(sample)`` for each answer, or None if its row is unreadable.

    An unreadable row is counted and causes a warning. It is not an error: the first rows were tried before
    the job started, and an error for a later row would recur on every resume.
    """
    values = []
    problem = ""
    for sample in samples:
        try:
            values.append(read(sample))
        except ValueError as error:
            values.append(None)
            problem = f"the prompt {sample.question!r:.80} is left out, since its row has {error}"
            if counts is not None:
                counts["unreadable_row"] += 1
    if problem:
        _log.warning("%s", problem)
    return values


@dataclass(frozen=True, kw_only=True)
class ModelReward:
    """A reward from the reward model in the job's input ``reward_model``."""

    kind: Literal["model"] = "model"
    name: str = added("")
    """The term's name in metrics and reports. By default it is the kind."""
    weight: float = 1.0
    """The term's weight in the sum of rewards."""


@dataclass(frozen=True, kw_only=True)
class LengthReward:
    """A length penalty: -1 for an answer that is cut off, else 0 to -1 by its distance from a target."""

    kind: Literal["length"] = "length"
    name: str = added("")
    """The term's name in metrics and reports. By default it is the kind."""
    weight: float = 1.0
    """The term's weight in the sum of rewards."""
    target_tokens: int = 0
    """The ideal answer length in tokens. Twice this length gives -1. 0: any length is fine."""

    def scores(self, samples: Sequence[RewardSample]) -> Scores:
        """Return the length reward of each answer."""
        gaps = [abs(len(sample.ids) / (self.target_tokens or len(sample.ids)) - 1) for sample in samples]
        pairs = zip(samples, gaps, strict=True)
        return [-min(gap, 1.0) if sample.is_finished else -1.0 for sample, gap in pairs]


@dataclass(frozen=True, kw_only=True)
class FunctionReward:
    """A custom function, called as TRL calls it: ``f(prompts, completions, completion_ids, **columns)``."""

    kind: Literal["function"] = "function"
    name: str = added("")
    """The term's name in metrics and reports. By default it is the function's name."""
    weight: float = 1.0
    """The term's weight in the sum of rewards."""
    function: str
    """Dotted name of the function, which returns a number per answer, or None where it does not apply.

    The verdict also calls it with shuffled held-out answers to measure the chance level. See
    ``num_scored_answers``.
    """
    folder: str = added("")
    """The folder of the function's module, if the module is neither installed nor on ``PYTHONPATH``."""

    def __post_init__(self) -> None:
        load_function(self.function, self.folder)

    def needed_columns(self) -> set[str]:
        """Return the columns that the function requires as arguments."""
        return find_needed_columns(self.function)

    def try_rows(self, rows: Sequence[Row], *, has_episodes: bool, is_plan: bool) -> None:
        """Raise ConfigError if the function's signature does not fit the rows. It is not called."""
        check_signature(self.function, set(["environments"] if has_episodes else []).union(*rows))

    def scores(self, samples: Sequence[RewardSample], context: RewardContext | None = None) -> Scores:
        """Return the function's score for each answer.

        Raises:
            TrainingError: the function raises an error or does not return numbers.
        """
        answers: dict[str, list[Any]] = {"completion_ids": [list(sample.ids) for sample in samples]}
        answers["completions"] = list(map(_completion, samples))
        episodes = [sample.episode for sample in samples if sample.episode]
        if episodes:
            answers["environments"] = [SimpleNamespace(**episode.attributes) for episode in episodes]
        rows = [without_messages(sample.columns) for sample in samples]
        texts = [sample.text for sample in samples]
        return call_reward(self.function, rows, answers, texts, TrainingError, "training", context)


def _completion(sample: RewardSample) -> str | Sequence[Mapping[str, Any]]:
    if sample.episode:
        return sample.episode.messages
    is_text = isinstance(sample.columns["prompt"], str)
    return sample.text if is_text else [sample.message or {"role": "assistant", "content": sample.text}]


@dataclass(frozen=True, kw_only=True)
class CheckerReward:
    """A reward of 1 if an evaluation checker accepts the answer after its reasoning, and 0 otherwise."""

    kind: Literal["checker"] = "checker"
    name: str = added("")
    """The term's name in metrics and reports. By default it is the checker's name."""
    weight: float = 1.0
    """The term's weight in the sum of rewards."""
    checker: str = "number"
    """The checker: number, boxed, exact, text, letter, json, or python, which runs code against tests."""
    column: str = "answer"
    """Column with the right answer, a list of right ones, or the tests of a program. Dots lead into a
    nested column: ``reward_model.ground_truth``."""
    sandbox: SandboxConfig = field(default_factory=SandboxConfig)
    """Options for running programs."""

    def __post_init__(self) -> None:
        check_judge(self.checker, Sandbox(self.sandbox))

    def needed_columns(self) -> set[str]:
        """Return the top-level column that holds the right answer."""
        return {self.column.partition(".")[0]}

    def try_rows(self, rows: Sequence[Row], *, has_episodes: bool, is_plan: bool) -> None:
        """Raise InputError if the column is missing or unreadable, or an empty program passes its tests."""
        samples = [RewardSample(row, (), "pass", is_finished=True) for row in rows]
        if not any(has_column(row, self.column) for row in rows):
            what = "the rows lack the column with the right answer"
            raise self._refusal(what, samples[0], self.column, ", ".join(rows[0]))
        with_answers = []
        for sample in samples:
            try:
                if accepted := read_right_answers(sample.columns, self.column, self.checker):
                    with_answers.append((sample, accepted))
            except ValueError as error:
                expected = LAYOUTS if self.checker == PYTHON else "a text, a number, or a list of these"
                what = f"the checker {self.checker} cannot read the column {self.column}"
                raise self._refusal(what, sample, expected, str(error)) from error
        if self.checker != PYTHON:
            return
        # Permission to run code unconfined applies only to the job's nodes. On the machine that plans, the
        # rows' code runs confined or not at all.
        if is_plan and not Sandbox(self.sandbox).is_confined():
            return
        grades = self._judge(with_answers[:_NUM_EMPTY_PROGRAMS])
        for (sample, accepted), grade in zip(with_answers, grades, strict=False):
            if grade.right:
                what = f"an empty program passes the tests in the column {self.column}"
                expected = "tests that fail without a solution; if they define check(), they must call it"
                raise self._refusal(what, sample, expected, f"{accepted[0]!r:.200}")

    def scores(self, samples: Sequence[RewardSample], counts: Counter[str] | None = None) -> Scores:
        """Return 1 or 0 for each answer, depending on whether the checker accepts it.

        The score is NaN if the checker times out or the row is unreadable. Both cases are added to
        ``counts``.
        """
        by_row: dict[int, tuple[str, ...]] = {}  # the answers to a prompt share tests, which may be large

        def read(sample: RewardSample) -> tuple[str, ...]:
            if id(sample.columns) not in by_row:
                by_row[id(sample.columns)] = read_right_answers(sample.columns, self.column, self.checker)
            return by_row[id(sample.columns)]

        accepted = _read_rows(read, samples, counts)
        grades = self._judge([pair for pair in zip(samples, accepted, strict=True) if pair[1]])
        if counts is not None:
            counts.update(grade.remark for grade in grades if grade.remark == TIMEOUT)
        judged = (math.nan if grade.remark == TIMEOUT else float(grade.right) for grade in grades)
        return [next(judged) if right_answers else math.nan for right_answers in accepted]

    def _judge(self, pairs: Sequence[tuple[RewardSample, tuple[str, ...]]]) -> list[GradedAnswer]:
        problems = []
        for sample, accepted in pairs:
            prompt = sample.columns["prompt"]
            # A prompt that begins a function is part of the program, as in evaluation.
            query = prompt if isinstance(prompt, str) and "def " in prompt else ""
            problems.append(
                Problem(id="", task="", prompt_version="", query=query, answers=accepted, judge=self.checker)
            )
        return judge(problems, [sample.final for sample, _ in pairs], Sandbox(self.sandbox), is_chat=True)

    def _refusal(self, what: str, sample: RewardSample, expected: str, got: str) -> InputError:
        return InputError(
            what,
            where=f"prompt {sample.question!r:.80}",
            expected=expected,
            got=got,
            fix="--set jobs.JOB.config.rewards.checker.column=NAME",
        )


@dataclass(frozen=True, kw_only=True)
class JudgeReward:
    """A reward from a served judge model, whose rating is scaled to the range 0 to 1."""

    kind: Literal["judge"] = "judge"
    name: str = added("")
    """The term's name in metrics and reports. By default it is the kind."""
    weight: float = 1.0
    """The term's weight in the sum of rewards."""
    endpoint: EndpointConfig
    """The judge's server, which must have OpenAI's chat API."""
    rubric: str = RUBRIC
    """The judge's system prompt, which must ask for a score from 1 to 9."""
    template: str = added("")
    """Jinja template of the message that the judge rates. Empty: question, turns and answer as JSON.

    Its variables are the row's columns, ``prompt``, ``completion`` and ``turns``.
    """
    max_tokens: int = added(2048)
    """Maximum tokens of the judge's reply, including its reasoning."""
    chat_template_kwargs: Mapping[str, Any] | None = added(None)
    """Options for the judge's chat template, such as ``{enable_thinking: false}``."""
    max_refused_share: float = added(MAX_JUDGE_REFUSED_SHARE)
    """Share of all answers so far that the server may refuse to rate before the job fails.

    A content filter can cause such refusals. A refused answer has no reward, and a step that is left without
    rewards makes no update.
    """

    def __post_init__(self) -> None:
        check_range(self, "max_refused_share", at_least=0, at_most=1)
        check_range(self, "max_tokens", above=0, finite=True)
        self.needed_columns()  # refuses a template that does not parse

    def needed_columns(self) -> set[str]:
        """Return the columns that the template uses."""
        return set(compile_template(self.template)[1]) if self.template else set()

    def try_rows(self, rows: Sequence[Row], *, has_episodes: bool, is_plan: bool) -> None:
        """Raise InputError if the template fits none of the rows. The judge is not called."""
        has_columns = any(self.needed_columns() <= row.keys() for row in rows)
        # Skip the trial of a template that reads ``turns``, since no made-up turns would fit every template.
        if has_episodes and has_columns and self.template and reads_turns(self.template):
            return
        problems = []
        for row in rows:
            try:
                self._write_case(RewardSample(row, (), "an answer", is_finished=True))
            except ValueError as error:
                problems.append(str(error))
        if len(problems) == len(rows):
            raise InputError(
                "the judge's template does not fit the rows",
                where="rewards.judge.template",
                expected=f"the variables completion, turns, {', '.join(rows[0])}",
                got=problems[0],
                fix="--set 'jobs.JOB.config.rewards.judge.template=TEXT', with these variables",
            )

    def _write_case(self, sample: RewardSample) -> str:
        turns = sample.episode.messages if sample.episode else ()
        return write_case(
            self.template, without_messages(sample.columns), sample.question, sample.final, turns
        )

    def scores(
        self,
        samples: Sequence[RewardSample],
        counts: Counter[str] | None = None,
        adapted_fields: AdaptedFields | None = None,
    ) -> Scores:
        """Return the judge's rating of each answer, and add any problems to ``counts``.

        Raises:
            EndpointError: the judge is down.
        """
        counts = Counter() if counts is None else counts
        options: dict[str, Any] = {"max_tokens": self.max_tokens}
        if self.chat_template_kwargs:
            options["chat_template_kwargs"] = dict(self.chat_template_kwargs)
        cases = _read_rows(self._write_case, samples, counts)
        readable = [case for case in cases if case is not None]
        rated = iter(rate_cases(self.endpoint, self.rubric, readable, options, counts, adapted_fields))
        return [math.nan if case is None else next(rated) for case in cases]


Reward = ModelReward | LengthReward | FunctionReward | CheckerReward | JudgeReward


def models_of(rewards: Sequence[Reward]) -> tuple[HeldModel, ...]:
    """Return the models that the rewards need in memory."""
    return tuple(HeldModel(label="reward model", input=name, has_score=True) for name in inputs_of(rewards))


def inputs_of(rewards: Sequence[Reward]) -> tuple[str, ...]:
    """Return the job inputs that the rewards need."""
    return (MODEL_INPUT,) if any(isinstance(reward, ModelReward) for reward in rewards) else ()


def check_rewards(rewards: Sequence[Reward], environment: EnvironmentConfig | None) -> None:
    """Raise ConfigError if nothing gives a reward."""
    if not rewards and not (environment and environment.has_reward):
        raise ConfigError(
            "no reward is configured",
            where="rewards",
            expected="a list such as [{kind: model}], or an environment with get_reward",
        )


def name_terms(rewards: Sequence[Reward]) -> list[str]:
    """Return a unique name for each reward term.

    Raises:
        ConfigError: a name cannot be used in a tracker's metric.
    """
    # The name "environment" is reserved for the environment's own reward. It is dropped again at the end.
    names = ["environment"]
    for reward in rewards:
        if not re.fullmatch(TERM_NAME, reward.name):
            raise ConfigError(
                "the name of a reward cannot be used as a metric name",
                where="rewards",
                expected="at most 60 letters, digits and _ . -",
                got=repr(reward.name),
            )
        base_name: str = reward.kind
        if isinstance(reward, FunctionReward):
            base_name = reward.function.rpartition(".")[2]
        elif isinstance(reward, CheckerReward):
            base_name = reward.checker
        base_name = reward.name or base_name
        candidates = [base_name, *(f"{base_name}_{number}" for number in range(2, len(names) + 2))]
        names.append(next(candidate for candidate in candidates if candidate not in names))
    return names[1:]


class Rewards:
    """Computes the rewards of answers. All ranks must call it together.

    Args:
        rewards: the terms of the sum.
        session: this rank's session.

    Attributes:
        counts: how many answers of the last call had each problem, by the problem's name.
        terms: the unweighted scores of the last call's answers for each term, by the metric ``reward/NAME``.
    """

    def __init__(self, rewards: Sequence[Reward], session: Session) -> None:
        self._rewards = rewards
        self._session = session
        for reward in rewards:
            if isinstance(reward, CheckerReward) and reward.checker == "python":
                Sandbox(reward.sandbox).find_isolation()  # fail now, before anything is sampled
        files = {piece.name: piece.url for piece in session.task.inputs("examples")}
        try_rewards(session.options, read_example_rows(files))
        self._state = TrainerState(is_world_process_zero=session.task.rank == 0)
        self._logged_metrics: dict[str, list[float]] = {}
        self._logged_extras: dict[tuple[str, tuple[int, ...]], dict[str, Any]] = {}
        self.counts = Counter[str]()
        self._judges = {id(reward): JudgeHistory() for reward in rewards if isinstance(reward, JudgeReward)}
        self.terms: dict[str, Scores] = {}
        pieces = session.task.inputs(TOKENIZER_INPUT)
        self._reward_tokenizer = (
            with_run_date(load_tokenizer(pieces, where=TOKENIZER_INPUT), session.task) if pieces else None
        )
        session = replace(session, tokenizer=self._reward_tokenizer or session.tokenizer)
        self._model = session.model(Role(head="reward"), MODEL_INPUT) if inputs_of(rewards) else None

    def __call__(self, examples: Sequence[Example]) -> tuple[Tensor, dict[str, float]]:
        """Return the total rewards [prompts, answers] in float64, and the mean of each term.

        Each mean is stored under two keys: ``reward_INDEX_KIND`` and ``reward/NAME``.
        """
        samples = samples_of(examples, self._session.tokenizer)
        self.counts = Counter(name for sample in samples for name in sample.problems)
        # The weight and the scores of each term, by its key ``reward_INDEX_KIND``.
        weighted_scores = {
            f"reward_{index}_{reward.kind}": (reward.weight, self._score_unfailed(reward, examples, samples))
            for index, reward in enumerate(self._rewards)
        }
        check_no_refusals()
        environment_scores = [sample.episode.score if sample.episode else None for sample in samples]
        weighted_scores["reward_environment"] = (1.0, environment_scores)
        names = [f"reward/{name}" for name in (*name_terms(self._rewards), "environment")]
        self.terms = {name: scores for name, (_, scores) in zip(names, weighted_scores.values(), strict=True)}

        terms = []
        means = {}
        for name, (key, (weight, scores)) in zip(names, weighted_scores.items(), strict=True):
            terms.append([None if score is None else weight * score for score in scores])
            if known := [score for score in scores if score is not None and math.isfinite(score)]:
                means[key] = means[name] = sum(known) / len(known)
        # An environment's named terms are recorded too, but only its total score enters the sum.
        for name, scores in list_environment_terms(samples).items():
            self.terms[name] = scores
            means[name] = statistics.fmean(score for score in scores if score is not None)

        # Sum the terms that apply to each answer. If none applies, its reward is unknown.
        totals = [
            sum([term for term in answer_terms if term is not None] or [math.nan])
            for answer_terms in zip(*terms, strict=True)
        ]
        return torch.tensor(totals, dtype=torch.float64).view(len(examples), -1), means

    def score_unlogged(
        self, reward: CheckerReward | FunctionReward, samples: Sequence[RewardSample]
    ) -> Scores:
        """Return one term's scores, computed by this rank alone, without counts or logged metrics."""
        if isinstance(reward, FunctionReward):
            return reward.scores(samples, RewardContext(self._state))
        return reward.scores(samples)

    def set_progress(self, step: int, num_steps: int, steps_per_epoch: float) -> None:
        """Set the ``trainer_state`` of reward functions to that after a step, and forget what they logged."""
        self._state = replace(
            self._state,
            global_step=step,
            max_steps=num_steps,
            epoch=step / steps_per_epoch,
            num_train_epochs=math.ceil(num_steps / steps_per_epoch),
        )
        self._logged_metrics = {}
        self._logged_extras = {}

    def take_logged_metrics(self) -> dict[str, float]:
        """Return the mean of each metric that functions have logged since the last call of this method."""
        logged, self._logged_metrics = self._logged_metrics, {}
        return {f"logged_{name}": statistics.fmean(values) for name, values in logged.items()}

    def find_logged_extras(self, sample: RewardSample) -> dict[str, Any]:
        """Return the values that functions have logged for an answer of this step."""
        return self._logged_extras.get((sample.question, tuple(sample.ids)), {})

    def _keep_logs(self, samples: Sequence[RewardSample], context: RewardContext) -> None:
        if not self._state.max_steps:  # only a training job records what the functions log
            return
        for name, value in context.metrics:
            self._logged_metrics.setdefault(name, []).append(value)
        for column, values in context.extras.items():
            for sample, value in zip(samples, values, strict=True):
                key = (sample.question, tuple(sample.ids))
                self._logged_extras.setdefault(key, {})[f"logged_{column}"] = value

    def _score_unfailed(
        self, reward: Reward, examples: Sequence[Example], samples: Sequence[RewardSample]
    ) -> Scores:
        """Score the answers with one term, giving NaN to all answers of a prompt with a failed episode.

        A failed episode may lack everything that a reward reads.
        """
        num_samples = len(examples[0].answers)
        prompt_indices = [
            index
            for index, example in enumerate(examples)
            if not any(episode.has_failed for episode in list_episodes([example]))
        ]
        answer_indices = [index * num_samples + k for index in prompt_indices for k in range(num_samples)]
        scores: Scores = ()
        if prompt_indices:
            kept_examples = [examples[index] for index in prompt_indices]
            scores = self._scores(reward, kept_examples, [samples[index] for index in answer_indices])
        score_by_index = dict(zip(answer_indices, scores, strict=True))
        return [score_by_index.get(index, math.nan) for index in range(len(samples))]

    def _scores(self, reward: Reward, examples: Sequence[Example], samples: Sequence[RewardSample]) -> Scores:
        """Return one term's score for each answer, on all ranks."""
        tokenizer = self._session.tokenizer
        everyone = self._session.world.everyone
        if isinstance(reward, ModelReward):
            assert self._model is not None
            # A reward model from tokenmill reads the policy's ids. A published one needs the text encoded
            # again.
            if self._reward_tokenizer is None:
                model_inputs = [
                    scored_at_end(example, tokenizer.special) for example in keep_last_sequences(examples)
                ]
            else:
                prompts = [example.prompt for example in examples for _ in example.answers]
                model_inputs = [
                    encode_as_published(
                        self._reward_tokenizer,
                        sample,
                        is_text=tokenizer.decode(ids, skip_special=True) == sample.question,
                    )
                    for sample, ids in zip(samples, prompts, strict=True)
                ]
            with evaluation_mode(self._model.chunks):
                return [float(output) for output in self._model.outputs(model_inputs)]
        # For the other kinds, each rank scores the answers of its share of the prompts.
        first, end = (
            len(examples[0].answers) * n for n in divide(len(examples), everyone.size, everyone.rank)
        )
        local_samples = samples[first:end]
        counts = Counter[str]()
        context = RewardContext(self._state)
        scores: Scores
        if not local_samples:
            scores = []
        elif isinstance(reward, FunctionReward):
            scores = reward.scores(local_samples, context)
        elif isinstance(reward, LengthReward):
            scores = reward.scores(local_samples)
        elif isinstance(reward, JudgeReward):
            scores = self._ask_judge(reward, local_samples, counts)
        else:
            scores = reward.scores(local_samples, counts)
        num_refused = 0
        all_scores: list[float | None] = []
        for rank_scores, rank_counts, rank_context in gather_objects((scores, counts, context), everyone):
            self.counts += rank_counts
            num_refused += rank_counts[JUDGE_REFUSED]
            self._keep_logs(samples[len(all_scores) : len(all_scores) + len(rank_scores)], rank_context)
            all_scores += rank_scores
        if isinstance(reward, JudgeReward):  # after the gather, so that all ranks decide alike
            self._judges[id(reward)].add(
                len(samples),
                num_refused,
                num_samples=len(examples[0].answers),
                max_share=reward.max_refused_share,
            )
        return all_scores

    def _ask_judge(
        self, reward: JudgeReward, samples: Sequence[RewardSample], counts: Counter[str]
    ) -> Scores:
        adapted = self._judges[id(reward)].adapted_fields
        num_known = len(adapted)
        scores = reward.scores(samples, counts, adapted)
        if len(adapted) > num_known:
            report_adaptations(adapted, self._session.task)
        return scores
