"""On-policy learning: one loop for PPO, policy gradients, REINFORCE, RLOO, RAFT, GRPO and distillation.

    prompts ─▶ sampling ─▶ scoring: rewards, reference, values ─▶ advantages ─▶ learning ─┐
                  ▲                                                                       │
                  └──────────────────────────────── policy ◀──────────────────────────────┘

    inputs   checkpoint, tokenizer, examples; reward_model; reference, if it is not the checkpoint; teacher
    outputs  checkpoint, adapter, metrics

Answers are sampled either on the training ranks, or by a separate ``rollouts`` job. *Staleness* is the number
of steps by which the policy that sampled an answer is behind the trained one. The *mismatch* is the mean
difference between the log-probabilities of vLLM and of the trainer. Shapes: P prompts, K answers per prompt,
T tokens.
"""

import math
import statistics
from collections import Counter
from collections.abc import Sequence
from dataclasses import replace
from functools import cache, partial
from typing import Any

import torch
from torch import Tensor

from tokenmill.alignment.examples import Example
from tokenmill.alignment.loop import train
from tokenmill.alignment.model import ExampleModel
from tokenmill.alignment.offline import measure_work
from tokenmill.alignment.planning.checks import check_alignment
from tokenmill.alignment.planning.estimate import estimate_alignment
from tokenmill.alignment.positions import find_origin
from tokenmill.alignment.reinforcement.diagnosis import (
    ScoredBatch,
    average_metrics,
    check_environments,
    check_groups,
    diagnose,
    record_episodes,
)
from tokenmill.alignment.reinforcement.experience import (
    Experience,
    advantages_of,
    correct_mismatch,
    policy_loss,
    value_loss,
    with_mean_lengths,
)
from tokenmill.alignment.reinforcement.judge import JUDGE_REFUSED
from tokenmill.alignment.reinforcement.on_policy_config import OnPolicyConfig
from tokenmill.alignment.reinforcement.reward_samples import RewardSample, samples_of
from tokenmill.alignment.reinforcement.rewards import Rewards
from tokenmill.alignment.reinforcement.rollouts import RolloutQueue
from tokenmill.alignment.reinforcement.sampling import SampleRequest, can_sample, sample, with_answers
from tokenmill.alignment.reinforcement.task_terms import find_task_terms
from tokenmill.alignment.reinforcement.teacher import score_by_teacher
from tokenmill.alignment.reinforcement.unscored import check_unscored
from tokenmill.alignment.session import Session, open_session
from tokenmill.alignment.updater import Updater
from tokenmill.alignment.verdict.assessor import Subject
from tokenmill.alignment.verdict.chance import Chance
from tokenmill.alignment.verdict.evidence import Probes
from tokenmill.alignment.verdict.probes import shorten_question
from tokenmill.alignment.verdict.scores import MIN_QUESTIONS, Scores, finite_values, number_questions
from tokenmill.alignment.weights import Role
from tokenmill.base.jit.memory import release_freed_memory
from tokenmill.errors import DivergenceError, TrainingError
from tokenmill.executors.planning.estimate import checker, estimator
from tokenmill.run_folder.jobs.job import Task
from tokenmill.run_folder.jobs.ports import ports, role
from tokenmill.training.parallel_model import evaluation_mode

MAX_FLAT_STEPS = 20
"""Some rewards must differ within this many steps from the start of training."""
_NUM_SHOWN = 8
_MAX_MISMATCHED_STEPS = 3
"""Further steps in a row whose stale answers may exceed ``rollouts.max_mismatch``."""
_MISMATCH_FACTOR = 5
"""A mismatch above this multiple of the first step's suggests that the sampler has wrong weights."""
_MIN_MISMATCH = 0.01
"""Lower bound on the first step's mismatch in that comparison, in nats per token.

It is about the rounding error of bfloat16. The effect of a normal update far exceeds the rounding of float32.
"""


@role("reinforcement", model_from="checkpoint")
@checker(check_alignment)
@estimator(estimate_alignment, before_queue=True)
@ports(OnPolicyConfig.ports)
def run(config: OnPolicyConfig, task: Task) -> None:
    """Train a model on the rewards of its own answers.

    Raises:
        TrainingError: a reward fails, no rewards differ, or the KL divergence grows too large.
        EndpointError: a judge is down.
        TaskStopped: the task was asked to stop. A checkpoint has been saved.
    """
    with open_session(config, task) as session, RolloutQueue(config, session) as queue:
        train(config, session, OnPolicy(config, session, queue))


class OnPolicy:
    """The ``Method`` of on-policy learning, which ``alignment.loop.train`` runs.

    Args:
        config: the training options.
        session: this rank's session.
        queue: supplies the answers if a separate ``rollouts`` job samples them.
    """

    def __init__(self, config: OnPolicyConfig, session: Session, queue: RolloutQueue) -> None:
        self._config = config
        self._session = session
        self._queue = queue
        self._train = session.examples("train", "prompts")
        self._heldout = session.examples("heldout", "prompts")
        # The last argument would read the examples' lengths, which only batches in tokens need.
        self.origin = find_origin(config, session.read_start(), len(self._train), list)
        self.num_steps = config.steps_for(len(self._train) * config.num_samples)
        if self.origin.step:
            size = config.batch_size // config.num_samples
            self.num_steps = self.origin.count_steps(config, len(self._train), size=size)
        self._has_asked = False
        self._rewards = Rewards(config.rewards, session)
        self._reference = None
        # Held-out answers are always scored as if at the last step. Otherwise a reward's schedule would look
        # like an improvement.
        self._set_progress(self.num_steps)
        self._offloads = config.offload is True or (session.fit is not None and session.fit.setup.offload)
        # Load the models: the reference or teacher if there is one, and then the policy.
        role = Role(temperature=config.temperature)
        inputs = [name for name, pieces in session.task.shard.inputs.items() if pieces]
        if source := config.reference_input(inputs):
            self._reference = session.model(role, source)
        if self._reference and self._offloads:
            self._reference.offload()
        role = replace(role, learns=True, lora=config.lora)
        self._policy = session.model(role)
        self.updaters = [Updater(self._policy, config, self.num_steps)]
        # The value model is initialized from the reward model (arXiv:2203.02155, section 3.5).
        if config.has_values:
            source = config.value_input(inputs)
            value_config = replace(config, learning_rate=config.value_learning_rate or config.learning_rate)
            self.updaters.append(
                Updater(session.model(replace(role, head="value"), source), value_config, self.num_steps)
            )
        self.state: dict[str, Any] = {"mean_return": None, "rewards_differed": False}
        self._distills = config.method == "distill"
        self.scores: Scores | None = None
        self._answered: list[Example] = []
        self.subject = Subject(
            method="on-policy distillation" if self._distills else config.method.upper(),
            config=config,
            train=self._train,
            heldout=self._heldout,
            can_measure=can_sample(config.parallel),
        )

    def step(self, step: int) -> dict[str, Any]:
        """Sample answers, score them, and update the policy. Returns the step's metrics."""
        config = self._config
        task = self._session.task
        if self._offloads:  # free the gradient buffers to make room for sampling and scoring
            for updater in self.updaters:
                for buckets in updater.model.buckets:
                    buckets.release()
            release_freed_memory()
        self._set_progress(step - 1)
        examples, rewards_pk, metrics = self._collect(step)
        # The judge refused so many answers that nothing is left to learn from, so skip the update.
        if not examples and metrics.get(JUDGE_REFUSED):
            self._set_progress(self.num_steps)
            return metrics
        with task.doing("scoring", f"the scoring of step {step}", measure_work(examples)):
            samples = samples_of(examples, self._session.tokenizer)
            batch = self._experience(examples, rewards_pk, is_stale=metrics["staleness"] > 0)
            if config.rollouts.sampler == "vllm":
                batch, mismatch_metrics = correct_mismatch(
                    batch, examples, config.rollouts.max_importance_weight
                )
                metrics |= mismatch_metrics
                self._check_mismatch(
                    mismatch_metrics["sampler_mismatch"], step, is_stale=metrics["staleness"] > 0
                )
            metrics |= self._describe(samples, batch, step)
        with task.doing("learning", f"step {step}", measure_work(examples)):
            earlier_mean = self.state["mean_return"]
            advantages = advantages_of(config, batch, earlier_mean)
            is_kept = self._unmasked(samples, step)
            if config.mask_truncated_completions:
                metrics["masked_answers"] = is_kept.count(False)
            if config.method == "raft":
                is_kept = [kept and bool(best) for kept, best in zip(is_kept, advantages, strict=True)]
            if config.loss_type == "bnpo":
                batch = with_mean_lengths(config, batch, is_kept, step)
            metrics |= self._learn(examples, batch, advantages, is_kept, step)
            task.pace.resize(measure_work(examples) * statistics.fmean(is_kept))
            # Update the running mean of the returns, which is the baseline of REINFORCE.
            mean_return = statistics.fmean(
                float(experience.rewards(config.beta).sum()) for experience in batch
            )
            self.state["mean_return"] = (
                mean_return if earlier_mean is None else (earlier_mean * (step - 1) + mean_return) / step
            )
        self._set_progress(self.num_steps)
        return metrics

    def _set_progress(self, step: int) -> None:
        """Set the training progress that rewards with a schedule see."""
        steps_per_epoch = len(self._train) * self._config.num_samples / self._config.batch_size
        self._rewards.set_progress(step, self.num_steps, steps_per_epoch)

    def evaluate(self) -> dict[str, float]:
        """Sample one answer per held-out prompt, and return the mean reward and the mean of each term.

        In distillation, the result also has the KL divergence from the teacher.
        """
        prompts = self._heldout.spread(self._config.heldout_examples)
        if not prompts or not can_sample(self._config.parallel):
            return {}
        examples = self._answered = self._answer_heldout(prompts)
        rewards, means = self._reward(examples)
        metrics = {"reward": float(rewards.nanmean()), "examples": int(rewards.isfinite().sum())}
        values = {"reward": finite_values(rewards.flatten().tolist())}
        for name, scores in self._rewards.terms.items():
            values[name] = finite_values([math.nan if score is None else score for score in scores])
            if name in means:
                metrics[name] = means[name]
        if self._distills:
            batch = self._experience(examples, torch.zeros_like(rewards), is_stale=False, is_heldout=True)
            kls = [float(experience.kl.sum()) if len(experience.kl) else math.nan for experience in batch]
            mean_kl = float(torch.tensor(kls, dtype=torch.float64).nanmean())
            metrics = (metrics if means else {"examples": len(batch)}) | {"kl": mean_kl}
            values["kl"] = finite_values(kls)
        self.scores = Scores(
            values=values,
            metric="kl" if self._distills else "reward",
            weights=[1.0] * len(examples),
            questions=number_questions(prompts, by_row=bool(self._config.environment)),
            answers=self._list_answers(examples[: self._config.num_shown_answers]),
        )
        return metrics

    def _answer_heldout(self, prompts: Sequence[Example]) -> list[Example]:
        request = replace(self._request("heldout", prompts), num_samples=1)
        return self._answer(prompts, request, "held-out sampling")

    def check_terms(self, scores: Scores, *, is_latest: bool) -> dict[str, Chance | None]:
        """Find the reward terms that measure the task, for the verdict (see ``Rewarded.check_terms``)."""
        if self._distills or len(set(scores.questions)) < MIN_QUESTIONS:
            return {}
        if not self.subject.can_measure:  # the scores come from an earlier attempt with other parallelism
            return {}

        @cache
        def read_samples() -> list[RewardSample]:
            examples = self._answered
            # An attempt that resumes after the last step has sampled nothing yet. The seed is the same at
            # every step, so sampling again with a step's weights reproduces that step's answers.
            if not is_latest or not examples:
                examples = self._answer_heldout(self._heldout.spread(self._config.heldout_examples))
            return samples_of(examples, self._session.tokenizer)

        return find_task_terms(self._config, self._session, self._rewards, scores, read_samples)

    def _list_answers(self, examples: Sequence[Example]) -> list[dict[str, str]]:
        return [
            {
                "prompt": shorten_question(sampled.question),
                "expected": str(sampled.columns.get("answer", "")),
                "answer": sampled.text if sampled.is_finished else f"{sampled.text} …",
            }
            for sampled in samples_of(examples, self._session.tokenizer)
        ]

    def probe(self, _model: ExampleModel | None = None) -> Probes:
        """Return no extra evidence for the verdict, which uses the answers from ``evaluate``."""
        if self.subject.can_measure:
            return Probes()
        return Probes(
            remark="Expert parallel ranks and interleaved pipelines cannot answer held-out prompts."
        )

    def _prompts(self, number: int) -> list[Example]:
        """Return the prompts of the batch ``number``.

        Batches count from 1. A batch's number equals its step unless dynamic sampling draws extra batches.
        """
        config = self._config
        size = config.batch_size // config.num_samples
        if config.drop_last_batch:
            return self._train.batch(number, size, config.seed, drop_last=True)
        start = self.origin.find_start(number, size=size)
        return self._train.draw(start, start + size, config.seed)

    def _request(self, name: str, prompts: Sequence[Example]) -> SampleRequest:
        return SampleRequest.of(
            self._config, name, prompts, self._session.tokenizer, self._config.environment
        )

    def _answer(self, prompts: Sequence[Example], request: SampleRequest, kind: str) -> list[Example]:
        """Sample answers on the training ranks, allowing the hang watchdog time for the longest answers."""
        task = self._session.task
        size = math.inf if request.environment else request.max_new_tokens  # tools take their own time
        with task.doing(kind, f"the {kind} of answers", size):
            sampled = sample(self._policy, request, self._session.tokenizer)
            lengths = (len(answer.ids) for result in sampled for answer in result.answers)
            task.pace.resize(statistics.fmean(lengths))
        return with_answers(prompts, sampled)

    def _reward(self, examples: Sequence[Example]) -> tuple[Tensor, dict[str, float]]:
        """Return the rewards [P, K], and the mean of each reward term.

        The hang watchdog does not time judges, checkers and reward functions.
        """
        has_predictable_time = all(reward.kind in ("model", "length") for reward in self._config.rewards)
        size = measure_work(examples) if has_predictable_time else math.inf
        with self._session.task.doing("rewards", "the computation of rewards", size):
            rewards_pk, means = self._rewards(examples)
        return rewards_pk, means | self._rewards.take_logged_metrics()

    def _sample(self, step: int, number: int) -> tuple[list[Example], int]:
        """Return the prompts of the batch ``number`` with sampled answers, and the answers' staleness."""
        prompts = self._prompts(number)
        options = self._config.rollouts
        if not options.num_parts:
            request = self._request(str(number), prompts)
            return self._answer(prompts, request, "sampling"), 0
        last_step = step + options.max_staleness
        # The first call requests all steps up to ``last_step``, since a branched run has no requests yet.
        # After a restart they already exist, and are left unchanged. Later calls add only ``last_step``.
        steps_to_request = range(last_step if self._has_asked else step, min(last_step, self.num_steps) + 1)
        self._has_asked = True
        requests = {
            future_step: self._request(str(future_step), self._prompts(future_step + number - step))
            for future_step in steps_to_request
        }
        self._queue.ask(self._policy, step - 1, requests)
        sampled, version = self._queue.wait(step)
        return with_answers(prompts, sampled), step - 1 - version

    def _collect(self, step: int) -> tuple[list[Example], Tensor, dict[str, Any]]:
        """Return the examples that a step learns from, their rewards, and metrics of all sampled answers.

        With dynamic sampling, more batches are sampled until enough prompts have answers with different
        rewards.
        """
        config = self._config
        num_wanted = config.batch_size // config.num_samples
        first_batch = step + self.state.get("num_refills", 0)
        max_rounds = config.max_sampling_rounds if config.dynamic_sampling else 1
        examples: list[Example] = []
        rewards = []
        term_means = []
        counts = Counter[str](unscored_prompts=0)
        scored = []

        # Sample and score batches. Keep the prompts whose answers all have a reward.
        for number in range(first_batch, first_batch + max_rounds):
            sampled, staleness = self._sample(step, number)
            if config.environment:
                check_environments(config.environment, sampled, self.state, step, self.num_steps)
            round_rewards_pk, round_means = self._reward(sampled)
            scored.append(ScoredBatch(sampled, round_rewards_pk, self._rewards.terms))
            if self._distills:  # needs no rewards
                round_rewards_pk = round_rewards_pk.nan_to_num()
                # Drop a prompt if one of its episodes failed before its first turn.
                has_empty = [not all(answer.num_scored for answer in example.answers) for example in sampled]
                round_rewards_pk[has_empty] = math.nan
            is_known = round_rewards_pk.isfinite().all(dim=1)
            examples += [example for example, known in zip(sampled, is_known, strict=True) if known]
            rewards.append(round_rewards_pk[is_known])
            term_means.append(round_means)
            counts.update(self._rewards.counts, unscored_prompts=int((~is_known).sum()))
            self._check_unscored(is_known, number, step)
            rewards_pk = torch.cat(rewards)
            # A prompt is useful if its answers do not all have the same reward.
            useful = (rewards_pk != rewards_pk[:, :1]).any(dim=1).nonzero()[:, 0].tolist()
            if len(useful) >= num_wanted:
                break

        # Record and check what was sampled.
        if self._is_recorded(step):
            record_episodes(self._session.task, step, scored, self._session.tokenizer)
        if not examples:
            check_groups(sampled, step)
        metrics = {**diagnose(scored, term_means), **counts, "staleness": staleness}
        if config.dynamic_sampling:  # the extra batches of all steps so far
            self.state["num_refills"] = number - step
        # Skip a step that the judge has refused instead of failing, since a resumed job would meet the same
        # refusal. max_unscored_share limits the number of such steps.
        if rewards_pk.numel() < 2 and counts[JUDGE_REFUSED] and not self._has_learned_nothing(step):
            return [], rewards_pk[:0], metrics
        if not self._distills:
            metrics["flat"] = int(self._check_rewards(examples, rewards_pk, counts, step))
        if any(term_means):
            metrics["reward"] = float(rewards_pk.mean())
        if not config.dynamic_sampling:
            return examples, rewards_pk, metrics

        # Dynamic sampling trains on the useful prompts, or on the first prompts if none is useful.
        metrics |= {"sampling_rounds": len(rewards), "dropped_prompts": len(examples) - len(useful)}
        metrics["missing_prompts"] = max(0, num_wanted - len(useful))
        kept = (useful or list(range(len(examples))))[:num_wanted]
        return [examples[index] for index in kept], rewards_pk[kept], metrics

    def _check_unscored(self, is_known: Tensor, number: int, step: int) -> None:
        """Count the prompts of the batch ``number`` that have no reward. Too many raise TrainingError."""
        num_unscored = int((~is_known).sum())
        if not num_unscored:
            return
        total = self.state["num_unscored"] = self.state.get("num_unscored", 0) + num_unscored
        check_unscored(total, number * len(is_known), self._config.max_unscored_share, where=f"step {step}")

    def _has_learned_nothing(self, step: int) -> bool:
        """Return whether the first steps have passed without any difference between rewards."""
        return not self.state["rewards_differed"] and step >= min(MAX_FLAT_STEPS, self.num_steps)

    def _check_rewards(
        self, examples: Sequence[Example], rewards_pk: Tensor, counts: Counter[str], step: int
    ) -> bool:
        """Return whether all of a step's rewards are equal.

        Raises:
            TrainingError: the step has no rewards, or no rewards have differed in the first steps.
        """
        if rewards_pk.numel() < 2:
            causes = [
                name for name in counts if "timeout" in name or name in ("episode_error", JUDGE_REFUSED)
            ]
            raise TrainingError(
                "too few answers of this step got a reward",
                where=f"step {step}",
                expected="a numeric reward for all answers of at least one prompt",
                got=", ".join(f"{counts[name]} times {name}" for name in causes)
                or "reward functions that all return None, judge replies without a score, or rows without "
                "an answer",
                fix="test the rewards by hand on a few answers",
            )
        # Methods that compare a prompt's answers need differences within a prompt. For the others, any
        # difference in the batch is enough.
        is_equal = rewards_pk == (rewards_pk[:, :1] if self._config.compares_answers else rewards_pk[0, 0])
        self.state["rewards_differed"] |= not is_equal.all()
        if self._config.check_rewards and self._has_learned_nothing(step):
            first = samples_of(examples, self._session.tokenizer)[0]
            raise TrainingError(
                "all rewards are equal, so there is nothing to learn from",
                where=f"steps 1 to {step}",
                expected="better and worse answers to a prompt",
                got=f"{rewards_pk[0, 0]:g} for {first.text!r:.200}",
                fix="check the reward, run SFT first, or raise num_samples or max_new_tokens",
            )
        return bool(is_equal.all())

    def _check_mismatch(self, mismatch: float, step: int, *, is_stale: bool) -> None:
        """Raise TrainingError if vLLM and the trainer disagree although they have the same weights.

        If the answers are stale, a large mismatch is an error only once it has lasted for several steps.
        """
        limit = self._config.rollouts.max_mismatch
        if is_stale and not mismatch <= limit:
            self._count_stale_mismatch(mismatch, step)
        elif not mismatch <= limit:
            raise TrainingError(
                "vLLM and the trainer compute different probabilities from the same weights",
                where=f"step {step}",
                expected=f"a difference of at most rollouts.max_mismatch = {limit:g} nats per token",
                got=f"{mismatch:.3g}",
                fix="run vLLM without quantization, or --set jobs.JOB.config.rollouts.sampler=engine",
            )
        else:
            self.state.pop("first_mismatched_step", None)
            self._warn_of_growing_mismatch(mismatch, step)

    def _count_stale_mismatch(self, mismatch: float, step: int) -> None:
        """Raise TrainingError if stale answers have exceeded the limit for too many steps in a row."""
        rollouts = self._config.rollouts
        first_step = self.state.setdefault("first_mismatched_step", step)
        # One large update explains the mismatch of as many steps as the answers lag behind.
        if step - first_step >= rollouts.max_staleness + _MAX_MISMATCHED_STEPS:
            raise TrainingError(
                "vLLM keeps differing from the trainer, as if it did not load the new weights",
                where=f"steps {first_step} to {step}",
                expected=f"at most rollouts.max_mismatch = {rollouts.max_mismatch:g} nats per token",
                got=f"{mismatch:.3g}",
                fix="see the sampler's log; or lower the learning rate; or accept the difference: "
                f"--set jobs.JOB.config.rollouts.max_mismatch={2 * mismatch:.3g}",
            )
        self._session.task.log.warning(
            "step %d: the sampler's mismatch is %.3g nats per token, as after a large update. Training "
            "stops if it stays above rollouts.max_mismatch",
            *(step, mismatch),
        )

    def _warn_of_growing_mismatch(self, mismatch: float, step: int) -> None:
        """Warn of a mismatch far above that of the first step, and again whenever it has doubled."""
        first = self.state.setdefault("first_mismatch", mismatch)
        limit = max(_MISMATCH_FACTOR * max(first, _MIN_MISMATCH), 2 * self.state.get("warned_mismatch", 0.0))
        if mismatch <= limit:
            return
        self.state["warned_mismatch"] = mismatch
        task = self._session.task
        text = (
            f"step {step}: the sampler's mismatch has grown from {first:.3g} to {mismatch:.3g} nats per "
            "token. vLLM may not be loading all new weights; see its output in the sampler's log"
        )
        if task.rank == 0:
            task.warn(text)

    def _unmasked(self, samples: Sequence[RewardSample], step: int) -> list[bool]:
        """Return whether each answer contributes to the loss.

        Raises:
            TrainingError: all answers of the first steps were cut off and masked.
        """
        config = self._config
        if not config.mask_truncated_completions:
            return [True] * len(samples)
        is_kept = [sampled.is_finished for sampled in samples]
        self.state["any_finished"] = any(is_kept) or self.state.get("any_finished", False)
        if not self.state["any_finished"] and step >= min(MAX_FLAT_STEPS, self.num_steps):
            raise TrainingError(
                "all answers are cut off and masked, so there is nothing to learn from",
                where=f"steps 1 to {step}",
                expected=f"answers that end within {config.max_new_tokens} tokens",
                got=f"{samples[0].text[-200:]!r}",
                fix=f"--set jobs.JOB.config.max_new_tokens={4 * config.max_new_tokens}",
            )
        return is_kept

    def _experience(
        self, examples: Sequence[Example], rewards_pk: Tensor, *, is_stale: bool, is_heldout: bool = False
    ) -> list[Experience]:
        """Score the answers with the policy, the reference and the value model, as far as needed."""

        def score(model: ExampleModel, read: Sequence[Example] = examples) -> list[Tensor]:
            with evaluation_mode(model.chunks if is_heldout else ()):
                return model.outputs(read)

        # Recompute the sampling log-probabilities in bfloat16, where decoding rounds differently than
        # training. Those of vLLM are used only for importance weights.
        is_rounded = self._session.options.dtype == "bfloat16" and not is_stale
        if is_rounded or self._config.rollouts.sampler == "vllm":
            old = score(self._policy)
        else:
            answers = [answer for example in examples for answer in example.answers]
            old = [rewards_pk.new_tensor(answer.logprobs) for answer in answers]
        reference = old
        values = [torch.zeros_like(logprobs) for logprobs in old]
        if self._config.beta or self._distills:
            model = self._reference or self._policy
            with model.loaded() if self._reference else model.without_adapters():
                vocab_size = model.config.vocab_size
                if vocab_size < self._policy.config.vocab_size:
                    reference = score_by_teacher(partial(score, model), examples, vocab_size, old)
                else:
                    reference = score(model)
        if self._config.has_values:
            values = score(self.updaters[1].model)
        return list(map(Experience, rewards_pk.flatten().tolist(), old, reference, values))

    def _is_recorded(self, step: int) -> bool:
        return step in (1, self.num_steps) or step % self._config.samples_every_steps == 0

    def _describe(
        self, samples: Sequence[RewardSample], batch: Sequence[Experience], step: int
    ) -> dict[str, Any]:
        """Return a step's metrics and samples, or raise DivergenceError if the KL exceeds ``max_kl``."""
        config = self._config
        kl_t = torch.cat([experience.kl for experience in batch])
        if not self._distills and not kl_t.mean() <= config.max_kl:
            raise DivergenceError(
                "the policy has diverged too far from the reference model",
                where=f"step {step}, where the policy wrote {samples[0].text!r:.200}",
                expected=f"a KL of at most max_kl = {config.max_kl:g} nats per token",
                got=f"{kl_t.mean():.3g}",
                fix=f"--set jobs.JOB.config.beta={2 * config.beta:g}, or a lower learning_rate",
            )
        metrics: dict[str, Any] = {
            "entropy": -float(torch.cat([experience.old for experience in batch]).mean()),
            "length": len(kl_t) / len(batch),
            "finished": statistics.fmean(sampled.is_finished for sampled in samples),
            "truncated": sum(not sampled.is_finished for sampled in samples),
        }
        episodes = [sampled.episode for sampled in samples if sampled.episode]
        if episodes:
            metrics["tool_calls"] = statistics.fmean(episode.num_calls for episode in episodes)
        if config.beta or self._distills:
            metrics["kl"] = float(kl_t.sum()) / len(batch)
        if self._is_recorded(step):
            shown = zip(samples[:_NUM_SHOWN], batch, strict=False)
            metrics["samples"] = [
                {
                    "prompt": sampled.question,
                    "answer": sampled.text,
                    "reward": experience.reward,
                    **self._rewards.find_logged_extras(sampled),
                }
                for sampled, experience in shown
            ]
        return metrics

    def _learn(
        self,
        examples: Sequence[Example],
        batch: Sequence[Experience],
        advantages: Sequence[Tensor],
        is_kept: Sequence[bool],
        step: int,
    ) -> dict[str, float]:
        """Make all optimizer updates of a step, and return the means of their metrics."""
        config = self._config
        num_samples = config.num_samples
        update_metrics = []
        # Minibatch m takes every num_minibatches-th prompt, starting with prompt m. ``batch``, ``advantages``
        # and ``is_kept`` have one item per answer, prompt by prompt.
        minibatches = list(range(min(config.num_minibatches, len(examples))))
        for minibatch in minibatches * config.num_passes:
            kept_examples = []
            answer_indices = []
            for prompt_index in range(minibatch, len(examples), config.num_minibatches):
                example = examples[prompt_index]
                offset = prompt_index * num_samples
                if kept := [k for k in range(num_samples) if is_kept[offset + k]]:
                    kept_examples.append(replace(example, answers=[example.answers[k] for k in kept]))
                    answer_indices += [offset + k for k in kept]
            if not answer_indices:
                continue

            experiences = [batch[index] for index in answer_indices]
            num_answers = num_samples * len(examples[minibatch :: config.num_minibatches])
            num_masked = num_answers - len(answer_indices)
            loss = policy_loss(
                config, experiences, [advantages[index] for index in answer_indices], num_masked
            )
            update_metrics.append(self.updaters[0].update(step, self._policy.learn_each(kept_examples, loss)))
            for critic in self.updaters[1:]:
                critic_loss = value_loss(config, experiences)
                metrics = critic.update(step, critic.model.learn_each(kept_examples, critic_loss))
                update_metrics[-1] |= {f"value_{name}": value for name, value in metrics.items()}
        return average_metrics(update_metrics)
