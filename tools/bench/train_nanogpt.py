"""``tokenmill run shakespeare`` against nanoGPT's train.py, for tools/bench/train.

Equal on both sides: the text and its 257 token ids, layers, width, heads, context, batch size, float32,
torch.compile or none, a log line every ten steps, the settings of malloc, and one core for all processes.
Our MLP is widened until the numbers of parameters are within 1 %.

Different: ours is a Llama (RoPE, RMSNorm, SwiGLU) and nanoGPT's a GPT-2. We call torch's fused AdamW, which
nanoGPT does only on a GPU.

The speed is that between two log lines by the clock, so it includes loading, logging and our driver, but no
start-up, compilation, evaluation or checkpoint. The seconds of the whole commands are reported too.
"""

import json
import os
import pickle
import re
import statistics
import subprocess
import sys
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from datetime import datetime
from pathlib import Path

import numpy as np
from lib.program import Row, format_row, new_row, work_folder
from lib.runs import output_files
from lib.shakespeare import metrics, split

from tokenmill.checkpoint import Checkpoint
from tokenmill.models.transformer_config import TransformerConfig
from tokenmill.run_folder.ledger import JobFolder

MODES = {"eager": False, "compiled": True}
"""Name -> whether both sides use torch.compile."""
VOCAB_SIZE = 257
SEQ_LEN = 64
BATCH_SIZE = 12
INTERMEDIATE_SIZE = 344
"""Three matrices of this width have as many weights as the two of nanoGPT's MLP."""
MAX_SIZE_DIFFERENCE = 0.01
LOG_STEPS = 10
WARMUP_STEPS = 20
_PEER_VARIABLES = {
    "OMP_NUM_THREADS": "1",
    # Our trainer sets these two for itself, in keep_freed_memory.
    "MALLOC_TRIM_THRESHOLD_": str(1 << 30),
    "MALLOC_MMAP_THRESHOLD_": str(1 << 30),
}
_OWN_STEP = re.compile(r"^(\S+ \S+) INFO step (\d+)/\d+  loss", re.MULTILINE)
_PEER_STEP = re.compile(r"iter (\d+): loss")
_PEER_PARAMETERS = re.compile(r"parameter tensors: \d+, with ([\d,]+) parameters")


@dataclass(frozen=True, kw_only=True)
class Run:
    """Figures of one training run."""

    tokens_per_second: float
    command_seconds: float
    num_parameters: int


def tokens_per_second(times: Mapping[int, float], num_steps: int) -> float:
    """Return the speed from the time of each logged step; the last step, which evaluates, is left out."""
    last_step = num_steps - LOG_STEPS
    num_tokens = (last_step - WARMUP_STEPS) * BATCH_SIZE * SEQ_LEN
    return num_tokens / (times[last_step] - times[WARMUP_STEPS])


def write_peer_data(inputs: Mapping[str, Path], folder: Path) -> None:
    """Write the bytes of our documents in the format of nanoGPT's prepare.py."""
    for name, file_name in (("text", "train.bin"), ("heldout", "val.bin")):
        data = json.loads(inputs[name].read_bytes())["text"].encode()
        np.frombuffer(data, dtype=np.uint8).astype(np.uint16).tofile(folder / file_name)
    (folder / "meta.pkl").write_bytes(pickle.dumps({"vocab_size": VOCAB_SIZE}))


def run_peer(checkout: Path, folder: Path, num_steps: int, *, is_compiled: bool) -> Run:
    """Run nanoGPT with the sizes of its README's "I only have a macbook"; exits if it fails."""
    flags = {
        "dataset": folder,
        "out_dir": folder / "out",
        "device": "cpu",
        "compile": is_compiled,
        "eval_iters": 1,
        "eval_interval": num_steps,
        "log_interval": LOG_STEPS,
        "block_size": SEQ_LEN,
        "batch_size": BATCH_SIZE,
        "n_layer": 4,
        "n_head": 4,
        "n_embd": 128,
        "max_iters": num_steps,
        "lr_decay_iters": num_steps,
        "warmup_iters": WARMUP_STEPS,
        "dropout": 0.0,
    }
    command = [sys.executable, "-u", "train.py", "config/train_shakespeare_char.py"]
    command += [f"--{name}={value}" for name, value in flags.items()]
    output = ""
    times = {}
    started = time.monotonic()
    with subprocess.Popen(
        command,
        cwd=checkout,
        env=os.environ | _PEER_VARIABLES,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
    ) as process:
        assert process.stdout
        for line in process.stdout:
            output += line
            if match := _PEER_STEP.match(line):
                times[int(match[1])] = time.monotonic()
    if process.returncode or num_steps not in times:
        sys.exit(f"{checkout}/train.py failed ({process.returncode}):\n{output[-2000:]}")
    return Run(
        tokens_per_second=tokens_per_second(times, num_steps),
        command_seconds=time.monotonic() - started,
        num_parameters=sum(int(count.replace(",", "")) for count in _PEER_PARAMETERS.findall(output)),
    )


def run_own(inputs: dict[str, Path], folder: Path, num_steps: int, *, is_compiled: bool) -> Run:
    """Run the recipe in a new folder; exits if it fails."""
    values = {
        "model.intermediate_size": INTERMEDIATE_SIZE,
        "parallel.compile": json.dumps(is_compiled),
        "num_steps": num_steps,
        "schedule.warmup_steps": WARMUP_STEPS,
        "log_every_steps": LOG_STEPS,
        "heldout_sequences": 2 * BATCH_SIZE,
    }
    started = time.monotonic()
    metrics(folder, inputs, *(f"config.{name}={value}" for name, value in values.items()))
    command_seconds = time.monotonic() - started
    [job] = folder.glob("jobs/train-*")
    # The trainer's own tokens/s leave out the time between steps, which nanoGPT's would include.
    log = "".join(path.read_text() for path in job.rglob("*.log"))
    times = {int(step): datetime.fromisoformat(stamp).timestamp() for stamp, step in _OWN_STEP.findall(log)}
    index = output_files(JobFolder(str(job)))["checkpoint/index.json"]
    model = TransformerConfig(**Checkpoint(str(index)).state.model)
    return Run(
        tokens_per_second=tokens_per_second(times, num_steps),
        command_seconds=command_seconds,
        num_parameters=model.num_parameters,
    )


def compare(mode: str, ours: Sequence[Run], theirs: Sequence[Run]) -> Row:
    """Return the row of the median speeds; it fails if the models differ in size."""
    sides = (ours, theirs)
    speed, peer = (statistics.median(run.tokens_per_second for run in side) for side in sides)
    own_size, peer_size = (side[0].num_parameters for side in sides)
    return new_row(
        f"tokenmill run against nanoGPT, both {mode}",
        speed,
        "tokens/s",
        1,
        peer=round(peer, 1),
        ratio=round(speed / peer, 3),
        command_seconds=[round(statistics.median(run.command_seconds for run in side), 1) for side in sides],
        parameters=[own_size, peer_size],
        ok=abs(own_size / peer_size - 1) <= MAX_SIZE_DIFFERENCE,
    )


@contextmanager
def on_one_core() -> Iterator[None]:
    """Bind this process and its children to one core, so that no thread of either side gets a second."""
    cores = os.sched_getaffinity(0)
    os.sched_setaffinity(0, {max(cores)})
    try:
        yield
    finally:
        os.sched_setaffinity(0, cores)


def rows(checkout: Path, text: Path, *, work: str, quick: bool) -> list[Row]:
    """Return a row for each mode whose name contains ``work``."""
    num_steps = 40 if quick else 200
    num_rounds = 1 if quick else 3
    found = []
    with work_folder() as folder, on_one_core():
        inputs = split(text, folder / "documents")
        write_peer_data(inputs, folder)
        for mode, is_compiled in MODES.items():
            if work not in mode:
                continue
            ours: list[Run] = []
            theirs: list[Run] = []
            for number in range(num_rounds):  # in turns, since the machine's speed varies
                theirs.append(run_peer(checkout, folder, num_steps, is_compiled=is_compiled))
                ours.append(run_own(inputs, folder / f"{mode}-{number}", num_steps, is_compiled=is_compiled))
                print(f"{mode}: tokenmill {ours[-1]}, nanoGPT {theirs[-1]}", flush=True)
            found.append(compare(mode, ours, theirs))
            print(format_row(found[-1]), flush=True)
    return found
