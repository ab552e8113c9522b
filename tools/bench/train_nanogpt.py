"""nanoGPT's own script beside this project's step, for tools/bench/train: a checkout of it is the user's.

The script runs with the flags that its README gives for a CPU, on one thread, and prints how long every step
took; ours runs on random tokens of the same sizes before and after it. Both in seconds of the clock: nothing
else should run.
"""

import os
import re
import statistics
import subprocess
import sys
import time
from pathlib import Path

import torch
from bench.train_model import CHARACTERS, MIN_RATIO_ON_CPU, VARIANTS, Setting, Step
from bench.train_peer import BATCH_SIZE, HIDDEN_SIZE, NUM_HEADS, NUM_LAYERS, SEQ_LEN
from lib.program import Row

from tokenmill.training.compute_settings import compute_settings

_STEP = re.compile(r"^iter (\d+): loss [\d.]+, time ([\d.]+)ms", re.MULTILINE)
_WARMUP = 10


def command(num_steps: int) -> list[str]:
    """Flags of its README, "I only have a macbook"; no loss is estimated while steps are timed."""
    flags = {
        "device": "cpu",
        "compile": False,
        "eval_iters": 1,
        "eval_interval": 10 * num_steps,
        "log_interval": 1,
        "block_size": SEQ_LEN,
        "batch_size": BATCH_SIZE,
        "n_layer": NUM_LAYERS,
        "n_head": NUM_HEADS,
        "n_embd": HIDDEN_SIZE,
        "max_iters": num_steps,
        "lr_decay_iters": num_steps,
        "dropout": 0.0,
    }
    return [
        sys.executable,
        "train.py",
        "config/train_shakespeare_char.py",
        *(f"--{name}={value}" for name, value in flags.items()),
    ]


def script_seconds(output: str) -> list[float]:
    """Seconds of the script's steps from what it prints, without the first."""
    times = {int(step): float(milliseconds) / 1e3 for step, milliseconds in _STEP.findall(output)}
    return [seconds for step, seconds in sorted(times.items()) if step >= _WARMUP]


def run_script(folder: Path, num_steps: int) -> list[float]:
    """Seconds of the script's steps; exits if it fails."""
    environment = {**os.environ, "OMP_NUM_THREADS": "1"}
    done = subprocess.run(
        command(num_steps), cwd=folder, env=environment, capture_output=True, text=True, check=False
    )
    times = script_seconds(done.stdout)
    if done.returncode or not times:
        sys.exit(
            f"{folder}/train.py failed; did data/shakespeare_char/prepare.py run?\n{done.stderr[-2000:]}"
        )
    return times


def own_seconds(setting: Setting, num_steps: int) -> list[float]:
    """Seconds of this project's steps."""
    step, times = Step(setting), []
    tokens = torch.randint(0, setting.model.vocab_size, (1, setting.microbatch_size, setting.seq_len + 1))
    with compute_settings(setting.device, num_threads=1, products=setting.products):
        for _ in range(num_steps + _WARMUP):
            began = time.perf_counter()
            step.run(tokens)
            times.append(time.perf_counter() - began)
    return times[_WARMUP:]


def rows(folder: Path, *, quick: bool) -> list[Row]:
    """Every way of ours against the script."""
    num_steps = 50 if quick else 300
    theirs = run_script(folder, num_steps)
    ours = {way: own_seconds(setting, num_steps) for way, (setting, _) in VARIANTS.items()}
    theirs += run_script(folder, num_steps)
    base = CHARACTERS.tokens_per_step / statistics.median(theirs)
    result = []
    for way, times in ours.items():
        speed = CHARACTERS.tokens_per_step / statistics.median(times)
        row: Row = {"work": f"characters, one CPU thread, {way}, beside nanoGPT", "value": round(speed, 1)}
        row |= {"unit": "tokens/s", "peer": round(base, 1), "ratio": round(speed / base, 3), "ok": True}
        if VARIANTS[way][1] is not None:
            row |= {"at_least": MIN_RATIO_ON_CPU, "ok": speed / base >= MIN_RATIO_ON_CPU}
        result.append(row)
    return result
