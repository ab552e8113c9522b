"""Evaluate the checkpoints of a training job as they appear, while it is still running.

The inputs are ``tokenizer``, and ``items``, ``heldout`` or both, plus ``shots`` and ``tasks`` where needed.
The outputs ``results`` and ``details`` get a file and a folder for every step, as in an evaluation of many
checkpoints. Until the job ends they are in its ``progress/`` folder, where they can already be read.

The job can be part of the training recipe. It does not wait for the training job to finish::

    follow:
      entry: tokenmill.evaluation.follow.run
      inputs: {tokenizer: tokenizer, items: items}
      config: {folder: train, last_step: 20_000}
      sharding: {mode: whole}

To follow a training job of another run, set ``folder`` to ``RUN/jobs/train-…/progress``. The executor must
run jobs concurrently, as ``processes`` and ``slurm`` do. Training deletes old checkpoints, so set
``keep_checkpoints_every_steps``. Otherwise a slow evaluation misses some, and logs a warning.
"""

import time
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from typing import Self

from tokenmill import storage
from tokenmill.config.values import check_range
from tokenmill.errors import ConfigError, TokenmillError
from tokenmill.evaluation.evaluate_config import EvaluateConfig
from tokenmill.evaluation.evaluator import evaluate_shard
from tokenmill.evaluation.questions import check_questions, make_task_manager, read_items
from tokenmill.evaluation.step_results import StepResults
from tokenmill.executors.planning.estimate import EstimateRequest
from tokenmill.executors.planning.shrinking import SkipSmokeTest
from tokenmill.inference.engine import task_engine
from tokenmill.run_folder.files.checkpoint_index import INDEX_NAME, list_steps, step_folder
from tokenmill.run_folder.history import TrainingHistory
from tokenmill.run_folder.jobs.job import Piece, Shard, Sharding, Task, TaskStopped
from tokenmill.run_folder.jobs.ports import Ports, ports, role
from tokenmill.run_folder.reading import folders_of
from tokenmill.training.tracking.tracked_job import TrackedJob, track_job

_MAX_SLEEP_SECONDS = 1.0


@dataclass(frozen=True, kw_only=True)
class FollowConfig:
    """Config of the job that evaluates checkpoints while the training job is running.

    Raises:
        ConfigError: there is no stop condition, or a value is out of range.
    """

    folder: str
    """Folder that holds the checkpoints, or the name of a training job of this run."""
    last_step: int = 0
    """Stop after the checkpoint of this step. 0 means no limit."""
    patience_seconds: float = 0.0
    """Stop after this many seconds without a new checkpoint. 0 waits for ``last_step``."""
    every_steps: int = 1
    """Evaluate only steps that are multiples of this, and the last step."""
    poll_seconds: float = 10.0
    """Seconds between two polls for new checkpoints."""
    evaluation: EvaluateConfig = field(default_factory=EvaluateConfig)
    """Evaluation options."""

    def __post_init__(self) -> None:
        if not (self.last_step or self.patience_seconds):
            raise ConfigError(
                "the job has no condition for when to stop waiting for new checkpoints",
                where="last_step, patience_seconds",
                expected="one of them, or both",
            )
        check_range(self, "last_step", "patience_seconds", at_least=0)
        check_range(self, "every_steps", at_least=1)
        check_range(self, "poll_seconds", at_least=0.01)
        if self.evaluation.endpoint is not None:
            raise ConfigError("a served model has no checkpoints to follow", where="evaluation.endpoint")

    def for_smoke_test(self, request: EstimateRequest) -> Self:
        """Leave the job out."""
        raise SkipSmokeTest("it waits for the checkpoints of the real training job")


@role("checkpoint_evaluation", partner_at="folder")
@ports(
    lambda _: Ports(
        needs=("tokenizer",), takes=("items", "heldout", "shots", "tasks"), gives=("details", "results")
    )
)
def run(config: FollowConfig, task: Task) -> None:
    """Evaluate the checkpoints of a training job as they appear.

    The job runs as one shard (``mode: whole``).

    Raises:
        ConfigError: the job has several ranks or shards, or the run has no such training job.
        InputError: no checkpoint appeared, or see ``runner.run``.
        TaskStopped: a stop was requested. The next attempt resumes.
    """
    if task.world_size * task.num_shards > 1:
        raise ConfigError(
            "evaluating checkpoints during training works only with a single rank and a single shard",
            where=f"job {task.job.name}",
            expected="layout array, sharding {mode: whole}",
            got=f"{task.world_size} ranks, {task.num_shards} shards",
            fix="evaluate the checkpoints of a large model after training: see `tokenmill recipes evaluate`",
        )
    # Validate the options and the questions now, not when the first checkpoint appears.
    evaluation = config.evaluation
    task_engine(evaluation.engine, task)
    check_questions(list(read_items(evaluation, task, make_task_manager(evaluation, task))), evaluation)
    results = StepResults(task)
    with track_job(task, task.job.config) as tracked:
        tracked.log_records(map(results.read_record, results.steps()))
        _follow(config, task, results, tracked)
    results.write_outputs()


def _follow(config: FollowConfig, task: Task, results: StepResults, tracked: TrackedJob) -> None:
    """Poll for new checkpoints and evaluate them, oldest first, until a stop condition is met."""
    done_steps = set(results.steps())
    idle_since = time.monotonic()
    while True:
        folder_by_step = _list_checkpoints(config.folder, task)
        pending_steps = _select_steps(config, [step for step in folder_by_step if step not in done_steps])
        if not pending_steps:
            newest_step = max((*folder_by_step, *done_steps), default=0)
            if _is_finished(config, newest_step, time.monotonic() - idle_since):
                return
            task.tell(f"{len(done_steps)} evaluated, waiting for the next checkpoint")
            _sleep(task, config.poll_seconds)
            continue

        step = pending_steps[0]
        task.tell(f"evaluating step {step}, {len(pending_steps) - 1} more pending")
        _evaluate(config.evaluation, task, results, folder_by_step[step], step)
        # An earlier step means that training rolled back. Rewind the trackers, which need steps in order.
        if step < max(done_steps, default=0):
            tracked.go_back(step - 1)
        tracked.log_records(results.read_record(stored) for stored in results.steps() if stored >= step)
        tracked.flush()
        done_steps.add(step)
        idle_since = time.monotonic()


def _list_checkpoints(name: str, task: Task) -> dict[int, str]:
    """Return the folder of each checkpoint by its step, oldest first.

    ``name`` is a folder of checkpoints, or the name of a training job of this run.
    """
    if "/" in name:
        return {step: step_folder(name, step) for step in list_steps(name)}
    history = TrainingHistory(folders_of(task.run_url, name)[name])
    return {saved.step: saved.url for saved in history.own_checkpoints if saved.has_state}


def _select_steps(config: FollowConfig, steps: Sequence[int]) -> list[int]:
    """Return the steps to evaluate: multiples of ``every_steps`` before ``last_step``, and ``last_step``."""
    selected = []
    for step in steps:
        is_before_last = not config.last_step or step < config.last_step
        if step == config.last_step or (is_before_last and step % config.every_steps == 0):
            selected.append(step)
    return selected


def _is_finished(config: FollowConfig, newest_step: int, waited_seconds: float) -> bool:
    """Return whether ``last_step`` is reached or ``patience_seconds`` have passed. A limit of 0 is unset."""
    has_reached_last_step = 0 < config.last_step <= newest_step
    has_waited_too_long = 0 < config.patience_seconds < waited_seconds
    return has_reached_last_step or has_waited_too_long


def _evaluate(config: EvaluateConfig, task: Task, results: StepResults, folder: str, step: int) -> None:
    """Evaluate one checkpoint as a separate shard, and store the results.

    If the training job deletes the checkpoint in the meantime, the step is skipped with a warning.
    """
    try:
        header, records = evaluate_shard(config, _checkpoint_task(task, folder, step))
    except (TokenmillError, OSError):
        if storage.exists(storage.join(folder, INDEX_NAME)):
            raise
        task.warn(f"the checkpoint of step {step} was removed before it was evaluated")
        task.counters.add("missed_steps")
        return
    results.keep(step, header, records)


def _checkpoint_task(task: Task, folder: str, step: int) -> Task:
    """Return a copy of ``task`` whose ``checkpoint`` input is the files in ``folder``."""
    files = storage.list_files(folder)
    pieces = tuple(
        Piece(
            url=file.url,
            name="/".join(file.url.rsplit("/", 2)[-2:]),  # the checkpoint's folder and the file's name
            file_index=index,
            start=0,
            end=file.num_bytes,
            num_bytes=file.num_bytes,
        )
        for index, file in enumerate(files)
    )
    job = replace(task.job, sharding=Sharding(mode="whole", each="checkpoint"))
    # Using the step as the shard index gives each step its own journal.
    shard = Shard(index=step, inputs={**task.shard.inputs, "checkpoint": pieces})
    return replace(task, job=job, shard=shard)


def _sleep(task: Task, seconds: float) -> None:
    """Sleep for ``seconds``, and raise ``TaskStopped`` if a stop is requested in the meantime."""
    deadline = time.monotonic() + seconds
    while (remaining_seconds := deadline - time.monotonic()) > 0:
        if task.stop_requested():
            raise TaskStopped
        time.sleep(min(remaining_seconds, _MAX_SLEEP_SECONDS))
