"""Memory of the import of a large external model, and its time beside a plain copy of the files.

    python -m tools.bench.pretrained --work FOLDER              # 8 billion parameters; needs 50 GB there
    python -m tools.bench.pretrained --work FOLDER --billions 1

A model with the sizes of Llama 3 8B, or fewer blocks of it, is made of random numbers in bfloat16. A run
imports it. Memory is what the process itself holds; pages of files, which the system takes back any time, do
not count. Copying reads and writes the same bytes and takes their checksum, as an import must.
"""

import hashlib
import json
import platform
import shutil
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import torch
from safetensors.torch import save_file
from tools.lib.program import new_parser, new_row, report
from torch import Tensor

from tokenmill.models.huggingface.convert import shapes_of
from tokenmill.models.huggingface.families import tensor_table, write_config
from tokenmill.models.transformer_config import TransformerConfig

SHARD_BYTES = 2_000_000_000
"""Of the import, by default."""
FILE_BYTES = 5_000_000_000
RECIPE = """
name: import
inputs: {model: null}
jobs:
  import:
    entry: tokenmill.training.checkpointing.pretrained.run_import
    inputs: {model: model}
    config: {dtype: bfloat16}
    sharding: {mode: whole}
"""


def sizes(billions: float) -> TransformerConfig:
    """Llama 3 8B with as many blocks as make up a number of parameters."""
    return TransformerConfig(
        vocab_size=128_256,
        hidden_size=4096,
        num_layers=max(1, round(32 * (billions - 1.05) / 6.98)),
        num_heads=32,
        num_kv_heads=8,
        head_dim=128,
        intermediate_size=14_336,
        tied_embeddings=False,
    )


def make(folder: Path, config: TransformerConfig) -> None:
    """Write the model as it is found on the Hub: files of five gigabytes and an index."""
    folder.mkdir(parents=True)
    noise = torch.randn(1 << 27).bfloat16()  # one block of bits, again and again
    shapes = shapes_of(config)
    weight_map: dict[str, str] = {}
    pending: dict[str, Tensor] = {}

    def write() -> None:
        name = f"model-{len(set(weight_map.values())) + 1:05d}.safetensors"
        weight_map.update(dict.fromkeys(pending, name))
        save_file(pending, folder / name, metadata={"format": "pt"})
        pending.clear()

    for theirs, parts in tensor_table(config).items():
        shape = shapes[parts[0].name]
        count = int(torch.Size(shape).numel())
        whole = noise if count <= len(noise) else noise.repeat(-(-count // len(noise)))
        pending[theirs] = whole[:count].clone().view(shape)  # a view would keep all of `whole` alive
        if sum(value.nbytes for value in pending.values()) > FILE_BYTES:
            write()
    write()
    (folder / "model.safetensors.index.json").write_text(json.dumps({"weight_map": weight_map}))
    (folder / "config.json").write_text(json.dumps(write_config(config, seq_len=8192, dtype="bfloat16")))


def blocks(folder: Path) -> Iterator[bytes]:
    """All bytes of the weights."""
    for path in sorted(folder.glob("*.safetensors")):
        with path.open("rb") as source:
            yield from iter(lambda: source.read(1 << 24), b"")


def copy(folder: Path, target: Path) -> float:
    """Seconds in which the files are read, hashed and written."""
    began, digest = time.monotonic(), hashlib.sha256()
    with target.open("wb") as output:
        for block in blocks(folder):
            digest.update(block)
            output.write(block)
    seconds = time.monotonic() - began
    target.unlink()
    return seconds


def anonymous_bytes(pid: int) -> int:
    """Memory of a process and its children, without pages of files."""
    total, todo = 0, [pid]
    while todo:
        directory = Path("/proc") / str(todo.pop())
        try:
            lines = (directory / "status").read_text().splitlines()
            children = [
                child for file in directory.glob("task/*/children") for child in file.read_text().split()
            ]
        except (FileNotFoundError, ProcessLookupError):
            continue
        total += sum(1024 * int(line.split()[1]) for line in lines if line.startswith("RssAnon"))
        todo += map(int, children)
    return total


def run(folder: Path, work: Path) -> tuple[float, int]:
    """Wall seconds and peak memory of an import."""
    (work / "import.yaml").write_text(RECIPE)
    command = [sys.executable, "-m", "tokenmill.cli", "run", str(work / "import.yaml"), "--executor", "local"]
    command += ["--run-dir", str(work / "run"), "--set", f"inputs.model={folder}", "--quiet"]
    began, peak = time.monotonic(), 0
    with subprocess.Popen(command) as process:
        while process.poll() is None:
            peak = max(peak, anonymous_bytes(process.pid))
            time.sleep(0.05)
    if process.returncode:
        raise RuntimeError(f"the import ended with {process.returncode}")
    return time.monotonic() - began, peak


def main() -> int:
    """Measure, print and judge."""
    parser = new_parser(__doc__)
    parser.add_argument("--work", type=Path, required=True, help="a folder that is made and removed")
    parser.add_argument("--billions", type=float, default=8.0, help="parameters (%(default)s)")
    options = parser.parse_args()
    options.work.mkdir(parents=True)
    try:
        config = sizes(options.billions)
        make(options.work / "model", config)
        print(f"{platform.platform()}; {config.num_parameters / 1e9:.2f} billion parameters", flush=True)
        seconds, memory = run(options.work / "model", options.work)
        shutil.rmtree(options.work / "run")
        copied = copy(options.work / "model", options.work / "copy")
    finally:
        shutil.rmtree(options.work)
    rows = [
        new_row("memory, in shards", memory / SHARD_BYTES, "shards", at_most=1.6),
        new_row("seconds", seconds, "s", peer=copied, ratio=copied / seconds, at_least=0.7),
    ]
    return report("pretrained", rows, table=True)


if __name__ == "__main__":
    sys.exit(main())
