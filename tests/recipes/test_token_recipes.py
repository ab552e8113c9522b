"""End-to-end runs of the token recipes: merging shards, and training directly on documents."""

import hashlib
import random
from pathlib import Path

import orjson
import pytest
import yaml
from tools.lib.token_dataset import TokenDataset

from tokenmill import recipes, storage
from tokenmill.backends.local import LocalExecutor
from tokenmill.executors.control.driver import run_recipe
from tokenmill.operations.report import collect
from tokenmill.tokens.shards import TokenShard
from tokenmill.tokens.tokenizer import Tokenizer

ROOT = Path(__file__).parents[2]
WORDS = ["alpha", "beta", "gamma", "delta", "größer", "2024", "words", "of", "text", "and", "more"]


@pytest.fixture(scope="module")
def documents(tmp_path_factory: pytest.TempPathFactory) -> Path:
    draw = random.Random(0)
    path = tmp_path_factory.mktemp("documents") / "documents.jsonl"
    texts = [" ".join(draw.choices(WORDS, k=draw.randrange(5, 120))) + f" {i}" for i in range(400)]
    path.write_bytes(b"\n".join(orjson.dumps({"id": f"d{i}", "text": text}) for i, text in enumerate(texts)))
    return path


def finished(recipe: str, folder: Path, *values: str) -> dict[str, dict[str, Path]]:
    """Run a recipe here; job -> logical name -> file."""
    run_recipe(recipes.load_recipe(recipe, values), str(folder), LocalExecutor())
    assert collect(str(folder))["totals"]["state"] == "complete"
    found: dict[str, dict[str, Path]] = {}
    for manifest in sorted((folder / "jobs").glob("*/manifest.json")):
        outputs = storage.read_json(str(manifest))["outputs"]
        name = manifest.parent.name.rpartition("-")[0]
        found[name] = {item["name"]: manifest.parent / item["path"] for item in outputs}
    return found


def digests(files: dict[str, Path]) -> dict[str, str]:
    return {name: hashlib.sha256(path.read_bytes()).hexdigest() for name, path in files.items()}


def test_merged_token_shards_are_identical_for_any_task_count_and_export_to_megatron(
    tmp_path: Path, documents: Path
) -> None:
    values = [
        f"inputs.documents={documents}",
        "jobs.tokenizer.config.vocab_size=300",
        "jobs.tokens.sharding.target_bytes=20_000",
        "jobs.merge.config.target_tokens=9_000",
        "jobs.merge.config.chunk_tokens=500",
        "jobs.megatron.sharding.target_bytes=20_000",
    ]
    runs = [
        finished("tokens", tmp_path / str(count), *values, f"jobs.merge.sharding.count={count}")
        for count in (1, 4)
    ]
    assert len(runs[0]["tokens"]) > 10
    assert digests(runs[0]["merge"]) == digests(runs[1]["merge"])
    assert len(runs[0]["merge"]) > 3
    tokenizer = Tokenizer.load(str(runs[0]["tokenizer"]["tokenizer/tokenizer.json"]))
    merged, before = (
        TokenDataset([TokenShard(str(path)) for name, path in sorted(files.items()) if "heldout" not in name])
        for files in (runs[0]["merge"], runs[0]["tokens"])
    )
    merged.verify()
    texts = [
        sorted(tokenizer.decode(dataset[i].tolist()) for i in range(len(dataset)))
        for dataset in (merged, before)
    ]
    assert texts[0] == texts[1]
    exported = runs[1]["megatron"]
    assert sum(path.stat().st_size for name, path in exported.items() if name.endswith(".bin")) == 2 * sum(
        shard.num_tokens for shard in merged.shards
    )


@pytest.mark.slow
def test_training_on_documents_gives_same_weights_as_training_on_token_shards(
    tmp_path: Path, documents: Path
) -> None:
    # Train a tokenizer and write token shards.
    made = finished(
        "tokens",
        tmp_path / "tokens",
        f"inputs.documents={documents}",
        "jobs.tokenizer.config.vocab_size=300",
        "jobs.tokens.config.heldout_share=0.05",
        "jobs.tokens.sharding.target_bytes=50_000",
    )
    tokenizer = made["tokenizer"]["tokenizer/tokenizer.json"]

    # Train a tiny model directly on the documents, with that tokenizer.
    tiny = (
        "{preset: nano, seq_len: 16, batch_size: 2, microbatch_size: 2, num_steps: 2, heldout_sequences: 2, "
        "schedule: {warmup_steps: 1}}"
    )
    on_documents = finished(
        "on-the-fly",
        tmp_path / "documents",
        f"inputs.documents={documents}",
        f"inputs.tokenizer={tokenizer}",
        "jobs.index.config.heldout_share=0.05",
        "jobs.index.sharding.target_bytes=50_000",
        f"jobs.train.config.trainer={tiny}",
        "jobs.train.resources.tasks=1",
    )

    # Train the same model on the shards. The two checkpoints must have the same bytes.
    recipe = {
        "name": "shards",
        "inputs": {"shards": None, "heldout": None},
        "jobs": {
            "train": {
                "entry": "tokenmill.training.trainer.run",
                "inputs": {"tokens": "shards", "heldout": "heldout"},
                "layout": "gang",
                "config": yaml.safe_load(tiny),
                "resources": {"tasks": 1},
            }
        },
    }
    path = tmp_path / "shards.yaml"
    path.write_text(yaml.safe_dump(recipe))
    folder = next(iter(made["tokens"].values())).parents[1]
    on_shards = finished(
        str(path), tmp_path / "shards", f"inputs.shards={folder}/train", f"inputs.heldout={folder}/heldout"
    )
    weights = "checkpoint/shard-00000.safetensors"
    assert on_documents["train"][weights].read_bytes() == on_shards["train"][weights].read_bytes()
