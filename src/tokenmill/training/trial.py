"""Trials: short single-process training runs that yield only a speed or a held-out loss.

The mixture search, the scaling ladder and the automatic choice of a model size run many trials. A trial
writes no checkpoints.
"""

import contextlib
import math
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace

import torch

from tokenmill.errors import TrainingError
from tokenmill.parallel.collectives import World
from tokenmill.parallel.gpu_check import choose_task_device
from tokenmill.run_folder.jobs.job import Task, TaskStopped
from tokenmill.run_folder.reporting.telemetry import Throttle
from tokenmill.training.compute_settings import compute_settings
from tokenmill.training.learner import Learner, build_learner
from tokenmill.training.streams import Stream
from tokenmill.training.trainer_config import TrainerConfig
from tokenmill.training.training_data import TrainingData, open_pieces

_MIN_TIMED_STEPS = 3


@dataclass(frozen=True, kw_only=True)
class Trial:
    """Result of one trial run."""

    loss: float
    """Held-out loss in nats per token. Infinite if the run diverged, or if a held-out set has no labels."""
    losses: tuple[float, ...] = ()
    """The loss on each held-out input and stream, whose mean is ``loss``. Empty if ``loss`` is infinite."""
    seconds: float
    """Wall-clock seconds of the initialisation and the training steps."""
    cpu_seconds: float
    """CPU seconds of the initialisation and the training steps."""


def run_trial(
    config: TrainerConfig,
    task: Task,
    name: str = "trial",
    *,
    heldout_inputs: Sequence[str] = (),
    streams: Sequence[Stream] = (),
) -> Trial:
    """Train on the inputs of a task, as ``trainer.run`` would on one rank, without checkpoints.

    The loss is measured on each of ``heldout_inputs`` and then on all windows of each of ``streams``. If both
    are empty, it is measured on the config's held-out input.

    Raises:
        ConfigError: the config does not fit the shards.
        InputError: there are too few tokens.
        TaskStopped: a stop was requested.
    """
    wall_start = time.monotonic()
    cpu_start = time.process_time()
    losses = list[float]()
    with _open_learner(config, task) as (learner, data):
        try:
            last_train_loss = _train(learner, config.num_steps, task, name)
        except TrainingError as error:
            task.log.warning("%s diverged: %s", name, error.what)
            last_train_loss = math.inf
        seconds = time.monotonic() - wall_start
        cpu_seconds = time.process_time() - cpu_start

        if math.isfinite(last_train_loss):
            # Each held-out set is a stream and the number of its sequences to evaluate.
            num_sequences = config.heldout_sequences_at(config.num_steps)
            heldout_sets = [(data.heldout_of(input_name), num_sequences) for input_name in heldout_inputs]
            heldout_sets += [(stream, len(stream)) for stream in streams]
            if not heldout_sets:
                heldout_sets = [(data.heldout, num_sequences)]
            for stream, num_windows in heldout_sets:
                heldout_loss = learner.evaluate(stream, num_windows)
                losses.append(math.inf if heldout_loss is None else heldout_loss)
    if not losses or not math.isfinite(sum(losses)):
        return Trial(loss=math.inf, seconds=seconds, cpu_seconds=cpu_seconds)
    return Trial(
        loss=sum(losses) / len(losses), losses=tuple(losses), seconds=seconds, cpu_seconds=cpu_seconds
    )


def _train(learner: Learner, num_steps: int, task: Task, name: str) -> float:
    """Run all steps, and return the loss of the last step."""
    loss = math.nan
    throttle = Throttle()
    for step in range(1, num_steps + 1):
        if task.stop_requested():
            raise TaskStopped
        loss = learner.learn(step).loss
        if throttle.is_due():
            task.tell(f"{name}: step {step} of {num_steps}, loss {loss:.3f}")
            throttle.restart()
    return loss


def measure_speed(config: TrainerConfig, task: Task, seconds: float = 0.7) -> float:
    """Measure the training speed in tokens per second, from the median time of real steps.

    After one warm-up step, at least three steps are timed, for at least ``seconds`` in total.
    """
    with _open_learner(replace(config, bigram_init_steps=0), task) as (learner, _):
        step_seconds: list[float] = []  # the first entry is the warm-up step
        while len(step_seconds) <= _MIN_TIMED_STEPS or sum(step_seconds[1:]) < seconds:
            start = time.perf_counter()
            learner.learn(len(step_seconds) + 1)
            if learner.model.device.type == "cuda":
                torch.cuda.synchronize()
            step_seconds.append(time.perf_counter() - start)
    timed_seconds = sorted(step_seconds[1:])
    median_seconds = timed_seconds[len(timed_seconds) // 2]
    return config.consumed_tokens(1) / median_seconds


@contextlib.contextmanager
def _open_learner(config: TrainerConfig, task: Task) -> Iterator[tuple[Learner, TrainingData]]:
    """Yield a freshly initialised single-rank learner and its data."""
    device = choose_task_device(config.device, task)
    data = TrainingData(config, task, open_pieces)
    with (
        contextlib.closing(data.loader),
        compute_settings(device, num_threads=config.num_threads, products=config.products),
        World(rank=0, mesh=config.parallel.mesh(1), device=device, store=None, timeout_seconds=60) as world,
    ):
        learner = build_learner(config, data.model, world, data.loader, initialise=False)
        data.initialise(learner)
        yield learner, data
