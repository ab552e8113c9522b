"""Make each training of tools.faults.smollm3 wait for its preemption, and record the sequences that it reads.

The trainings are too short to be hit by chance. Their notes go to the folder in SMOLLM3_NOTES: JOB.held has
the node that waits, and JOB.reads a line SOURCE NUM_SEQUENCES DIGEST for each sequence or example. A
longer sequence is recorded as several of the first stage's length, so that repeated text has the same digest.
"""

import hashlib
import itertools
import os
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from tools.lib import injection

from tokenmill import storage
from tokenmill.run_folder.jobs.job import Task

HELD_STEP = 4
MIN_SEQ_LEN = 64
MAX_SECONDS = 300
NOTES = Path(os.environ["SMOLLM3_NOTES"])
list_inputs = Task.inputs


def watch(task: Task) -> None:
    """Wrap the optimizer and the readers of this process."""
    from tokenmill.alignment.offline import Offline
    from tokenmill.training.loader import Loader
    from tokenmill.training.optimization.optimizer import AdamW

    step, load, draw = AdamW.step, Loader.batch, Offline._draw
    steps = itertools.count(1)
    reads = NOTES / f"{task.job.name}.reads"
    drawn: list[str] = []
    marker, node = str(NOTES / f"{task.job.name}.held"), os.environ["SLURMD_NODENAME"].encode()

    def hold_and_step(*args: Any, **options: Any) -> Any:
        if next(steps) == HELD_STEP and storage.publish_once(marker, node):
            end = time.monotonic() + MAX_SECONDS
            while injection.is_on() and not task.stop_requested() and time.monotonic() < end:
                time.sleep(0.05)
        with reads.open("a") as file:  # only now, since a fine-tuning gives up a step when it is stopped
            file.writelines(drawn)
        drawn.clear()
        return step(*args, **options)

    def load_and_record(loader: Loader, indices: Sequence[int]) -> Any:
        batch = load(loader, indices)
        with reads.open("a") as file:
            for index, ids in zip(indices, batch.inputs.numpy(), strict=True):
                source = loader._mixture.locate(index).source
                size = (loader._streams[source].num_tokens - 1) // MIN_SEQ_LEN
                for piece in ids.reshape(-1, MIN_SEQ_LEN):
                    print(source, size, hashlib.sha256(piece).hexdigest(), file=file)
        return batch

    def draw_and_record(method: Offline, number: int) -> Any:
        batch = draw(method, number)
        digests = (hashlib.sha256(repr(each).encode()).hexdigest() for each in batch)
        drawn.extend(f"rows {len(method._train)} {digest}\n" for digest in digests)
        return batch

    AdamW.step, Loader.batch, Offline._draw = hold_and_step, load_and_record, draw_and_record


def watch_and_list_inputs(task: Task, name: str) -> Any:
    """Begin to watch when a training asks for its first input."""
    Task.inputs = list_inputs
    if task.job.kind.is_training:
        watch(task)
    return task.inputs(name)


Task.inputs = watch_and_list_inputs
