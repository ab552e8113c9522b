"""``tokenmill run shakespeare`` against nanoGPT's train.py, for tools/bench/commands.

Equal on both sides: the text and its 257 token ids, layers, width, heads, context, batch size, float32,
torch.compile or none, a log line every ten steps, the settings of malloc, and one core for all processes.
Our MLP is widened until the numbers of parameters are within 1 %.

Different: ours is a Llama (RoPE, RMSNorm, SwiGLU) and nanoGPT's a GPT-2. We call torch's fused AdamW, which
nanoGPT does only on a GPU. Only our command tokenizes the text.
"""

import json
import os
import pickle
import re
import sys
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path

import numpy as np
from lib.program import Row, new_row
from lib.runs import output_files

from tokenmill.checkpoint_index import read_index, state_of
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
NUM_STEPS = 200
_PEER_VARIABLES = {
    "OMP_NUM_THREADS": "1",
    # Our trainer sets these two for itself, in keep_freed_memory.
    "MALLOC_TRIM_THRESHOLD_": str(1 << 30),
    "MALLOC_MMAP_THRESHOLD_": str(1 << 30),
}
_PEER_PARAMETERS = re.compile(r"parameter tensors: \d+, with ([\d,]+) parameters")


def write_peer_data(inputs: Mapping[str, Path], folder: Path) -> None:
    """Write the bytes of our documents in the format of nanoGPT's prepare.py."""
    for name, file_name in (("text", "train.bin"), ("heldout", "val.bin")):
        data = json.loads(inputs[name].read_bytes())["text"].encode()
        np.frombuffer(data, dtype=np.uint8).astype(np.uint16).tofile(folder / file_name)
    (folder / "meta.pkl").write_bytes(pickle.dumps({"vocab_size": VOCAB_SIZE}))


def build_peer_command(checkout: Path, folder: Path, num_steps: int, *, is_compiled: bool) -> list[object]:
    """Return nanoGPT's command, with the sizes of its README's "I only have a macbook"."""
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
        "warmup_iters": num_steps // 10,
        "dropout": 0.0,
    }
    variables = [f"{name}={value}" for name, value in _PEER_VARIABLES.items()]
    script = [sys.executable, "train.py", "config/train_shakespeare_char.py"]
    script += [f"--{name}={value}" for name, value in flags.items()]
    return ["env", "-C", checkout.resolve(), *variables, *script]


def list_own_arguments(inputs: Mapping[str, Path], num_steps: int, *, is_compiled: bool) -> list[object]:
    """Return the arguments of `tokenmill run` for the same training."""
    values = {
        "model.intermediate_size": INTERMEDIATE_SIZE,
        "parallel.compile": json.dumps(is_compiled),
        "num_steps": num_steps,
        "schedule.warmup_steps": num_steps // 10,
        "log_every_steps": LOG_STEPS,
        "heldout_sequences": 2 * BATCH_SIZE,
    }
    overrides = [f"--set=jobs.train.config.{name}={value}" for name, value in values.items()]
    return ["shakespeare", "--data", inputs["text"], "--heldout", inputs["heldout"], *overrides]


def count_parameters(run: Path) -> int:
    """Return the size of the model that our run has saved."""
    [job] = run.glob("jobs/train-*")
    index = output_files(JobFolder(str(job)))["checkpoint/index.json"]
    return TransformerConfig(**state_of(read_index(str(index))).model).num_parameters


def compare_sizes(work: str, num_parameters: int, peer_output: str) -> Row:
    """Return a row that fails if nanoGPT has printed another size of its model."""
    peer = sum(int(count.replace(",", "")) for count in _PEER_PARAMETERS.findall(peer_output))
    is_equal = abs(num_parameters - peer) <= MAX_SIZE_DIFFERENCE * peer
    return new_row(f"{work}, size of the model", num_parameters, "parameters", 0, peer=peer, ok=is_equal)


@contextmanager
def on_one_core() -> Iterator[None]:
    """Bind this process and its children to one core, so that no thread of either side gets a second."""
    cores = os.sched_getaffinity(0)
    os.sched_setaffinity(0, {max(cores)})
    try:
        yield
    finally:
        os.sched_setaffinity(0, cores)
