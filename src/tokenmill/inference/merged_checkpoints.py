"""A checkpoint of a fine-tuning as a whole model: its base with the adapters merged."""

import os
import re
import secrets
from dataclasses import replace
from typing import Any

import torch
from torch import Tensor

from tokenmill import storage
from tokenmill.checkpoint import tensor_files
from tokenmill.checkpoint.tensor_files import Box, Checkpoint
from tokenmill.errors import FormatError, InputError
from tokenmill.run_folder.history import SavedStep
from tokenmill.run_folder.holds import read_holds
from tokenmill.run_folder.ledger import JobFolder, input_files

__all__: list[str] = []

_PREFIX = "merged-"
_ADAPTER = re.compile(r"model\..*\.lora_a")
_SHARD_BYTES = 2_000_000_000


def has_adapter(url: str) -> bool:
    """Return whether a training's checkpoint holds the adapter of a language model."""
    names = _list_tensors(url)
    return any(map(_ADAPTER.fullmatch, names)) and "model.score.weight" not in names


def open_base(job: JobFolder) -> Checkpoint:
    """Open the checkpoint that a fine-tuning began with."""
    files = input_files(job.sources["checkpoint"], "checkpoint", job.run_url)
    urls = {file.name.rpartition("/")[2]: file.url for file in files}
    return Checkpoint(urls.pop(tensor_files.INDEX_NAME), urls)


def require_model(saved: SavedStep, where: str) -> str:
    """Return ``locate_model``; raises InputError if the checkpoint cannot be a whole language model."""
    if url := locate_model(saved):
        return url
    raise InputError(
        f"the checkpoint of step {saved.step} is no whole language model",
        where=where,
        got="a reward model, adapters on 4-bit weights, or adapters in an object store",
        fix="for its adapter: tokenmill export RUN@STEP FOLDER --format adapter; with --keep-steps N, a "
        "fine-tuning keeps whole models",
    )


def locate_model(saved: SavedStep) -> str:
    """Return the folder of a checkpoint as a whole language model; empty if it cannot be one."""
    url = saved.url
    if not any(".lora_" in name or name == "model.score.weight" for name in _list_tensors(url)):
        return url
    opened = tensor_files.open_folder(url)
    # Adapters on NF4 have learned to correct the rounding of their training's own layers.
    if "model.score.weight" in opened.names or opened.state.extra["config"].get("nf4"):
        return ""
    return _merge_adapters(saved.folder, opened) if storage.is_local(url) else ""


def _list_tensors(url: str) -> list[str]:
    """Return the names in a checkpoint; none if its index is damaged, which its loader reports."""
    try:
        return tensor_files.open_folder(url).names
    except FormatError:
        return []


def _merge_adapters(job: JobFolder, learned: Checkpoint) -> str:
    """Return the folder of the base model with the adapters added, in a local job's folder.

    It is written once for a step, and replaces those of other steps that nobody reads. The result is empty if
    an adapter belongs to no matrix of the base, since it would be left out.

    Raises:
        StorageError: the job's folder cannot be written to.
    """
    name = f"{_PREFIX}{learned.state.step:06d}"
    url = job.at("progress", name)
    if storage.exists(storage.join(url, tensor_files.INDEX_NAME)):
        return url
    held = {f"{_PREFIX}{step:06d}" for step in read_holds(job.at("progress"))}
    for other in storage.list_names(job.at("progress")):
        if other.startswith(_PREFIX) and other not in {name, *held} and "." not in other:
            tensor_files.remove(job.at("progress", other))
    base = open_base(job)
    adapted = {each.removesuffix("lora_a") + "weight" for each in learned.names if _ADAPTER.fullmatch(each)}
    if not adapted <= set(base.names):
        return ""
    own = f"{url}.{secrets.token_hex(4)}"  # another process may merge the same step
    try:
        _write_merged(own, base, learned)
        if not storage.exists(storage.join(url, tensor_files.INDEX_NAME)):
            os.replace(storage.local_path(own), storage.local_path(url))
    finally:
        tensor_files.remove(own)
    return url


def _write_merged(url: str, base: Checkpoint, learned: Checkpoint) -> None:
    shards: list[dict[str, Any]] = []
    boxes: dict[str, Box] = {}
    num_bytes = 0
    for name in (each for each in base.names if each.startswith("model.")):
        if num_bytes > _SHARD_BYTES:
            shards.append(tensor_files.write_shard(url, len(shards), boxes))
            boxes = {}
            num_bytes = 0
        boxes[name] = Box.whole(_merge_weight(name, base, learned))
        num_bytes += boxes[name].values.nbytes
    shards.append(tensor_files.write_shard(url, len(shards), boxes))
    for name, source in learned.files.items():
        if name != tensor_files.INDEX_NAME and not name.endswith(".safetensors"):  # the tokenizer
            storage.write_atomic(storage.join(url, name), storage.read_bytes(source))
            shards.append({"file": name, "sha256": learned.sha256_of(name), "tensors": {}})
    # Without the counters it cannot be mistaken for a checkpoint to resume from.
    extra = {key: value for key, value in learned.state.extra.items() if key != "counters"}
    tensor_files.write_index(url, replace(learned.state, extra=extra), shards)


def _merge_weight(name: str, base: Checkpoint, learned: Checkpoint) -> Tensor:
    """Return W + (α / r) B A for a matrix with an adapter, and else the newest values of a weight."""
    weight = (learned if name in learned.names else base).read(name)
    base.close()  # or the mapped pages would double the resident memory
    layer = name.removesuffix(".weight")
    if f"{layer}.lora_a" not in learned.names:
        return weight
    lora = learned.state.extra["config"]["lora"]
    dtype = torch.promote_types(weight.dtype, torch.float32)  # bfloat16 would round a small change away
    factors = [learned.read(f"{layer}.lora_{side}").to(dtype) for side in "ba"]
    return weight.to(dtype).addmm_(*factors, alpha=lora["alpha"] / lora["rank"])
