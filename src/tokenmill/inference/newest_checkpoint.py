"""The model of a run whose training is unfinished: its newest checkpoint, with any adapters merged."""

import os
import re
import secrets
import shlex
from typing import Any

import torch
from torch import Tensor

from tokenmill import checkpoint, storage
from tokenmill.checkpoint import Box, Checkpoint
from tokenmill.checkpoint_index import list_steps, step_folder
from tokenmill.errors import FormatError, InputError
from tokenmill.inference.unfinished_runs import is_untrained, may_be_running, refuse_unfinished_training
from tokenmill.run_folder.ledger import JobFolder, input_files
from tokenmill.run_folder.lineage import is_training
from tokenmill.run_folder.reading import folders_of

__all__: list[str] = []

_PREFIX = "merged-"
_ADAPTER = re.compile(r"model\..*\.lora_a")
_SHARD_BYTES = 2_000_000_000


def find_newest_checkpoint(run: str, place: str, job: str, last: str) -> str:
    """Return the newest checkpoint of a run's last unfinished training; empty if a result is the model.

    Args:
        run: the run's folder.
        place: the model as the user named it.
        job: only this job; empty: any.
        last: the last complete job with a checkpoint; empty if there is none.

    Raises:
        InputError: the only result is the untrained model, and its training has no usable checkpoint.
    """
    folders = folders_of(run, job)
    names = list(folders)
    later = names[names.index(last) + 1 :] if last else names
    trainings = [name for name in later if folders[name].manifest() is None and is_training(folders[name])]
    for name in reversed(trainings):
        if url := _find_model(folders[name]):
            return url
    if trainings and last and is_untrained(folders[last]):
        refuse_unfinished_training(run, place)
        command = "status" if may_be_running(run, folders[trainings[0]]) else "resume"
        raise InputError(
            f"the training {trainings[0]} is not complete",
            where=place,
            expected="its result, or a checkpoint",
            got="only the untrained model",
            fix=f"tokenmill {command} {shlex.quote(run)}",
        )
    return ""


def find_newest_adapter(run: str, job: str, last: str) -> str:
    """Return the newest checkpoint of adapters in a run's unfinished trainings; empty if there is none.

    The arguments are those of ``find_newest_checkpoint``, but ``last`` has written an adapter.
    """
    for name, folder in reversed(folders_of(run, job).items()):
        if name == last:
            break
        root = folder.at("progress")
        steps = list_steps(root) if folder.manifest() is None else []
        if steps and has_adapter(step_folder(root, steps[-1])):
            return step_folder(root, steps[-1])
    return ""


def has_adapter(url: str) -> bool:
    """Return whether a training's checkpoint holds the adapter of a language model."""
    names = _list_tensors(url)
    return any(map(_ADAPTER.fullmatch, names)) and "model.score.weight" not in names


def open_base(job: JobFolder) -> Checkpoint:
    """Open the checkpoint that a fine-tuning began with."""
    files = input_files(job.sources["checkpoint"], "checkpoint", job.run_url)
    urls = {file.name.rpartition("/")[2]: file.url for file in files}
    return Checkpoint(urls.pop(checkpoint.INDEX_NAME), urls)


def _find_model(folder: JobFolder) -> str:
    """Return a training's newest checkpoint as a whole language model; empty if it cannot be one."""
    root = folder.at("progress")
    steps = list_steps(root)
    if not steps:
        return ""
    url = step_folder(root, steps[-1])
    if not any(".lora_" in name or name == "model.score.weight" for name in _list_tensors(url)):
        return url
    opened = checkpoint.open_folder(url)
    # Adapters on NF4 have learned to correct the rounding of their training's own layers.
    if "model.score.weight" in opened.names or opened.state.extra["config"].get("nf4"):
        return ""
    return _merge_adapters(folder, opened) if storage.is_local(url) else ""


def _list_tensors(url: str) -> list[str]:
    """Return the names in a checkpoint; none if its index is damaged, which its loader reports."""
    try:
        return checkpoint.open_folder(url).names
    except FormatError:
        return []


def _merge_adapters(job: JobFolder, learned: Checkpoint) -> str:
    """Return the folder of the base model with the adapters added, in a local job's folder.

    It is written once for a step, and replaces that of an earlier one. The result is empty if an adapter
    belongs to no matrix of the base, since it would be left out.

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
    base = open_base(job)
    adapted = {each.removesuffix("lora_a") + "weight" for each in learned.names if _ADAPTER.fullmatch(each)}
    if not adapted <= set(base.names):
        return ""
    own = f"{url}.{secrets.token_hex(4)}"  # another process may merge the same step
    try:
        _write_merged(own, base, learned)
        if not storage.exists(storage.join(url, checkpoint.INDEX_NAME)):
            os.replace(storage.local_path(own), storage.local_path(url))
    finally:
        checkpoint.remove(own)
    return url


def _write_merged(url: str, base: Checkpoint, learned: Checkpoint) -> None:
    shards: list[dict[str, Any]] = []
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
