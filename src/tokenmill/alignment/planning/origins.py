"""Find the model config and the example length of a job's inputs, even before they are written.

Planning needs both for a memory estimate. If an input does not exist yet, these functions follow the recipe
back through the jobs that will produce it (its ``InputOrigin``).
"""

from dataclasses import replace

from tokenmill import storage
from tokenmill.alignment.examples import max_tokens_of
from tokenmill.config.values import plain
from tokenmill.executors.planning.estimate import InputOrigin
from tokenmill.models.continued import changed_model, continued_model
from tokenmill.models.huggingface.variants import has_text_part
from tokenmill.models.origins import grown_vocab_size, model_at
from tokenmill.models.presets import PRESETS, preset
from tokenmill.models.stored import StoredModel, find_model, read_any_config, read_hf_config, read_model
from tokenmill.models.transformer_config import TransformerConfig
from tokenmill.training.planning.checks import as_trainer_config
from tokenmill.training.planning.sizing import planned


def sizes_at(origin: InputOrigin | None) -> TransformerConfig | None:
    """Return the config of the model that an input has or will have, or None if it is not known yet.

    Raises:
        InputError: a file of the model is missing.
        FormatError: the model is damaged, or of an unknown family.
    """
    if origin is None:
        return None
    if stored := find_model(origin.files()):
        return _read_sizes(stored)
    source = _model_source(origin) if origin.role.name == "import" else None
    stored = find_model(source.files()) if source is not None else None
    if stored:
        return _read_sizes(stored, origin.option("implementation", "auto"))
    if origin.role.name == "pretraining":
        return _predict_sizes(origin)
    sizes = sizes_at(_model_source(origin))
    if sizes is not None and origin.role.name == "new_tokens":
        return replace(sizes, vocab_size=grown_vocab_size(origin, sizes.vocab_size))
    return sizes


def _model_source(origin: InputOrigin) -> InputOrigin | None:
    """Return the input from which a job takes the model that it outputs.

    A job that declares none is assumed to keep the sizes of its ``checkpoint``. That is enough for an
    estimate, since the job chooses its options again when it starts.
    """
    return origin.inputs.get(origin.model_from or "checkpoint")


def _read_sizes(stored: StoredModel, implementation: str = "auto") -> TransformerConfig | None:
    if stored.kind == "checkpoint":
        return TransformerConfig(**read_model(stored).sizes)
    if stored.kind == "huggingface":
        content = read_hf_config(stored.url)
        if stored.is_external and not has_text_part(content):
            return read_any_config(content, stored.url, implementation)[0]
        # Here the names of the weights can decide whether the embeddings are tied.
        from tokenmill.models.huggingface.convert import HfModel  # it imports torch

        return HfModel(stored.folder_url, implementation).config
    from tokenmill.models.gguf.reader import GgufModel  # it imports torch

    stored.check_single()
    # A GGUF file in a store would be downloaded whole.
    return GgufModel(stored.url).config if storage.is_local(stored.url) else None


def _predict_sizes(origin: InputOrigin) -> TransformerConfig | None:
    """Predict the config of the model that a pretraining job will produce, or return None."""
    written = as_trainer_config(origin.build_options())
    found = planned(written, origin.inputs, None) if written else None
    if found is None:
        return None
    config, _ = found
    if start_config := sizes_at(origin.inputs.get("checkpoint")):
        start_model = model_at(origin.inputs["checkpoint"])
        return continued_model(start_config, start_model.seq_len if start_model else 0, plain(config))
    model = config.model or preset(config.preset, config.vocab_size or PRESETS[config.preset].vocab_size)
    return changed_model(model, plain(config))


def importer_of(origin: InputOrigin | None) -> InputOrigin | None:
    """Return the job that imports the model of an input, if one does."""
    if origin is None or origin.role.name == "import":
        return origin
    return importer_of(_model_source(origin))


def max_tokens_at(origin: InputOrigin | None) -> tuple[int, str]:
    """Return the maximum tokens of a prompt plus one answer in an input, and the option that sets it.

    The number is 0 if it is unknown. The option is a dotted key, or empty if no single option sets it.
    """
    if origin is None:
        return 0, ""
    if not origin.entry:
        return max_tokens_of([url for name, url in origin.files().items() if name.endswith(".jsonl")]), ""
    if origin.role.name == "examples":
        max_tokens = origin.option("max_tokens", 0)
        return max_tokens, origin.option_key("max_tokens") if max_tokens else ""
    max_tokens, key = max_tokens_at(origin.inputs.get("examples"))
    num_sampled = origin.option("max_new_tokens", 0)
    return (max_tokens + num_sampled, "") if max_tokens and num_sampled else (max_tokens, key)
