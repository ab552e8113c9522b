"""Parsers of model files. A damaged one is read, or refused with a message."""

import json
from pathlib import Path
from typing import Any

import torch
from tools.lib.fuzzing.generators import Target

from tokenmill.models.gguf.reader import GgufModel
from tokenmill.models.gguf.writer import write_gguf
from tokenmill.models.huggingface.convert import HfModel, hf_files, shapes_of
from tokenmill.models.huggingface.families import read_config
from tokenmill.models.stored import find_model, read_model

_LLAMA = {
    "model_type": "llama",
    "vocab_size": 4,
    "hidden_size": 4,
    "intermediate_size": 4,
    "num_hidden_layers": 1,
    "num_attention_heads": 1,
    "num_key_value_heads": 1,
    "head_dim": 4,
    "max_position_embeddings": 64,
    "rms_norm_eps": 1e-5,
    "rope_theta": 1e4,
    "tie_word_embeddings": False,
}
_YARN = {"rope_type": "yarn", "factor": 2.0, "original_max_position_embeddings": 32}
_WINDOWS = {"sliding_window": 8, "layer_types": ["sliding_attention"]}
_CONFIGS: tuple[dict[str, Any], ...] = (
    {**_LLAMA, "hidden_act": "silu", "attention_bias": False, "rope_scaling": _YARN},
    {**_LLAMA, "quantization_config": None, "num_nextn_predict_layers": 0, "rope_parameters": None},
    {**_LLAMA, "model_type": "mixtral", "num_local_experts": 2, "num_experts_per_tok": 1},
    {**_LLAMA, **_WINDOWS, "model_type": "qwen3", "use_sliding_window": True},
    {"model_type": "mistral3", "text_config": {**_LLAMA, "model_type": "mistral"}},
    {"d_model": 64, "n_layer": 1, "vocab_size": 4, "ssm_cfg": {"layer": "Mamba2", "headdim": 8}},
)
_CONFIG, _ = read_config(_LLAMA, where="example")


def _weights() -> dict[str, torch.Tensor]:
    return {name: torch.ones(shape) for name, shape in shapes_of(_CONFIG).items()}


def _write_folder(folder: Path) -> None:
    for name, data in hf_files(_CONFIG, _weights().__getitem__, seq_len=64, dtype=torch.float32):
        (folder / name).write_bytes(data)


def _summarize(path: Path) -> None:
    """Read a model as ``plan`` does."""
    model = find_model({path.name: str(path)})
    assert model is not None
    assert isinstance(read_model(model).sizes.get("hidden_size", 0), int)


def model_config(folder: Path) -> Target:
    """A config.json that is accepted describes a model that can be built."""
    _write_folder(folder)

    def parse(data: bytes) -> None:
        (folder / "config.json").write_bytes(data)
        _summarize(folder / "config.json")
        config = HfModel(str(folder)).config
        if config.num_layers < 10:  # a larger model is no fault, but takes long to build
            shapes_of(config)

    examples = [json.dumps(config).encode() for config in _CONFIGS]
    return Target(parse=parse, examples=examples, fragments=[b"["], may_refuse=True, is_json=True)


def safetensors(folder: Path) -> Target:
    """The weights of a Hugging Face folder."""
    _write_folder(folder)
    path = folder / "model.safetensors"

    def parse(data: bytes) -> None:
        path.write_bytes(data)
        assert all(tensor.isfinite().all() for _, tensor in HfModel(str(folder)).tensors())

    return Target(parse=parse, examples=[path.read_bytes()], may_refuse=True)


def gguf(folder: Path) -> Target:
    """The metadata and the weights of a GGUF file."""
    path = folder / "model.gguf"
    vocabulary = {"tokenizer.ggml.tokens": list("abcd")}
    write_gguf(path, _CONFIG, _weights().__getitem__, seq_len=64, dtype=torch.float32, vocabulary=vocabulary)

    def parse(data: bytes) -> None:
        path.write_bytes(data)
        _summarize(path)
        assert all(tensor.isfinite().all() for _, tensor in GgufModel(str(path)).tensors())

    return Target(parse=parse, examples=[path.read_bytes()], may_refuse=True)
