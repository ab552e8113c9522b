"""The options of on-policy learning (PPO, GRPO, RLOO and others), and their validation."""

from collections.abc import Collection, Sequence
from dataclasses import dataclass, field, replace
from typing import Literal, Self

from tokenmill.alignment.configs import INPUTS, SamplingOptions, TuningConfig
from tokenmill.alignment.planning.work import HeldModel, Sampled, Work
from tokenmill.alignment.reinforcement.custom_losses import CustomPolicyLoss, probe_loss
from tokenmill.alignment.reinforcement.environments import EnvironmentConfig, max_added_tokens
from tokenmill.alignment.reinforcement.rewards import (
    MODEL_INPUT,
    TOKENIZER_INPUT,
    ModelReward,
    Reward,
    check_rewards,
    inputs_of,
    models_of,
    name_terms,
)
from tokenmill.alignment.reinforcement.sampling import can_sample, check_sampling
from tokenmill.config.values import added, check_range
from tokenmill.errors import ConfigError
from tokenmill.executors.planning.estimate import EstimateRequest
from tokenmill.inference.vllm_config import MIN_TEMPERATURE
from tokenmill.run_folder.jobs.ports import Ports
from tokenmill.training.option_effects import execution, fixed, measurement


@dataclass(frozen=True, kw_only=True)
class RolloutOptions:
    """Options for sampling answers in a separate array job that runs alongside the trainer (``rollouts``)."""

    num_parts: int = 0
    """Number of parts into which a step's prompts are split for the tasks of the sampling job.

    0: the training ranks sample the answers themselves. With vLLM, 0 means one part.
    """
    max_staleness: int = 1
    """Number of steps by which the sampling policy lags. 0: training and sampling take turns."""
    timeout_seconds: float = 3600.0
    """Maximum time that the trainer and the sampling job wait for each other."""
    sampler: Literal["engine", "vllm"] = added("engine")
    """The sampler: tokenmill's inference engine, or a vLLM server in each task of the sampling job.

    With vLLM, a recipe gets the sampling job automatically.
    """
    max_importance_weight: float = added(2.0)
    """Cap on the importance weights that are used with vLLM.

    A token's gradient is weighted by its probability under the trainer divided by that under the sampler.
    """
    max_mismatch: float = added(0.5)
    """Maximum mean difference between vLLM's and the trainer's log-probabilities, in nats per token.

    Training ends with an error if a step exceeds it, or with stale answers, several steps in a row.
    """

    def __post_init__(self) -> None:
        check_range(self, "timeout_seconds", above=0, finite=True)
        check_range(self, "num_parts", "max_staleness", at_least=0, finite=True)
        check_range(self, "max_importance_weight", at_least=1, finite=True)
        check_range(self, "max_mismatch", above=0, finite=True)
        if self.sampler == "vllm" and not self.num_parts:
            object.__setattr__(self, "num_parts", 1)
        for name in ("max_importance_weight", "max_mismatch"):
            if self.sampler != "vllm" and getattr(self, name) != getattr(RolloutOptions, name):
                raise ConfigError(
                    "this option has no effect with this sampler",
                    where=name,
                    expected="sampler vllm",
                    got=self.sampler,
                    fix="remove this option",
                )


@dataclass(frozen=True, kw_only=True)
class OnPolicyConfig(TuningConfig, SamplingOptions):
    """Options for on-policy learning, in which a model is trained on its own sampled answers."""

    method: Literal["rloo", "reinforce", "raft", "vanilla_pg", "ppo", "grpo", "distill"] = fixed("rloo")
    """The algorithm, which determines the advantage estimate and the loss.

    distill learns from the input ``teacher``, and uses rewards only for reporting.
    """
    rewards: tuple[Reward, ...] = (ModelReward(),)
    """The reward terms, whose weighted sum is an answer's reward."""
    environment: EnvironmentConfig | None = added(None)  # noqa: RUF009 - a field
    """Tools that the policy can call over several turns. Null: an answer is a single turn."""
    beta: float = 0.05
    """Weight of the KL penalty against the reference model. With 0, no reference model is loaded."""
    offload: bool | Literal["auto"] = execution("auto")
    """Save GPU memory by never holding the reference model and the gradients at the same time.

    The reference is then read from its checkpoint in every step, and the gradients are freed between steps.
    auto: only if the job does not fit otherwise.
    """
    max_kl: float = 5.0
    """Training ends with an error if the KL to the reference exceeds this, in nats per token."""
    kl_loss: Literal["k3_ratio", "k2", "k3"] = "k3_ratio"
    """The KL estimator in the loss of grpo.

    k3_ratio (k3 times π / π_old, as in TRL) and k2 have the gradient of the KL. k3, as in the paper, does
    not.
    """
    loss_type: Literal["dapo", "grpo", "dr_grpo", "cispo", "bnpo"] | CustomPolicyLoss = added("dapo")  # noqa: RUF009
    """The loss of grpo, with the same names as in TRL.

    dapo averages over all tokens. grpo averages within each answer first. dr_grpo divides by
    ``max_new_tokens``. cispo weights log-probabilities by capped ratios. bnpo, the default of TRL 0.18, first
    averages over the tokens of random sets of answers. In TRL those sets are the microbatches, but here the
    microbatches have no effect. A custom class is given as ``{kind: mine.losses.Gated, OPTION: VALUE}``.
    """
    bnpo_set_size: int = added(8)
    """Number of answers in a set of bnpo, which is TRL's ``per_device_train_batch_size``."""
    bnpo_shuffled_sets: int = added(1)
    """Number of consecutive bnpo sets that are shuffled together: TRL's ``gradient_accumulation_steps``."""
    importance_sampling_level: Literal["token", "sequence"] = added("token")
    """For grpo: use each token's own probability ratio, or the answer's geometric mean, as in GSPO."""
    scale_rewards: Literal["group", "batch", "none"] = added("group")
    """For grpo: the standard deviation of rewards by which advantages are divided.

    group: that of the prompt's answers. batch: that of the step. none: no division, as in Dr. GRPO.
    """
    clip: float = 0.2
    """PPO's clipping range: a ratio of new to old probability beyond 1 ± clip gives no gradient."""
    clip_high: float | None = added(None)
    """Asymmetric clipping with the upper bound 1 + clip_high. DAPO uses 0.28. Null: the same as ``clip``.

    For cispo this is the cap on the ratio itself, as in TRL, and null means 5.
    """
    dynamic_sampling: bool = added(False)
    """Drop prompts whose answers all have the same reward, and sample more until the batch is full."""
    max_sampling_rounds: int = added(8)
    """Maximum batches that dynamic sampling draws for one step. The step then uses the prompts it has."""
    mask_truncated_completions: bool = added(False)
    """Exclude truncated answers from the loss. Their rewards still affect the other answers' advantages."""
    drop_last_batch: bool = fixed(added(False))
    """Skip the prompts at the end of each epoch that do not fill a step, as TRL does.

    A data set that is smaller than one step is still used.
    """
    num_minibatches: int = 1
    """Number of optimizer updates into which the prompts of a step are split."""
    num_passes: int = 1
    """Number of training passes over the answers of a step (PPO epochs)."""
    gamma: float = 1.0
    """The discount factor γ of ppo and vanilla_pg."""
    gae_lambda: float = 0.95
    """The λ of generalized advantage estimation (GAE) in ppo."""
    value_clip: float = 0.2
    """Clipping range of the value loss: a larger change of a value within a step gives no gradient."""
    learning_rate: float = 1e-6
    """Peak learning rate, reached after the warm-up."""
    value_learning_rate: float = 0.0
    """Peak learning rate of the value model. 0: the same as the policy's."""
    samples_every_steps: int = measurement(10)
    """Interval in steps at which some sample answers are recorded with their rewards."""
    check_rewards: bool = execution(added(True))
    """End training with an error if all rewards of the first steps are equal."""
    max_unscored_share: float = execution(added(0.1))
    """Share of all prompts so far, or of the first 100, that may be left out for lack of a reward.

    This includes the prompts with a failed episode, or with an answer that a judge has refused.
    """
    rollouts: RolloutOptions = field(default_factory=RolloutOptions)
    """Options for sampling in a separate array job."""

    def __post_init__(self) -> None:
        super().__post_init__()
        check_range(self, "num_minibatches", "num_passes", above=0, finite=True)
        check_range(self, "samples_every_steps", "max_sampling_rounds", above=0, finite=True)
        check_range(self, "max_kl", "clip", "clip_high", "value_clip", above=0, finite=True)
        check_range(self, "beta", "value_learning_rate", at_least=0, finite=True)
        check_range(self, "gamma", "gae_lambda", "max_unscored_share", at_least=0, at_most=1)
        if self.lora and self.lora.dropout:
            raise ConfigError(
                "with dropout, the policy that is trained would differ from the one that sampled the answers",
                where="lora.dropout",
                expected="0",
                got=str(self.lora.dropout),
                fix="--lora-dropout 0",
            )
        if self.compares_answers and self.num_samples < 2:
            raise ConfigError(
                f"{self.method} compares the answers to a prompt, so it needs several samples per prompt",
                where="num_samples",
                expected="2 or more",
                got="1",
            )
        unit = self.num_samples * self.num_minibatches
        if self.batch_size % unit or self.batch_size < 2:
            raise ConfigError(
                "batch_size cannot be divided evenly among prompts and minibatches",
                where="batch_size",
                expected=f"2 or more, and a multiple of num_samples · num_minibatches = {unit}",
                got=str(self.batch_size),
            )
        if not self.rollouts.num_parts:
            check_sampling(
                self.parallel,
                "sample in a separate job: --set jobs.JOB.config.rollouts.num_parts=8; "
                "or vLLM: --set jobs.JOB.config.rollouts.sampler=vllm",
            )
        if self.rollouts.sampler == "vllm":
            self._check_vllm()
        if self.method != "distill":
            check_rewards(self.rewards, self.environment)
        if self.dynamic_sampling:
            self._check_dynamic_sampling()
        self._check_loss()
        name_terms(self.rewards)

    def _check_loss(self) -> None:
        if self.method != "grpo":
            grpo_options = ("loss_type", "importance_sampling_level", "scale_rewards")
            self._refuse_options(
                grpo_options, "method grpo", self.method, "--set jobs.JOB.config.method=grpo"
            )
        if not isinstance(self.loss_type, str):
            names = ("importance_sampling_level", "clip", "clip_high")
            self._refuse_options(names, "a built-in loss_type", "a class", "make it a field of the class")
            probe_loss(self.loss_type)
        bnpo_options = ("bnpo_set_size", "bnpo_shuffled_sets")
        check_range(self, *bnpo_options, above=0)
        if self.loss_type != "bnpo":
            self._refuse_options(bnpo_options, "loss_type bnpo", str(self.loss_type), "remove this option")
        if self.loss_type != "cispo":
            return
        self._refuse_options(("clip",), "a loss_type with a lower bound", "cispo", "remove this option")
        if self.clip_high is not None and self.clip_high < 1:
            raise ConfigError(
                "cispo caps ratios at clip_high itself, so a value below 1 would clip unchanged tokens too",
                where="clip_high",
                expected="1 or more",
                got=f"{self.clip_high:g}",
                fix="--set jobs.JOB.config.clip_high=5",
            )

    def _refuse_options(self, names: Sequence[str], expected: str, got: str, fix: str) -> None:
        """Raise ConfigError if one of these options does not have its default."""
        for name in names:
            if getattr(self, name) != getattr(OnPolicyConfig, name):
                raise ConfigError(
                    "this option has no effect with the chosen method or loss_type",
                    where=name,
                    expected=expected,
                    got=got,
                    fix=fix,
                )

    def _check_vllm(self) -> None:
        if self.dtype == "float64":
            raise ConfigError(
                "vLLM cannot sample in this dtype",
                where="dtype",
                expected="bfloat16 or float32",
                got=self.dtype,
                fix="--set jobs.JOB.config.dtype=auto",
            )
        if self.temperature < MIN_TEMPERATURE:
            raise ConfigError(
                "the temperature is too low for vLLM",
                where="temperature",
                expected=f"at least {MIN_TEMPERATURE}",
                got=f"{self.temperature:g}",
                fix=f"--set jobs.JOB.config.temperature={MIN_TEMPERATURE}",
            )

    def _check_dynamic_sampling(self) -> None:
        if self.num_samples < 2 or self.method == "distill":
            raise ConfigError(
                "dynamic sampling needs several answers with rewards for each prompt",
                where="dynamic_sampling",
                expected="a method that learns from rewards, and num_samples of 2 or more",
                got=f"{self.method}, num_samples {self.num_samples}",
            )
        if self.rollouts.num_parts:
            raise ConfigError(
                "dynamic sampling does not work with a separate sampling job, which samples before the "
                "rewards are known",
                where="dynamic_sampling",
                expected="rollouts.num_parts 0 and rollouts.sampler engine",
                got=f"{self.rollouts.num_parts} and {self.rollouts.sampler}",
                fix="--set jobs.JOB.config.dynamic_sampling=false",
            )

    @property
    def compares_answers(self) -> bool:
        """True if advantages are relative to the other answers of a prompt."""
        return self.method in ("rloo", "raft", "grpo")

    @property
    def order_options(self) -> tuple[str, ...]:
        """Extra options that must not change on resuming, because an epoch's batches depend on them."""
        return ("batch_size", "num_samples") if self.drop_last_batch else ()

    @property
    def has_values(self) -> bool:
        """Whether a value model is trained along with the policy."""
        return self.method in ("ppo", "vanilla_pg")

    @property
    def max_answer_tokens(self) -> int:
        """Maximum tokens that sampling adds to a stored prompt, including those from an environment."""
        return self.max_new_tokens + max_added_tokens(self.environment)

    def steps_for(self, num_examples: int) -> int:
        """Return the number of training steps if an epoch has ``num_examples`` sampled answers."""
        if self.drop_last_batch and num_examples > self.batch_size:
            num_examples -= num_examples % self.batch_size
        return super().steps_for(num_examples)

    def reference_input(self, inputs: Collection[str]) -> str | None:
        """Return the name of the input with the reference model or the teacher, or None if none is loaded."""
        if self.method == "distill":
            return "teacher"
        if self.beta and "reference" in inputs:
            return "reference"
        # With its adapters switched off, the policy is its own reference, unless other modules are trained
        # too.
        return "checkpoint" if self.beta and (not self.lora or self.lora.modules_to_save) else None

    def value_input(self, inputs: Collection[str]) -> str:
        """Return the input from which the value model is initialized.

        This is the reward model if it uses the policy's tokenizer, and otherwise the policy's checkpoint.
        """
        return MODEL_INPUT if inputs_of(self.rewards) and TOKENIZER_INPUT not in inputs else "checkpoint"

    def work(self, inputs: Collection[str]) -> Work:
        """Describe the models and batches that the job holds, for its memory estimate."""
        models = [HeldModel(label="policy", learns=True), *models_of(self.rewards)]
        if source := self.reference_input(inputs):
            label = "teacher" if source == "teacher" else "reference"
            models.append(HeldModel(label=label, input=source, can_offload=True))
        if self.has_values:
            source = self.value_input(inputs)
            models.append(HeldModel(label="value model", input=source, learns=True, has_score=True))
        num_prompts = self.batch_size // self.num_samples
        sampled = [] if self.rollouts.num_parts else [Sampled(num_prompts, self.num_samples)]
        if self.heldout_examples and can_sample(self.parallel):
            sampled.append(Sampled(self.heldout_examples, 1))
        scores_heldout = inputs_of(self.rewards) or self.method == "distill"
        return replace(
            super().work(inputs),
            models=tuple(models),
            num_learnt=num_prompts // self.num_minibatches,
            num_scored=max(num_prompts, self.heldout_examples if scores_heldout else 0),
            num_answers=self.num_samples,
            max_new_tokens=self.max_answer_tokens,
            sampled=tuple(sampled),
            offloads=(False, True) if self.offload == "auto" else (self.offload,),
        )

    def ports(self) -> Ports:
        """Inputs and outputs of the job."""
        teacher = ["teacher"] if self.method == "distill" else []
        needs = (*INPUTS, *inputs_of(self.rewards), *teacher)
        return replace(
            super().ports(),
            needs=needs,
            takes=("reference", MODEL_INPUT, TOKENIZER_INPUT),
            reasons={MODEL_INPUT: "add it to the job's inputs, or set rewards without {kind: model}"},
        )

    def for_smoke_test(self, request: EstimateRequest) -> Self:
        """Return the options for a few small steps, in which the trainer samples its own answers."""
        # These options limit the batch size, so they are lowered before it.
        config = replace(
            self,
            num_minibatches=1,
            num_passes=min(self.num_passes, 2),
            max_sampling_rounds=min(self.max_sampling_rounds, 2),
            rollouts=RolloutOptions(),
            check_rewards=False,  # no answer of a tiny random model is right
        )
        if self.loss_type == "bnpo":
            config = replace(config, bnpo_set_size=1, bnpo_shuffled_sets=1)
        return super(OnPolicyConfig, config).for_smoke_test(request)

    def count_smoke_examples(self, request: EstimateRequest) -> int:
        """Return the batch size of a smoke test, which counts all answers to its prompts."""
        return min(self.num_samples, 2) * super().count_smoke_examples(request)
