"""The continued pretraining job, which chooses its steps, batch size and learning rate itself.

It derives them from the model's size and the amount of new text, and then runs the ordinary training loop.

    inputs   checkpoint                the model
             tokens, heldout           token shards of the new text
             general, general_heldout  optional: token shards of general text, which is replayed
    outputs  the same as the trainer's
"""

import bisect
import contextlib
import math
import re
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, Literal, Self

from tokenmill import storage
from tokenmill.config.values import added, check_range
from tokenmill.errors import ConfigError, FixScope, FormatError, InputError, TokenmillError
from tokenmill.executors.planning.estimate import (
    EstimateRequest,
    Findings,
    JobEstimate,
    checker,
    continues,
    estimator,
)
from tokenmill.models.stored import find_model, read_model
from tokenmill.run_folder.files.checkpoint_index import (
    INDEX_NAME,
    State,
    list_steps,
    read_index,
    state_of,
    step_folder,
)
from tokenmill.run_folder.files.paths import is_job, locate_job_folder
from tokenmill.run_folder.history import compare_options
from tokenmill.run_folder.jobs.job import Job, Task
from tokenmill.run_folder.jobs.ports import Ports, ports, role
from tokenmill.run_folder.jobs.sources import Source
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.run_folder.reading import list_sibling_folders
from tokenmill.tokens.shards import open_shards
from tokenmill.training.checkpointing.previous_run import continued_step
from tokenmill.training.planning.checks import check_training
from tokenmill.training.planning.estimate import estimate_training
from tokenmill.training.planning.sizing import is_open, with_chosen
from tokenmill.training.planning.spec import resolve_spec
from tokenmill.training.planning.text_size import estimate_tokens
from tokenmill.training.samples.skipping import SKIP_OPTIONS
from tokenmill.training.schedules.batch import parse_tokens
from tokenmill.training.trainer import ports_of_training
from tokenmill.training.trainer_config import SIZE_INPUT, TrainerConfig

_GENERAL = "general"
_GENERAL_HELDOUT = "general_heldout"
_KEY = "config.trainer"
_REPLAY_SHARE = 0.25  # what Ibrahim et al. (arXiv:2403.08763) replay for a strong shift, to another language
_RATE_TIMES_WIDTH = 0.06  # a rule of thumb: 1e-4 at a hidden size of 576, 1.5e-5 at 4096
_MIN_STEPS = 200  # the batch size is doubled only while the run keeps at least this many steps
_MAX_BATCH_TOKENS = 1 << 20
_ASSUMED_TOKENS = 100_000_000
"""The text length that planning assumes when it does not measure the text."""
_LENGTH_OPTIONS = frozenset(
    ["budget_tokens", "num_passes", "warmup_share", "trainer.num_steps", "trainer.schedule.warmup_steps"]
)
"""The options that change the number of steps or the warm-up."""


@dataclass(frozen=True, kw_only=True)
class ContinuedConfig:
    """Continued pretraining of a checkpoint."""

    budget_tokens: int | str = 0
    """Tokens to train on, including replayed ones, as in ``500M``. With 0, ``num_passes`` sets the length."""
    replay_share: float | Literal["auto"] = "auto"
    """Share of the samples that are general text. With auto, a quarter if such text is given."""
    trainer: TrainerConfig = field(default_factory=TrainerConfig)
    """Training options. Steps, batch size, learning rate and warm-up are chosen unless they are set here."""
    warmup_share: float = added(0.05)
    """Share of the steps used for learning rate warm-up, unless the trainer sets ``warmup_steps``."""
    num_passes: float = added(1.0)
    """Epochs over the new text, in place of a number of tokens or steps."""

    def __post_init__(self) -> None:
        check_range(self, "replay_share", at_least=0, below=1)
        check_range(self, "warmup_share", at_least=0, at_most=0.5)
        if not re.fullmatch(r"\d+(\.\d+)?[KMBT]?", str(self.budget_tokens)):
            raise ConfigError(
                "invalid number of tokens",
                where="budget_tokens",
                expected="a number, as in 2000000, 500M or 1.5B",
                got=str(self.budget_tokens),
            )
        has_steps = (
            self.trainer.num_steps != TrainerConfig.num_steps or "num_steps" in self.trainer.explicit_defaults
        )
        check_range(self, "num_passes", above=0, finite=True)
        if self.num_passes != 1 and (self.num_tokens or has_steps):
            fix = "keep one of --epochs, --steps and --budget-tokens"
            raise ConfigError("the training length is set in more than one way", where="num_passes", fix=fix)
        if self.num_tokens and has_steps:
            raise ConfigError(
                "the training length is set in more than one way",
                where="budget_tokens",
                expected="budget_tokens or trainer.num_steps",
                got="both",
                fix="--set jobs.JOB.config.budget_tokens=0",
            )
        if self.trainer.mixture != TrainerConfig().mixture:
            raise ConfigError(
                "trainer.mixture cannot be set for this job, because its mixture follows from replay_share",
                where="trainer.mixture",
                fix="remove it; for a custom mixture, use the entry tokenmill.training.trainer.run",
            )

    @property
    def num_tokens(self) -> int:
        """The token budget as an integer, or 0 if none is given."""
        return parse_tokens(str(self.budget_tokens))

    def pin_defaults(self, written: Mapping[str, Any], inputs: Collection[str]) -> "ContinuedConfig":
        """Return a config that keeps the user's explicit values, even those that equal the defaults."""
        trainer = self.trainer.pin_defaults(written.get("trainer", {}), {*inputs, SIZE_INPUT})
        return replace(self, trainer=trainer)

    def for_smoke_test(self, request: EstimateRequest) -> Self:
        """Return the options without a length of their own, so that the few steps of ``trainer`` apply."""
        return replace(self, budget_tokens=0, num_passes=1.0)


def _choose_training(
    config: ContinuedConfig, *, hidden_size: int, text_tokens: int, has_general: bool, num_ranks: int
) -> TrainerConfig:
    """Return the trainer config, with a value chosen for every option that the user left unset."""
    trainer = config.trainer
    if config.replay_share == "auto":
        replay_share = _REPLAY_SHARE if has_general else 0.0
    else:
        replay_share = config.replay_share
    if replay_share and not has_general:
        raise InputError(
            "there is no general text to replay",
            where="replay_share",
            expected=f"tokens in the input {_GENERAL}",
            got="none",
            fix="--general DOCUMENTS",
        )
    num_tokens = config.num_tokens or math.ceil(config.num_passes * text_tokens / (1 - replay_share))

    # Choose the batch size: start with one microbatch for each data parallel rank, and keep doubling.
    batch_size = trainer.parallel.mesh(num_ranks).dp * trainer.microbatch_size
    while 2 * batch_size * trainer.seq_len <= min(num_tokens / _MIN_STEPS, _MAX_BATCH_TOKENS):
        batch_size *= 2
    chosen: dict[str, Any] = {"batch_size": batch_size}

    # Take the fewest steps that consume the budget. The user's own values override the chosen ones, so the
    # batches and the steps are read back through with_chosen.
    batches = with_chosen(trainer, chosen, num_ranks).batches
    step_counts = range(1, num_tokens + 1)
    chosen["num_steps"] = 1 + bisect.bisect_left(step_counts, num_tokens, key=batches.consumed_tokens)
    chosen["schedule"] = {"warmup_steps": 0}  # a placeholder until the number of steps is known
    num_steps = with_chosen(trainer, chosen, num_ranks).num_steps

    chosen["schedule"] = {
        "peak_learning_rate": float(f"{_RATE_TIMES_WIDTH / hidden_size:.2g}"),  # two significant digits
        "warmup_steps": math.ceil(config.warmup_share * num_steps),
    }
    return replace(
        with_chosen(trainer, chosen, num_ranks),
        mixture={"tokens": 1 - replay_share, _GENERAL: replay_share} if replay_share else {"tokens": 1.0},
        compared_heldout=trainer.compared_heldout or (trainer.heldout_input, _GENERAL_HELDOUT),
    )


def _count_tokens(urls: Sequence[str]) -> int:
    return sum(shard.num_tokens for shard in open_shards(urls))


def _plan_training(config: ContinuedConfig, request: EstimateRequest, text_tokens: int) -> TrainerConfig:
    """Return the trainer config that the job will choose for a text of ``text_tokens`` tokens."""
    return _choose_training(
        config,
        hidden_size=resolve_spec(config.trainer, request).model.hidden_size,
        text_tokens=text_tokens,
        has_general=_GENERAL in request.origins,
        num_ranks=request.num_tasks,
    )


def _check(config: ContinuedConfig, request: EstimateRequest) -> Findings:
    # Every launch runs the checks, so they do not measure the text. It is taken to be long enough for
    # the warm-up, which the estimate checks against the real text.
    trainer = config.trainer
    text_tokens = max(_ASSUMED_TOKENS, trainer.batches.consumed_tokens(trainer.num_steps))
    return check_training(_plan_training(config, request, text_tokens), request, key=_KEY)


def _estimate(config: ContinuedConfig, request: EstimateRequest) -> JobEstimate:
    num_tokens = config.num_tokens
    notes: tuple[str, ...] = ()
    if not num_tokens:
        num_tokens, notes = _measure_text(request)
    return estimate_training(_plan_training(config, request, num_tokens), request, key=_KEY, assumed=notes)


def _measure_text(request: EstimateRequest) -> tuple[int, tuple[str, ...]]:
    """Return the number of tokens in the new text, and notes on any assumption behind that number."""
    origin = request.origins.get("tokens")
    shards = request.inputs.get("tokens") or (list(origin.files().values()) if origin else [])
    if counted := _count_tokens(shards):
        return counted, ()
    if estimated := estimate_tokens(origin):
        return estimated, (f"{estimated:,} tokens of text, estimated from the file sizes",)
    return _ASSUMED_TOKENS, (f"{_ASSUMED_TOKENS:,} tokens of text",)


def _ports(config: ContinuedConfig) -> Ports:
    takes = (config.trainer.heldout_input, _GENERAL, _GENERAL_HELDOUT, *config.trainer.compared_heldout)
    return replace(ports_of_training(config.trainer), needs=("tokens", "checkpoint"), takes=takes)


def _continued_step(job: Job, url: str, sources: Mapping[str, Source]) -> int:
    return continued_step(job, url, sources) if _find_equivalent_folders(job, url, sources) else 0


@role("pretraining", config_at="trainer")
@checker(_check)
@continues(_continued_step)
@estimator(_estimate)
@ports(_ports)
def run(config: ContinuedConfig, task: Task) -> None:
    """Continue the pretraining of a checkpoint.

    It also raises the trainer's errors.

    Raises:
        InputError: ``replay_share`` asks for general text, but there is none.
    """
    from tokenmill.training.training_loop import train  # torch takes seconds to import; plans skip it

    stored = find_model({piece.name: piece.url for piece in task.inputs("checkpoint")})
    if stored is None or stored.kind != "checkpoint":
        raise InputError("the input contains no checkpoint", where="checkpoint", fix="--model MODEL")
    try:
        trainer = _choose_training(
            config,
            hidden_size=read_model(stored).sizes["hidden_size"],
            text_tokens=max(1, _count_tokens([piece.url for piece in task.inputs("tokens")])),
            has_general=_count_tokens([piece.url for piece in task.inputs(_GENERAL)]) > 0,
            num_ranks=task.job.resources.tasks or task.world_size,  # not what a range of nodes has granted
        )
        trainer = _with_begun_length(trainer, task, is_batch_chosen=is_open(config.trainer, "batch_size"))
        if task.rank == 0:
            _report_choice(trainer, task)
        train(trainer, task)
    except TokenmillError as error:
        error.scope_fix(FixScope(section="trainer"))
        raise


def _with_begun_length(trainer: TrainerConfig, task: Task, *, is_batch_chosen: bool) -> TrainerConfig:
    """Return the config with the steps, the warm-up and the chosen batch size that the run started with.

    The chosen batch size depends on the number of ranks, and the steps and the warm-up depend on the batch
    size. None of them may change when the run moves to other ranks. A batch size that the user has set stays.
    The batch size is chosen again only if a new ``microbatch_size`` does not divide the earlier one.
    """
    job_folder = JobFolder(task.job_url)
    if not is_job(job_folder.url):
        return trainer
    is_branch = bool(job_folder.job.branched_from)
    if is_branch:
        related = _find_parent(job_folder)
    else:
        related = _find_equivalent_folders(job_folder.job, job_folder.url, job_folder.sources)
    # Use the first folder with a checkpoint. An equivalent folder counts only if its training is unfinished.
    for folder in (job_folder, *related):
        state = _read_last_state(folder)
        if state is None:
            continue
        original = state.extra["config"]
        is_same_training = folder is job_folder or is_branch
        if is_same_training or state.step < original["num_steps"]:
            schedule = replace(trainer.schedule, warmup_steps=original["schedule"]["warmup_steps"])
            begun = replace(trainer, num_steps=original["num_steps"], schedule=schedule)
            batch_size = original["batch_size"]
            if is_batch_chosen and isinstance(batch_size, int) and batch_size % trainer.microbatch_size == 0:
                return replace(begun, batch_size=batch_size)
            return begun
    return trainer


def _find_parent(folder: JobFolder) -> list[JobFolder]:
    """Return the folder that a job branches from, unless the user has changed the length or the warm-up."""
    parent = JobFolder(locate_job_folder(folder.run_url, folder.job.branched_from.rpartition("@")[0]))
    if not is_job(parent.url) or compare_options(parent.job, folder.job).keys() & _LENGTH_OPTIONS:
        return []
    return [parent]


def _read_last_state(folder: JobFolder) -> State | None:
    root = folder.at("progress")
    for step in reversed(list_steps(root)):
        with contextlib.suppress(FormatError):  # training also falls back to an earlier checkpoint
            return state_of(read_index(storage.join(step_folder(root, step), INDEX_NAME)))
    return None


def _find_equivalent_folders(job: Job, url: str, sources: Mapping[str, Source]) -> list[JobFolder]:
    """Return the job's other started folders with the same inputs, and the same config up to skipped steps.

    Their resources, such as the number of ranks, may differ.
    """
    folders = list_sibling_folders(url)
    started = [folder for folder in folders if folder.num_shards() is not None]
    return [
        folder
        for folder in started
        if (_without_skip_options(folder.job), folder.sources) == (_without_skip_options(job), sources)
    ]


def _without_skip_options(job: Job) -> dict[str, Any]:
    """Return a job's config with the options for skipping steps blanked out."""
    return {**job.config, "trainer": {**job.config.get("trainer", {}), **dict.fromkeys(SKIP_OPTIONS)}}


def _report_choice(trainer: TrainerConfig, task: Task) -> None:
    text = (
        f"{trainer.num_steps} steps with batch_size {trainer.batch_size} and seq_len {trainer.seq_len}, "
        f"peak learning rate {trainer.schedule.peak_learning_rate:g}, "
        f"replay_share {trainer.mixture.get(_GENERAL, 0)}"
    )
    task.log.info("%s", text)
    task.report.note(f"Options of {task.job.name}", text)
