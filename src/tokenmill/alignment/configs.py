"""Options that all methods share."""

import math
from collections.abc import Collection, Sequence
from dataclasses import dataclass, field, replace
from typing import Literal

from tokenmill.alignment.planning.work import PART_EXAMPLES, HeldModel, Work
from tokenmill.errors import ConfigError
from tokenmill.executors.ports import Ports
from tokenmill.training.monitoring.trackers import TrackerKind
from tokenmill.training.optimization.optimizer_config import OptimizerConfig
from tokenmill.training.parallel_config import ParallelConfig
from tokenmill.training.schedules.lr import Shape
from tokenmill.values import added, changed

INPUTS = ("checkpoint", "tokenizer", "examples")


def check_ranges(
    config: object,
    *,
    positive: Sequence[str] = (),
    not_negative: Sequence[str] = (),
    shares: Sequence[str] = (),
) -> None:
    """Refuse fields, given by name, whose numbers are out of range; raises ConfigError."""
    for name in (*positive, *not_negative, *shares):
        value = getattr(config, name)
        if not 0 <= value < math.inf or (name in positive and not value) or (name in shares and value > 1):
            expected = "more than 0" if name in positive else "0 to 1" if name in shares else "0 or more"
            raise ConfigError("a number is out of range", where=name, expected=expected, got=str(value))


@dataclass(frozen=True, kw_only=True)
class LoraConfig:
    """Low-rank adapters."""

    rank: int = 16
    """Rank of the change to a matrix."""
    alpha: float = 32.0
    """The change is multiplied by alpha / rank."""
    layers: tuple[str, ...] = ()
    """Layers of a block that get adapters, of query, key, value, output, gate, up, down; empty: all."""
    merge: bool = True
    """Also write a checkpoint in which the adapters are added to the weights."""

    def __post_init__(self) -> None:
        check_ranges(self, positive=("rank", "alpha"))


@dataclass(frozen=True, kw_only=True)
class ModelOptions:
    """Options of a job that runs a model."""

    dtype: Literal["auto", "float32", "bfloat16", "float64"] = changed("auto", was="float32")
    """Of weights and activations; auto: bfloat16 on a GPU, else float32. Gradients and the optimizer's state
    are float32 or more."""
    nf4: bool = False
    """Keep the matrices of the blocks in four bits; with ``lora`` this is QLoRA."""
    microbatch_tokens: int = 0
    """Tokens of a forward pass, on a GPU at most and on a CPU on average, but never less than one example; it
    changes memory, not results. 0: 256 on a CPU; on a GPU 1024 to 8192, as its memory allows."""
    parallel: ParallelConfig = field(default_factory=ParallelConfig)
    """Division of the model among the ranks."""
    device: Literal["auto", "cpu", "cuda"] = "auto"
    """Device type; auto: a GPU if there is one."""
    triton: bool = added(True)
    """Use Triton's kernels on a GPU; false: torch's operations, which need more time and memory."""
    num_threads: int = 1
    """CPU threads per rank; sums depend on it in their last bits."""
    seed: int = 0
    """Seed of the order of examples, of new weights and of sampled answers."""
    gang_timeout_seconds: float = 1800.0
    """Longest wait of ranks for each other, in seconds."""

    def __post_init__(self) -> None:
        positive = ("num_threads", "gang_timeout_seconds")
        check_ranges(self, positive=positive, not_negative=("microbatch_tokens", "seed"))
        if self.parallel.compile:
            raise ConfigError(
                "packed examples have ever new shapes, which would be compiled anew",
                where="parallel.compile",
                expected="false",
            )

    def work(self, inputs: Collection[str]) -> Work:
        """Models and batches of a job with these inputs; here of one that scores pairs of answers."""
        return Work(models=(HeldModel(label="model"),), num_scored=PART_EXAMPLES, num_answers=2)


@dataclass(frozen=True, kw_only=True)
class SamplingOptions(ModelOptions):
    """Options of a job that samples answers."""

    num_samples: int = 4
    """Answers of a prompt."""
    max_new_tokens: int = 256
    """Maximum tokens of an answer."""
    temperature: float = 1.0
    """Of the policy, in sampling and in its log-probabilities."""

    def __post_init__(self) -> None:
        super().__post_init__()
        check_ranges(self, positive=("num_samples", "max_new_tokens", "temperature"))


@dataclass(frozen=True, kw_only=True)
class TuningConfig(ModelOptions):
    """Options of a job that trains a model."""

    batch_size: int = 32
    """Examples of a step over all ranks; in on-policy learning, sampled answers."""
    num_epochs: float = 1.0
    """Passes over the examples."""
    num_steps: int = 0
    """Steps, in place of epochs; 0: epochs count."""
    learning_rate: float = 2e-5
    """Rate after the warm-up; adapters need about ten times as much as whole models."""
    schedule: Shape = "linear"
    """Decay to a tenth of the rate: linear, cosine or wsd; or constant."""
    warmup_share: float = 0.03
    """Share of the steps in which the rate rises."""
    optimizer: OptimizerConfig = field(default_factory=OptimizerConfig)
    """AdamW."""
    lora: LoraConfig | None = None
    """Train adapters; null: all weights."""
    heldout_examples: int = 256
    """Maximum held-out examples that are measured."""
    heldout_every_steps: int = 100
    """Steps between two measurements; the last step is always measured."""
    checkpoint_every_steps: int = 50
    """Steps between two checkpoints from which the job resumes."""
    trackers: tuple[TrackerKind, ...] = ()
    """Trackers that get metrics and samples: tensorboard, wandb, trackio, if installed."""

    def __post_init__(self) -> None:
        super().__post_init__()
        intervals = ("heldout_every_steps", "checkpoint_every_steps")
        check_ranges(
            self,
            positive=("batch_size", "num_epochs", "learning_rate", *intervals),
            not_negative=("num_steps", "heldout_examples"),
            shares=("warmup_share",),
        )
        if self.nf4 and self.lora is None:
            raise ConfigError(
                "weights of four bits cannot learn",
                where="nf4",
                expected="adapters beside them",
                fix="--set jobs.JOB.config.lora.rank=16",
            )
        if self.optimizer.z_loss:
            raise ConfigError("a z-loss is for pretraining alone", where="optimizer.z_loss", expected="0")

    def steps_for(self, num_examples: int) -> int:
        """Number of steps."""
        return self.num_steps or math.ceil(self.num_epochs * num_examples / self.batch_size)

    def work(self, inputs: Collection[str]) -> Work:
        """Models and batches of a job with these inputs."""
        work = Work(
            models=(HeldModel(label="model", learns=True),),
            num_learnt=self.batch_size,
            num_scored=self.heldout_examples,
        )
        return replace(work, lora_rank=self.lora.rank, lora_layers=self.lora.layers) if self.lora else work

    def ports(self) -> Ports:
        """Inputs and outputs of the job."""
        weights = ["checkpoint"] if self.lora is None else ["adapter", *["checkpoint"] * self.lora.merge]
        return Ports(needs=INPUTS, gives=(*weights, "metrics"), packages=("torch",))
