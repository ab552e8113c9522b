"""The order of packed samples over restarts and releases; shards in a store; padded vocabularies."""

import json
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from tools.lib.ranks import pool, succeeded
from tools.lib.s3_servers import environment
from training_programs import MODEL, changed, train_on_s3, write_tokens
from training_runs import Inputs, metrics, one

from tokenmill import storage
from tokenmill.errors import ConfigError
from tokenmill.run_folder.files.checkpoint_index import index_digest
from tokenmill.tokens import block_packing
from tokenmill.tokens.shards import open_shards

PACKED = changed(packing="best_fit", mask_documents=True, num_steps=4, heldout_every_steps=4)


def losses(folder: Path, inputs: Inputs, config: Any = PACKED) -> list[Any]:
    return [(each["loss"], each["heldout_loss"]) for each in metrics(one(folder, inputs, config), folder)]


def test_resumed_training_keeps_the_packing_order_it_started_with(
    tmp_path: Path, inputs: Inputs, monkeypatch: pytest.MonkeyPatch
) -> None:
    whole = losses(tmp_path / "whole", inputs)
    one(tmp_path / "earlier", inputs, PACKED, stop_after=2)
    index = tmp_path / "earlier/progress/step-000002/index.json"
    value = json.loads(index.read_bytes())
    del value["extra"]["counters"]["packs_in_blocks"], value["sha256"]  # as earlier releases wrote it
    index.write_text(json.dumps(value | {"sha256": index_digest(value)}))

    monkeypatch.setattr(block_packing, "_MAX_WHOLE_PIECES", 0)  # from here on the inputs are large
    in_blocks = losses(tmp_path / "blocks", inputs)
    assert in_blocks[2:] != whole[2:]
    assert one(tmp_path / "earlier", inputs, PACKED, stop_after=1).stopped
    assert losses(tmp_path / "earlier", inputs) == whole
    one(tmp_path / "halves", inputs, PACKED, stop_after=2)
    assert losses(tmp_path / "halves", inputs) == in_blocks


@pytest.mark.parametrize("packing", ["cut", "best_fit"])
def test_token_shards_on_s3_give_same_losses_as_on_disk(
    tmp_path: Path, inputs: Inputs, s3_url: str, monkeypatch: pytest.MonkeyPatch, packing: str
) -> None:
    monkeypatch.setattr(block_packing, "_MAX_WHOLE_PIECES", 0)
    remote = {name: [f"{s3_url}/{Path(path).name}" for path in paths] for name, paths in inputs.items()}
    for name, paths in inputs.items():
        for path, url in zip(paths, remote[name], strict=True):
            storage.write_atomic(url, Path(path).read_bytes())
    config = replace(PACKED, packing=packing, num_steps=2)
    assert losses(tmp_path / "s3", remote, config) == losses(tmp_path / "disk", inputs, config)


def test_heldout_loss_is_measured_when_every_file_is_shorter_than_a_chunk(
    tmp_path: Path, inputs: Inputs
) -> None:
    short = [write_tokens(tmp_path / f"{seed}.tokens", seed=seed, num_documents=1) for seed in range(4)]
    seq_len = max(shard.num_tokens for shard in open_shards(short))
    config = replace(PACKED, packing="chunks", seq_len=seq_len)
    assert losses(tmp_path / "run", {**inputs, "heldout": short}, config)[-1][1] > 0


def test_checkpoint_with_padded_vocabulary_continues_on_shards_with_smaller_vocab(tmp_path: Path) -> None:
    config = changed(model=replace(MODEL, vocab_size=64), num_steps=2)
    one(tmp_path / "first", {"tokens": [write_tokens(tmp_path / "a.tokens", seed=0, vocab_size=64)]}, config)
    inputs = {"tokens": [write_tokens(tmp_path / "b.tokens", seed=0, vocab_size=61)]}
    with pytest.raises(ConfigError, match="another tokenizer"):
        one(tmp_path / "scratch", inputs, config)
    inputs["checkpoint"] = [str(path) for path in (tmp_path / "first/progress/step-000002").iterdir()]
    assert len(losses(tmp_path / "further", inputs, config)) == 2


def test_job_refuses_a_checkpoint_with_another_tokenizer_of_the_same_size(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    config = changed(num_steps=2)
    one(tmp_path / "first", {"tokens": [write_tokens(tmp_path / "a.tokens", seed=0)]}, config)
    monkeypatch.setattr("training_programs.SHA256", "1f" * 32)
    inputs = {"tokens": [write_tokens(tmp_path / "b.tokens", seed=0)]}
    inputs["checkpoint"] = [str(path) for path in (tmp_path / "first/progress/step-000002").iterdir()]
    with pytest.raises(ConfigError, match="allow_other_tokenizer=true"):
        one(tmp_path / "refused", inputs, config)
    assert len(losses(tmp_path / "allowed", inputs, replace(config, allow_other_tokenizer=True))) == 2


def test_ranks_split_the_work_of_reading_shard_footers_from_s3(
    tmp_path: Path, s3_url: str, s3_proxy: Any
) -> None:
    paths = [
        write_tokens(tmp_path / f"{number}.tokens", seed=number, num_documents=9) for number in range(70)
    ]
    urls = [f"{s3_url}/{Path(path).name}" for path in paths]
    for path, url in zip(paths, urls, strict=True):
        storage.write_atomic(url, Path(path).read_bytes())
    config, variables = changed(num_steps=2), environment(s3_proxy.endpoint)
    results = succeeded(pool(2).each(train_on_s3, variables, str(tmp_path / "s3"), {"tokens": urls}, config))
    assert [num_footers for _, num_footers in results] == [36, 36], "half of them, and the first"
    record = metrics(results[0][0], tmp_path / "s3")[0]
    assert record["loss"] == pytest.approx(
        losses(tmp_path / "disk", {"tokens": paths}, config)[0][0], rel=1e-12
    )
