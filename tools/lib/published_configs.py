"""Small models with the options of published ones; published_configs.yaml has the values and their sources.

    name ──read_published──► content of config.json ──build_config──► config of transformers
                                                    ──write_published──► a folder with random weights

A name is a ``model_type``, or MODEL_TYPE-VARIANT for a second published model of that type.
"""

import functools
import json
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import yaml
from tools.compare.pretrained.families_peer import randomize, torch, transformers

_NORMS_THAT_ADD_ONE = ("Gemma2RMSNorm", "Gemma3RMSNorm", "Qwen3NextRMSNorm")


@functools.cache
def list_published() -> Mapping[str, Mapping[str, Any]]:
    """Return the ``source``, the ``basis`` and the ``config`` of every model, by its name."""
    text = Path(__file__).with_suffix(".yaml").read_text(encoding="utf-8")
    return dict(yaml.safe_load(text)["models"])


def read_published(name: str, vocab_size: int, *, end_id: int = 0) -> dict[str, Any]:
    """Return the content of a small ``config.json``, with the keys as its authors spell them."""
    content: dict[str, Any] = json.loads(json.dumps(list_published()[name]["config"]))  # a deep copy
    content["model_type"] = name.partition("-")[0]
    decoder = content.get("text_config", content)
    decoder.update(vocab_size=vocab_size, bos_token_id=None, eos_token_id=end_id, pad_token_id=None)
    if name.startswith("gemma4"):  # it puts this token in the place of images
        decoder["pad_token_id"] = end_id
    if "vocab_size_per_layer_input" in decoder:
        decoder["vocab_size_per_layer_input"] = vocab_size
    return content


def build_config(name: str, vocab_size: int, *, end_id: int = 0) -> Any:
    """Return the config that transformers makes of a small ``config.json``."""
    return transformers.AutoConfig.for_model(**read_published(name, vocab_size, end_id=end_id))


def build_model(config: Any) -> Any:
    """Return a model of the published class in evaluation mode, with every weight drawn at random."""
    auto_class = transformers.AutoModelForCausalLM
    # transformers lists the causal class of Mistral 4 only among the multimodal ones.
    if hasattr(config, "vision_config") or type(config) not in transformers.MODEL_FOR_CAUSAL_LM_MAPPING:
        auto_class = transformers.AutoModelForImageTextToText
    with torch.random.fork_rng():
        torch.manual_seed(0)
        model = auto_class.from_config(config, attn_implementation="eager")
        randomize(model)
        for name, buffer in model.named_buffers():
            if name.endswith("tid2eid"):  # DeepSeek-V4's table of each token's experts starts as zeros
                scores = torch.rand(len(buffer), config.n_routed_experts)
                buffer.copy_(scores.topk(buffer.shape[1]).indices)
    for module in model.modules():
        if type(module).__name__ in _NORMS_THAT_ADD_ONE:
            module.weight.data -= 1
    return model.eval()


def write_published(name: str, folder: Path, vocab_size: int, *, end_id: int = 0) -> Any:
    """Write a random model into a folder, and return it. Its ``config.json`` has the published keys."""
    model = build_model(build_config(name, vocab_size, end_id=end_id))
    model.save_pretrained(folder)
    content = read_published(name, vocab_size, end_id=end_id)
    content["architectures"] = [type(model).__name__]
    (folder / "config.json").write_text(json.dumps(content, indent=2))
    return model
