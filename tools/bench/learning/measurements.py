"""Functions for the workers of bench/learning; a spawned process cannot import a package's ``__main__``."""

import json
import sys
import tempfile
import time
from dataclasses import replace
from pathlib import Path

import numpy as np
import torch
from tools.bench.learning.peer import train_plain
from tools.bench.learning.texts import Shards
from tools.lib.program import Row, new_row, timed_row
from tools.lib.tasks import new_task, port

from tokenmill.evaluation.ngrams import ngram_losses
from tokenmill.run_folder.jobs.hardware import Hardware
from tokenmill.run_folder.reading import read_run
from tokenmill.tokens.shards import TokenShard
from tokenmill.training.planning import sizing
from tokenmill.training.planning.calibration import measure_hardware
from tokenmill.training.planning.scaling_rules import flops_of
from tokenmill.training.planning.sizing_config import SizingConfig
from tokenmill.training.trainer_config import TrainerConfig
from tokenmill.training.trial import run_trial


def budget_of(seconds: float) -> SizingConfig:
    """So many seconds of one thread."""
    return SizingConfig(minutes=seconds / 60, num_threads=1, device="cpu")


def in_time(text: str, seconds: float, ours: Shards, theirs: Shards, work: Path) -> list[Row]:
    """The rules of ``sizing`` beside the plain trainer."""
    began, task = time.process_time(), ours.task(Path(tempfile.mkdtemp(dir=work)))
    sizing.run(budget_of(seconds), task)
    task = ours.task(Path(task.job_url), size=port(task, "size"))
    config, used = sizing.sized(TrainerConfig(), task), time.process_time() - began
    trial = run_trial(replace(config, last_heldout_sequences=sys.maxsize), task)
    dtype = "bfloat16" if config.dtype == "bfloat16" else "float32"
    peak = measure_hardware(Hardware(name="cpu"), dtype, 1, is_gpu=False).peak_flops[dtype]
    used += trial.cpu_seconds
    train, heldout = (TokenShard(str(path)) for path in (theirs.train, theirs.heldout))
    ids = [torch.from_numpy(shard.ids.astype(np.int64)) for shard in (train, heldout)]
    peer = theirs.bits_per_byte(train_plain(ids[0], ids[1], train.vocab_size, max(seconds, used)))
    bits, name = ours.bits_per_byte(trial.loss), f"{Path(text).name}, {seconds:g} s (took {used:.0f})"
    share = flops_of(config) / trial.cpu_seconds / peak
    return [
        timed_row(
            name, bits, "bits per byte", 3, peer=round(peer, 3), ratio=round(bits / peer, 4), at_most=1
        ),
        new_row(f"{name}: share of the peak of {peak / 1e9:.0f} GFLOP/s in {dtype}", share, "", 2, aim=0.6),
    ]


def ngrams(text: str, shards: Shards) -> list[Row]:
    """Models that count the whole text."""
    train, heldout = (TokenShard(str(path)) for path in (shards.train, shards.heldout))
    results = ngram_losses(
        train.ids.astype(np.uint64), heldout.ids.astype(np.uint64), train.vocab_size, (2, 4)
    )
    return [
        new_row(
            f"{Path(text).name}, {order}-gram", shards.bits_per_byte(float(losses.mean())), "bits per byte", 3
        )
        for order, losses in results
    ]


def ladder(run: Path, work: Path) -> list[Row]:
    """The training that a ladder has chosen, beside its prediction."""
    [fit], [size] = ((run / "latest/fit" / name).iterdir() for name in ("fit", "size"))
    inputs, results = read_run(str(run))["recipe"]["inputs"], json.loads(fit.read_text())
    task = new_task(work, tokens=inputs["tokens"], heldout=inputs["heldout"], size=[size])
    config = sizing.sized(TrainerConfig(), task)
    trial = run_trial(replace(config, last_heldout_sequences=100_000 // config.seq_len), task)
    predicted, low, high = results["predicted"]["loss"]
    name = f"{results['flops']:.2g} FLOPs, predicted within {low:.3f} to {high:.3f}"
    ratios = {"ratio": round(trial.loss / predicted, 4), "at_least": 0.98, "at_most": 1.02}
    return [new_row(name, trial.loss, "nats per token", 3, peer=round(predicted, 3), **ratios)]
