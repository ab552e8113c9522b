"""The training of the recipe ``shakespeare`` against nanoGPT's train.py, for tools.bench.commands.

Equal on both sides: the text, tokenized beforehand into 257 ids; the GPT-2 architecture and its sizes;
context, batch size, float32, torch.compile or none; a log line every ten steps, 48 evaluated sequences and
one checkpoint; the settings of malloc, and one core for all processes.

Different: only our LayerNorms have a bias. nanoGPT takes one step more than it is asked for, so we ask
for one less. It evaluates with the compiled model, and calls torch's fused AdamW only on a GPU.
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
import yaml
from tools.lib.meter import KEEP_FREED_MEMORY, ONE_THREAD
from tools.lib.program import ROOT, Row, new_row
from tools.lib.runs import output_files

from tokenmill.models.transformer_config import TransformerConfig
from tokenmill.run_folder.files.checkpoint_index import read_index, state_of
from tokenmill.run_folder.ledger import JobFolder

MODES = {"eager": False, "compiled": True}
"""Name -> whether both sides use torch.compile."""
VOCAB_SIZE = 257
SEQ_LEN = 64
BATCH_SIZE = 12
MODELS: Mapping[str, Mapping[str, object]] = {
    "gpt2": {
        "intermediate_size": 512,
        "gated_mlp": False,
        "activation": "gelu",
        "norm_kind": "layer",
        "learned_positions": SEQ_LEN,
    },
    "llama": {"intermediate_size": 344},
}
"""Name -> changes to the recipe's model. The Llama is for information: only its size is nanoGPT's."""
MAX_SIZE_DIFFERENCE = 0.01
LOG_STEPS = 10
NUM_STEPS = 200
_RECIPE = ROOT / "configs/recipes/shakespeare.yaml"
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
        "eval_interval": num_steps - 1,
        "log_interval": LOG_STEPS,
        "block_size": SEQ_LEN,
        "batch_size": BATCH_SIZE,
        "n_layer": 4,
        "n_head": 4,
        "n_embd": 128,
        "max_iters": num_steps - 1,
        "lr_decay_iters": num_steps,
        "warmup_iters": num_steps // 10,
        "dropout": 0.0,
    }
    script = [sys.executable, "train.py", "config/train_shakespeare_char.py"]
    script += [f"--{name}={value}" for name, value in flags.items()]
    return ["env", "-C", checkout.resolve(), *ONE_THREAD, *KEEP_FREED_MEMORY, *script]


def write_data_recipe(inputs: Mapping[str, Path], folder: Path) -> Path:
    """Write the recipe without its training, and return its path."""
    recipe = yaml.safe_load(_RECIPE.read_bytes())
    del recipe["jobs"]["train"]
    sources = {name: str(path) for name, path in inputs.items()}
    return _write_recipe(folder / "data.yaml", sources, recipe["jobs"])


def write_training_recipe(data_run: Path, model: str, num_steps: int, *, is_compiled: bool) -> Path:
    """Write the recipe's training alone, on the tokens of a finished run, and return its path."""
    job = yaml.safe_load(_RECIPE.read_bytes())["jobs"]["train"]
    sources = {
        name: str(data_run.joinpath("latest", *port.split("."))) for name, port in job["inputs"].items()
    }
    job["inputs"] = {name: name for name in sources}
    job["config"]["model"].update(MODELS[model])
    job["config"]["schedule"]["warmup_steps"] = num_steps // 10
    job["config"].update(
        parallel={"compile": is_compiled},
        num_steps=num_steps,
        log_every_steps=LOG_STEPS,
        heldout_sequences=4 * BATCH_SIZE,  # nanoGPT takes two batches at the start, and two at the end
    )
    return _write_recipe(data_run.with_name(f"training-{model}.yaml"), sources, {"train": job})


def _write_recipe(path: Path, inputs: Mapping[str, str], jobs: Mapping[str, object]) -> Path:
    path.write_text(yaml.safe_dump({"name": path.stem, "inputs": inputs, "jobs": jobs}), encoding="utf-8")
    return path


def count_parameters(run: Path) -> int:
    """Return the size of the model that our run has saved."""
    [job] = run.glob("jobs/train-*")
    index = output_files(JobFolder(str(job)))["checkpoint/index.json"]
    return TransformerConfig(**state_of(read_index(str(index))).model).num_parameters


def read_peer_parameters(peer_output: str) -> int:
    """Return the size of its model that nanoGPT has printed."""
    return sum(int(count.replace(",", "")) for count in _PEER_PARAMETERS.findall(peer_output))


def is_same_size(num_parameters: int, peer_parameters: int) -> bool:
    """Return whether the two models are of the same size, apart from our biases."""
    return abs(num_parameters - peer_parameters) <= MAX_SIZE_DIFFERENCE * peer_parameters


def compare_sizes(work: str, num_parameters: int, peer_output: str) -> Row:
    """Return a row that fails if nanoGPT has printed another size of its model."""
    peer = read_peer_parameters(peer_output)
    is_equal = is_same_size(num_parameters, peer)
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
