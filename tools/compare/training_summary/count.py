"""A count of the tokens that a model was fed, which uses neither provenance nor the order of samples.

Document number n is the word ``wn``, repeated, and that word has the id n. So an id names its document.
"""

import contextlib
import json
import struct
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any
from unittest import mock

import numpy as np
import tokenizers

from tokenmill.run_folder.jobs.job import Task
from tokenmill.training import trainer
from tokenmill.training.learner import Learner
from tokenmill.training.parallel_model import ParallelModel
from tokenmill.training.trainer_config import TrainerConfig

END_ID = 0
IGNORED = -100
Rows = list[list[int]]


def write_tokenizer(path: Path, num_documents: int) -> None:
    """Write the tokenizer of the documents 1 to ``num_documents``."""
    words = {"<|endoftext|>": END_ID} | {f"w{number}": number for number in range(1, num_documents + 1)}
    tokenizer = tokenizers.Tokenizer(tokenizers.models.WordLevel(words, "w1"))
    tokenizer.pre_tokenizer = tokenizers.pre_tokenizers.WhitespaceSplit()
    tokenizer.add_special_tokens(["<|endoftext|>"])
    tokenizer.save(str(path))


@contextlib.contextmanager
def recording(record: Callable[[int, Rows], object]) -> Iterator[None]:
    """Pass the step and the inputs of every backward pass, without padding, to a function."""
    learn = Learner.learn
    backward = ParallelModel.backward
    steps = []

    def learning(learner: Learner, step: int, **options: Any) -> Any:
        steps.append(step)
        return learn(learner, step, **options)

    def passing(model: ParallelModel, batches: Any, *arguments: Any, **options: Any) -> Any:
        rows = []
        for batch in batches:
            for inputs, labels in zip(batch.inputs.tolist(), batch.labels.tolist(), strict=True):
                last = max((place for place, label in enumerate(labels) if label != IGNORED), default=-2)
                rows.append(inputs[: last + 2])  # the last label is an input too, if there is room
        record(steps[-1], rows)
        return backward(model, batches, *arguments, **options)

    with mock.patch.object(Learner, "learn", learning), mock.patch.object(ParallelModel, "backward", passing):
        yield


def run(config: TrainerConfig, task: Task) -> None:
    """Entry: train, and write a line of rows for each step to ``fed-RANK.jsonl`` in the job's folder."""
    path = Path(task.job_url) / f"fed-{task.rank}.jsonl"
    with path.open("a") as file, recording(lambda _, rows: print(json.dumps(rows), file=file)):
        trainer.run(config, task)


def read_predecessors(shards: Iterable[Path]) -> dict[int, int]:
    """Return the document before each one in the shards of an input, from their bare bytes."""
    parts = []
    for data in (path.read_bytes() for path in shards):
        [num_tokens] = struct.unpack_from("<Q", data, len(data) - 32)
        parts.append(np.frombuffer(data, "<u2", num_tokens, offset=128))
    ids = np.concatenate(parts)
    ends = np.flatnonzero(ids[:-1] == END_ID)
    return dict(zip(ids[ends + 1].tolist(), ids[ends - 1].tolist(), strict=True))


def count_documents(rows: Iterable[Sequence[int]], predecessors: Mapping[int, int]) -> Counter[int]:
    """Return the tokens of each document; an end token belongs to the document that it ends."""
    counts: Counter[int] = Counter()
    for row in rows:
        for place, token in enumerate(row):
            if token != END_ID:
                counts[token] += 1
            else:
                counts[row[place - 1] if place else predecessors[row[1]]] += 1
    return counts


def sum_by(counts: Mapping[int, int], names: Mapping[int, str]) -> dict[str, int]:
    """Return the tokens of documents by a name of each."""
    sums: Counter[str] = Counter()
    for number, count in counts.items():
        sums[names[number]] += count
    return dict(sums)
