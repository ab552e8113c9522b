"""The job that replaces a pretrained model in a smoke test by a tiny one with random weights.

It reads only the real model's description and tokenizer, so the weights of a model on the Hub are not
downloaded.

inputs   original    a Hugging Face folder, a GGUF file, or one or several checkpoints
outputs  checkpoint  the tiny model; for several checkpoints, a folder for each of the first two
         tokenizer   the tokenizer of a Hugging Face or GGUF model
"""

from collections.abc import Iterator
from dataclasses import asdict, replace

import torch
from torch import Tensor

from tokenmill import storage
from tokenmill.alignment.weights import SCORE
from tokenmill.models.carried import TRAINED_PREFIX, Carried
from tokenmill.models.huggingface.convert import MULTIMODAL_KEY
from tokenmill.models.parameters import initialise
from tokenmill.models.shrinking import shrink_model
from tokenmill.models.stored import find_model
from tokenmill.models.transformer import Transformer
from tokenmill.models.transformer_config import TransformerConfig
from tokenmill.run_folder.files.checkpoint_index import INDEX_NAME, ORIGIN_KEY, State, read_index, state_of
from tokenmill.run_folder.jobs.job import Task
from tokenmill.run_folder.jobs.ports import Ports, ports, role
from tokenmill.training.checkpointing.importing import describe_import, write_checkpoint
from tokenmill.training.checkpointing.pretrained_config import ModelImportConfig, files_of

_MAX_CHECKPOINTS = 2
_REAL_WEIGHT_KEYS = (ORIGIN_KEY, MULTIMODAL_KEY)
"""The keys of a checkpoint's metadata through which later jobs would find the real weights."""


@role("conversion")
@ports(lambda _: Ports(needs=("original",), gives=("checkpoint", "tokenizer"), packages=("torch",)))
def run(config: ModelImportConfig, task: Task) -> None:
    """Write a tiny model with the architecture and the tokenizer of the input ``original``.

    Raises:
        InputError: the input is not a model, or a file is missing.
        FormatError: the model's description is damaged, or its family is unknown.
    """
    pieces = task.inputs("original")
    stored = find_model({piece.url: piece.url for piece in pieces})
    if stored is None or stored.kind != "checkpoint":
        state, tokenizer = describe_import(pieces, config)
        _write_tiny_model(task, state, "checkpoint", has_score=False)
        for name, data in files_of(tokenizer).items():
            with task.output(f"tokenizer/{name}") as file:
                file.write(data)
        return
    indexes = [piece for piece in pieces if piece.url.endswith(f"/{INDEX_NAME}")]
    for piece in indexes[:_MAX_CHECKPOINTS]:
        index = read_index(piece.url)
        folder = f"checkpoint/{piece.name.rpartition('/')[0]}" if len(indexes) > 1 else "checkpoint"
        _write_tiny_model(task, state_of(index), folder, has_score=SCORE in index["tensors"])


def _write_tiny_model(task: Task, real: State, output: str, *, has_score: bool) -> None:
    """Write the tiny form of a model as the output folder ``output``. A reward model ``has_score``."""
    sizes = shrink_model(TransformerConfig(**real.model))
    extra = {key: value for key, value in real.extra.items() if key not in _REAL_WEIGHT_KEYS}
    # The tiny model carries as many MTP layers as the real one, for the jobs that train or draft with them.
    num_carried = Carried.from_state(real).num_mtp_layers
    carried = Carried(num_mtp_layers=num_carried, is_mtp_trained=True)
    state = carried.add_to(replace(real, model=asdict(sizes), extra=extra))
    weights = _draw_weights(
        replace(sizes, num_mtp_layers=sizes.num_mtp_layers or num_carried), has_score=has_score
    )
    if num_carried:
        weights = ((name.replace("model.mtp.", f"{TRAINED_PREFIX}mtp."), value) for name, value in weights)
    folder = storage.join(task.progress_url, output)
    written = write_checkpoint(folder, weights, state, ModelImportConfig.shard_bytes)
    for name, url in written.files.items():
        task.adopt(url, f"{output}/{name}", sha256=written.sha256_of(name))


def _draw_weights(sizes: TransformerConfig, *, has_score: bool) -> Iterator[tuple[str, Tensor]]:
    """Yield the initial weights of a model, by their names in a checkpoint."""
    model = Transformer(sizes)
    initialise(model, seed=0)
    stored_names = model.state_dict().keys()
    for name, values in (*model.named_parameters(), *model.named_buffers()):
        if name in stored_names:
            yield f"model.{name}", values.detach()
    if has_score:
        yield SCORE, torch.randn(1, sizes.hidden_size, generator=torch.Generator().manual_seed(0))
