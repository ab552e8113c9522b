"""Jobs for evaluation_own.py and evaluation_peer.py: one model in two forms, and prepared items.

GGUF file ──▶ checkpoint of ours, Hugging Face folder, tokenizer.json
rows of benchmarks ──suite──▶ prepared items, which both sides read
"""

import json
import os
import subprocess
import sys
from collections.abc import Iterator, Mapping, Sequence
from itertools import islice
from pathlib import Path
from typing import Any

import torch
from tools.lib.tasks import piece_of

from tokenmill import storage
from tokenmill.evaluation.tasks.items import Item, Problem
from tokenmill.evaluation.tasks.manager import TaskManager
from tokenmill.evaluation.tasks.suites import PromptingConfig
from tokenmill.models.checkpoint.tensor_files import Box, write_index, write_shard
from tokenmill.models.gguf.reader import GgufModel
from tokenmill.models.huggingface.convert import hf_files
from tokenmill.run_folder.files.checkpoint_index import State
from tokenmill.tokens.gguf_tokenizer import tokenizer_files

HERE = Path(__file__).resolve().parent
Task = dict[str, Any]


def write_model(path: Path, folder: Path) -> dict[str, Any]:
    """Write a GGUF model as both sides read it; returns the job's fields that name it."""
    source = GgufModel(str(path))
    weights = dict(source.tensors())
    boxes = {f"model.{name}": Box.whole(value) for name, value in weights.items()}
    options = dict(vars(source.config))
    state = State(step=0, consumed_tokens=0, model=options, extra={})
    checkpoint, model = folder / "checkpoint", folder / "model"
    write_index(str(checkpoint), state, [write_shard(str(checkpoint), 0, boxes)])
    model.mkdir()
    for name, data in hf_files(
        source.config, weights.__getitem__, seq_len=source.seq_len, dtype=torch.float32
    ):
        (model / name).write_bytes(data)
    tokenizer = folder / "tokenizer" / "tokenizer.json"
    tokenizer.parent.mkdir()
    for name, data in tokenizer_files(source.metadata, where=str(path)).items():
        (tokenizer.parent / name).write_bytes(data)
    end_token = source.metadata["tokenizer.ggml.tokens"][source.metadata["tokenizer.ggml.eos_token_id"]]
    return {
        "checkpoint": str(checkpoint),
        "model": str(model),
        "tokenizer": str(tokenizer),
        "end_token": end_token,
        "seq_len": min(source.seq_len, 2048),
    }


def read_items(
    name: str, path: Path, ask: PromptingConfig, number: int, shots: Sequence[Path] = ()
) -> list[Item | Problem]:
    """The first items of a file of a benchmark's rows; ``shots`` are files of rows for examples."""
    formats = {each.name: name for each in (path, *shots)}
    asker = TaskManager("", formats, {"*": ask}, (), [piece_of(shot) for shot in shots])
    return list(islice(asker.read(piece_of(path)), number))


def write_task(name: str, items: Sequence[Item | Problem], folder: Path) -> Task:
    """Write items as prepared ones; returns the task of a job.

    The peer puts one space before an answer, unless an answer of the task begins without.
    """
    first = items[0]
    lines = list(map(_line, items))
    is_last_word = isinstance(first, Item) and len(first.choices) == 1  # the peer puts no space there
    has_space = not is_last_word and all(
        text.startswith(" ") for line in lines for text in line.get("choices", [" "])
    )
    for line in lines:
        line["texts"] = [text[has_space:] for text in line.get("choices", [])]
        line["answer"] = line.get("answers", [""])[0]
    (folder / f"{name}.jsonl").write_bytes(b"".join(map(storage.dump_json, lines)))
    kind = "written" if isinstance(first, Problem) else "last word" if is_last_word else "choice"
    task: dict[str, Any] = {"name": name, "file": f"{name}.jsonl", "kind": kind, "delimiter": " " * has_space}
    if isinstance(first, Problem):
        task |= {"stops": list(first.stops), "max_new_tokens": first.max_new_tokens}
    return task


def _line(item: Item | Problem) -> dict[str, Any]:
    common = {"id": item.id, "task": item.task, "prefix": item.prefix, "query": item.query}
    if isinstance(item, Item):
        return common | {"choices": list(item.choices), "gold": item.gold}
    written = {"answers": list(item.answers), "judge": item.judge, "stops": list(item.stops)}
    return common | written | {"max_new_tokens": item.max_new_tokens}


def run(python: str, program: str, folder: Path) -> dict[str, Any]:
    """Run one side on the job of a folder, on one thread; raises RuntimeError if it fails."""
    side = program.removeprefix("evaluation_")
    environment = {**os.environ, "OMP_NUM_THREADS": "1", "MKL_NUM_THREADS": "1"}
    command = [python, str(HERE / f"{program}.py"), str(folder)]
    done = subprocess.run(command, capture_output=True, text=True, check=False, env=environment)
    if done.returncode:
        raise RuntimeError(f"{program} failed: {done.stderr[-3000:]}")
    result: dict[str, Any] = json.loads((folder / f"{side}.json").read_text())
    return result


def both(job: Mapping[str, Any], peer: str, folder: Path) -> Iterator[dict[str, Any]]:
    """Answers of this project, then of the peer."""
    (folder / "job.json").write_text(json.dumps(job))
    yield run(sys.executable, "evaluation_own", folder)
    yield run(peer, "evaluation_peer", folder)
