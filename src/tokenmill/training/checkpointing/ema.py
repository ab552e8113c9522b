"""The moving average of the weights as a checkpoint of its own, which any job reads as a model."""

from collections.abc import Sequence
from dataclasses import replace

from tokenmill import checkpoint, storage
from tokenmill.checkpoint import State
from tokenmill.parallel.collectives import Group, barrier, gather_objects
from tokenmill.run_folder.jobs.job import Task
from tokenmill.training.checkpointing.saving import LocalTensor, boxes_of, tensors_to_write
from tokenmill.training.learner import Learner
from tokenmill.training.optimization.weights import EMA_KIND
from tokenmill.training.trainer_config import EMA_OUTPUT

__all__: list[str] = []

_PREFIX = f"optimizer.{EMA_KIND}."


def publish_ema(task: Task, learner: Learner, last_url: str) -> None:
    """Write the output ``ema``, if there is an average: its parameters, and the buffers as they are.

    Args:
        task: one rank of the training; all must call this.
        learner: this rank's, after the last step.
        last_url: folder of the training's last checkpoint.
    """
    if learner.average is None:
        return
    with task.doing("result", "the output of the moving average"):
        held = learner.held()
        if not learner.average.num_updates:  # every step was skipped
            held = [item for item in held if item.name.startswith("model.")]
        _write(task, held, checkpoint.open_folder(last_url).state, learner.model.layout.everyone)


def _write(task: Task, held: Sequence[LocalTensor], state: State, everyone: Group) -> None:
    model = [
        replace(item, name=item.name.replace(_PREFIX, "model.", 1))
        for item in held
        if item.name.startswith(_PREFIX)
    ]
    averaged = {item.name for item in model}
    model += [item for item in held if item.name.startswith("model.") and item.name not in averaged]
    folder = storage.join(task.progress_url, EMA_OUTPUT)
    if everyone.rank == 0:
        storage.remove(storage.join(folder, checkpoint.INDEX_NAME))  # that of an earlier attempt
    barrier(everyone)
    shard = checkpoint.write_shard(folder, everyone.rank, boxes_of(tensors_to_write(model), copy=False))
    shards = gather_objects(shard, everyone)
    if everyone.rank != 0:
        return
    extra = {key: value for key, value in state.extra.items() if key != "counters"}
    checkpoint.write_index(folder, replace(state, extra=extra), shards)
    opened = checkpoint.open_folder(folder)
    for name, url in opened.files.items():
        task.adopt(url, f"{EMA_OUTPUT}/{name}", sha256=opened.sha256_of(name))
