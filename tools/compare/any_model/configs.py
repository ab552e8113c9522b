"""A small random model of any type of transformers, for tools.compare.any_model.

It has the default options of its type, or those of a published model where lib/published_configs has them.
Sizes are shrunk by their names, and windows so far that the texts of a comparison go beyond them.
"""

import copy
import inspect
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import yaml
from tools.compare.pretrained.families_peer import torch, transformers
from tools.lib.published_configs import build_config, list_published

MAX_PARAMETERS = 30_000_000
NUM_LAYERS = 4
_TABLES = yaml.safe_load(Path(__file__).with_suffix(".yaml").read_text(encoding="utf-8"))
_SIZES = {name: size for size, names in _TABLES["sizes"].items() for name in names}
_LAYER_COUNTS = [name for name, size in _SIZES.items() if size == NUM_LAYERS and "layer" in name]
_ENCODER_LAYERS = 1


def list_types() -> list[str]:
    """Return every causal model type of the installed transformers, and the published multimodal ones."""
    causal = transformers.models.auto.modeling_auto.MODEL_FOR_CAUSAL_LM_MAPPING_NAMES
    published = (name for name in list_published() if name in transformers.CONFIG_MAPPING)
    return sorted({*causal, *published})


def build_small_config(name: str, vocab_size: int, end_id: int) -> Any:
    """Return the config of a small model."""
    if name in list_published():
        config = build_config(name, vocab_size, end_id=end_id)
        if (
            config.get_text_config().pad_token_id is not None
        ):  # its row gets no gradient, so no text may have it
            config.get_text_config().pad_token_id = vocab_size - 1
        return config
    changes = _TABLES["changes"].get(name, {})
    config_class = transformers.CONFIG_MAPPING[name]
    return _shrink(config_class(**changes.get("needs", {})), changes, vocab_size, end_id)


def _shrink(config: Any, changes: Mapping[str, Any], vocab_size: int, end_id: int) -> Any:
    values = config.to_dict()
    arguments = inspect.signature(type(config)).parameters
    options: dict[str, Any] = {}
    counts = {values.get(name) for name in _LAYER_COUNTS}
    lists = {key: each for key, each in values.items() if isinstance(each, list) and len(each) in counts}
    layers = _choose_layers(list(lists.values()))
    for key, value in values.items():
        part = getattr(config, key, None) if isinstance(value, dict) else None
        if key not in arguments:
            continue
        if isinstance(part, transformers.PreTrainedConfig):
            options[key] = _shrink(part, changes.get(key, {}), vocab_size, end_id).to_dict()
        elif key in _SIZES and type(value) is int and value > 0:
            options[key] = _SIZES[key]
        elif key in lists and "token" not in key:
            options[key] = [value[layer] for layer in layers]
        elif "vocab_size" in key and type(value) is int:
            options[key] = vocab_size
        elif key.endswith(("token_id", "token_index")) and value is not None:
            options[key] = end_id if key.startswith(("eos", "bos", "decoder")) else vocab_size - 1
    if "kv_lora_rank" in options:  # latent attention has no grouped heads, and its head_dim is that of RoPE
        derived = {
            "num_key_value_heads": _SIZES["num_heads"],
            "head_dim": _SIZES["qk_rope_head_dim"],
            "qk_head_dim": 16,
        }
        options |= {key: size for key, size in derived.items() if key in options or key in arguments}
    if "is_decoder" in arguments:
        options["is_decoder"] = True
    options |= {
        key: value for key, value in changes.items() if key != "needs" and key not in config.sub_configs
    }
    return type(config)(**copy.deepcopy({**changes.get("needs", {}), **options}))


def _choose_layers(lists: list[list[Any]]) -> list[int]:
    """Return the numbers of the blocks to keep: the first of each kind, and then the earliest."""
    if not lists:
        return []
    kinds = [str(each) for each in zip(*lists, strict=False)]
    firsts = sorted({kinds.index(kind) for kind in kinds})[:NUM_LAYERS]
    others = [layer for layer in range(len(kinds)) if layer not in firsts]
    return sorted(firsts + others[: NUM_LAYERS - len(firsts)])


def find_class(config: Any) -> Any:
    """Return the class under which such a model is published."""
    causal = transformers.MODEL_FOR_CAUSAL_LM_MAPPING
    multimodal = transformers.MODEL_FOR_IMAGE_TEXT_TO_TEXT_MAPPING
    return multimodal[type(config)] if type(config) in multimodal else causal[type(config)]


def build_small_model(name: str, vocab_size: int, end_id: int, norm_eps: float | None = None) -> Any:
    """Return a model whose weights are large enough for every part to show in its logits."""
    config = build_small_config(name, vocab_size, end_id)
    if norm_eps is not None:
        config.get_text_config().rms_norm_eps = norm_eps
    model_class = find_class(config)
    with torch.device("meta"):
        if (size := model_class(copy.deepcopy(config)).num_parameters()) > MAX_PARAMETERS:
            raise ValueError(f"the model has {size:,} parameters")
    with torch.random.fork_rng(), torch.no_grad():
        torch.manual_seed(0)
        model = model_class._from_config(config, attn_implementation="eager", dtype=torch.float32)
        for parameter in model.parameters():
            if parameter.requires_grad and parameter.is_floating_point():
                deviation = 0.6 * parameter.shape[-1] ** -0.5 if parameter.dim() > 1 else 0.1
                parameter.add_(deviation * torch.randn_like(parameter))
        for key, buffer in model.named_buffers():
            if key.endswith("tid2eid"):  # DeepSeek-V4's table of each token's experts starts as zeros
                buffer.copy_(torch.rand(len(buffer), config.n_routed_experts).topk(buffer.shape[1]).indices)
    return model.eval()
