"""The whole commands of tokenmill and torchtitan for one layout, and the records that they leave."""

import json
import shutil
import statistics
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import torch
from tools.lib.meter import KEEP_FREED_MEMORY, ONE_THREAD
from tools.lib.program import ROOT, TOKENMILL
from tools.lib.runs import write_yaml
from tools.lib.tasks import new_task

from tokenmill.config import values
from tokenmill.models.checkpoint import tensor_files
from tokenmill.models.checkpoint.tensor_files import Box
from tokenmill.models.huggingface.convert import hf_files
from tokenmill.models.presets import preset
from tokenmill.models.transformer import Transformer
from tokenmill.run_folder.files.checkpoint_index import State
from tokenmill.tokens.shards import ShardWriter
from tokenmill.training.trainer_config import TrainerConfig
from tokenmill.training.training_data import open_data, open_pieces

MODEL = replace(preset("llama-10m", 4096), num_layers=4, tied_embeddings=False)
SEQ_LEN = 128
BATCH_SIZE = 8
LEARNING_RATE = 3e-4
LAYOUTS: dict[str, tuple[dict[str, int], int]] = {
    "1F1B": ({"pp": 2}, 2),
    "DP": ({}, BATCH_SIZE // 2),
    "TP": ({"tp": 2}, BATCH_SIZE),
}
"""Layout -> tokenmill's ``parallel``, and the microbatch size of both sides.

Only the pipeline accumulates gradients, since torchtitan would reduce them after every microbatch.
"""
MAX_LOSS_DIFFERENCE = 1e-4
"""In nats. The sides add in different orders, and the rounding errors of float32 grow with the steps."""
NUM_WARM_UP_STEPS = 3
_HERE = Path(__file__).parent
_TOKENIZER_SHA256 = "0" * 64


class Side(NamedTuple):
    """A whole command and the folder to which it writes, in the order that ``meter.measure`` takes them."""

    command: list[object]
    out: Path


def build_sides(layout: str, num_steps: int, folder: Path, peer_python: Path) -> tuple[Side, Side]:
    """Write the inputs of a layout into ``folder``, and return tokenmill's side and torchtitan's side."""
    folder = folder.resolve()
    folder.mkdir(parents=True, exist_ok=True)
    parallel, microbatch_size = LAYOUTS[layout]
    shared = {"seq_len": SEQ_LEN, "batch_size": BATCH_SIZE, "microbatch_size": microbatch_size}
    shared["num_steps"] = num_steps
    config: dict[str, Any] = {
        **shared,
        "model": values.plain(MODEL),
        "device": "cpu",
        "dtype": "float32",
        "schedule": {"shape": "constant", "peak_learning_rate": LEARNING_RATE, "warmup_steps": 0},
        "optimizer": {"weight_decay": 0.0},  # only torchtitan would decay the weights of norms
        "checkpoint_every_steps": num_steps,
    }
    _write_weights(folder)
    _write_samples(folder, values.build(TrainerConfig, config, "config"))

    own_out = folder / "tokenmill"
    shutil.copy(_HERE / "probe.py", folder)
    config |= {"parallel": parallel, "callbacks": [{"kind": "probe.Probe", "folder": str(own_out)}]}
    inputs = {"tokens": str(folder / "text.tokens"), "checkpoint": str(folder / "checkpoint")}
    job = {
        "entry": "tokenmill.training.trainer.run",
        "inputs": {name: name for name in inputs},
        "config": config,
        "layout": "gang",
        "resources": {"tasks": 2},
    }
    recipe = write_yaml(
        folder / "recipe.yaml", {"name": "two-ranks", "inputs": inputs, "jobs": {"train": job}}
    )
    own_command: list[object] = ["env", *ONE_THREAD, f"PYTHONPATH={folder}"]
    own_command += [TOKENMILL, "run", recipe, "--run-dir", own_out / "run"]

    peer_out = folder / "torchtitan"
    peer_job = {**shared, "layout": layout, "model": values.plain(MODEL), "learning_rate": LEARNING_RATE}
    peer_job |= {"weights": str(folder / "hf"), "samples": str(folder / "samples.npy"), "out": str(peer_out)}
    (folder / "job.json").write_text(json.dumps(peer_job))
    peer_command: list[object] = ["env", *ONE_THREAD, *KEEP_FREED_MEMORY, f"PYTHONPATH={ROOT}"]
    peer_command += [peer_python.absolute(), _HERE / "torchtitan_peer.py", folder / "job.json"]
    return Side(own_command, own_out), Side(peer_command, peer_out)


def _write_weights(folder: Path) -> None:
    """Write the same random weights as a checkpoint of tokenmill, and as a Hugging Face folder."""
    torch.manual_seed(0)
    weights = Transformer(MODEL).state_dict()
    url = str(folder / "checkpoint")
    shutil.rmtree(url, ignore_errors=True)
    boxes = {f"model.{name}": Box.whole(value) for name, value in weights.items()}
    extra = {"tokenizer_sha256": _TOKENIZER_SHA256, "config": {"seq_len": SEQ_LEN}}
    state = State(step=0, consumed_tokens=0, model=values.plain(MODEL), extra=extra)
    tensor_files.write_index(url, state, [tensor_files.write_shard(url, 0, boxes)])
    (folder / "hf").mkdir(exist_ok=True)
    for name, data in hf_files(MODEL, weights.__getitem__, seq_len=SEQ_LEN, dtype=torch.float32):
        (folder / "hf" / name).write_bytes(data)


def _write_samples(folder: Path, config: TrainerConfig) -> None:
    """Write a token shard, and for the peer the samples that tokenmill's loader draws from it.

    The ids follow Zipf's law, so the loss falls, and equal losses show equal updates.
    """
    num_samples = config.num_steps * BATCH_SIZE
    ids = np.random.default_rng(0).zipf(1.2, (num_samples + 1) * SEQ_LEN) % MODEL.vocab_size
    writer = ShardWriter(vocab_size=MODEL.vocab_size, tokenizer_sha256=_TOKENIZER_SHA256, end_id=0)
    writer.add(ids.tolist())
    with (folder / "text.tokens").open("wb") as file:
        writer.write(file)
    data = open_data(config, new_task(folder, tokens=[folder / "text.tokens"]), open_pieces)
    with closing(data.loader) as loader:
        batch = loader.batch(range(num_samples))
    np.save(folder / "samples.npy", torch.cat([batch.inputs[:, :1], batch.labels], dim=1).numpy())


def _read_sums(side: Side, key: str) -> list[float]:
    """Return a recorded value after each step, summed over both ranks."""
    lines_by_rank = [(side.out / f"steps-{rank}.jsonl").read_text().splitlines() for rank in range(2)]
    return [sum(json.loads(line)[key] for line in lines) for lines in zip(*lines_by_rank, strict=True)]


def read_losses(side: Side) -> list[float]:
    """Return the loss of every step of a side that has run."""
    return _read_sums(side, "loss")


def read_steady_step(side: Side, key: str = "seconds") -> float:
    """Return the CPU ``seconds`` or the sent ``bytes`` of both ranks in the median step after the warm-up."""
    totals = _read_sums(side, key)[NUM_WARM_UP_STEPS - 1 : -1]  # tokenmill prepares to end in the last step
    return float(statistics.median(np.diff(totals)))


def find_loss_difference(own: Side, peer: Side) -> float:
    """Return the largest difference between the losses of two sides in a step, or NaN if a loss is NaN."""
    return float(np.abs(np.subtract(read_losses(own), read_losses(peer))).max())
