"""On-policy learning: one loop for PPO, policy gradients, REINFORCE, RLOO, RAFT and GRPO.

    prompts ─▶ sampling ─▶ scoring: rewards, reference, values ─▶ advantages ─▶ learning ─┐
                  ▲                                                                       │
                  └──────────────────────────────── policy ◀──────────────────────────────┘

inputs   checkpoint, tokenizer, examples; reward_model; reference, if it is not the checkpoint
outputs  checkpoint, adapter, metrics
"""

import statistics
from collections.abc import Sequence
from dataclasses import replace
from typing import Any

import torch
from torch import Tensor

from tokenmill.alignment.examples import Example
from tokenmill.alignment.loop import train
from tokenmill.alignment.planning.estimate import estimate_alignment
from tokenmill.alignment.reinforcement.experience import Experience, advantages_of, policy_loss, value_loss
from tokenmill.alignment.reinforcement.on_policy_config import OnPolicyConfig
from tokenmill.alignment.reinforcement.rewards import MODEL_INPUT, Rewards, inputs_of, samples_of
from tokenmill.alignment.reinforcement.rollouts import RolloutQueue
from tokenmill.alignment.reinforcement.sampling import SampleRequest, can_sample, sample, with_answers
from tokenmill.alignment.session import Session, open_session
from tokenmill.alignment.updater import Updater
from tokenmill.alignment.weights import Role
from tokenmill.errors import TrainingError
from tokenmill.executors.estimate import estimator
from tokenmill.executors.job import Task
from tokenmill.executors.ports import ports
from tokenmill.kernels.cpu.memory import release_freed_memory

MAX_FLAT_STEPS = 20
"""First steps within which some rewards must differ."""
_NUM_SHOWN = 8


@estimator(estimate_alignment, before_queue=True)
@ports(OnPolicyConfig.ports)
def run(config: OnPolicyConfig, task: Task) -> None:
    """Entry: learn from rewards, or resume.

    Raises:
        TrainingError: a reward fails, no rewards differ, or the KL runs away.
        EndpointError: a judge is down.
        TaskStopped: the end was announced; a checkpoint is saved.
    """
    with open_session(config, task) as session, RolloutQueue(config, session) as queue:
        train(config, session, OnPolicy(config, session, queue))


class OnPolicy:
    """The method, see ``loop.Method``.

    Args:
        config: the training.
        session: this rank.
        queue: gives answers if an array samples them.
    """

    def __init__(self, config: OnPolicyConfig, session: Session, queue: RolloutQueue) -> None:
        self._config, self._session, self._queue = config, session, queue
        self._train, self._heldout = (
            session.examples("train", "prompts"),
            session.examples("heldout", "prompts"),
        )
        self.num_steps = config.steps_for(len(self._train) * config.num_samples)
        self._rewards, self._reference = Rewards(config.rewards, session), None
        self._offloads = config.offload is True or (session.fit is not None and session.fit.setup.offload)
        role = Role(temperature=config.temperature)
        if config.beta and session.task.inputs("reference"):
            self._reference = session.model(role, "reference")
        elif config.beta and not config.lora:
            self._reference = session.model(role)
        if self._reference and self._offloads:
            self._reference.offload()
        role = replace(role, learns=True, lora=config.lora)
        self._policy = session.model(role)
        self.updaters = [Updater(self._policy, config, self.num_steps)]
        if config.has_values:  # it begins as the reward model (arXiv:2203.02155, section 3.5)
            source = MODEL_INPUT if inputs_of(config.rewards) else "checkpoint"
            own = replace(config, learning_rate=config.value_learning_rate or config.learning_rate)
            self.updaters.append(
                Updater(session.model(replace(role, head="value"), source), own, self.num_steps)
            )
        self.state: dict[str, Any] = {"mean_return": None, "rewards_differed": False}

    def step(self, step: int) -> dict[str, Any]:
        """Sample, score and learn."""
        config, task = self._config, self._session.task
        if self._offloads:
            for buckets in (each for updater in self.updaters for each in updater.model.buckets):
                buckets.release()
            release_freed_memory()
        with task.doing("sampling", f"step {step}"):
            examples, staleness = self._sample(step)
        with task.doing("scoring", f"step {step}"):
            examples, rewards_pk, metrics = self._score(examples, step)
            batch = self._experience(examples, rewards_pk, is_stale=staleness > 0)
            metrics |= self._describe(examples, batch, step) | {"staleness": staleness}
        with task.doing("learning", f"step {step}"):
            earlier = self.state["mean_return"]
            metrics |= self._learn(examples, batch, advantages_of(config, batch, earlier), step)
            mean = statistics.fmean(float(each.rewards(config.beta).sum()) for each in batch)
            self.state["mean_return"] = ((earlier or 0.0) * (step - 1) + mean) / step
        return metrics

    def evaluate(self) -> dict[str, float]:
        """Mean reward of one answer to each held-out prompt."""
        prompts = self._heldout.spread(self._config.heldout_examples)
        if not prompts or not can_sample(self._config.parallel):
            return {}
        request = replace(self._request("heldout", prompts), num_samples=1)
        rewards, _ = self._rewards(with_answers(prompts, sample(self._policy, request)))
        return {"reward": float(rewards.nanmean()), "examples": int(rewards.isfinite().sum())}

    def _prompts(self, step: int) -> list[Example]:
        return self._train.batch(step, self._config.batch_size // self._config.num_samples, self._config.seed)

    def _request(self, name: str, prompts: Sequence[Example]) -> SampleRequest:
        return SampleRequest.of(self._config, name, prompts, self._session.tokenizer)

    def _sample(self, step: int) -> tuple[list[Example], int]:
        """Prompts of a step with answers, and the steps by which the policy that wrote them is behind."""
        prompts, options = self._prompts(step), self._config.rollouts
        if not options.num_parts:
            return with_answers(prompts, sample(self._policy, self._request(str(step), prompts))), 0
        last = step + options.max_staleness
        ahead = range(1 if step == 1 else last, min(last, self.num_steps) + 1)
        self._queue.ask(self._policy, step - 1, {n: self._request(str(n), self._prompts(n)) for n in ahead})
        sampled, version = self._queue.wait(step)
        return with_answers(prompts, sampled), step - 1 - version

    def _score(self, examples: list[Example], step: int) -> tuple[list[Example], Tensor, dict[str, Any]]:
        """The examples whose answers all have a reward, these rewards, and metrics."""
        rewards_pk, means = self._rewards(examples)
        is_known = rewards_pk.isfinite().all(dim=1)
        rewards_pk = rewards_pk[is_known]
        if rewards_pk.numel() < 2:
            raise TrainingError(
                "the answers of a step have no rewards",
                where=f"step {step}",
                expected="a number for every answer of some prompts",
                got="None of every function, replies of a judge without a score, or rows without an answer",
                fix="try the rewards on some answers by hand",
            )
        is_equal = rewards_pk == (rewards_pk[:, :1] if self._config.compares_answers else rewards_pk[0, 0])
        self.state["rewards_differed"] |= not is_equal.all()
        if not self.state["rewards_differed"] and step >= min(MAX_FLAT_STEPS, self.num_steps):
            first = samples_of(examples, self._session.tokenizer)[0]
            raise TrainingError(
                "all rewards are equal, so there is nothing to learn from",
                where=f"steps 1 to {step}",
                expected="better and worse answers to a prompt",
                got=f"{rewards_pk[0, 0]:g} for {first.text!r:.200}",
                fix="check the reward, begin with SFT, or raise num_samples or max_new_tokens",
            )
        kept = [example for example, known in zip(examples, is_known, strict=True) if known]
        counts = {"unscored_prompts": len(examples) - len(kept), "flat": int(is_equal.all())}
        return kept, rewards_pk, {"reward": float(rewards_pk.mean()), **means, **counts}

    def _experience(
        self, examples: Sequence[Example], rewards_pk: Tensor, *, is_stale: bool
    ) -> list[Experience]:
        if (
            self._session.options.dtype == "bfloat16" and not is_stale
        ):  # decoding rounds otherwise than training
            old = self._policy.outputs(examples)
        else:
            old = [rewards_pk.new_tensor(answer.logprobs) for each in examples for answer in each.answers]
        reference, values = old, [torch.zeros_like(each) for each in old]
        if self._config.beta:
            model = self._reference or self._policy
            with self._policy.without_adapters(), model.loaded():
                reference = model.outputs(examples)
        if self._config.has_values:
            values = self.updaters[1].model.outputs(examples)
        return list(map(Experience, rewards_pk.flatten().tolist(), old, reference, values))

    def _describe(
        self, examples: Sequence[Example], batch: Sequence[Experience], step: int
    ) -> dict[str, Any]:
        """Metrics and samples; raises TrainingError if the KL has run away."""
        config, samples = self._config, samples_of(examples, self._session.tokenizer)
        kl_t = torch.cat([each.kl for each in batch])
        if not kl_t.mean() <= config.max_kl:
            raise TrainingError(
                "the policy has run away from the reference",
                where=f"step {step}, where it writes {samples[0].text!r:.200}",
                expected=f"a KL of at most max_kl = {config.max_kl:g} nats a token",
                got=f"{kl_t.mean():.3g}",
                fix=f"--set jobs.JOB.config.beta={2 * config.beta:g}, or a lower learning_rate",
            )
        found: dict[str, Any] = {
            "entropy": -float(torch.cat([each.old for each in batch]).mean()),
            "length": len(kl_t) / len(batch),
            "finished": statistics.fmean(each.is_finished for each in samples),
        }
        if config.beta:
            found["kl"] = float(kl_t.sum()) / len(batch)
        if step in (1, self.num_steps) or step % config.samples_every_steps == 0:
            shown = zip(samples[:_NUM_SHOWN], batch, strict=False)
            found["samples"] = [
                {"prompt": s.question, "answer": s.text, "reward": e.reward} for s, e in shown
            ]
        return found

    def _learn(
        self,
        examples: Sequence[Example],
        batch: Sequence[Experience],
        advantages: Sequence[Tensor],
        step: int,
    ) -> dict[str, float]:
        """All updates of a step; returns the means of their metrics."""
        config, size, found = self._config, self._config.num_samples, []
        for first in list(range(min(config.num_minibatches, len(examples)))) * config.num_passes:
            read, numbers = [], []
            for place in range(first, len(examples), config.num_minibatches):
                kept = [k for k in range(size) if config.method != "raft" or advantages[place * size + k]]
                read.append(replace(examples[place], answers=[examples[place].answers[k] for k in kept]))
                numbers += [place * size + k for k in kept]
            own = [batch[number] for number in numbers]
            loss = policy_loss(config, own, [advantages[number] for number in numbers])
            found.append(self.updaters[0].update(step, self._policy.learn_each(read, loss)))
            for critic in self.updaters[1:]:
                metrics = critic.update(step, critic.model.learn_each(read, value_loss(config, own)))
                found[-1] |= {f"value_{name}": value for name, value in metrics.items()}
        names = {name for each in found for name in each}
        return {name: sum(each.get(name, 0.0) for each in found) / len(found) for name in names}
