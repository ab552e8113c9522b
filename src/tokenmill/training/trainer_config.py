"""The options of a pretraining job: model, data, schedules, checkpoints and parallelism.

``TrainerConfig`` is the ``config`` of the job ``trainer.run`` in a recipe. The marks ``fixed``, ``execution``
and ``measurement`` say whether an option may change once a run has started (see ``option_effects``).

The job's inputs ``size`` and ``checkpoint`` can supply options that still have their default value. A default
that the user wrote explicitly is *pinned* in ``explicit_defaults``, so that these inputs do not replace it.
"""

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field, replace
from operator import attrgetter
from typing import Any, Literal, Self

from tokenmill.config.values import added, check_range, plain
from tokenmill.errors import ConfigError
from tokenmill.executors.planning.estimate import EstimateRequest
from tokenmill.executors.planning.shrinking import NUM_SMOKE_ITEMS, SMOKE_SEQ_LEN
from tokenmill.models.continued import model_pins
from tokenmill.models.transformer_config import TransformerConfig
from tokenmill.training.custom.interfaces import CustomCallback, CustomLoss
from tokenmill.training.mtp_options import MTP_WEIGHT, check_mtp_weight
from tokenmill.training.optimization.guard import GuardConfig
from tokenmill.training.option_effects import execution, fixed, list_execution_options, measurement
from tokenmill.training.samples.skipping import SkippedData
from tokenmill.training.schedules.batch import BatchSchedule
from tokenmill.training.schedules.lr import LearningRateSchedule, ScheduleConfig
from tokenmill.training.schedules.mixture import Share, mixture_stages
from tokenmill.training.shared_options import LoopOptions
from tokenmill.training.shrinking import ModelChoice, choose_tiny_model, count_smoke_steps

MatmulPrecision = Literal["exact", "tf32", "bfloat16"]
BIGRAM_ROWS = 512
"""Number of tokens whose bigram counts are fitted in one step of the bigram initialisation."""

EMA_OUTPUT = "ema"
"""Name of the output with the moving average of the weights, and of its held-out curve."""
INITIAL_OUTPUT = "initial"
"""Name of the output with the weights of step 0."""
SIZE_INPUT = "size"
"""Name of the input with options that an earlier job has chosen for the training run."""
SIZED_SECTIONS = ("schedule", "optimizer", "guard", "parallel")
"""Config sections in which the input ``size`` sets single options, not the whole section."""
SIZED_FIELDS = (
    *SIZED_SECTIONS,
    "preset",
    "dtype",
    "seq_len",
    "batch_size",
    "microbatch_size",
    "num_steps",
    "num_workers",
    "heldout_every_steps",
    "heldout_sequences",
    "last_heldout_sequences",
    "checkpoint_every_steps",
    "bigram_init_steps",
    "device",
    "num_threads",
)
"""Fields that the input ``size`` may set. Only these are pinned, since a pin changes the job's identity."""


@dataclass(frozen=True, kw_only=True)
class TrainerConfig(LoopOptions):
    """Options of a pretraining run."""

    preset: str = fixed("micro")
    """Name of a model preset. With an input ``checkpoint`` the default is the checkpoint's model."""
    model: TransformerConfig | None = fixed(None)
    """The model's architecture and sizes, in place of a preset.

    Options that are left out come from the input ``checkpoint``, if there is one.
    """
    model_changes: Mapping[str, Any] | None = fixed(added(None))
    """Model options that override those of the checkpoint's model or of the preset.

    If a recipe's ``model`` does not give all sizes, it is moved here. ``rope_theta: auto`` raises the RoPE
    base by as much as the context grows.
    """
    drop_layers: bool = fixed(added(False))
    """Allow a model with fewer layers than the input ``checkpoint``, whose first layers are then kept."""
    vocab_size: int = fixed(0)
    """Vocabulary size for a preset; 0 reads it from the token shards."""
    pad_vocab: bool = fixed(added(False))
    """Allow a ``vocab_size``, here or in ``model``, that is larger than the tokenizer's.

    The extra rows are trained like tokens that never occur, and stay in checkpoints and exports.
    """
    seq_len: int = 256
    """Tokens per sequence."""
    batch_size: int | str = 16
    """Sequences per step over all ranks, or a schedule: ``0:256 10B:512`` is 512 after 10 billion tokens."""
    microbatch_size: int = execution(8)
    """Sequences per forward pass of a rank."""
    mixture: Mapping[str, Share] = field(default_factory=lambda: {"tokens": 1.0})
    """Share of the samples for each input with token shards, by the input's name.

    A share may be a schedule: ``0:0.9 8B:0.6`` is 0.9 at first and 0.6 after 8 billion tokens. The name
    ``INPUT/FOLDER`` selects one source of an input that was tokenized ``by_source``.
    """
    exact_shares: bool = added(False)
    """Never round the shares of ``mixture``.

    By default, shares without a common denominator up to 262,144 are rounded to multiples of 1/262,144.
    """
    shuffle_len: int = added(0)
    """Shuffle the sources in blocks of this many tokens, a multiple of ``seq_len``.

    0 shuffles single sequences. A run that starts from a checkpoint with the same value and seed continues
    with the unread text of each source, even with another ``seq_len`` or with ``start: weights``. Needs
    ``packing: cut``.
    """
    packing: Literal["cut", "best_fit", "chunks"] = "cut"
    """Method of turning documents into sequences.

    ``cut`` joins the documents end to end and cuts them into sequences. ``best_fit`` packs whole documents,
    and cuts only those that are longer than a sequence. ``chunks`` cuts each file into pieces of ``seq_len``
    + 1 tokens without overlap and drops the remainder, as datatrove and nanotron do.
    """
    mask_document_starts: bool = False
    """Exclude the first token of each document from the loss. ``packing: best_fit`` always does this."""
    mask_documents: bool = added(False)
    """Let each token attend only to its own document, not to earlier documents in its sequence.

    Positions and the state of recurrent layers restart in each document.
    """
    num_workers: int = execution(0)
    """Threads per rank that prefetch the next step's batches. 0 disables prefetching.

    If any shards are in an object store, at least 16 threads are used.
    """
    schedule: ScheduleConfig = field(default_factory=ScheduleConfig)
    """Learning rate schedule."""
    losses: tuple[CustomLoss, ...] = added(())
    """Terms that are added to the training loss, each as ``{kind: mine.losses.Entropy, OPTION: VALUE}``. The
    held-out loss stays the cross-entropy."""
    cross_entropy_weight: float = added(1.0)
    """Weight of the cross-entropy, including its z-loss, when ``losses`` are added to it.

    With 0, the model trains on ``losses`` alone.
    """
    mtp_depth: int | None = fixed(added(None))
    """Number of layers for multi-token prediction (MTP), each of which predicts one token further ahead.

    None keeps the model's ``num_mtp_layers``, so a run that starts from a checkpoint trains MTP if the
    checkpoint's run did. Layers that the checkpoint lacks are initialized randomly. 0 turns MTP off.
    """
    mtp_weight: float = added(MTP_WEIGHT)
    """Weight of the MTP loss, which is the mean cross-entropy of the depths.

    The logged loss and the held-out loss do not include it. Each depth has its own curve, ``loss/mtp_N``.
    """
    callbacks: tuple[CustomCallback, ...] = added(())
    """Classes that are called after every step, each as ``{kind: mine.watch.Drift, OPTION: VALUE}``."""
    ema_decay: float = measurement(added(0.0))
    """Decay per step of an exponential moving average of the weights, such as 0.999. 0 disables it.

    The average has its own curve ``heldout_loss/ema`` and becomes the output ``ema``. It does not affect
    training.
    """
    heldout_input: str = measurement("heldout")
    """Name of the input with held-out token shards. Without that input, no held-out loss is measured."""
    heldout_sequences: int = measurement(64)
    """Number of sequences on which the held-out loss is measured."""
    last_heldout_sequences: int = measurement(added(0))
    """Number of sequences for the held-out loss after the last step. 0 means ``heldout_sequences``."""
    compared_heldout: tuple[str, ...] = measurement(added(()))
    """Names of inputs with held-out token shards that each get a curve, ``heldout_loss/NAME``. Their loss
    is also reported before the first step and after the last, on the same sequences."""
    keep_initial: bool = execution(added(False))
    """Keep the weights of step 0 as the output ``initial``, so that they can be evaluated.

    With an input ``checkpoint``, these are the checkpoint's weights. A recipe in which a job reads the output
    ``initial`` need not set this option.
    """
    save_in_background: bool = execution(True)
    """Write checkpoints in a background thread, from a copy in host memory."""
    guard: GuardConfig = field(default_factory=GuardConfig)
    """Handling of non-finite steps, outliers and loss spikes. A spike rolls back to a multiple of
    ``checkpoint_every_steps``."""
    skip_steps: int | str | tuple[int | str, ...] = added("")
    """Steps whose data is not trained on, as in ``50,60-62``. All other steps keep their data.

    If you add steps to a run that has started, it continues from its last checkpoint before those steps.
    """
    skip_samples: int | str | tuple[int | str, ...] = added("")
    """Like ``skip_steps``, but skips every step that contains one of these samples.

    A rollback does not change the numbers of samples.
    """
    log_every_steps: int = execution(10)
    """Steps between two log lines."""
    profile_steps: str = execution("")
    """First and last step to profile, as in ``10:12``. Empty disables profiling.

    Every rank writes traces for Chrome or Perfetto next to the checkpoints.
    """
    start: Literal["weights", "state"] = fixed("weights")
    """Parts to load from the input ``checkpoint``.

    ``weights`` loads only the weights. ``state`` also loads the optimizer state, the step and the data
    position, and so branches the run that wrote the checkpoint.
    """
    allow_other_tokenizer: bool = execution(added(False))
    """With ``start: weights``, accept token shards of the same vocabulary size from another tokenizer.

    The checkpoint's embeddings are right for them only if both tokenizers give every token the same id.
    """
    bigram_init_steps: int = fixed(added(0))
    """Steps that fit the embedding and the output layer to the text's bigram counts before training.

    Each step costs as much as the output layer for 512 tokens. Needs ``model.init: zero_outputs``.
    """
    products: MatmulPrecision = "exact"
    """Input precision of float32 matmuls, which still accumulate in float32.

    ``tf32`` works on GPUs. ``bfloat16`` also works on CPUs that support it (AMX, AVX512-BF16).
    """
    fp8: bool = added(False)
    """Experimental: run the matmuls of the blocks' linear layers in FP8 during training.

    Weights, checkpoints and the held-out loss keep their dtype.
    """
    check_causality: bool = execution(added(True))
    """With each held-out loss, check that a custom or transformers model does not read future tokens.

    If you change this option, the run continues from its last checkpoint.
    """
    explicit_defaults: tuple[str, ...] = added(())
    """Dotted keys that keep their default even if the input ``size`` or ``checkpoint`` has another value.

    This is filled in when a recipe is loaded, with the defaults that the recipe or ``--set`` spells out.
    """

    def __post_init__(self) -> None:
        check_range(self, "seq_len", "microbatch_size", "num_steps", "num_threads", at_least=1)
        self.check_loop_options()
        check_range(self, "log_every_steps", "heldout_sequences", at_least=1)
        check_range(self, "num_workers", "bigram_init_steps", "last_heldout_sequences", at_least=0)
        check_range(self, "shuffle_len", at_least=0)
        # The schedule checks this too, but its error would name ``peak``, which is not a key of recipes.
        check_range({"schedule.peak_learning_rate": self.schedule.peak_learning_rate}, above=0, finite=True)
        check_range({"schedule.warmup_steps": self.schedule.warmup_steps}, at_least=0)
        if self.schedule.warmup_steps > self.num_steps:
            raise ConfigError(
                "the warm-up is longer than the training run",
                where="schedule.warmup_steps",
                expected=f"at most num_steps, {self.num_steps}, even if the input `size` would choose more",
                got=str(self.schedule.warmup_steps),
                fix=f"--warmup-steps {self.num_steps // 2}, or more --steps",
            )
        if self.mask_documents and self.parallel.compile:
            raise ConfigError(
                "mask_documents cannot be combined with compile: blocks would be compiled again for the "
                "documents of every microbatch",
                where="mask_documents",
                expected="parallel.compile: false",
                got="true",
                fix="--set jobs.JOB.config.parallel.compile=false",
            )
        check_range(self, "cross_entropy_weight", at_least=0, finite=True)
        if self.cross_entropy_weight != 1 and not self.losses:
            raise ConfigError(
                "cross_entropy_weight is set, but there is no other loss to weigh it against",
                where="cross_entropy_weight",
                expected="1, or a class in losses",
                got=str(self.cross_entropy_weight),
            )
        if self.mtp_depth is not None:
            check_range(self, "mtp_depth", at_least=0)
        check_range(self, "mtp_weight", above=0, finite=True)
        self._check_fp8()
        self._check_ema()
        # Parse the remaining options now, only so that a malformed one raises here.
        parse_step_range(self.profile_steps)
        SkippedData.parse(vars(self))
        mixture_stages(self.mixture, seq_len=self.seq_len)
        self.learning_rates()

    def _check_ema(self) -> None:
        check_range(self, "ema_decay", at_least=0, below=1)
        if self.ema_decay and EMA_OUTPUT in self.compared_heldout:
            raise ConfigError(
                f"an input and the moving average would share the curve heldout_loss/{EMA_OUTPUT}",
                where="compared_heldout",
                fix=f"rename the input {EMA_OUTPUT}",
            )

    def _check_fp8(self) -> None:
        if self.fp8 and (self.parallel.compile or self.dtype == "float64"):
            raise ConfigError(
                "FP8 works neither with compiled blocks nor in float64",
                where="fp8",
                expected="parallel.compile: false, and bfloat16 or float32",
                got="parallel.compile: true" if self.parallel.compile else "dtype: float64",
                fix="--set jobs.JOB.config.fp8=false",
            )

    def pin_defaults(self, written: Mapping[str, Any], inputs: Collection[str]) -> "TrainerConfig":
        """Return a config whose ``explicit_defaults`` lists the defaults that the user wrote explicitly.

        The inputs ``size`` and ``checkpoint`` do not replace these values.

        Args:
            written: the values from which this config was built.
            inputs: the names of the job's inputs.
        """
        pinned = model_pins(self.model, written) if "checkpoint" in inputs else set()
        if SIZE_INPUT in inputs and SIZE_INPUT not in self.mixture:
            default = TrainerConfig()
            keys = [key for key in written if key in SIZED_FIELDS and key not in SIZED_SECTIONS]
            keys += [f"{section}.{key}" for section in SIZED_SECTIONS for key in written.get(section, ())]
            pinned |= {key for key in keys if attrgetter(key)(self) == attrgetter(key)(default)}
        optimizer = self.optimizer.pin_defaults(written.get("optimizer") or {}, inputs)
        if not pinned and optimizer is self.optimizer:
            return self
        return replace(
            self, optimizer=optimizer, explicit_defaults=tuple(sorted({*self.explicit_defaults, *pinned}))
        )

    def check_bigram_init(self, model: TransformerConfig) -> None:
        """Raise ConfigError if ``bigram_init_steps`` is set but the model's init is not ``zero_outputs``."""
        if self.bigram_init_steps and model.init != "zero_outputs":
            raise ConfigError(
                "this model cannot be initialised from bigram counts",
                where="bigram_init_steps",
                expected="model.init: zero_outputs",
                got="a model with initial weights of its own" if model.is_whole else model.init,
                fix="--set jobs.JOB.config.bigram_init_steps=0",
            )

    def check_mtp(self, model: TransformerConfig) -> None:
        """Raise ConfigError if the MTP options have no effect on a model, or sequences are too short."""
        check_mtp_weight(self.mtp_weight, model.num_mtp_layers)
        if model.num_mtp_layers >= self.seq_len:
            raise ConfigError(
                "the sequences are too short for the deepest layer of multi-token prediction",
                where="mtp_depth",
                expected=f"less than seq_len={self.seq_len}",
                got=str(model.num_mtp_layers),
                fix="--mtp-depth 1",
            )

    def is_heldout_due(self, step: int) -> bool:
        """Return whether the held-out loss is measured after a step."""
        return step == self.num_steps or step % self.heldout_every_steps == 0

    def is_save_due(self, step: int) -> bool:
        """Return whether a regular or a permanent checkpoint is due after a step."""
        intervals = (self.checkpoint_every_steps, self.keep_checkpoints_every_steps)
        return any(every and step % every == 0 for every in intervals)

    def heldout_sequences_at(self, step: int) -> int:
        """Return the number of sequences on which the held-out loss is measured after a step."""
        if step == self.num_steps and self.last_heldout_sequences:
            return self.last_heldout_sequences
        return self.heldout_sequences

    @property
    def batches(self) -> BatchSchedule:
        """Batch size schedule."""
        return BatchSchedule.parse(self.batch_size, seq_len=self.seq_len)

    def consumed_tokens(self, step: int) -> int:
        """Return the tokens consumed up to and including a step, for a run that is not a branch."""
        return self.batches.consumed_tokens(step)

    def learned(self) -> dict[str, Any]:
        """Return the options that determine what the run learns, as plain values."""
        # The resulting model is compared separately, so pins of model options and ``drop_layers``, which only
        # affect how that model is derived, are left out.
        ignored = (*list_execution_options(TrainerConfig), "model")
        pinned = tuple(key for key in self.explicit_defaults if key.partition(".")[0] not in ignored)
        config = replace(self, explicit_defaults=pinned) if self.explicit_defaults else self
        options = LoopOptions.learned(config)
        return {key: value for key, value in options.items() if key != "drop_layers"}

    def learning_rates(self, batches: BatchSchedule | None = None) -> LearningRateSchedule:
        """Return the learning rate schedule, with its steps converted to tokens.

        A branched run passes its own batch size schedule as ``batches``.
        """
        batches = batches or self.batches
        options = dict(vars(self.schedule))
        peak = options.pop("peak_learning_rate")
        warmup_steps = options.pop("warmup_steps")
        decay_steps = options.pop("decay_steps")
        end_step = options.pop("decay_end_step") or self.num_steps
        end_name = "decay_end_step" if self.schedule.decay_end_step else "num_steps"
        check_range({"schedule.decay_end_step": end_step}, at_least=warmup_steps)
        end_tokens = batches.consumed_tokens(end_step)
        if not 0 <= decay_steps <= end_step:
            raise ConfigError(
                "the learning rate decay does not fit into the run",
                where="decay_steps",
                expected=f"0 to {end_name}={end_step}",
                got=str(decay_steps),
            )
        if decay_steps:
            stable = batches.consumed_tokens(end_step - decay_steps)
            options["decay_fraction"] = (end_tokens - stable) / end_tokens
        return LearningRateSchedule(
            peak=peak,
            warmup_tokens=batches.consumed_tokens(warmup_steps),
            total_tokens=batches.consumed_tokens(self.num_steps),
            decay_end_tokens=end_tokens if self.schedule.decay_end_step else 0,
            **options,
        )

    def find_last_stable_step(self, batches: BatchSchedule | None = None) -> int:
        """Return the last step before the decay of a WSD schedule, or 0 for any other schedule."""
        if self.schedule.shape != "wsd":
            return 0
        batches = batches or self.batches
        return batches.num_steps(self.learning_rates(batches).decay_start + 1) - 1

    def learning_rate_at(self, step: int) -> float:
        """Return the learning rate of a step, assuming that ``batch_size`` has applied since step 1."""
        return self.learning_rates().rate_at(step, self.batches)

    def for_smoke_test(self, request: EstimateRequest) -> Self:
        """Return the options for a few steps of a tiny model on short sequences."""
        start = request.origins.get("checkpoint")
        # Only a job of the same test writes an optimizer state that fits the tiny model.
        continues_state = self.start == "state" and start is not None and bool(start.job)
        num_steps = min(self.num_steps, count_smoke_steps(start if continues_state else None))
        schedule = replace(
            self.schedule,
            warmup_steps=min(self.schedule.warmup_steps, 1),
            decay_steps=min(self.schedule.decay_steps, 1),
            decay_end_step=min(self.schedule.decay_end_step, num_steps),
        )
        parallel = self.parallel.for_smoke_test(request)
        # A tokenizer that is trained on a sample may get fewer ids than the model's vocabulary has.
        has_sampled_tokens = any(
            origin.job for name, origin in request.origins.items() if name != "checkpoint"
        )
        tiny = self._choose_tiny_model(request)
        return replace(
            super().for_smoke_test(request),
            preset=tiny.preset,
            model=tiny.model,
            vocab_size=tiny.vocab_size,
            model_changes=tiny.model_changes,
            explicit_defaults=tiny.explicit_defaults,
            start="state" if continues_state else "weights",
            num_steps=num_steps,
            schedule=schedule,
            seq_len=min(self.seq_len, SMOKE_SEQ_LEN),
            batch_size=parallel.count_smoke_sequences(),
            microbatch_size=1,
            shuffle_len=min(self.seq_len, SMOKE_SEQ_LEN) if self.shuffle_len else 0,
            pad_vocab=self.pad_vocab or has_sampled_tokens,
            heldout_sequences=min(self.heldout_sequences, NUM_SMOKE_ITEMS),
            last_heldout_sequences=0,
            bigram_init_steps=min(self.bigram_init_steps, 1),
            skip_steps="",
            skip_samples="",
            profile_steps="",
            fp8=False,
            products="exact",
        )

    def _choose_tiny_model(self, request: EstimateRequest) -> ModelChoice:
        real = ModelChoice(
            preset=self.preset,
            model=self.model,
            vocab_size=self.vocab_size,
            model_changes=self.model_changes,
            explicit_defaults=self.explicit_defaults,
        )
        return choose_tiny_model(real, plain(self), type(self).preset, request)


def parse_step_range(text: str) -> tuple[int, int] | None:
    """Parse a step range of the form ``FIRST:LAST``, and return None if the text is empty.

    Raises ConfigError if the text is malformed.

    >>> parse_step_range("10:12")
    (10, 12)
    """
    if not text:
        return None
    first, _, last = text.partition(":")
    if not (first.isdecimal() and last.isdecimal() and 0 < int(first) <= int(last)):
        raise ConfigError(
            "profile_steps is not a valid range of steps",
            where="profile_steps",
            expected="FIRST:LAST, as in 10:12",
            got=text,
        )
    return int(first), int(last)
