"""Predict the number of steps and the learning rates of a training job after its options change.

The other modules in ``resuming`` use this to tell whether a job is being extended, and to warn if its
learning rate would jump. A job may choose its number of steps only when it runs, from its input ``size`` or
from the number of its examples. The prediction therefore starts from the values that the checkpoint records,
and applies the user's changes to them.
"""

import contextlib
import math
import shlex
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any

from tokenmill.alignment.configs import TuningConfig
from tokenmill.config import yaml_values
from tokenmill.config.values import build, load_entry
from tokenmill.errors import ConfigError, FormatError
from tokenmill.run_folder.files.checkpoint_index import SCHEDULE_COUNTER, State
from tokenmill.run_folder.files.paths import has_manifest
from tokenmill.run_folder.history import NOT_SET, SavedStep, TrainingHistory, compare_options
from tokenmill.run_folder.jobs.job import Job
from tokenmill.training.continued import ContinuedConfig
from tokenmill.training.planning.sizing import with_chosen
from tokenmill.training.schedules.lr import learning_rate
from tokenmill.training.shared_options import LoopOptions
from tokenmill.training.trainer_config import SIZE_INPUT, TrainerConfig

_LENGTH_FLAGS = {"num_steps": "--steps", "num_epochs": "--epochs", "budget_tokens": "--train-tokens"}
_SCHEDULE_OPTIONS = ("num_steps", "schedule", "batch_size", "seq_len")
_MIN_JUMP = 1.1
"""Smallest factor by which the learning rate must rise to cause a warning."""


@dataclass(frozen=True, kw_only=True)
class _Course:
    """The predicted length and learning-rate schedule of a training job."""

    num_steps: int
    find_rate: Callable[[int], float] | None
    """Function from a step to its learning rate. None if the peak learning rate is not known."""
    last_stable_step: int


def build_config(job: Job) -> Any:
    """Return a job's config as the object that its entry receives."""
    return build(load_entry(job.entry)[1], job.config, f"job {job.name}")


def select_loop_options(job: Job) -> LoopOptions | None:
    """Return a job's options for tokenmill's training loop, or None if the job has a custom loop."""
    config = build_config(job)
    options = getattr(config, job.kind.config_at, None) if job.kind.config_at else config
    return options if isinstance(options, LoopOptions) else None


def predict_num_steps(job: Job, saved: SavedStep) -> int | None:
    """Return the last step of a job that continues a checkpoint, or None if only the job can compute it."""
    schedule = _predict(job, saved)
    return schedule.num_steps if schedule else None


def is_extended(job: Job, history: TrainingHistory) -> bool:
    """Return whether a job has more steps than the finished training job that it replaces."""
    finished = history.folder
    changes = compare_options(finished.job, job)
    length_options = [*_LENGTH_FLAGS, "explicit_defaults"]
    # In reinforcement learning, num_passes counts passes over one step's answers, and is not a length.
    if not job.kind.is_tuning:
        length_options.append("num_passes")
    length_changes = [pair for key, pair in changes.items() if key.rpartition(".")[2] in length_options]
    if not length_changes:
        return False
    after = _predict(job, history.newest) if history.newest else None
    before = _predict(finished.job, history.newest) if history.newest else None
    if after and before:
        return after.num_steps > before.num_steps
    # The steps cannot be predicted, so compare the changed values. If no change is between two non-zero
    # numbers, assume more steps.
    numeric_changes = [
        pair for pair in length_changes if all(isinstance(value, int | float) and value for value in pair)
    ]
    return not numeric_changes or any(new > old for old, new in numeric_changes)


def describe_jump(job: Job, history: TrainingHistory, saved: SavedStep) -> str:
    """Return a warning if extending a finished job raises its decayed learning rate, or an empty string."""
    if not has_manifest(saved.folder.url):
        return ""
    before = _predict(saved.folder.job, saved)
    after = _predict(job, saved)
    if not (before and before.find_rate and after and after.find_rate):
        return ""
    last_rate = before.find_rate(saved.step)
    next_rate = after.find_rate(saved.step + 1)
    has_decayed = saved.step > before.last_stable_step
    if after.num_steps <= before.num_steps or not has_decayed or next_rate <= _MIN_JUMP * last_rate:
        return ""
    text = f"the learning rate jumps from {last_rate:.3g} at step {saved.step:,} to {next_rate:.3g}"
    before_decay = [
        checkpoint
        for checkpoint in history.own_checkpoints
        if checkpoint.has_state and checkpoint.step <= before.last_stable_step
    ]
    if not before_decay:
        return f"{text}; --lr RATE sets a lower peak"
    words = ["tokenmill", "resume", history.folder.run_url, "--from-step", str(before_decay[-1].step)]
    command = shlex.join([*words, *spell_changes(history.folder.job, job)])
    return f"{text}. To extend it from before the decay instead: {command}"


def spell_changes(earlier: Job, job: Job) -> list[str]:
    """Return the command-line arguments that change the options of ``earlier`` into those of ``job``."""
    words = []
    for key, (_, value) in compare_options(earlier, job).items():
        name = key.rpartition(".")[2]
        if name in _LENGTH_FLAGS:
            words += [_LENGTH_FLAGS[name], str(value), "--job", job.name]
        elif name != "explicit_defaults" and value != NOT_SET:
            full_key = (
                f"jobs.{job.name}.{key}" if key == "resources.tasks" else f"jobs.{job.name}.config.{key}"
            )
            words += ["--set", yaml_values.Override.from_value(full_key, value)]
    return words


def _predict(job: Job, saved: SavedStep) -> _Course | None:
    """Predict a job's schedule from the checkpoint that it continues.

    Returns None if that is not possible.
    """
    with contextlib.suppress(ConfigError, FormatError):  # the job reports these
        state = saved.read_state()
        options = select_loop_options(job)
        if isinstance(options, TrainerConfig):
            return _predict_pretraining(job, options, state, saved.folder.job)
        if isinstance(options, TuningConfig):
            return _predict_tuning(options, state.extra, saved)
    return None


def _predict_pretraining(job: Job, options: TrainerConfig, state: State, earlier: Job) -> _Course | None:
    recorded = state.extra["config"]
    config = build_config(job)
    # A job that chooses these options itself is assumed to choose the recorded values again.
    chosen = {key: recorded[key] for key in _SCHEDULE_OPTIONS}
    if isinstance(config, ContinuedConfig):  # its length is given in tokens or in passes over the data
        earlier_config = build_config(earlier)
        if config.num_tokens and config.num_tokens != earlier_config.num_tokens:
            recorded_batches = build(TrainerConfig, chosen, "").batches
            chosen["num_steps"] = recorded_batches.num_steps(config.num_tokens)
        elif config.num_passes != earlier_config.num_passes:
            chosen["num_steps"] = math.ceil(
                chosen["num_steps"] * config.num_passes / earlier_config.num_passes
            )
    if isinstance(config, ContinuedConfig) or SIZE_INPUT in job.inputs:
        options = with_chosen(options, chosen, max(1, job.resources.tasks))
    # The schedule counts tokens, so it depends on the step at which the current batch size took effect.
    batch_size_start = state.extra["counters"].get("begun_after", {})
    if (options.batch_size, options.seq_len) != (recorded["batch_size"], recorded["seq_len"]):
        batch_size_start = {"step": state.step, "consumed_tokens": state.consumed_tokens}
    batches = options.batches.after(**batch_size_start)
    rates = options.learning_rates(batches)
    return _Course(
        num_steps=options.num_steps,
        find_rate=lambda step: rates.rate_at(step, batches),
        last_stable_step=options.find_last_stable_step(batches),
    )


def _predict_tuning(options: TuningConfig, extra: Mapping[str, Any], saved: SavedStep) -> _Course | None:
    recorded = extra["config"]
    # The schedule counter has the values that the job chose for itself. A checkpoint may lack it.
    chosen = {**recorded, **extra["counters"].get(SCHEDULE_COUNTER, {})}
    earlier_steps = chosen["num_steps"]
    if not earlier_steps:
        earlier_steps = (saved.folder.manifest() or {}).get("counters", {}).get("train_steps")
    num_steps = options.num_steps
    # Without a fixed number of steps, scale the earlier number by the change in epochs.
    if not num_steps:
        batch_options = ("batch_size", "batch_tokens", "num_samples", "max_total_tokens")
        has_same_batches = all(
            (getattr(options, key, 0) or 0) == (recorded.get(key) or 0) for key in batch_options
        )
        new_epochs: Any = options.num_epochs
        earlier_epochs = chosen["num_epochs"]
        if recorded["num_steps"] or not earlier_steps or not has_same_batches:
            return None
        if new_epochs == recorded["num_epochs"]:
            num_steps = earlier_steps
        elif "auto" in (new_epochs, earlier_epochs):
            return None
        else:
            num_steps = math.ceil(earlier_steps * new_epochs / earlier_epochs)
    has_same_rate = options.learning_rate == recorded["learning_rate"]
    peak = chosen["learning_rate"] if has_same_rate else options.learning_rate

    def find_rate(step: int) -> float:
        schedule = options.build_schedule(num_steps, peak=peak)
        return learning_rate(schedule, step - schedule.from_zero)

    return _Course(
        num_steps=num_steps,
        find_rate=None if peak == "auto" else find_rate,
        last_stable_step=options.find_last_stable_step(num_steps),
    )
