"""Write the pretraining outputs ``ema`` (averaged weights) and ``initial`` (weights of step 0).

Both are checkpoints without optimizer state, which any other job can read as a model. ``TrainingState``
writes ``initial`` before the first step, and the training loop writes ``ema`` after the last.
"""

from collections.abc import Sequence
from dataclasses import replace

from tokenmill import storage
from tokenmill.models.checkpoint import tensor_files
from tokenmill.models.checkpoint.tensor_files import Checkpoint
from tokenmill.parallel.collectives import Group, barrier, gather_objects
from tokenmill.run_folder.files.checkpoint_index import INDEX_NAME, State
from tokenmill.run_folder.jobs.job import Task
from tokenmill.training.checkpointing.checkpointer import RunIdentity
from tokenmill.training.checkpointing.saving import LocalTensor, adopt_checkpoint, boxes_of, tensors_to_write
from tokenmill.training.checkpointing.tokenizer_files import write_tokenizer_files
from tokenmill.training.learner import Learner
from tokenmill.training.optimization.weights import EMA_KIND
from tokenmill.training.trainer_config import EMA_OUTPUT, INITIAL_OUTPUT

_EMA_PREFIX = f"optimizer.{EMA_KIND}."
"""Start of the names under which a checkpoint stores the moving averages."""


def write_initial(task: Task, learner: Learner, identity: RunIdentity, source: Checkpoint | None) -> None:
    """Write the weights of step 0, which become the output ``initial`` when training ends.

    Args:
        task: this rank's task. All ranks must call this function.
        learner: this rank's learner, before the first step.
        identity: the model, options and tokenizer of the run.
        source: the checkpoint that the run starts from, if any.
    """
    with task.doing("result", "the output of the initial weights"):
        weights = [item for item in learner.checkpoint_tensors() if item.name.startswith("model.")]
        folder = storage.join(task.progress_url, INITIAL_OUTPUT)
        _write(
            folder, weights, identity.build_state(0, 0, {}), identity, learner.model.layout.everyone, source
        )


def publish_ema(task: Task, learner: Learner, identity: RunIdentity, last_url: str) -> None:
    """Write the moving average of the weights as the output ``ema``, if the run keeps an average.

    Buffers are not averaged, and are written with their current values.

    Args:
        task: this rank's task. All ranks must call this function.
        learner: this rank's learner, after the last step.
        identity: the model, options and tokenizer of the run.
        last_url: folder of the run's last checkpoint.
    """
    if learner.average is None:
        return
    with task.doing("result", "the output of the moving average"):
        local_tensors = learner.checkpoint_tensors()
        if not learner.average.num_updates:  # every step was skipped
            local_tensors = [item for item in local_tensors if item.name.startswith("model.")]
        folder = storage.join(task.progress_url, EMA_OUTPUT)
        everyone = learner.model.layout.everyone
        last = tensor_files.open_folder(last_url)
        _write(folder, _select_averaged(local_tensors), last.state, identity, everyone, last)
        if everyone.rank == 0:
            adopt_checkpoint(task, folder, EMA_OUTPUT)


def _select_averaged(local_tensors: Sequence[LocalTensor]) -> list[LocalTensor]:
    """Return the model's tensors, each replaced by its moving average if it has one."""
    averages = [
        replace(tensor, name=tensor.name.replace(_EMA_PREFIX, "model.", 1))
        for tensor in local_tensors
        if tensor.name.startswith(_EMA_PREFIX)
    ]
    averaged_names = {tensor.name for tensor in averages}
    without_average = [
        tensor
        for tensor in local_tensors
        if tensor.name.startswith("model.") and tensor.name not in averaged_names
    ]
    return averages + without_average


def _write(
    folder: str,
    weights: Sequence[LocalTensor],
    state: State,
    identity: RunIdentity,
    everyone: Group,
    carried_from: Checkpoint | None,
) -> None:
    """Write a weights-only checkpoint: each rank writes its shard, and then rank 0 the index."""
    if everyone.rank == 0:
        storage.remove(storage.join(folder, INDEX_NAME))  # left by an earlier attempt
    barrier(everyone)
    shard = tensor_files.write_shard(folder, everyone.rank, boxes_of(tensors_to_write(weights), copy=False))
    shards = gather_objects(shard, everyone)
    if everyone.rank == 0:
        # The key "counters" marks a checkpoint that a run can resume from, so it is left out.
        extra = {key: value for key, value in state.extra.items() if key != "counters"}
        shards += write_tokenizer_files(folder, identity.tokenizer_files)
        tensor_files.write_index(folder, replace(state, extra=extra), shards, carried_from=carried_from)
