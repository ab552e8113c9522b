"""Memory that the import of an external model needs, without reading its weights or importing torch."""

import math
from collections.abc import Mapping, Sequence
from typing import Any

from tokenmill import storage
from tokenmill.errors import FormatError, StorageError, TokenmillError
from tokenmill.models.gguf.file import GgufFile
from tokenmill.models.stored import find_model, read_any_config, read_hf_config
from tokenmill.storage import FileInfo

__all__ = ["count_quantized_parameters", "estimate_import_bytes"]

_PROCESS_BYTES = 1_000_000_000
"""Python, torch and a tokenizer."""
_VALUE_BYTES = 4
_NUM_COPIES = 3
"""The largest tensor is held as it is stored, in float32, and once more while it is joined or written."""
_VALUES_PER_BYTE = 2
"""Weights in a byte of a file, at four bits each."""
_MAX_UNKNOWN_VALUES = 2_400_000_000
"""Assumed for a remote GGUF file, whose header is not read: about the per-layer embedding of Gemma 4."""


def estimate_import_bytes(files: Sequence[FileInfo], shard_bytes: int) -> int:
    """Peak memory of the import of a model's files, in whole gigabytes.

    That is the process, the copies of the largest tensor, and two checkpoint files of ``shard_bytes``: the
    one that was written is freed only when the next is full.
    """
    max_values = _VALUES_PER_BYTE * sum(file.num_bytes for file in files)
    stored = find_model({file.url: file.url for file in files})
    try:
        if stored is not None and stored.kind == "huggingface":
            largest = _largest_of_config(read_hf_config(stored.url))
        else:
            largest = max((_largest_of_gguf(file) for file in files if file.url.endswith(".gguf")), default=0)
    except (FormatError, StorageError):  # the import itself explains what is wrong with the file
        largest = 0
    tensor_bytes = _NUM_COPIES * _VALUE_BYTES * min(largest, max_values)
    file_bytes = 2 * min(shard_bytes, _VALUE_BYTES * max_values)
    return math.ceil((_PROCESS_BYTES + tensor_bytes + file_bytes) / 1e9) * 10**9


def count_quantized_parameters(urls: Sequence[str]) -> int:
    """Parameters of a quantized model, whose files understate its imported size; 0 if none or unknown."""
    stored = find_model({url: url for url in urls})
    if stored is None or stored.kind != "huggingface":
        ggufs = [url for url in urls if url.endswith(".gguf") and storage.is_local(url)]
        files = (GgufFile(storage.local_path(url), where=url) for url in ggufs)
        return sum(math.prod(tensor.shape) for file in files for tensor in file.tensors.values())
    content = read_hf_config(stored.url)
    if not content.get("quantization_config"):
        return 0
    try:
        return read_any_config(content, stored.url)[0].num_parameters
    except TokenmillError:  # the import reads more kinds of configs, and reports those that it cannot
        return 0


def _largest_of_config(content: Mapping[str, Any]) -> int:
    """Values in the largest of the embeddings, an MLP, and the stacked experts of a layer."""
    text = content.get("text_config") or content

    def size(*keys: str) -> int:
        return next((text[key] for key in keys if isinstance(text.get(key), int)), 0)

    hidden_size = size("hidden_size", "n_embd", "d_model")
    per_layer = size("num_hidden_layers") * size("hidden_size_per_layer_input")
    num_experts = size("num_local_experts", "num_experts", "n_routed_experts")
    return max(
        size("vocab_size") * hidden_size,
        size("vocab_size_per_layer_input", "vocab_size") * per_layer,
        2 * size("intermediate_size") * hidden_size,
        2 * num_experts * size("moe_intermediate_size", "intermediate_size") * hidden_size,
    )


def _largest_of_gguf(file: FileInfo) -> int:
    if not storage.is_local(file.url):
        return _MAX_UNKNOWN_VALUES
    tensors = GgufFile(storage.local_path(file.url), where=file.url).tensors
    # the gates and the up projections of stacked experts are joined
    sizes = (math.prod(each.shape) * (2 if "_exps" in name else 1) for name, each in tensors.items())
    return max(sizes, default=0)
