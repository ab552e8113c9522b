"""Store transformers and PEFT models and tokenizers as the folders that ``save_pretrained`` writes.

The API calls this module for a model that is passed as a Python object. The folder is named after a digest of
the weights, the config and the tokenizer. The digest leaves out values that say only how the object was
loaded, so that the same model gets the same folder in every process.
"""

import hashlib
import json
import re
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from tokenmill import storage
from tokenmill.api.objects.store import ObjectFiles, ObjectStore
from tokenmill.api.objects.tables import is_instance
from tokenmill.errors import ConfigError
from tokenmill.storage.temporary import temporary_folder

_PROVENANCE_KEYS = (
    "_name_or_path",
    "transformers_version",
    "_commit_hash",
    "_from_model_config",
    "peft_version",
)
"""Config keys that say where a model came from, and not what it computes."""
_LOADING_OPTIONS = ("is_local", "local_files_only")
"""Keys of ``tokenizer_config.json`` that only say how the tokenizer was loaded."""
_WRAPPER = re.compile(r"\.(base_layer|original_module)(?=\.)")
"""Matches the name components that PEFT inserts when it wraps a layer of the base model."""


def is_model(value: object) -> bool:
    """Return whether a value is a model of transformers or PEFT."""
    return is_instance(value, "transformers.modeling_utils", "PreTrainedModel") or _is_peft(value)


def is_tokenizer(value: object) -> bool:
    """Return whether a value is a tokenizer of transformers."""
    return is_instance(value, "transformers.tokenization_utils_base", "PreTrainedTokenizerBase")


def _is_peft(value: object) -> bool:
    return is_instance(value, "peft", "PeftModel")


def name_model(model: Any) -> str:
    """Return the last part of the name under which a model was loaded."""
    name = str(model.config.name_or_path).rstrip("/").rpartition("/")[2]
    return re.sub(r"[^\w.-]", "-", name).strip(".-") or "model"


def save_tokenizer(tokenizer: Any, keyword: str, store: ObjectStore) -> str:
    """Store a tokenizer, and return the path of its folder."""
    digest = _digest_tokenizer(tokenizer)
    return store.save(
        ObjectFiles(keyword=keyword, name="tokenizer", digest=digest, write=tokenizer.save_pretrained)
    )


def save_model(model: Any, tokenizer: Any, keyword: str, store: ObjectStore) -> str:
    """Store a model with its tokenizer, and return the path of its folder.

    A PEFT model is stored as an adapter that refers to a stored copy of its base model.

    Args:
        model: the model, whose weights are stored as they are in memory.
        tokenizer: an object or a path. None takes the tokenizer from where the model was loaded.
        keyword: name of the argument that the model was passed as.
        store: the call's object store.

    Raises:
        ConfigError: the model has no tokenizer, or ``save_pretrained`` would not save its actual weights.
    """
    _check_model(model, keyword)
    if not is_tokenizer(tokenizer):
        tokenizer = _load_tokenizer(tokenizer or model.config.name_or_path, keyword)
    if not _is_peft(model):
        return store.save(_describe_model(model, model.state_dict(), tokenizer, keyword))
    base = model.get_base_model()
    base_url = store.save(_describe_model(base, _read_base_weights(model), tokenizer, f"{keyword}_base"))
    return store.save(_describe_adapter(model, base_url, tokenizer, keyword))


def _check_model(model: Any, keyword: str) -> None:
    """Raise ConfigError for a model whose weights cannot be stored faithfully."""
    problem = ""
    fix = "pass the path or the name of the model"
    if getattr(model, "is_quantized", False):
        problem = "the model is quantized"
    elif any(parameter.is_meta for parameter in model.parameters()):
        problem = "some weights of the model are not in memory"
    elif not _is_peft(model) and getattr(model, "peft_config", None):
        problem = "the model has an adapter, but is not a PeftModel"
        fix = "load it with peft.AutoPeftModelForCausalLM, or pass the adapter's folder"
    elif _is_peft(model) and any(getattr(module, "merged", False) for module in model.modules()):
        problem = "the adapter is merged into the model's weights"
        fix = "call model.unmerge_adapter(), or pass model.merge_and_unload()"
    elif _is_peft(model) and (model.active_peft_config.peft_type != "LORA" or model.active_adapters[1:]):
        problem = "the model's active adapters are not exactly one LoRA adapter"
        fix = "pass model.merge_and_unload()"
    if problem:
        raise ConfigError(problem, where=keyword, fix=fix)


def _load_tokenizer(source: object, keyword: str) -> Any:
    from transformers import AutoTokenizer

    error = ConfigError(
        "the model's tokenizer was not found",
        where=keyword,
        expected=f"a tokenizer in {source}" if source else "a model from from_pretrained, or a tokenizer",
        fix="pass it too: tokenizer=tokenizer",
    )
    if not source:
        raise error
    try:
        tokenizer = AutoTokenizer.from_pretrained(source)
    except (OSError, ValueError) as cause:
        raise error from cause
    # For a folder without a tokenizer, transformers makes an empty one of the model's family.
    if not tokenizer.get_vocab().keys() - tokenizer.get_added_vocab().keys():
        raise error
    return tokenizer


def _describe_model(model: Any, weights: Mapping[str, Any], tokenizer: Any, keyword: str) -> ObjectFiles:
    name = name_model(model)
    generation = getattr(model, "generation_config", None)
    # Saving sets these two keys from the model's class and weights, so normalize them for the digest.
    config = model.config.to_dict() | {"architectures": type(model).__name__, "dtype": None}
    configs = [config, generation.to_dict() if generation else {}]

    def write(folder: Path) -> None:
        model.save_pretrained(folder, state_dict=dict(weights))
        tokenizer.save_pretrained(folder)

    digest = _digest_weights(
        weights, [name, _digest_tokenizer(tokenizer), *map(_without_provenance, configs)]
    )
    return ObjectFiles(keyword=keyword, name=name, digest=digest, write=write)


def _read_base_weights(model: Any) -> dict[str, Any]:
    """Return the weights of a PEFT model without its adapters, under the base model's own names."""
    adapter_parts = (f".{model.base_model.prefix}", ".modules_to_save.", ".trainable_tokens_")
    return {
        _WRAPPER.sub("", name.replace(".token_adapter.", ".")): tensor
        for name, tensor in model.get_base_model().state_dict().items()
        if not any(part in name for part in adapter_parts)
    }


def _describe_adapter(model: Any, base_url: str, tokenizer: Any, keyword: str) -> ObjectFiles:
    from peft import get_peft_model_state_dict
    from safetensors.torch import save_file

    weights = get_peft_model_state_dict(model, adapter_name=model.active_adapter, save_embedding_layers=False)
    config = model.active_peft_config.to_dict()
    config |= {"base_model_name_or_path": base_url, "revision": None, "inference_mode": True}
    config_text = json.dumps(config, default=sorted, indent=2)

    def write(folder: Path) -> None:
        tokenizer.save_pretrained(folder)
        (folder / "adapter_config.json").write_text(config_text)
        # Tied weights share their memory, which safetensors refuses.
        copies = {name: tensor.detach().cpu().contiguous().clone() for name, tensor in weights.items()}
        save_file(copies, folder / "adapter_model.safetensors", metadata={"format": "pt"})

    digest = _digest_weights(weights, _without_provenance(json.loads(config_text)))
    return ObjectFiles(keyword=keyword, name="adapter", digest=digest, write=write)


def _without_provenance(config: Mapping[str, Any]) -> dict[str, Any]:
    return {key: value for key, value in config.items() if key not in _PROVENANCE_KEYS}


def _digest_weights(weights: Mapping[str, Any], settings: object) -> str:
    import torch

    digest = hashlib.sha256(json.dumps(settings, sort_keys=True, default=str).encode())
    for name in sorted(weights):
        tensor = weights[name].detach().cpu().contiguous()
        digest.update(f"\n{name} {tensor.dtype} {list(tensor.shape)}\n".encode())
        digest.update(tensor.reshape(-1).view(torch.uint8).numpy().data)
    return digest.hexdigest()


def _digest_tokenizer(tokenizer: Any) -> str:
    digest = hashlib.sha256()
    with temporary_folder("tokenmill-tokenizer-") as folder:
        tokenizer.save_pretrained(folder)
        for path in sorted(path for path in folder.rglob("*") if path.is_file()):
            digest.update(f"\n{path.relative_to(folder)}\n".encode())
            digest.update(_read_tokenizer_file(path))
    return digest.hexdigest()


def _read_tokenizer_file(path: Path) -> bytes:
    """Return a tokenizer file's content for the digest, without state from loading or from the last call."""
    ignored = {"tokenizer.json": ("padding", "truncation"), "tokenizer_config.json": _LOADING_OPTIONS}
    if path.name not in ignored:
        return path.read_bytes()
    values = storage.read_json(str(path))
    kept = {key: value for key, value in values.items() if key not in ignored[path.name]}
    return json.dumps(kept, sort_keys=True).encode()
