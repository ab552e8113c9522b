"""Estimates the memory needed to import an external model, without reading weights or importing torch.

Recipes use the estimate to request memory for the import job.
"""

import math
from collections.abc import Mapping, Sequence
from typing import Any

from tokenmill import storage
from tokenmill.errors import FormatError, StorageError, TokenmillError
from tokenmill.models.gguf.file import GgufFile
from tokenmill.models.stored import find_model, read_any_config, read_hf_config
from tokenmill.storage import FileInfo

_PROCESS_BYTES = 1_000_000_000
"""Memory of the process itself: Python, torch and a tokenizer."""
_VALUE_BYTES = 4
_NUM_COPIES = 3
"""Copies of the largest tensor in memory: as stored, in float32, and while it is joined or written."""
_VALUES_PER_BYTE = 2
"""Maximum number of weights per byte of a file, assuming four bits each."""
_MAX_UNKNOWN_VALUES = 2_400_000_000
"""Assumed size of the largest tensor of a remote GGUF file, whose header is not read.

It is about the size of Gemma 4's per-layer embedding.
"""


def estimate_import_bytes(files: Sequence[FileInfo], shard_bytes: int) -> int:
    """Return the peak memory of importing a model's files, in bytes, rounded up to whole gigabytes.

    It is the sum of the process, the copies of the largest tensor, and two checkpoint files of
    ``shard_bytes``. There are two because a file that was written is freed only when the next one is full.
    """
    max_values = _VALUES_PER_BYTE * sum(file.num_bytes for file in files)
    stored = find_model({file.url: file.url for file in files})
    try:
        if stored is not None and stored.kind == "huggingface":
            largest_tensor_size = _largest_of_config(read_hf_config(stored.url))
        else:
            largest_tensor_size = max(
                (_largest_of_gguf(file) for file in files if file.url.endswith(".gguf")), default=0
            )
    except (FormatError, StorageError):  # the import itself explains what is wrong with the file
        largest_tensor_size = 0
    tensor_bytes = _NUM_COPIES * _VALUE_BYTES * min(largest_tensor_size, max_values)
    file_bytes = 2 * min(shard_bytes, _VALUE_BYTES * max_values)
    return math.ceil((_PROCESS_BYTES + tensor_bytes + file_bytes) / 1e9) * 10**9


def count_quantized_parameters(urls: Sequence[str]) -> int:
    """Return the number of parameters of a quantized model, whose file sizes understate its import.

    Returns 0 if the model is not quantized, or the number cannot be determined.
    """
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
    except TokenmillError:  # the import itself reads more kinds of config, and reports those that it cannot
        return 0


def _largest_of_config(content: Mapping[str, Any]) -> int:
    """Return the size of the largest tensor according to a config.json, as a number of values.

    The candidates are the embeddings, an MLP, and the stacked experts of a layer.
    """
    text_config = content.get("text_config") or content

    def size(*keys: str) -> int:
        # Model families use different keys for the same size. Take the first one that is present.
        return next((text_config[key] for key in keys if isinstance(text_config.get(key), int)), 0)

    hidden_size = size("hidden_size", "n_embd", "d_model")
    per_layer = size("num_hidden_layers") * size("hidden_size_per_layer_input")
    num_experts = size("num_local_experts", "num_experts", "n_routed_experts")
    # The factor 2 is for a gate and an up projection that are stored as one tensor.
    return max(
        size("vocab_size") * hidden_size,
        size("vocab_size_per_layer_input", "vocab_size") * per_layer,
        2 * size("intermediate_size") * hidden_size,
        2 * num_experts * size("moe_intermediate_size", "intermediate_size") * hidden_size,
    )


def _largest_of_gguf(file: FileInfo) -> int:
    """Return the number of values in the largest tensor of a GGUF file."""
    if not storage.is_local(file.url):
        return _MAX_UNKNOWN_VALUES
    tensors = GgufFile(storage.local_path(file.url), where=file.url).tensors
    # Stacked experts count twice, because the import joins their gate and up projections.
    sizes = (math.prod(tensor.shape) * (2 if "_exps" in name else 1) for name, tensor in tensors.items())
    return max(sizes, default=0)
