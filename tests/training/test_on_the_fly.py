"""Training directly on documents gives the same samples and weights as training on token shards."""

import random
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
import torch
from training_programs import CONFIG, MODEL

from tokenmill.data.document import Document, DocumentWriter
from tokenmill.data.text_index import TextShard, run_index
from tokenmill.data.tokenize import TokenizeConfig
from tokenmill.data.tokenize import run as run_tokenize
from tokenmill.errors import InputError
from tokenmill.run_folder.jobs.job import Job, Piece, Shard, Task, TaskStopped
from tokenmill.tokens.shards import TokenShard, TokenSource
from tokenmill.tokens.tokenizer import Tokenizer
from tokenmill.tokens.tokenizer import train as train_tokenizer
from tokenmill.training.loader import Loader
from tokenmill.training.on_the_fly import OnTheFlyConfig, run
from tokenmill.training.streams import PackedStream, Stream, TokenStream
from tokenmill.training.trainer import run as run_trainer
from tokenmill.training.trainer_config import TrainerConfig

Files = dict[str, tuple[Piece, ...]]
TRAINER = replace(
    CONFIG,
    model=replace(MODEL, vocab_size=300),
    num_steps=4,
    checkpoint_every_steps=2,
    heldout_every_steps=2,
    mixture={"tokens": 0.7, "more": 0.3},
    num_workers=2,
)


def piece(path: Path, index: int = 0) -> Piece:
    size = path.stat().st_size
    name = path.name.replace(".a0", "")
    return Piece(url=str(path), name=name, file_index=index, start=0, end=size, num_bytes=size)


def task_for(folder: Path, inputs: Files, stop_after: int = 0) -> Task:
    polls = iter(range(1, 1000))
    return Task(
        job=Job(name="job", entry="tokenmill.training.on_the_fly.run"),
        shard=Shard(index=0, inputs=inputs),
        num_shards=1,
        attempt="a0",
        job_url=str(folder),
        stop_requested=lambda: next(polls) == stop_after,
    )


def outputs(task: Task, port: str) -> tuple[Piece, ...]:
    paths = [
        Path(task.job_url) / item["path"] for item in task.outputs if item["name"].startswith(f"{port}/")
    ]
    return tuple(piece(path, index) for index, path in enumerate(sorted(paths)))


@pytest.fixture(scope="module")
def prepared(tmp_path_factory: pytest.TempPathFactory) -> tuple[Files, Files]:
    """Inputs of a training on shards, and of one on documents: two sources, one of two files."""
    folder = tmp_path_factory.mktemp("prepared")
    draw = random.Random(5)
    words = ["one", "two", "three", "four", "five", "six", "seven", "eight", "nine", "ten", "größer", "2024"]
    texts = [" ".join(draw.choices(words, k=draw.randrange(1, 80))) for _ in range(400)]
    tokenizer = folder / "tokenizer.json"
    tokenizer.write_bytes(train_tokenizer(texts, vocab_size=300).data)
    shards: Files = {}
    documents: Files = {"tokenizer": (piece(tokenizer),)}
    for source, some in (("tokens", texts[:300]), ("more", texts[300:])):
        path = folder / f"{source}.jsonl.zst"
        with path.open("wb") as file:
            writer = DocumentWriter(file)
            for index, text in enumerate(some):
                writer.write(Document(id=f"{source}{index}", text=text))
            writer.close()
        inputs: Files = {"documents": (piece(path),), "tokenizer": (piece(tokenizer),)}
        tasks = [task_for(folder / kind / source, inputs) for kind in ("shards", "index")]
        run_tokenize(TokenizeConfig(heldout_share=0.1), tasks[0])
        run_index(TokenizeConfig(heldout_share=0.1), tasks[1])
        shards[source], documents[source] = outputs(tasks[0], "train"), outputs(tasks[1], "train")
        documents[f"{source}_documents"] = inputs["documents"]
        if source == "tokens":
            shards["heldout"], documents["heldout"] = (outputs(task, "heldout") for task in tasks)
    return shards, documents


CONFIG_OF_DOCUMENTS = OnTheFlyConfig(
    trainer=TRAINER,
    documents={"tokens": "tokens_documents", "heldout": "tokens_documents", "more": "more_documents"},
)


def weights(folder: Path, step: int = 4) -> dict[str, bytes]:
    found = (folder / "progress" / f"step-{step:06d}").iterdir()
    return {path.name: path.read_bytes() for path in found if path.suffix == ".safetensors"}


@pytest.mark.not_quick
@pytest.mark.parametrize("packing", ["cut", "best_fit"])
def test_on_the_fly_tokenization_gives_same_weights_as_token_shards(
    tmp_path: Path, prepared: tuple[Files, Files], packing: str
) -> None:
    shards, documents = prepared
    trainer = replace(TRAINER, packing=packing)  # type: ignore[arg-type]  # one of the literals
    run_trainer(replace(trainer, num_workers=0), task_for(tmp_path / "shards", shards))
    config = replace(CONFIG_OF_DOCUMENTS, trainer=trainer)
    run(config, task_for(tmp_path / "documents", documents))
    assert weights(tmp_path / "documents") == weights(tmp_path / "shards")


@pytest.mark.not_quick
def test_on_the_fly_training_resumes_to_same_weights_as_uninterrupted_run(
    tmp_path: Path, prepared: tuple[Files, Files]
) -> None:
    _, documents = prepared
    run(CONFIG_OF_DOCUMENTS, task_for(tmp_path / "whole", documents))
    with pytest.raises(TaskStopped):
        run(CONFIG_OF_DOCUMENTS, task_for(tmp_path / "stopped", documents, stop_after=3))
    run(CONFIG_OF_DOCUMENTS, task_for(tmp_path / "stopped", documents))
    assert weights(tmp_path / "stopped") == weights(tmp_path / "whole")


def test_on_the_fly_training_refuses_source_without_documents_input(
    tmp_path: Path, prepared: tuple[Files, Files]
) -> None:
    _, documents = prepared
    config = replace(CONFIG_OF_DOCUMENTS, documents={"tokens": "tokens_documents"})
    with pytest.raises(InputError, match=r"does not say which input(.|\n)*documents\.more"):
        run(config, task_for(tmp_path, documents))


def sources(prepared: tuple[Files, Files]) -> list[dict[str, list[TokenSource]]]:
    shards, documents = prepared
    tokenizer = Tokenizer.load(documents["tokenizer"][0].url)
    texts: dict[str, list[TokenSource]] = {
        name: [TextShard(found.url, {f"{name}.jsonl.zst": documents[f"{name}_documents"][0]}, tokenizer)]
        for name in ("tokens", "more")
        for found in documents[name]
    }
    files: dict[str, list[TokenSource]] = {
        name: [TokenShard(found.url) for found in shards[name]] for name in ("tokens", "more")
    }
    return [files, texts]


@pytest.mark.not_quick
@pytest.mark.parametrize("packing", ["cut", "best_fit"])
def test_random_samples_are_identical_from_documents_and_from_token_shards(
    prepared: tuple[Files, Files], packing: str
) -> None:
    loaders = []
    for number, found in enumerate(sources(prepared)):
        streams: dict[str, Stream] = {
            name: PackedStream(some, seq_len=16) if packing == "best_fit" else TokenStream(some, seq_len=16)
            for name, some in found.items()
        }
        weights = {"tokens": 0.7, "more": 0.3}
        loaders.append(Loader(streams, weights=weights, seed=4, num_workers=3 * number))
    starts = np.random.default_rng(0).integers(0, 5000, 40).tolist()
    loaders[1].expect([range(start, start + 3) for start in starts])
    for start in starts:
        want, got = (loader.batch(range(start, start + 3)) for loader in loaders)
        assert torch.equal(want.inputs, got.inputs)
        assert torch.equal(want.labels, got.labels)
    loaders[1].close()


def test_on_the_fly_config_defaults_to_two_workers_and_tokens_and_heldout_inputs() -> None:
    assert OnTheFlyConfig().trainer == TrainerConfig(num_workers=2)
    assert set(OnTheFlyConfig().documents) == {"tokens", "heldout"}
