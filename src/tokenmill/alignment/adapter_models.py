"""Use a LoRA adapter as a model, by merging it into the base model that its config names.

A recipe imports the adapter and its base as an adapted checkpoint (``run_import``). A command merges each
matrix while loading it (``load_adapter``). It keeps no merged copy, which would become stale if the adapter
or its base were edited.
"""

import contextlib
import logging
from collections.abc import Iterator, Sequence
from dataclasses import replace

import torch

from tokenmill import storage
from tokenmill.alignment.adapted_models import keep_base, write_adapted
from tokenmill.alignment.adapter_stages import shares_gate_factor
from tokenmill.alignment.adapters import AdapterMergeConfig, MergedModel, find_files, merge_adapter
from tokenmill.alignment.prepare import write_tokenizer
from tokenmill.errors import IdentityError
from tokenmill.executors.references.adapter_names import ADAPTER_CONFIG, find_base
from tokenmill.executors.references.other_runs import merge_command
from tokenmill.executors.references.queued_models import refuse_replaced_models
from tokenmill.inference.configs import EngineConfig
from tokenmill.inference.loading import LoadedModel, load_tensors
from tokenmill.inference.resolving import ResolvedModel, resolve_model, tokenizer_of
from tokenmill.models.checkpoint import tensor_files
from tokenmill.models.checkpoint.adapted import BaseWeights
from tokenmill.models.checkpoint.tensor_files import Box
from tokenmill.models.gguf.file import parts_of
from tokenmill.models.stored import find_model
from tokenmill.parallel.collectives import World, alone
from tokenmill.run_folder.jobs.job import Piece, Task
from tokenmill.run_folder.jobs.kinds import read_kinds
from tokenmill.run_folder.jobs.ports import Ports, ports, role
from tokenmill.run_folder.reading import read_run
from tokenmill.storage.temporary import temporary_folder
from tokenmill.tokens.files import load_tokenizer
from tokenmill.tokens.tokenizer import Tokenizer
from tokenmill.training.checkpointing.importing import (
    TEMPORARY_SHARD_BYTES,
    import_model,
    publish_weights,
    write_checkpoint,
)
from tokenmill.training.checkpointing.masters import exact_name
from tokenmill.training.checkpointing.pretrained_config import ModelImportConfig, files_of
from tokenmill.training.checkpointing.saving import adopt_checkpoint

_FOR_TEXT = AdapterMergeConfig(nf4=None, text_only=True)
"""The options of a merge whose result tokenmill runs, which never uses an encoder."""
_WHOLE = AdapterMergeConfig(nf4=None)
"""The options of a merge whose result may be exported, with its encoders."""
_log = logging.getLogger("tokenmill.alignment")


@role("import", model_from="model", tokenizer_from="model")
@ports(lambda _: Ports(needs=("model", "adapter"), takes=("tokenizer",), gives=("checkpoint", "tokenizer")))
def run_import(config: ModelImportConfig, task: Task) -> None:
    """Import a model with an adapter on it. The weights are always read in float32."""
    refuse_replaced_models(task)
    given_tokenizer = load_tokenizer(task.inputs("tokenizer")) if task.inputs("tokenizer") else None
    folder = storage.join(task.progress_url, "source")
    with _merge(
        task.inputs("model"),
        task.inputs("adapter"),
        given_tokenizer,
        folder,
        config.implementation,
        _WHOLE if _is_handed_on(task) else _FOR_TEXT,
    ) as merged:
        if shares_gate_factor(merged.factors):
            _publish_adapted(task, merged)
        else:  # an adapted checkpoint has one factor A for the gate and up matrices of an expert
            publish_weights(
                task,
                merged.weights,
                merged.state,
                shard_bytes=config.shard_bytes,
                is_compact=True,
                carried_from=merged.base,
            )
    write_tokenizer(task, merged.tokenizer)
    task.report.warn(f"Warnings of {task.job.name}", *merged.warnings)  # `_merge` has logged them
    tensor_files.remove(folder)


def _publish_adapted(task: Task, merged: MergedModel) -> None:
    """Write the job's output ``checkpoint`` as the adapter's weights and a reference to the base."""
    source = merged.base
    trained = dict(merged.saved)
    for name, (factor_b, factor_a) in merged.factors.items():
        module = name.removesuffix(".weight")
        trained |= {f"{module}.lora_b": factor_b, f"{module}.lora_a": factor_a}
    nf4_dtypes = {f"model.{name}": dtype for name, dtype in merged.rounded.items()}
    # QLoRA quantized the weights that the model was loaded with, which are not the master weights.
    names = [name for name in source.names if name.startswith("model.")]
    base = BaseWeights(
        source=source,
        folder=keep_base(task, source),
        run_url=task.run_url,
        names={name: name if name in nf4_dtypes else exact_name(source, name) for name in names},
        scale=1.0,
        nf4_dtypes=nf4_dtypes,
    )
    folder = storage.join(task.progress_url, "imported")
    boxes = {name: Box.whole(values) for name, values in trained.items()}
    write_adapted(boxes, folder, merged.state, base, alone(torch.device("cpu")))
    adopt_checkpoint(task, folder, "checkpoint")


def _is_handed_on(task: Task) -> bool:
    """Return whether a job of the run makes a new model or an export from the imported model."""
    if not task.run_url:
        return False
    run = read_run(task.run_url)
    kinds = read_kinds(run)
    readers = [
        kinds[job["name"]]
        for job in run["recipe"]["jobs"]
        if job["inputs"].get("checkpoint") == f"{task.job.name}.checkpoint"
    ]
    return any(kind.is_training or kind.role in ("new_tokens", "conversion", "export") for kind in readers)


def load_adapter(adapter: ResolvedModel, config: EngineConfig, world: World | None) -> LoadedModel:
    """Load an adapter merged into its base model, or this rank's shard of the merged model.

    Raises the same errors as ``load_model``.
    """
    with _open_merged(adapter, _FOR_TEXT) as merged:
        return load_tensors(adapter, merged.weights, merged.state, merged.tokenizer, config, world)


def write_merged(adapter: ResolvedModel, folder: str) -> ResolvedModel:
    """Write the merged model into ``folder`` as a checkpoint and a tokenizer, and return that model."""
    model = replace(adapter, url=f"{folder}/checkpoint", tokenizer_url=f"{folder}/tokenizer")
    with _open_merged(adapter, _WHOLE) as merged:
        write_checkpoint(
            model.url,
            merged.weights,
            merged.state,
            TEMPORARY_SHARD_BYTES,
            is_compact=True,
            carried_from=merged.base,
        )
    for name, data in files_of(merged.tokenizer).items():
        storage.write_atomic(storage.join(model.tokenizer_url, name), data)
    return model


@contextlib.contextmanager
def _open_merged(adapter: ResolvedModel, config: AdapterMergeConfig) -> Iterator[MergedModel]:
    """Yield the adapter merged into its base model, downloading the base model if necessary."""
    named_base = find_base(adapter.url, adapter.place)
    base = resolve_model(named_base.model + adapter.typed_options)
    tokenizer_url = adapter.tokenizer_url or named_base.tokenizer
    adapter_tokenizer = tokenizer_of(adapter.url, adapter.place, tokenizer_url) if tokenizer_url else None
    with (
        temporary_folder("tokenmill-adapter-") as folder,
        _merge(
            _list_pieces(base),
            _list_pieces(adapter),
            adapter_tokenizer,
            str(folder),
            base.implementation,
            config,
        ) as merged,
    ):
        yield merged


def _list_pieces(model: ResolvedModel) -> list[Piece]:
    """Return a model's files in the form of job inputs, which is what the merge reads."""
    urls = list(model.files.values()) or parts_of(model.url)
    return [
        Piece(url=url, name=url.rpartition("/")[2], file_index=0, start=0, end=0, num_bytes=0) for url in urls
    ]


@contextlib.contextmanager
def _merge(
    base: Sequence[Piece],
    adapter: Sequence[Piece],
    adapter_tokenizer: Tokenizer | None,
    folder: str,
    implementation: str,
    config: AdapterMergeConfig,
) -> Iterator[MergedModel]:
    """Yield the model that results from merging ``adapter`` into ``base``.

    A base model that is not a tokenmill checkpoint is read in place, through an index written to ``folder``.
    ``adapter_tokenizer`` is None if the adapter has no tokenizer.
    """
    adapter_folder = find_files(adapter)[ADAPTER_CONFIG].rpartition("/")[0]
    stored = find_model({piece.name: piece.url for piece in base})
    tokenizer = None
    if stored is not None and stored.kind == "checkpoint":
        source = tensor_files.open_pieces(base)
    else:
        source, tokenizer = import_model(base, folder, None, implementation, is_temporary=True)
    with contextlib.closing(source):  # NFS cannot remove a file that is still mapped
        try:
            tokenizer = (
                tokenizer or adapter_tokenizer or load_tokenizer([*base, *adapter], where=adapter_folder)
            )
            grown_folder = storage.join(folder, "grown")
            merged = merge_adapter(source, tokenizer, adapter, config, grown_folder, own=adapter_tokenizer)
        except IdentityError as error:
            fix = f"{merge_command('BASE_MODEL', adapter_folder)}; there, {error.fix}"
            raise IdentityError(
                error.what, where=adapter_folder, expected=error.expected, got=error.got, fix=fix
            ) from error
        for warning in merged.warnings:
            _log.warning("%s", warning)
        yield merged
