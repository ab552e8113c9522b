"""A whole model from the checkpoint of an unfinished LoRA training, which holds only what it learns."""

import os
import secrets

import torch
from torch import Tensor

from tokenmill import checkpoint, storage
from tokenmill.checkpoint import Box, Checkpoint
from tokenmill.executors.ledger import JobFolder, input_files

__all__: list[str] = []

_PREFIX = "merged-"
_SHARD_BYTES = 2_000_000_000


def merge_adapters(job: JobFolder, learned: Checkpoint) -> str:
    """Return the folder of the base model with the adapters added, in a local job's folder.

    It is written once for a step, and replaces that of an earlier one.

    Raises:
        StorageError: the job's folder cannot be written to.
    """
    name = f"{_PREFIX}{learned.state.step:06d}"
    url = job.at("progress", name)
    if storage.exists(storage.join(url, checkpoint.INDEX_NAME)):
        return url
    for earlier in storage.list_names(job.at("progress")):
        if earlier.startswith(_PREFIX) and earlier < name and "." not in earlier:
            checkpoint.remove(job.at("progress", earlier))
    files = input_files(job.sources["checkpoint"], "checkpoint", job.run_url)
    urls = {file.name.rpartition("/")[2]: file.url for file in files}
    base = Checkpoint(urls.pop(checkpoint.INDEX_NAME), urls)
    own = f"{url}.{secrets.token_hex(4)}"  # another process may merge the same step
    try:
        _write_merged(own, base, learned)
        if not storage.exists(storage.join(url, checkpoint.INDEX_NAME)):
            os.replace(storage.local_path(own), storage.local_path(url))
    finally:
        checkpoint.remove(own)
    return url


def _write_merged(url: str, base: Checkpoint, learned: Checkpoint) -> None:
    shards = []
    boxes: dict[str, Box] = {}
    num_bytes = 0
    for name in (each for each in base.names if each.startswith("model.")):
        if num_bytes > _SHARD_BYTES:
            shards.append(checkpoint.write_shard(url, len(shards), boxes))
            boxes = {}
            num_bytes = 0
        boxes[name] = Box.whole(_merge_weight(name, base, learned))
        num_bytes += boxes[name].values.nbytes
    shards.append(checkpoint.write_shard(url, len(shards), boxes))
    checkpoint.write_index(url, learned.state, shards)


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
