"""Context extensions with ``shuffle_len``, judged by the ids that reach the model."""

import numpy as np
import pytest
from training_programs import SHA256, VOCAB_SIZE, changed
from training_runs import one

from tokenmill.tokens.shards import ShardWriter
from tokenmill.training.loader import Loader

pytestmark = pytest.mark.not_quick


@pytest.fixture
def inputs(tmp_path):
    """Two shards of random ids, so that equal pieces are from the same place."""
    paths = [tmp_path / f"{number}.tokens" for number in range(2)]
    for seed, path in enumerate(paths):
        writer = ShardWriter(vocab_size=VOCAB_SIZE, tokenizer_sha256=SHA256, end_id=0)
        writer.add(np.random.default_rng(seed).integers(1, VOCAB_SIZE, 1250).tolist())
        with path.open("wb") as file:
            writer.write(file)
    return {"tokens": list(map(str, paths))}


@pytest.fixture
def pieces(monkeypatch):
    """All inputs of the trainings, in pieces of the shortest length."""
    found = []
    load = Loader.batch

    def load_and_record(loader, indices):
        batch = load(loader, indices)
        found.extend(map(tuple, batch.inputs.reshape(-1, 16).tolist()))
        return batch

    monkeypatch.setattr(Loader, "batch", load_and_record)
    return found


def train(folder, inputs, **options):
    """Train with one interruption, and return the inputs of the next stage."""
    config = changed(**{"batch_size": 2, **options})
    assert one(folder, inputs, config, stop_after=1).stopped
    one(folder, inputs, config)
    files = (folder / f"progress/step-{config.num_steps:06d}").iterdir()
    return inputs | {"checkpoint": sorted(map(str, files))}


@pytest.mark.parametrize(("start", "shuffle_len"), [("weights", 64), ("state", 64), ("weights", 0)])
def test_extensions_repeat_no_text_even_of_a_source_that_paused(tmp_path, inputs, pieces, start, shuffle_len):
    sources = {"a": inputs["tokens"][:1], "b": inputs["tokens"][1:]}
    both = {"mixture": {"a": 1, "b": 1}, "shuffle_len": shuffle_len}
    sources = train(tmp_path / "16", sources, batch_size=14, num_steps=3, **both)
    sources = train(
        tmp_path / "32", sources, seq_len=32, num_steps=5, start=start, **both | {"mixture": {"a": 1}}
    )
    train(tmp_path / "64", sources, seq_len=64, num_steps=7, start=start, **both)
    assert (len(set(pieces)) == len(pieces)) == bool(shuffle_len)


def test_other_files_under_the_same_name_are_read_from_their_first_sample(tmp_path, inputs, pieces, caplog):
    options = {"shuffle_len": 64, "num_steps": 2}
    fewer = {"tokens": inputs["tokens"][:1]}
    train(tmp_path / "alone", fewer, **options)
    train(tmp_path / "second", train(tmp_path / "first", inputs, **options) | fewer, **options)
    assert pieces[:4] == pieces[-4:]
    assert "so it is read from its first sample" in caplog.text
