"""Evaluates the checkpoints of a training that still goes on, each as it appears.

inputs   ``tokenizer``; ``items``, ``heldout`` or both; ``shots`` and ``tasks`` if they are needed
outputs  ``results`` and ``details``, a file and a folder for every step, as of an evaluation of many
         checkpoints; until the job ends they lie below its ``progress/``, where they can be read at once

Beside the training it is a job of the same recipe that does not wait for it::

    follow:
      entry: tokenmill.evaluation.follow.run
      inputs: {tokenizer: tokenizer, items: items}
      config: {folder: train, last_step: 20_000}
      sharding: {mode: whole}

For a training of another run, ``folder`` is ``RUN/jobs/train-…/progress``. The executor must run jobs side by
side, as ``processes`` and ``slurm`` do. A training removes old checkpoints: let it keep those that count with
``keep_checkpoints_every_steps``, else a slow follower misses some, and says so.
"""

import time
from collections.abc import Sequence
from dataclasses import dataclass, field, replace

from tokenmill import checkpoint, storage
from tokenmill.errors import ConfigError, TokenmillError
from tokenmill.evaluation.asking import answered, asker_of, check_questions, read_items
from tokenmill.evaluation.evaluate_config import EvaluateConfig
from tokenmill.evaluation.step_results import StepResults
from tokenmill.executors.job import Piece, Shard, Sharding, Task, TaskStopped
from tokenmill.executors.ports import Ports, ports
from tokenmill.executors.run_state import folders_of
from tokenmill.inference.engine import check_engine

_LONGEST_NAP = 1.0


@dataclass(frozen=True, kw_only=True)
class FollowConfig:
    """Whom to follow, and for how long.

    Raises:
        ConfigError: nothing says when it ends, or a number has no meaning.
    """

    folder: str
    """Folder of the checkpoints, or the name of a training of this run."""
    last_step: int = 0
    """Step with which it ends; 0: none."""
    patience_seconds: float = 0.0
    """It ends when no new checkpoint came for so long; 0: it waits for ``last_step``."""
    every_steps: int = 1
    """Only checkpoints of every so many steps are evaluated, and the last step."""
    poll_seconds: float = 10.0
    """Time between two looks into the folder."""
    evaluation: EvaluateConfig = field(default_factory=EvaluateConfig)
    """What is asked."""

    def __post_init__(self) -> None:
        if not (self.last_step or self.patience_seconds):
            raise ConfigError(
                "nothing says when to stop following",
                where="last_step, patience_seconds",
                expected="one of them, or both",
            )
        least = {"last_step": 0, "patience_seconds": 0, "every_steps": 1, "poll_seconds": 0.01}
        for name, number in least.items():
            if getattr(self, name) < number:
                raise ConfigError(
                    "a number is too small",
                    where=name,
                    expected=f"{number} or more",
                    got=str(getattr(self, name)),
                )
        if self.evaluation.endpoint is not None:
            raise ConfigError("a served model has no checkpoints to follow", where="evaluation.endpoint")


@ports(
    lambda _: Ports(
        needs=("tokenizer",), takes=("items", "heldout", "shots", "tasks"), gives=("details", "results")
    )
)
def run(config: FollowConfig, task: Task) -> None:
    """Entry: evaluate checkpoints until the last is done; sharding whole.

    Raises:
        ConfigError: the job has several ranks or shards, or the run has no such training.
        InputError: no checkpoint came, or see ``runner.run``.
        TaskStopped: the end was announced; what is known is kept, and the next attempt goes on.
    """
    if task.world_size * task.num_shards > 1:
        raise ConfigError(
            "a follower works alone",
            where=f"job {task.job.name}",
            expected="layout array, sharding {mode: whole}",
            got=f"{task.world_size} ranks, {task.num_shards} shards",
            fix="evaluate the checkpoints of a large model when they are there: recipe evaluate",
        )
    _check(config.evaluation, task)
    folder, results = _folder_of(config.folder, task), StepResults(task)
    done, since = set(results.steps()), time.monotonic()
    while True:
        there = checkpoint.list_steps(folder)
        if new := _wanted(config, [step for step in there if step not in done]):
            task.tell(f"evaluates step {new[0]}, {len(new) - 1} more are there")
            _evaluate(config.evaluation, task, results, checkpoint.step_folder(folder, new[0]), new[0])
            done.add(new[0])
            since = time.monotonic()
        elif _is_over(config, max((*there, *done), default=0), time.monotonic() - since):
            break
        else:
            task.tell(f"{len(done)} evaluated, waits for the next checkpoint")
            _rest(task, config.poll_seconds)
    results.hand_over()


def _check(config: EvaluateConfig, task: Task) -> None:
    """Refuse now what else would be found when the first checkpoint has come."""
    check_engine(config.engine)
    check_questions(list(read_items(config, task, asker_of(config, task))), config)


def _folder_of(name: str, task: Task) -> str:
    if "/" in name:
        return name
    run_url = task.job_url.rstrip("/").rsplit("/", 2)[0]
    return folders_of(run_url, name)[name].at("progress")


def _wanted(config: FollowConfig, steps: Sequence[int]) -> list[int]:
    last = config.last_step
    return [
        step
        for step in steps
        if step == last or (step % config.every_steps == 0 and (not last or step < last))
    ]


def _is_over(config: FollowConfig, newest: int, waited_seconds: float) -> bool:
    is_last = 0 < config.last_step <= newest
    return is_last or 0 < config.patience_seconds < waited_seconds


def _evaluate(config: EvaluateConfig, task: Task, results: StepResults, folder: str, step: int) -> None:
    """Evaluate one checkpoint, as a shard of its own; it may be removed meanwhile."""
    try:
        header, records = answered(config, _shard_of(task, folder, step))
    except (TokenmillError, OSError):
        if storage.exists(storage.join(folder, checkpoint.INDEX_NAME)):
            raise
        task.log.warning("step %d was removed before it was evaluated", step)
        task.counters.add("missed_steps")
        return
    results.keep(step, header, records)


def _shard_of(task: Task, folder: str, step: int) -> Task:
    files = storage.list_files(folder)
    pieces = tuple(
        Piece(
            url=file.url,
            name="/".join(file.url.rsplit("/", 2)[-2:]),
            file_index=index,
            start=0,
            end=file.num_bytes,
            num_bytes=file.num_bytes,
        )
        for index, file in enumerate(files)
    )
    job = replace(task.job, sharding=Sharding(mode="whole", each="checkpoint"))
    # the number gives the step a journal of its own
    shard = Shard(index=step, inputs={**task.shard.inputs, "checkpoint": pieces})
    return replace(task, job=job, shard=shard)


def _rest(task: Task, seconds: float) -> None:
    until = time.monotonic() + seconds
    while (left := until - time.monotonic()) > 0:
        if task.stop_requested():
            raise TaskStopped
        time.sleep(min(left, _LONGEST_NAP))
