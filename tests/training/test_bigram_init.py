"""Initial weights: zero outputs, and tables that are fitted to bigram counts."""

import math
from dataclasses import replace

import numpy as np
import pytest
import torch
from rounding import rounding_limit
from tools.lib.tasks import new_task
from training_programs import MODEL, VOCAB_SIZE, changed
from training_runs import files, metrics, one, plots, two

from tokenmill.errors import ConfigError
from tokenmill.models.checkpoint import tensor_files
from tokenmill.models.huggingface.families import family_of
from tokenmill.run_folder.files.checkpoint_index import INDEX_NAME
from tokenmill.tokens.shards import ShardOutput, TokenShard
from tokenmill.training.bigram_init import Bigrams, fit_bigrams
from tokenmill.training.parallel_config import ParallelConfig
from tokenmill.training.training_data import TrainingData, open_pieces

ZERO = replace(MODEL, init="zero_outputs", tied_embeddings=False, qk_norm="head")


@pytest.mark.not_quick
def test_bigram_fit_reaches_the_entropy_of_a_markov_chain():
    """Every id is followed by one of two others; the id 0 never occurs."""
    draw = np.random.default_rng(0)
    inputs = draw.integers(1, 40, 20_000)
    labels = 1 + (inputs * 7 + draw.integers(0, 2, len(inputs))) % 39
    bigrams = Bigrams([(inputs, labels), (inputs, np.full_like(labels, -100))], 40)
    torch.testing.assert_close(
        bigrams.subtract(torch.zeros(40, 40), torch.arange(40)).sum(1), -torch.ones(40)
    )
    embedding, head = fit_bigrams(bigrams, 32, num_steps=100, seed=0)
    loss = torch.nn.functional.cross_entropy(embedding[inputs] @ head.T, torch.from_numpy(labels))
    assert loss.item() == pytest.approx(math.log(2), abs=0.02)


@pytest.mark.not_quick
@pytest.mark.parametrize("share", [0.0, 0.01, 0.9])
def test_bigram_counts_weight_sources_by_mixture_share_not_by_size(tmp_path, share):
    """The id 1 is followed by 2 in a small source, and by 3 in a large one."""
    for name, ids in (("small", [1, 2] * 500), ("large", [1, 3] * 5000)):
        with (tmp_path / name).open("wb") as file:
            output = ShardOutput(file, vocab_size=VOCAB_SIZE, tokenizer_sha256="0" * 64, end_id=0)
            output.add(np.array([*ids, 0]), np.array([len(ids) + 1]))
            output.close()
    task = new_task(tmp_path, small=[tmp_path / "small"], large=[tmp_path / "large"])
    data = TrainingData(changed(mixture={"small": share, "large": 1 - share}), task, open_pieces)
    data.loader.close()
    after = -data._bigrams().subtract(torch.zeros(1, VOCAB_SIZE), torch.tensor([1]))[0]
    assert after[2:4].tolist() == pytest.approx([share, 1 - share], abs=0.002)
    assert after.sum().item() == pytest.approx(1, rel=rounding_limit(VOCAB_SIZE))


@pytest.mark.not_quick
def test_bigram_init_starts_below_uniform_loss_on_one_and_two_ranks(tmp_path, inputs):
    def first_loss(outcome, name):
        return metrics(outcome, tmp_path / name)[0]["loss"]

    config = changed(model=ZERO, num_steps=2)
    assert first_loss(one(tmp_path / "zero", inputs, config), "zero") == pytest.approx(math.log(VOCAB_SIZE))
    config = replace(config, bigram_init_steps=30)
    want = first_loss(one(tmp_path / "one", inputs, config), "one")
    assert want < math.log(VOCAB_SIZE) - 0.1
    outcome, _ = two(
        tmp_path / "two", inputs, replace(config, parallel=ParallelConfig(sharding="parameters"))
    )
    assert first_loss(outcome, "two") == pytest.approx(want, rel=1e-6)


def compute_bigram_loss(folder, ids):
    """Return the loss of a checkpoint whose blocks add nothing, from its two tables alone."""
    opened = tensor_files.open_folder(str(folder))
    embedding, head = (opened.read(f"model.{name}.weight") for name in ("embed", "head"))
    normed = torch.nn.functional.rms_norm(embedding[ids[:-1]], embedding.shape[1:], eps=ZERO.norm_eps)
    return torch.nn.functional.cross_entropy(normed @ head.T, ids[1:]).item()


def test_initial_heldout_losses_use_final_evaluation_sample_and_survive_a_resume(tmp_path, inputs):
    options = {"bigram_init_steps": 30, "heldout_sequences": 1, "last_heldout_sequences": 10**6}
    config = changed(model=ZERO, num_steps=3, keep_initial=True, mask_document_starts=False, **options)
    one(tmp_path, inputs, config, stop_after=1)
    outcome = one(tmp_path, inputs, config)

    *earlier, last = metrics(outcome, tmp_path)
    assert not any("heldout_loss_before" in record for record in earlier)
    [shard] = map(TokenShard, inputs["heldout"])
    ids = torch.from_numpy(shard.ids.astype(np.int64))
    ids = ids[: (len(ids) - 1) // config.seq_len * config.seq_len + 1]
    assert last["heldout_loss_before"] == {
        "untrained": pytest.approx(math.log(VOCAB_SIZE)),
        "bigram_init": pytest.approx(compute_bigram_loss(tmp_path / "progress/initial", ids), rel=1e-5),
    }
    assert plots(tmp_path)["Loss"]["held out"][0][0] == 0
    assert f"initial/{INDEX_NAME}" in [output["name"] for output in outcome.outputs]


@pytest.mark.not_quick
@pytest.mark.parametrize(
    "parallel", [ParallelConfig(sharding="parameters"), ParallelConfig(tp=2), ParallelConfig(pp=2)]
)
def test_evaluating_and_saving_initial_weights_does_not_change_training(tmp_path, inputs, parallel):
    config = changed(model=ZERO, num_steps=2, bigram_init_steps=5, parallel=parallel)
    two(tmp_path / "plain", {"tokens": inputs["tokens"]}, config)
    two(tmp_path / "measured", inputs, replace(config, keep_initial=True))
    plain, measured = (files(tmp_path / name, 2) for name in ("plain", "measured"))
    assert plain.pop(INDEX_NAME) != measured.pop(INDEX_NAME)
    assert plain == measured
    assert tensor_files.open_folder(str(tmp_path / "measured/progress/initial")).state.step == 0


@pytest.mark.slow_except("weights")
@pytest.mark.not_quick
@pytest.mark.parametrize("start", ["weights", "state"])
def test_keep_initial_saves_weights_of_the_starting_checkpoint(tmp_path, inputs, start):
    one(tmp_path / "first", inputs, changed(num_steps=2))
    first = tmp_path / "first/progress/step-000002"
    given = {**inputs, "checkpoint": [str(path) for path in first.iterdir()]}
    config = changed(num_steps=4, start=start)
    one(tmp_path / "plain", given, config)
    one(tmp_path / "kept", given, replace(config, keep_initial=True))
    assert files(tmp_path / "plain", 4) == files(tmp_path / "kept", 4)
    original, kept = (
        tensor_files.open_folder(str(path)) for path in (first, tmp_path / "kept/progress/initial")
    )
    assert set(kept.names) == {name for name in original.names if name.startswith("model.")}
    assert all(torch.equal(kept.read(name), original.read(name)) for name in kept.names)


def test_zero_output_init_and_bigram_init_refuse_tied_embeddings(tmp_path, inputs):
    assert family_of(ZERO) == "qwen3"
    with pytest.raises(ConfigError, match="tied_embeddings=false"):
        replace(MODEL, init="zero_outputs")
    with pytest.raises(ConfigError, match="bigram_init_steps=0"):
        one(tmp_path, inputs, changed(bigram_init_steps=1))
