"""Options of on-policy learning."""

from collections.abc import Collection
from dataclasses import dataclass, field, replace
from typing import Literal

from tokenmill.alignment.configs import INPUTS, SamplingOptions, TuningConfig, check_ranges
from tokenmill.alignment.planning.work import HeldModel, Sampled, Work
from tokenmill.alignment.reinforcement.rewards import MODEL_INPUT, ModelReward, Reward, inputs_of, models_of
from tokenmill.alignment.reinforcement.sampling import can_sample, check_sampling
from tokenmill.errors import ConfigError
from tokenmill.executors.ports import Ports
from tokenmill.values import changed


@dataclass(frozen=True, kw_only=True)
class RolloutOptions:
    """Sampling by an array job beside the trainer, see ``rollouts``."""

    num_parts: int = 0
    """Parts into which a step's prompts are divided for its tasks; 0: the ranks that train also sample."""
    max_staleness: int = 1
    """Steps by which the policy that samples is behind; 0: trainer and array take turns."""
    timeout_seconds: float = 3600.0
    """Longest wait of trainer and array for each other."""

    def __post_init__(self) -> None:
        check_ranges(self, positive=("timeout_seconds",), not_negative=("num_parts", "max_staleness"))


@dataclass(frozen=True, kw_only=True)
class OnPolicyConfig(TuningConfig, SamplingOptions):
    """Config of ``on_policy.run``."""

    method: Literal["rloo", "reinforce", "raft", "vanilla_pg", "ppo", "grpo"] = "rloo"
    """Estimate of the advantage, and loss."""
    rewards: tuple[Reward, ...] = (ModelReward(),)
    """Terms of the reward."""
    beta: float = 0.05
    """Weight of the KL to the reference; with 0 no reference is held."""
    offload: bool | Literal["auto"] = changed("auto", was=False, is_added=True)
    """Read the reference from its checkpoint in every step, and free gradients between steps, so that the
    two never take memory together. auto: if the GPUs are too small otherwise."""
    max_kl: float = 5.0
    """KL in nats a token above which the training ends with an error."""
    kl_loss: Literal["k3_ratio", "k2", "k3"] = "k3_ratio"
    """Estimator in the loss of grpo. k3 times π / π_old, as in TRL, and k2 have the gradient of the KL; k3,
    as in the paper, has not."""
    clip: float = 0.2
    """Ratios of new and old probabilities beyond 1 ± clip give no gradient."""
    num_minibatches: int = 1
    """Updates into which the prompts of a step are divided."""
    num_passes: int = 1
    """Passes over the answers of a step."""
    gamma: float = 1.0
    """Discount of ppo and vanilla_pg."""
    gae_lambda: float = 0.95
    """λ of ppo."""
    value_clip: float = 0.2
    """Change of a value within a step beyond which it gives no gradient."""
    learning_rate: float = 1e-6
    """Rate after the warm-up."""
    value_learning_rate: float = 0.0
    """Rate of the value model; 0: that of the policy."""
    samples_every_steps: int = 10
    """Steps between two records of some answers with their rewards."""
    rollouts: RolloutOptions = field(default_factory=RolloutOptions)
    """Sampling by an array job."""

    def __post_init__(self) -> None:
        super().__post_init__()
        counts = ("num_minibatches", "num_passes", "samples_every_steps")
        check_ranges(
            self,
            positive=(*counts, "max_kl", "clip", "value_clip"),
            not_negative=("beta", "value_learning_rate"),
            shares=("gamma", "gae_lambda"),
        )
        if self.compares_answers and self.num_samples < 2:
            raise ConfigError(
                f"{self.method} compares the answers of a prompt",
                where="num_samples",
                expected="2 or more",
                got="1",
            )
        unit = self.num_samples * self.num_minibatches
        if self.batch_size % unit or self.batch_size < 2:
            raise ConfigError(
                "the answers of a step cannot be divided among prompts and minibatches",
                where="batch_size",
                expected=f"2 or more, and a multiple of num_samples · num_minibatches = {unit}",
                got=str(self.batch_size),
            )
        if not self.rollouts.num_parts:
            check_sampling(self.parallel, "let an array sample: --set jobs.JOB.config.rollouts.num_parts=8")

    @property
    def compares_answers(self) -> bool:
        """True if advantages are relative to the other answers of a prompt."""
        return self.method in ("rloo", "raft", "grpo")

    @property
    def has_values(self) -> bool:
        """True if a value model learns beside the policy."""
        return self.method in ("ppo", "vanilla_pg")

    def work(self, inputs: Collection[str]) -> Work:
        """Models and batches of a job with these inputs."""
        models = [HeldModel(label="policy", learns=True), *models_of(self.rewards)]
        if self.beta and ("reference" in inputs or not self.lora):
            source = "reference" if "reference" in inputs else "checkpoint"
            models.append(HeldModel(label="reference", input=source, can_offload=True))
        if self.has_values:
            source = MODEL_INPUT if inputs_of(self.rewards) else "checkpoint"
            models.append(HeldModel(label="value model", input=source, learns=True, has_score=True))
        num_prompts = self.batch_size // self.num_samples
        sampled = [] if self.rollouts.num_parts else [Sampled(num_prompts, self.num_samples)]
        if self.heldout_examples and can_sample(self.parallel):
            sampled.append(Sampled(self.heldout_examples, 1))
        return replace(
            super().work(inputs),
            models=tuple(models),
            num_learnt=num_prompts // self.num_minibatches,
            num_scored=max(num_prompts, self.heldout_examples if inputs_of(self.rewards) else 0),
            num_answers=self.num_samples,
            max_new_tokens=self.max_new_tokens,
            sampled=tuple(sampled),
            offloads=(False, True) if self.offload == "auto" else (self.offload,),
        )

    def ports(self) -> Ports:
        """Inputs and outputs of the job."""
        return replace(
            super().ports(), needs=(*INPUTS, *inputs_of(self.rewards)), takes=("reference", MODEL_INPUT)
        )
