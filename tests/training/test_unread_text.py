"""Context extensions with ``shuffle_len``, judged by the ids that reach the model."""

import numpy as np
import pytest
from training_programs import SHA256, VOCAB_SIZE, changed
from training_runs import one

from tokenmill.executors.planning.estimate import EstimateRequest, InputOrigin
from tokenmill.tokens.shards import ShardWriter
from tokenmill.training.loader import Loader
from tokenmill.training.planning.checks import check_training
from tokenmill.training.trainer_config import TrainerConfig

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
def test_context_extension_with_shuffle_len_repeats_no_text_even_of_paused_source(
    tmp_path, inputs, pieces, start, shuffle_len
):
    sources = {"a": inputs["tokens"][:1], "b": inputs["tokens"][1:]}
    both = {"mixture": {"a": 1, "b": 1}, "shuffle_len": shuffle_len}
    sources = train(tmp_path / "16", sources, batch_size=14, num_steps=3, **both)
    sources = train(
        tmp_path / "32", sources, seq_len=32, num_steps=5, start=start, **both | {"mixture": {"a": 1}}
    )
    train(tmp_path / "64", sources, seq_len=64, num_steps=7, start=start, **both)
    assert (len(set(pieces)) == len(pieces)) == bool(shuffle_len)


def test_training_stage_that_drops_shuffle_len_logs_warning(tmp_path, inputs, caplog):
    first = train(tmp_path / "first", inputs, shuffle_len=64, num_steps=4)
    train(tmp_path / "second", first, start="weights", num_steps=4)
    assert "shuffle_len was 64 and is 0" in caplog.text


def test_data_source_with_other_files_starts_at_its_first_sample(tmp_path, inputs, pieces):
    other = {"tokens": inputs["tokens"][1:]}
    first = train(tmp_path / "first", {"tokens": inputs["tokens"][:1]}, num_steps=2)
    train(tmp_path / "second", first | other, start="state", num_steps=4)
    train(tmp_path / "alone", other, num_steps=2)
    assert pieces[4:8] == pieces[8:]


def test_data_source_that_has_grown_keeps_its_read_position_and_logs_warning(
    tmp_path, inputs, pieces, caplog
):
    options = {"shuffle_len": 64, "num_steps": 4}
    first = train(tmp_path / "first", {"tokens": inputs["tokens"][:1]}, **options)
    train(tmp_path / "second", first | inputs, **options)
    train(tmp_path / "alone", inputs, **options | {"num_steps": 8})
    assert pieces[8:16] == pieces[-8:]
    assert "so text may be repeated" in caplog.text


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ({"seq_len": 32}, ""),
        ({"seed": 9}, "seed was 0 and is 9"),
        ({"shuffle_len": 128}, "shuffle_len was 64 and is 128"),
        ({"shuffle_len": 0}, "shuffle_len was 64 and is 0"),
        ({"seq_len": 48}, "--set jobs.long.config.shuffle_len=192"),
    ],
)
def test_plan_warns_when_changed_shuffle_options_may_repeat_text(options, expected):
    before = {"preset": "test", "seq_len": 16, "shuffle_len": 64, "seed": 0}
    parent = InputOrigin(job="train", entry="tokenmill.training.trainer.run", config=before)
    request = EstimateRequest(job="long", num_tasks=1, hardware=None, origins={"checkpoint": parent})
    warnings = " ".join(check_training(TrainerConfig(**before | options), request).warnings)
    assert expected in warnings
    assert ("shuffle" in warnings) == bool(expected)
