"""Cache a model's packed weights and its converted tokenizer on disk, so that later starts are fast.

``inference.loading`` uses this module when ``StartOptions.is_quick`` is set. *Packed* weights are quantized
blocks in the layout that the CPU kernels read. The entries are stored by ``jit.model_cache``.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass
from typing import Any

import numpy as np
import torch
from torch import Tensor

from tokenmill import storage
from tokenmill.base.jit.model_cache import Bytes, CacheEntry
from tokenmill.inference.quantization.quantised import QuantisedEmbedding, QuantisedLinear
from tokenmill.kernels.cpu.panels import PANEL_ROWS, BlockFormat, PanelWeight
from tokenmill.models.transformer import Transformer

_WEIGHTS_CODE = ("models", "kernels", "inference")
"""The packages whose code computes the cached weights. A change in them invalidates the cache."""


@dataclass(frozen=True, kw_only=True)
class StartOptions:
    """Shortcuts that make a model load faster without changing its results.

    Jobs use none of them, so that jobs cache no weights in a home folder.
    """

    is_quick: bool = False
    """Cache packed weights and GGUF tokenizers, and load the fast encoder only for large amounts of text."""
    keeps_bfloat16: bool = False
    """Keep bfloat16 matrices unconverted in a float32 model. They are then not among its parameters."""


class ModelEntries:
    """The cache entries for one model's packed weights and converted tokenizer.

    Create this object before reading the weights, because it records the current state of the model's files.

    Args:
        urls: the model's files. If there are none, or any is remote, nothing is cached.
        variant: the options on which the packed weights depend.
    """

    def __init__(self, urls: Sequence[str] = (), variant: object = None) -> None:
        self._weights: CacheEntry | None = None
        self._tokenizer: CacheEntry | None = None
        if urls and all(map(storage.is_local, urls)):
            files = [storage.local_path(url) for url in urls]
            self._weights = CacheEntry("weights", (variant, str(torch.__version__)), _WEIGHTS_CODE, files)
            self._tokenizer = CacheEntry("tokenizer", None, ("tokens", "models"), files)

    def read_weights(self) -> list[tuple[str, Tensor | PanelWeight]] | None:
        """Return the weights by their names, or None if they are not cached."""
        found = self._weights.read() if self._weights else None
        if found is None:
            return None
        layouts, arrays = found
        return [(name, _from_bytes(layouts[name], data)) for name, data in arrays.items()]

    def write_weights(self, model: Transformer) -> None:
        """Cache the weights of an unsharded model on a CPU, if any of them are packed."""
        weights = dict(_list_weights(model))
        if self._weights and any(isinstance(weight, PanelWeight) for weight in weights.values()):
            serialized = {name: _to_bytes(weight) for name, weight in weights.items()}
            layouts = {name: layout for name, (layout, _) in serialized.items()}
            self._weights.write(layouts, {name: data for name, (_, data) in serialized.items()})

    def load_tokenizer_files(self, convert: Callable[[], Mapping[str, bytes]]) -> Mapping[str, bytes]:
        """Return the tokenizer files from the cache, or else call ``convert`` and cache its result."""
        if self._tokenizer is None:
            return convert()
        if cached := self._tokenizer.read():
            _, arrays = cached
            return {name: data.tobytes() for name, data in arrays.items()}
        files = convert()
        self._tokenizer.write(None, {name: np.frombuffer(data, np.uint8) for name, data in files.items()})
        return files


def _list_weights(model: Transformer) -> Iterator[tuple[str, Tensor | PanelWeight]]:
    """Yield the model's weights by name, including the packed ones, which ``state_dict`` lacks."""
    yield from model.state_dict().items()
    seen = set()
    for path, layer in model.named_modules():
        if isinstance(layer, QuantisedLinear | QuantisedEmbedding) and id(layer.stored) not in seen:
            assert isinstance(layer.stored, PanelWeight)
            seen.add(id(layer.stored))  # a tied output layer may share the embedding's weight
            yield "embed.weight" if layer is model.embed.quantised else f"{path}.weight", layer.stored


def _to_bytes(weight: Tensor | PanelWeight) -> tuple[dict[str, Any], Bytes]:
    """Return the metadata that ``_from_bytes`` needs to rebuild a weight, and the weight's bytes."""
    if isinstance(weight, PanelWeight):
        shape = weight.num_rows, weight.num_columns
        return {"shape": shape, "format": asdict(weight.format)}, weight.data.view(np.uint8).ravel()
    layout = {"shape": weight.shape, "dtype": str(weight.dtype).removeprefix("torch.")}
    return layout, weight.contiguous().view(-1).view(torch.uint8).numpy()


def _from_bytes(layout: Mapping[str, Any], data: Bytes) -> Tensor | PanelWeight:
    """Rebuild a tensor or a packed weight from the metadata and the bytes of ``_to_bytes``."""
    if "dtype" in layout:
        return torch.from_numpy(data).view(getattr(torch, layout["dtype"])).view(layout["shape"])
    block_format = BlockFormat(**layout["format"] | {"table": tuple(layout["format"]["table"])})
    num_rows, num_columns = layout["shape"]
    panels = data.view(block_format.record).reshape(-(-num_rows // PANEL_ROWS), -1)
    return PanelWeight(format=block_format, data=panels, num_rows=num_rows, num_columns=num_columns)
