"""From a data set and a tokenizer on a mock of the Hub to the first step of llama-1.2b, by inputs alone."""

import contextlib
import io
import itertools
import json
import os
import random
from collections.abc import Mapping
from pathlib import Path
from typing import Any
from unittest import mock

import pyarrow as pa
import tokenizers
from pyarrow import parquet
from tools.lib.program import new_row
from tools.lib.web_mock import HubMock
from tools.null_cuda import one_rank
from tools.null_cuda.cases import Rows, case, command
from tools.null_cuda.device import counting

from tokenmill import recipes
from tokenmill.config import values
from tokenmill.run_folder.graph import lay_out, write_run
from tokenmill.run_folder.jobs.job import Task
from tokenmill.run_folder.reporting.telemetry import NoTracker
from tokenmill.training import training_loop
from tokenmill.training.trainer_config import TrainerConfig

_VOCAB_SIZE, _NUM_SPECIAL = 128_256, 256
_LETTERS = "abcdefghijklmnopqrstuvwxyz"


def _model_files() -> dict[str, bytes]:
    """A repository like Llama 3's: a byte-level BPE of its size with its special tokens last, and weights."""
    alphabet = sorted(tokenizers.pre_tokenizers.ByteLevel.alphabet())
    words = ("".join(each) for size in (2, 3, 4) for each in itertools.product(_LETTERS, repeat=size))
    merged = list(itertools.islice(words, _VOCAB_SIZE - _NUM_SPECIAL - len(alphabet)))
    vocabulary = {token: number for number, token in enumerate(alphabet + merged)}
    made = tokenizers.Tokenizer(tokenizers.models.BPE(vocabulary, [(word[:-1], word[-1]) for word in merged]))
    made.pre_tokenizer = tokenizers.pre_tokenizers.ByteLevel(add_prefix_space=False)
    made.decoder = tokenizers.decoders.ByteLevel()
    names = {"bos_token": "<|begin_of_text|>", "eos_token": "<|end_of_text|>"}
    made.add_special_tokens([*names.values(), *(f"<|reserved_{k}|>" for k in range(_NUM_SPECIAL - 2))])
    return {
        "tokenizer.json": made.to_str().encode(),
        "tokenizer_config.json": json.dumps(names | {"add_bos_token": True}).encode(),
        "model.safetensors": bytes(1000),
    }


def _data_files() -> dict[str, bytes]:
    draw, files = random.Random(0), {}
    words = ["".join(draw.choices(_LETTERS, k=draw.randint(2, 8))) for _ in range(5000)]
    for number in range(3):
        texts = [" ".join(draw.choices(words, k=draw.randint(20, 200))) for _ in range(1500)]
        file = io.BytesIO()
        parquet.write_table(pa.table({"text": texts, "id": [f"{number}-{k}" for k in range(1500)]}), file)
        files[f"data/train-{number:05d}-of-00003.parquet"] = file.getvalue()
    return files


class _FirstStep(Exception):  # noqa: N818 - not an error
    """Ends a training with the metrics of its first step."""


class _Stopper(NoTracker):
    def log(self, metrics: Mapping[str, Any], *, step: int) -> None:
        raise _FirstStep(metrics)


def _first_step(settings: list[str]) -> Mapping[str, Any]:
    """Metrics of rank 0 of the recipe's gang; its other ranks are those of the stand-in."""
    recipe, url = recipes.load_recipe("llama-1.2b", settings), os.path.abspath("llama")
    nodes = lay_out(recipe, url)
    write_run(recipe, url, nodes)
    job, folder = nodes["train"].job, nodes["train"].folder
    config, num_ranks = values.build(TrainerConfig, job.config, "train"), job.resources.tasks
    [shard] = folder.ensure_plan()
    task = Task(job=job, shard=shard, num_shards=1, attempt="a", job_url=folder.url, world_size=num_ranks)
    world = contextlib.nullcontext(one_rank.world_of(0, config.parallel.mesh(num_ranks)))
    try:
        with mock.patch.object(training_loop, "connect", return_value=world):
            training_loop.train(config, task, _Stopper())
    except _FirstStep as stop:
        return dict(stop.args[0])
    raise AssertionError("no step was logged")


@case("to the first step of llama-1.2b", mode="count")
def first_step() -> Rows:
    """The recipes tokens and llama-1.2b as they are shipped."""
    with HubMock(Path("hub").absolute()) as hub:
        hub.commit("datasets/team/web", _data_files())
        hub.commit("team/llama", _model_files())
        os.environ |= {"HF_ENDPOINT": hub.url, "HF_HOME": os.path.abspath("home"), "no_proxy": "127.0.0.1"}
        os.environ |= {"HF_HUB_DISABLE_IMPLICIT_TOKEN": "1", "HF_HUB_OFFLINE": "0"}
        sources = ["--set=inputs.documents=hf://datasets/team/web", "--set=inputs.tokenizer=hf://team/llama"]
        command(["run", "tokens", "--run-dir=tokens", *sources], on_cpu=True)
        fetched = [each for each in hub.requests if "safetensors" in str(each)]
    yield new_row("requests for weights", len(fetched), "requests", at_most=0)
    settings = ["inputs.tokens=tokens:merge.tokens", "inputs.heldout=tokens:tokens.heldout"]
    plan = command(
        ["plan", "llama-1.2b", "--run-dir=llama", "--json", *(f"--set={each}" for each in settings)]
    )
    estimate = json.loads(plan)["outlooks"]["train"]
    assert not estimate["problem"], estimate["problem"]
    with counting() as counts:
        metrics = _first_step(settings)
    assert metrics["step"] == 1
    work = f"step 1, {metrics['consumed_tokens']:,} tokens, {counts.launches + counts.triton:,} launches"
    yield new_row(work, counts.peak_bytes / 1e9, "GB", 1, at_most=estimate["asked"]["limit_bytes"] / 1e9)
