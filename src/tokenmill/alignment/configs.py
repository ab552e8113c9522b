"""Config classes shared by all alignment methods (SFT, DPO, reward models, PPO, GRPO).

``ModelOptions`` applies to every job that runs a model. ``SamplingOptions`` adds the options for sampling,
and ``TuningConfig`` those for training. ``OfflineConfig`` is for training on stored answers, and can choose
its batch size, epochs and learning rate from the data (``auto``).

The *verdict* is the report at the end of a training run, which compares the model before and after training
on held-out rows.
"""

import math
import re
from collections.abc import Collection, Mapping
from dataclasses import dataclass, replace
from typing import Any, ClassVar, Literal, Self

from tokenmill.alignment.planning.work import PART_EXAMPLES, HeldModel, Work
from tokenmill.config.user_functions import load_function
from tokenmill.config.values import added, check_range
from tokenmill.errors import ConfigError
from tokenmill.executors.planning.estimate import EstimateRequest
from tokenmill.executors.planning.shrinking import (
    NUM_SMOKE_ITEMS,
    NUM_SMOKE_NEW_TOKENS,
    NUM_SMOKE_STEPS,
    lower_limit,
)
from tokenmill.run_folder.files.checkpoint_index import NUM_KEPT_CHECKPOINTS
from tokenmill.run_folder.jobs.ports import Ports
from tokenmill.training.mtp_options import MTP_WEIGHT, check_mtp_weight
from tokenmill.training.option_effects import execution, fixed, learning, measurement
from tokenmill.training.schedules.lr import CustomShape, LearningRateSchedule, Shape
from tokenmill.training.shared_options import ComputeOptions, LoopOptions

INPUTS = ("checkpoint", "tokenizer", "examples")
MIN_STEPS = 20
"""A training run with fewer steps than this gets a warning."""
# Limits for the ``auto`` values of ``OfflineConfig``.
_WANTED_STEPS = 100
_MAX_EPOCHS = 3
_BATCH_SIZES = (4, 8, 16, 32)
_BASE_HIDDEN_SIZE = 4096
"""Hidden size of the models with 7 to 8 B parameters, for which the usual learning rates were found."""


@dataclass(frozen=True, kw_only=True)
class LoraConfig:
    """Options for LoRA (low-rank adapters)."""

    rank: int = 16
    """Rank of the low-rank update to each weight matrix."""
    alpha: float = 32.0
    """Scale of the update, which is multiplied by alpha / rank."""
    layers: tuple[str, ...] = ()
    """The layers of each block that get adapters: query, key, value, output, gate, up, down.

    Empty: all layers, except the output layer of Mamba-2, on which PEFT refuses an adapter. With ``experts``,
    the list may also name ``router``. These names are the same in every model family.
    """
    target_modules: tuple[str, ...] = added(())
    """The modules that get adapters, as in PEFT: ends of module names, regular expressions, or all-linear.

    The names are those of the model in transformers, such as q_proj. Give either this or ``layers``.
    """
    experts: bool = added(False)
    """Also give every routed expert of a mixture of experts an adapter. QLoRA then quantizes them too.

    The router and the shared expert's down matrix get adapters as well, unless ``layers`` or
    ``target_modules`` leaves them out.
    """
    merge: bool = measurement(True)
    """Also give the output ``checkpoint``: the adapters, which are merged with their base when read."""
    modules_to_save: tuple[Literal["embed", "head"], ...] = added(())
    """Also train the embedding or the output layer in full.

    Tokens that the model has never seen need this. If the two layers are tied, either name means both.
    """
    dropout: float = learning(added(0.0))
    """Share of an adapter's inputs that are zeroed during training, like PEFT's ``lora_dropout``.

    The masks depend on the seed, the step and the text, but not on the number of ranks. Dropout is not
    available in on-policy learning.
    """

    def __post_init__(self) -> None:
        check_range(self, "rank", "alpha", above=0, finite=True)
        check_range(self, "dropout", at_least=0, below=1)
        if self.layers and self.target_modules:
            raise ConfigError(
                "lora.layers and lora.target_modules both select the layers that get adapters",
                where="lora.layers",
                fix="--set lora.layers=[] or --set lora.target_modules=[]",
            )
        for pattern in self.target_modules:
            try:
                re.compile(pattern)
            except re.error as error:
                raise ConfigError(
                    f"not a valid regular expression: {error}",
                    where="lora.target_modules",
                    got=pattern,
                    fix="write .* for any text, as in '.*_proj'",
                ) from error
        if self.experts and self.dropout:
            raise ConfigError(
                "adapters on routed experts cannot have dropout, since PEFT could not load them",
                where="lora.dropout",
                expected="0 with lora.experts",
                got=str(self.dropout),
                fix="--lora-dropout 0",
            )

    def saved_weights(self, *, is_tied: bool) -> tuple[str, ...]:
        """Return the names of the weights that are trained in full."""
        modules = ("embed", "head") if is_tied and self.modules_to_save else self.modules_to_save
        return tuple(f"{name}.weight" for name in modules)


@dataclass(frozen=True, kw_only=True)
class ModelOptions(ComputeOptions):
    """Options of a job that runs a model."""

    nf4: bool = fixed(False)
    """Store the weight matrices of the blocks in 4-bit NF4. Together with ``lora`` this is QLoRA."""
    microbatch_tokens: int = execution(0)
    """Tokens per forward pass, which affects memory but not results.

    0 chooses a maximum that the memory allows: 256 to 1024 on a CPU, and 1024 to 8192 on a GPU. Another value
    is the maximum on a GPU and the average on a CPU. A pass always has at least one example.
    """
    gang_timeout_seconds: float = 1800.0

    def __post_init__(self) -> None:
        check_range(self, "num_threads", "gang_timeout_seconds", above=0, finite=True)
        check_range(self, "microbatch_tokens", "seed", at_least=0, finite=True)
        if self.parallel.compile:
            raise ConfigError(
                "torch.compile cannot be used: packed examples vary in shape, so the model would be "
                "recompiled all the time",
                where="parallel.compile",
                expected="false",
            )

    @property
    def quantizes_experts(self) -> bool:
        """Whether the job stores the routed experts of its models in NF4."""
        return False

    def work(self, inputs: Collection[str]) -> Work:
        """Describe the models and batches that the job holds, for its memory estimate.

        This default describes a job that scores pairs of answers.
        """
        return Work(models=(HeldModel(label="model"),), num_scored=PART_EXAMPLES, num_answers=2)


def check_cut_prompts(options: object, job: str) -> None:
    """Raise ConfigError if the job has an environment, which cannot use truncated prompts.

    Call this for a job whose examples were prepared with ``max_prompt_tokens``.
    """
    if getattr(options, "environment", None):
        raise ConfigError(
            "max_prompt_tokens cannot truncate prompts for an environment, which renders each prompt in full",
            where=f"job {job}, input examples",
            fix="--set max_prompt_tokens=0, which drops the prompts that are longer than --max-length",
        )


@dataclass(frozen=True, kw_only=True)
class SamplingOptions(ModelOptions):
    """Options of a job that samples answers."""

    num_samples: int = 4
    """Number of answers that are sampled for each prompt."""
    max_new_tokens: int = 256
    """Maximum number of tokens in a sampled answer."""
    temperature: float = 1.0
    """Temperature of the policy, used both for sampling and for its log-probabilities."""

    def __post_init__(self) -> None:
        super().__post_init__()
        check_range(self, "num_samples", "max_new_tokens", "temperature", above=0, finite=True)

    def for_smoke_test(self, request: EstimateRequest) -> Self:
        """Return the options for few and short answers."""
        return replace(
            super().for_smoke_test(request),
            num_samples=min(self.num_samples, 2),
            max_new_tokens=min(self.max_new_tokens, NUM_SMOKE_NEW_TOKENS),
        )


@dataclass(frozen=True, kw_only=True)
class TuningConfig(ModelOptions, LoopOptions):
    """Options of a job that trains a model."""

    batch_size: int = 32
    """Examples per step, summed over all ranks. In on-policy learning this counts sampled answers."""
    num_epochs: float = 1.0
    """Number of passes over the examples."""
    num_steps: int = 0
    """Number of training steps, which overrides ``num_epochs``. 0: use ``num_epochs``."""
    learning_rate: float = 2e-5
    """Peak learning rate, reached after the warm-up. LoRA needs about ten times that of full training."""
    schedule: Shape | CustomShape = "linear"
    """Learning rate schedule: linear, cosine, wsd, constant, inverse_sqrt, or a custom class.

    linear, cosine and wsd decay to ``min_ratio``.
    """
    min_ratio: float = added(0.1)
    """Final learning rate as a fraction of the peak, for cosine, linear and wsd."""
    decay_fraction: float = added(0.2)
    """Fraction of the steps, at the end of training, over which the wsd schedule decays."""
    decay_shape: Literal["linear", "sqrt", "cosine"] = added("sqrt")
    """Shape of the wsd decay."""
    schedule_from_zero: bool = added(False)
    """Compute the schedule as transformers does, so that the first warm-up step has learning rate 0.

    Each step then uses the learning rate at its start, not at its end. The number of steps from
    ``warmup_share`` is rounded up, and the warm-up may have no steps.
    """
    warmup_share: float = 0.03
    """Share of the steps over which the learning rate warms up."""
    num_warmup_steps: int | None = added(None)
    """Number of warm-up steps, which overrides ``warmup_share``.

    It is capped at the total number of steps, unless ``schedule_from_zero`` is set.
    """
    lora: LoraConfig | None = fixed(None)
    """Options for training LoRA adapters. Null: train all weights."""
    heldout_examples: int = measurement(256)
    """Maximum number of held-out examples in each evaluation."""
    heldout_every_steps: int = 100
    """Maximum steps between two held-out evaluations. Step 0 and the last step are always evaluated."""
    heldout_points: int = measurement(added(10))
    """Approximate number of held-out evaluations in a short training run.

    Setting ``heldout_every_steps`` changes the default to 0.
    """
    metric_items: int = execution(added(128))
    """Maximum items per task of ``--eval-data`` and ``--tasks`` that are scored at each evaluation.

    A larger task is scored on a random sample, which is the same each time. 0: score none.
    """
    task_metrics: tuple[Mapping[str, Any], ...] = execution(added(()))
    """The files and evaluation options of the ``--eval-data`` and ``--tasks`` tasks.

    This is filled in when a recipe is loaded, and a recipe that sets it is refused. Neither this option nor
    ``metric_items`` is part of the job's identity.
    """
    keep_best: bool | str = added(False)
    """Use the weights from the best evaluation as the result, even if that is step 0.

    true: the best on the held-out rows. A name such as ``macro_f1`` or ``test/exact_match``: the best by that
    metric of a task.
    """
    selection: Mapping[str, str] | None = added(None)
    """A digest of the task that ``keep_best`` names, and its judge. Filled in when a recipe is loaded."""
    early_stopping_patience: int = added(0)
    """Stop after this many evaluations in a row without improvement. 0: never stop early.

    The metric is the one of ``keep_best``.
    """
    num_shown_answers: int = measurement(added(3))
    """Number of held-out questions that the verdict shows with the expected, old and new answer.

    The answers are greedy, and are cut at twice the length of the longest expected answer, but at 24 to 64
    tokens. Reinforcement learning shows its sampled answers instead.
    """
    num_scored_answers: int = measurement(added(128))
    """Maximum held-out rows whose greedy answers are scored in the verdict of SFT or DPO. 0: none.

    Answers are scored if they are labels, numbers, JSON or tool calls of at most 256 tokens. The first turns
    are scored, or else the last turns. An answer is cut, and counts as wrong, at twice the length of the
    longest expected answer, but not before 24 tokens. In reinforcement learning, each checker and reward
    function scores up to four times this many shuffled answers.
    """
    check_general_ability: bool = measurement(added(True))
    """Measure the loss on a few built-in texts before and after training."""
    checkpoint_every_steps: int = 50
    keep_checkpoints: int = added(NUM_KEPT_CHECKPOINTS)
    keep_checkpoints_every_steps: int = added(0)
    """Keep the model at every multiple of this many steps, and at the last step. 0: keep none.

    These models form the ``checkpoints`` output. Like the result, they have no optimizer state, and with
    LoRA they store only the adapters.
    """
    slow_step_factor: float = added(20.0)
    """A phase of a step, an evaluation or a save counts as hung after this multiple of its median time.

    A phase with longer sequences than usual gets more time. 0: never.
    """
    slow_step_seconds: float = added(120.0)
    """A phase shorter than this, or than ``resources.hang_seconds``, never counts as hung."""

    def __post_init__(self) -> None:
        super().__post_init__()
        check_range(self, "batch_size", "num_epochs", "learning_rate", above=0, finite=True)
        self.check_loop_options()
        check_range(self, "num_steps", "heldout_examples", "num_scored_answers", at_least=0, finite=True)
        check_range(self, "heldout_points", "early_stopping_patience", "num_shown_answers", at_least=0)
        check_range(self, "checkpoint_every_seconds", "straggler_seconds", at_least=0, finite=True)
        check_range(self, "keep_checkpoints_every_steps", "metric_items", at_least=0)
        check_range(self, "warmup_share", at_least=0, at_most=1)
        check_range({"num_warmup_steps": self.num_warmup_steps or 0}, at_least=0)
        # Load each judge now. A resumed run can freeze a judge's module, and notice an edit to it, only once
        # the module is loaded.
        for source in self.task_metrics:
            if judge := source.get("options", {}).get("writing", {}).get("reward"):
                load_function(**judge)
        if self.nf4 and self.lora is None:
            raise ConfigError(
                "4-bit weights cannot be trained without LoRA",
                where="nf4",
                expected="LoRA adapters on top of them",
                fix="--set jobs.JOB.config.lora.rank=16",
            )
        # This checks the schedule's options and tries a custom shape, which may need steps after the warm-up.
        self.build_schedule(1000 + (self.num_warmup_steps or 0), peak=1.0)
        if self.optimizer.z_loss:
            raise ConfigError(
                "z-loss is only supported in pretraining", where="optimizer.z_loss", expected="0"
            )

    @property
    def quantizes_experts(self) -> bool:
        """Whether the job stores the routed experts of its models in NF4."""
        return self.nf4 and self.lora is not None and self.lora.experts

    def steps_for(self, num_examples: int) -> int:
        """Return the number of training steps for a data set of ``num_examples`` examples."""
        return self.num_steps or math.ceil(self.num_epochs * num_examples / self.batch_size)

    def count_warmup_steps(self, num_steps: int) -> int:
        """Return the number of warm-up steps in a training run of ``num_steps`` steps.

        >>> [TuningConfig(num_warmup_steps=steps).count_warmup_steps(100) for steps in (None, 0, 20, 500)]
        [3, 1, 20, 100]
        """
        count = self.num_warmup_steps
        if count is None:
            exact = self.warmup_share * num_steps
            count = math.ceil(exact) if self.schedule_from_zero else round(exact)
        return count if self.schedule_from_zero else max(1, min(count, num_steps))

    def build_schedule(self, num_steps: int, *, peak: float) -> LearningRateSchedule:
        """Return the learning rate schedule. It counts steps, not tokens, since examples differ in length."""
        warmup = self.count_warmup_steps(num_steps)
        return LearningRateSchedule(
            shape=self.schedule,
            peak=peak,
            warmup_tokens=warmup,
            total_tokens=max(num_steps, warmup),
            min_ratio=self.min_ratio,
            decay_fraction=self.decay_fraction,
            decay_shape=self.decay_shape,
            from_zero=self.schedule_from_zero,
        )

    def find_last_stable_step(self, num_steps: int) -> int:
        """Return the last step before a wsd schedule decays, or 0 for any other schedule."""
        return self.build_schedule(num_steps, peak=1.0).decay_start if self.schedule == "wsd" else 0

    @property
    def order_options(self) -> tuple[str, ...]:
        """Extra options that must not change on resuming, because an epoch's batches depend on them."""
        return ()

    def list_kept_steps(self, last_step: int) -> list[int]:
        """Return the steps whose models are kept in the ``checkpoints`` output."""
        every = self.keep_checkpoints_every_steps
        return [*range(every, last_step, every), last_step] if every else []

    def is_measured(self, step: int, num_steps: int) -> bool:
        """Return whether the held-out examples are evaluated after ``step``.

        >>> [step for step in range(1, 26) if TuningConfig().is_measured(step, 25)]
        [3, 6, 9, 12, 15, 18, 21, 24, 25]
        """
        return step == num_steps or step % self.find_heldout_interval(num_steps) == 0

    def find_heldout_interval(self, num_steps: int) -> int:
        """Return the steps between two measurements of the held-out examples."""
        if not self.heldout_points:
            return self.heldout_every_steps
        return min(self.heldout_every_steps, math.ceil(num_steps / self.heldout_points))

    @property
    def max_batch_size(self) -> int:
        """The batch size, or the largest one that ``auto`` can choose."""
        return self.batch_size

    @property
    def batch_option(self) -> str:
        """The name of the option that decides the size of a step."""
        return "batch_size"

    def chosen(self, num_examples: int, hidden_size: int) -> "TuningConfig":
        """Return the config with every ``auto`` resolved for the data set's size and the model's width."""
        return self

    def work(self, inputs: Collection[str]) -> Work:
        """Describe the models and batches that the job holds, for its memory estimate."""
        work = Work(
            models=(HeldModel(label="model", learns=True),),
            num_learnt=self.max_batch_size,
            num_scored=self.heldout_examples,
        )
        if (lora := self.lora) is None:
            return work
        return replace(
            work,
            lora_rank=lora.rank,
            lora_layers=lora.layers,
            lora_target_modules=lora.target_modules,
            lora_saved=lora.modules_to_save,
            lora_experts=lora.experts,
        )

    def ports(self) -> Ports:
        """Inputs and outputs of the job."""
        weights = ["checkpoint"] if self.lora is None else ["adapter"]
        if self.lora is not None and self.lora.merge:
            weights.append("checkpoint")
        if self.keep_checkpoints_every_steps:
            weights.append("checkpoints")
        return Ports(needs=INPUTS, gives=(*weights, "metrics"), packages=("torch",))

    def for_smoke_test(self, request: EstimateRequest) -> Self:
        """Return the options for a few small steps, and for short evaluations."""
        return replace(
            super().for_smoke_test(request),
            num_steps=lower_limit(self.num_steps, NUM_SMOKE_STEPS),
            batch_size=self.count_smoke_examples(request),
            heldout_examples=min(self.heldout_examples, NUM_SMOKE_ITEMS),
            heldout_points=min(self.heldout_points, 1),
            metric_items=min(self.metric_items, NUM_SMOKE_ITEMS),
            num_shown_answers=min(self.num_shown_answers, 1),
            num_scored_answers=min(self.num_scored_answers, NUM_SMOKE_ITEMS),
            early_stopping_patience=0,
        )

    def count_smoke_examples(self, request: EstimateRequest) -> int:
        """Return the batch size of a smoke test."""
        return self.parallel.for_smoke_test(request).count_smoke_sequences()


@dataclass(frozen=True, kw_only=True)
class OfflineConfig(TuningConfig):
    """Options for training on stored answers.

    By default, the batch size, the number of epochs and the learning rate are chosen from the data.

    >>> chosen = OfflineConfig().chosen(num_examples=400, hidden_size=4096)
    >>> chosen.batch_size, chosen.num_epochs, chosen.learning_rate
    (8, 2.0, 1e-05)
    """

    base_learning_rate: ClassVar[float] = 2e-5

    # ``chosen`` narrows these three to the types of the base class
    batch_size: int | Literal["auto"] = "auto"  # type: ignore[assignment]
    """Examples per step, summed over all ranks.

    auto: the largest of 4, 8, 16 and 32 with which an epoch has at least 50 steps.
    """
    num_epochs: float | Literal["auto"] = "auto"  # type: ignore[assignment]
    """Number of passes over the examples. auto: enough for 100 steps, but at most 3."""
    learning_rate: float | Literal["auto"] = "auto"  # type: ignore[assignment]
    """Peak learning rate, reached after the warm-up.

    auto: 2e-5 for a hidden size of 4096 and a batch of 32. It is higher for narrower models and for fewer
    than 100 steps, lower for smaller batches, and ten times as high with ``lora``.
    """
    max_total_tokens: int = added(0)
    """Limit on the tokens of all steps together, prompts included. 0: no limit.

    Training takes fewer steps if the epochs would exceed the limit.
    """
    batch_tokens: int = added(0)
    """Tokens per step, summed over all ranks, which overrides ``batch_size``. 0: use ``batch_size``.

    A step takes the next examples that fit, and at least one. A prompt counts once for each of its answers.
    """
    batch_sequences: int = fixed(added(0))
    """Packed sequences per SFT step, summed over all ranks, as with ``packing`` in TRL.

    This overrides ``batch_size``, and ``batch_tokens`` overrides both. Each group of 1,000 examples is packed
    once, by best fit, into sequences of the examples' ``max_tokens``. Each epoch shuffles the sequences, and
    its last step takes the remaining ones. 0: use ``batch_size``.
    """
    packing_shuffle: bool = fixed(added(True))
    """With ``batch_sequences``: shuffle the examples before they are packed, as TRL's ``shuffle_dataset``."""
    packing_parts: int = fixed(added(1))
    """With ``batch_sequences``: split the examples into this many parts, which are packed separately.

    TRL does the same for the processes of ``dataset_num_proc``.
    """
    last_batch_multiple: int = fixed(added(0))
    """End each epoch with a smaller step, whose size is padded to a multiple of this number.

    The padding repeats the epoch's first examples or packed sequences. In TRL the number is GPUs ×
    ``per_device_train_batch_size``, or 1 on one GPU. 0: a step of ``batch_size`` continues into the next
    epoch.
    """
    mtp_depth: int = fixed(added(0))
    """Number of layers for multi-token prediction (MTP) that SFT trains along with the model.

    Layers that the model lacks are initialized randomly. With 0, the model's MTP layers stay unchanged.
    """
    mtp_weight: float = added(MTP_WEIGHT)
    """Weight of the MTP loss, which is the mean cross-entropy of the depths on the scored tokens.

    The logged loss and the held-out loss do not include it. Each depth has its own curve, ``loss/mtp_N``.
    """

    def __post_init__(self) -> None:
        super().__post_init__()
        self._check_mtp()
        check_range(self, "max_total_tokens", "batch_tokens", "batch_sequences", at_least=0, finite=True)
        check_range(self, "packing_parts", at_least=1)
        check_range(self, "last_batch_multiple", at_least=0)

    def _check_mtp(self) -> None:
        check_range(self, "mtp_depth", at_least=0)
        check_range(self, "mtp_weight", above=0, finite=True)
        check_mtp_weight(self.mtp_weight, self.mtp_depth)
        if self.mtp_depth and self.lora is not None:
            raise ConfigError(
                "LoRA cannot train multi-token prediction, since an adapter cannot hold its layers",
                where="mtp_depth",
                expected="0 with LoRA",
                got=str(self.mtp_depth),
                fix="remove --lora and --qlora to train all weights; or remove --mtp-depth, which keeps the "
                "model's MTP layers unchanged",
            )

    @property
    def batch_option(self) -> str:
        """The name of the option that decides the size of a step."""
        if self.batch_tokens:
            return "batch_tokens"
        return "batch_sequences" if self.batch_sequences else "batch_size"

    @property
    def order_options(self) -> tuple[str, ...]:
        """Extra options that must not change on resuming, because an epoch's batches depend on them."""
        return ("batch_size", "batch_tokens") if self.batch_sequences or self.last_batch_multiple else ()

    def work(self, inputs: Collection[str]) -> Work:
        """Describe the models and batches that an SFT job holds, for its memory estimate."""
        work = replace(super().work(inputs), has_fused_loss=True, mtp_depth=self.mtp_depth)
        return replace(work, batch_tokens=self.batch_tokens, batch_sequences=self.batch_sequences)

    def within_tokens(self, num_examples: int, mean_tokens: float, max_tokens: int = 0) -> "OfflineConfig":
        """Return the config with fewer epochs if training would exceed ``max_total_tokens``.

        ``mean_tokens`` is the mean length of an example. With ``batch_tokens``, or with ``batch_sequences``
        of ``max_tokens`` each, the returned ``batch_size`` is the number of such examples in a full step.

        >>> OfflineConfig(max_total_tokens=60_000).within_tokens(400, 100.0).num_epochs
        1.5
        """
        sized = self
        if self.batch_tokens:
            sized = replace(self, batch_size=max(1, int(self.batch_tokens / mean_tokens)))
        elif self.batch_sequences:
            per_sequence = max(1.0, max_tokens / mean_tokens)
            sized = replace(self, batch_size=min(num_examples, int(self.batch_sequences * per_sequence)))
        max_epochs = self.max_total_tokens / (num_examples * mean_tokens)
        exceeds_limit = 0 < max_epochs < sized._length(num_examples)[1] and not self.num_steps
        return replace(sized, num_epochs=float(f"{max_epochs:.3g}")) if exceeds_limit else sized

    @property
    def max_batch_size(self) -> int:
        """The batch size, or the largest one that ``auto`` can choose."""
        return _BATCH_SIZES[-1] if self.batch_size == "auto" else self.batch_size

    def steps_for(self, num_examples: int) -> int:
        """Return the number of training steps for a data set of ``num_examples`` examples."""
        batch_size, num_epochs = self._length(num_examples)
        if self.last_batch_multiple and not self.batch_tokens:
            num_examples += -num_examples % batch_size  # round up: the smaller last step counts as a step
        return self.num_steps or math.ceil(num_epochs * num_examples / batch_size)

    def _length(self, num_examples: int) -> tuple[int, float]:
        """Return the batch size and the number of epochs, with ``auto`` resolved."""
        # ``auto`` takes the largest batch size with which two epochs have at least ``_WANTED_STEPS`` steps.
        fitting = [size for size in _BATCH_SIZES if 2 * num_examples >= _WANTED_STEPS * size]
        largest = max(fitting, default=min(num_examples, _BATCH_SIZES[0]))
        batch_size = largest if isinstance(self.batch_size, str) else self.batch_size
        if isinstance(self.num_epochs, str):
            return batch_size, float(min(_MAX_EPOCHS, math.ceil(_WANTED_STEPS * batch_size / num_examples)))
        return batch_size, self.num_epochs

    def chosen(self, num_examples: int, hidden_size: int) -> TuningConfig:
        """Return the config with every ``auto`` resolved for the data set's size and the model's width."""
        batch_size, num_epochs = self._length(num_examples)
        learning_rate = self.learning_rate
        if learning_rate == "auto":
            width_factor = min(4.0, math.sqrt(_BASE_HIDDEN_SIZE / hidden_size))
            steps_factor = min(2.0, max(1.0, math.sqrt(_WANTED_STEPS / self.steps_for(num_examples))))
            batch_factor = min(1.0, math.sqrt(batch_size / _BATCH_SIZES[-1]))
            exact = (
                self.base_learning_rate
                * width_factor
                * steps_factor
                * batch_factor
                * (10 if self.lora else 1)
            )
            # Rounded, so that the printed value reproduces the training run.
            learning_rate = float(f"{exact:.2g}")
        return replace(self, batch_size=batch_size, num_epochs=num_epochs, learning_rate=learning_rate)

    def for_smoke_test(self, request: EstimateRequest) -> Self:
        """Return the options for a few small steps, however the size of a step is given."""
        return replace(
            super().for_smoke_test(request),
            batch_tokens=min(self.batch_tokens, 1024),
            batch_sequences=min(self.batch_sequences, self.count_smoke_examples(request)),
            last_batch_multiple=min(self.last_batch_multiple, 1),
        )
