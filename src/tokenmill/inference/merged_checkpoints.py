"""Turn a LoRA run's checkpoint for resuming into a model, which is merged with its base as it is read.

Such a checkpoint holds only the weights that were trained. When a user names it as a model,
``inference.resolving`` or the code that prepares a recipe's inputs calls this module. The model is an adapted
checkpoint (see ``models.checkpoint.adapted``). It is built in the run's working folder, and then moved to
``progress/merged-STEP`` in the training job's folder. Later calls and the tasks on other nodes find it there.
"""

import re
from dataclasses import replace

from tokenmill import storage
from tokenmill.errors import FormatError, InputError
from tokenmill.models.checkpoint import tensor_files
from tokenmill.models.checkpoint.adapted import BaseWeights, name_stored, write_adapted_index
from tokenmill.models.checkpoint.tensor_files import Box, Checkpoint
from tokenmill.models.lora_factors import find_factor_names
from tokenmill.models.mtp_weights import without_mtp
from tokenmill.run_folder.files.bases import COPY_FOLDER
from tokenmill.run_folder.files.checkpoint_index import INDEX_NAME, has_index
from tokenmill.run_folder.files.places import resolve_links
from tokenmill.run_folder.files.working_folder import staging_folder
from tokenmill.run_folder.history import SavedStep
from tokenmill.run_folder.holds import read_holds
from tokenmill.run_folder.ledger import JobFolder, input_files

_PREFIX = "merged-"
_FACTOR = re.compile(r"model\..*\.lora_[ab]")


def has_adapter(url: str) -> bool:
    """Return whether a training checkpoint holds LoRA adapters and is not that of a reward model."""
    names = _list_tensors(url)
    return any(map(_FACTOR.fullmatch, names)) and "model.score.weight" not in names


def open_base(job: JobFolder) -> Checkpoint:
    """Open the base checkpoint that a fine-tuning job started from, or the job's copy of it."""
    if has_index(job.at("progress", COPY_FOLDER)):
        return tensor_files.open_folder(job.at("progress", COPY_FOLDER))
    files = input_files(job.sources["checkpoint"], "checkpoint", job.run_url)
    urls = {file.name.rpartition("/")[2]: file.url for file in files}
    return Checkpoint(urls.pop(INDEX_NAME), urls)


def require_model(saved: SavedStep, where: str) -> str:
    """Return the folder of a checkpoint as a full language model, as ``locate_model`` does.

    Raises:
        InputError: the checkpoint cannot be turned into a full language model.
    """
    if url := locate_model(saved):
        return url
    raise InputError(
        f"the checkpoint of step {saved.step} cannot be loaded as a full language model",
        where=where,
        got="a reward model, or adapters on 4-bit weights",
        fix="export its adapter with tokenmill export RUN@STEP FOLDER --format adapter, or fine-tune with "
        "--keep-steps N, which keeps models",
    )


def locate_model(saved: SavedStep) -> str:
    """Return the folder of a checkpoint as a full language model. Adapters get a reference to their base.

    Returns an empty string for a reward model, and for adapters that cannot be merged.
    """
    url = saved.url
    if not any(".lora_" in name or name == "model.score.weight" for name in _list_tensors(url)):
        return url
    checkpoint = tensor_files.open_folder(url)
    # Adapters trained on NF4 weights have learned to correct the rounding errors of those weights, so they do
    # not fit the unquantized base model.
    if "model.score.weight" in checkpoint.names or checkpoint.state.extra["config"].get("nf4"):
        return ""
    return _store_as_model(saved.folder, checkpoint)


def _list_tensors(url: str) -> list[str]:
    """Return the tensor names of a checkpoint.

    Returns an empty list if the index is damaged. The code that loads the checkpoint reports that error.
    """
    try:
        return tensor_files.open_folder(url).names
    except FormatError:
        return []


def _store_as_model(job: JobFolder, tuned: Checkpoint) -> str:
    """Store the adapters as an adapted checkpoint inside the job's folder, and return its folder.

    A step is stored only once. Such models of other steps are deleted unless a reader holds them. Returns an
    empty string if an adapter matches no matrix of the base model, because readers would lose that adapter.

    Raises:
        StorageError: the job's folder cannot be written to.
    """
    name = f"{_PREFIX}{tuned.state.step:06d}"
    url = job.at("progress", name)
    if storage.exists(storage.join(url, INDEX_NAME)):
        return url
    held = {f"{_PREFIX}{step:06d}" for step in read_holds(job.at("progress"))}
    for existing in storage.list_names(job.at("progress")):
        # A name with a dot is the staging folder of such a model.
        if existing.startswith(_PREFIX) and existing not in {name, *held} and "." not in existing:
            tensor_files.remove(job.at("progress", existing))
    base = without_mtp(open_base(job))
    factors = {tensor_name for tensor_name in tuned.names if _FACTOR.fullmatch(tensor_name)}
    merged_factors = {factor for matrix in base.names for factor in find_factor_names(matrix, factors) or ()}
    if merged_factors != factors:
        return ""
    with staging_folder(job.run_url, url, INDEX_NAME) as staged:
        _write_adapted(str(staged), base, tuned, job.run_url)
    return url


def _write_adapted(url: str, base: Checkpoint, tuned: Checkpoint, run_url: str) -> None:
    """Write the trained weights, the tokenizer files and the index as an adapted checkpoint at ``url``."""
    boxes = {name_stored(name): Box.whole(values) for name, values in tuned.tensors().items()}
    shards = [tensor_files.write_shard(url, 0, boxes)]
    for name, source in tuned.files.items():
        if name != INDEX_NAME and not name.endswith(".safetensors"):  # the tokenizer
            storage.write_atomic(storage.join(url, name), storage.read_bytes(source))
            shards.append({"file": name, "sha256": tuned.sha256_of(name), "tensors": {}})
    # Leave out the counters, so that the result cannot be mistaken for a checkpoint to resume from.
    extra = {key: value for key, value in tuned.state.extra.items() if key != "counters"}
    lora = extra["config"]["lora"]
    weights = BaseWeights(
        source=base,
        folder=resolve_links(base.url).rpartition("/")[0],
        run_url=run_url,
        names={name: name for name in base.names if name.startswith("model.")},
        scale=lora["alpha"] / lora["rank"],
        dropout=lora.get("dropout", 0.0),
    )
    write_adapted_index(url, replace(tuned.state, extra=extra), shards, weights)
