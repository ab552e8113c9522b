"""The decoder within a folder of Mistral 3, which holds an encoder of images as well."""

import re
from collections.abc import Mapping
from typing import Any

from torch import Tensor

from tokenmill.models.weight_files import Weights

_IMAGES = re.compile(r"(model\.)?(vision_tower|multi_modal_projector)\.")
_DECODER = re.compile(r"^(model\.)?language_model\.")
"""Prefix of the decoder's tensors: as published, or as transformers names its modules."""


def has_text_part(content: Mapping[str, Any]) -> bool:
    """True for the content of such a folder's ``config.json``."""
    return content.get("model_type") == "mistral3" and isinstance(content.get("text_config"), Mapping)


class TextPart:
    """Weights and config of the decoder alone.

    Args:
        weights: all tensors.
        content: content of ``config.json``.

    Attributes:
        names: names of its tensors, as in a model of text alone.
        content: the ``config.json`` of such a model.
    """

    def __init__(self, weights: Weights, content: Mapping[str, Any]) -> None:
        self._weights = weights
        self._stored = {_DECODER.sub(r"\1", name): name for name in weights.names if not _IMAGES.match(name)}
        self.names = list(self._stored)
        self.content = {"model_type": "mistral", **content["text_config"]}
        if "quantization_config" in content:
            self.content["quantization_config"] = content["quantization_config"]
        if content.get("tie_word_embeddings") and "lm_head.weight" not in self.names:
            self.content["tie_word_embeddings"] = True

    def read(self, name: str) -> Tensor:
        """A tensor."""
        return self._weights.read(self._stored[name])
