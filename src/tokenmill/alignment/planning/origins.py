"""Sizes of a model and length of examples, for inputs that earlier jobs of the recipe have yet to write."""

from tokenmill import checkpoint, moved, storage, values
from tokenmill.alignment.examples import max_tokens_of
from tokenmill.executors.planning.estimate import InputOrigin
from tokenmill.models.gguf.reader import GgufModel
from tokenmill.models.huggingface.convert import CONFIG_NAME, HfModel
from tokenmill.models.presets import PRESETS, preset
from tokenmill.models.transformer_config import TransformerConfig
from tokenmill.training.planning.sizing import planned
from tokenmill.training.trainer_config import TrainerConfig

__all__ = ["importer_of", "max_tokens_at", "sizes_at"]

_IMPORT = "tokenmill.training.checkpointing.pretrained.run_import"
_PREPARE = "tokenmill.alignment.prepare.run"
_TRAINER = "tokenmill.training.trainer.run"


def _is(origin: InputOrigin, entry: str) -> bool:
    return moved.first_name(origin.entry) == moved.first_name(entry)


def sizes_at(origin: InputOrigin | None) -> TransformerConfig | None:
    """Sizes of the model that an input has or will have; None if they cannot be known yet.

    Raises:
        InputError: a file of the model is missing.
        FormatError: it is damaged, or of an unknown family.
    """
    if origin is None:
        return None
    if _is(origin, _TRAINER):
        return _trained_sizes(origin)
    if origin.entry:
        return sizes_at(origin.inputs.get("model" if _is(origin, _IMPORT) else "checkpoint"))
    files = sorted(origin.files().items(), key=lambda file: -file[0].count("/"))  # not onnx/config.json
    urls = {name.rpartition("/")[2]: url for name, url in files}
    if checkpoint.INDEX_NAME in urls:
        return TransformerConfig(**checkpoint.Checkpoint(urls[checkpoint.INDEX_NAME]).state.model)
    packed = sorted(url for name, url in urls.items() if name.endswith(".gguf"))
    if CONFIG_NAME in urls and (not packed or any(name.endswith((".safetensors", ".bin")) for name in urls)):
        return HfModel(urls[CONFIG_NAME].rpartition("/")[0]).config
    # a GGUF file in a store would be downloaded whole
    return GgufModel(packed[0]).config if packed and storage.is_local(packed[0]) else None


def _trained_sizes(origin: InputOrigin) -> TransformerConfig | None:
    written = values.build(TrainerConfig, origin.config, origin.job)
    if (found := planned(written, origin.inputs, None)) is None:
        return None
    config, _ = found
    return config.model or preset(config.preset, config.vocab_size or PRESETS[config.preset].vocab_size)


def importer_of(origin: InputOrigin | None) -> InputOrigin | None:
    """The job that imports the model of an input, if one does."""
    if origin is None or _is(origin, _IMPORT):
        return origin
    return importer_of(origin.inputs.get("checkpoint"))


def max_tokens_at(origin: InputOrigin | None) -> tuple[int, str]:
    """Limit of a prompt with an answer in some examples, and the dotted key that sets it; 0, "": unknown."""
    if origin is None:
        return 0, ""
    if not origin.entry:
        return max_tokens_of([url for name, url in origin.files().items() if name.endswith(".jsonl")]), ""
    if _is(origin, _PREPARE):
        return origin.config["max_tokens"], f"jobs.{origin.job}.config.max_tokens"
    found, key = max_tokens_at(origin.inputs.get("examples"))
    added = origin.config.get("max_new_tokens", 0)
    return (found + added, "") if found and added else (found, key)
