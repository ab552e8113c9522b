"""Fixture of a small recipe that trains with a gang."""

import numpy as np
import pytest

from tokenmill import storage
from tokenmill.run_folder.jobs.job import Job, Recipe, Resources
from tokenmill.tokens.shards import ShardWriter

STEPS = 120


@pytest.fixture(scope="module")
def recipe(tmp_path_factory: pytest.TempPathFactory) -> Recipe:
    folder = tmp_path_factory.mktemp("tokens")
    writer = ShardWriter(vocab_size=64, tokenizer_sha256="0" * 64, end_id=0)
    random = np.random.default_rng(0)
    for _ in range(40):
        writer.add([int(number) for number in random.integers(1, 64, 200)])
    with storage.create(str(folder / "a.tokens")) as file:
        writer.write(file)
    train = Job(
        name="train",
        entry="tokenmill.training.trainer.run",
        inputs={"tokens": "tokens"},
        layout="gang",
        config={
            "preset": "test",
            "seq_len": 32,
            "batch_size": 8,
            "microbatch_size": 2,
            "num_steps": STEPS,
            "checkpoint_every_steps": 10,
            "log_every_steps": 10,
            "device": "cpu",
        },
        resources=Resources(tasks=2, memory_bytes=1_000_000_000),
    )
    return Recipe(name="train", inputs={"tokens": (str(folder / "a.tokens"),)}, jobs=(train,))
