"""Apply a PEFT adapter's changes to the embedding and the output layer of a model.

``adapters`` calls this module when it merges an adapter. PEFT can store changes to these two layers in three
ways::

    MODULE.weight                                  all rows: modules_to_save, or a resized vocabulary
    MODULE.token_adapter.trainable_tokens_delta    some rows, which replace the model's despite their name
    MODULE.lora_embedding_A, _B; lora_A, lora_B    a low-rank change

Tied layers become untied unless the adapter changes both in the same way, as in PEFT's forward pass.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor

from tokenmill.errors import FormatError

EMBED = "embed.weight"
HEAD = "head.weight"
_ROWS = "token_adapter.trainable_tokens_delta"
"""The suffix of the key under which PEFT stores the rows of a layer's trainable tokens."""
_FACTORS = {EMBED: ("lora_embedding_B", "lora_embedding_A"), HEAD: ("lora_B.weight", "lora_A.weight")}
"""The suffixes of the keys of each layer's LoRA factors B and A."""


@dataclass(frozen=True, kw_only=True)
class EmbeddingChanges:
    """An adapter's trainable tokens and low-rank changes for the embedding and the output layer."""

    options: Mapping[str, Any]
    tensors: Mapping[str, Tensor]
    modules: Mapping[str, str]
    """The prefix of each layer's keys in ``tensors``, by tokenmill's name of the layer."""
    where: str

    def list_keys(self) -> list[str]:
        """Return the keys of the tensors that ``apply`` reads."""
        keys = [
            f"{module}.{suffix}"
            for name, module in self.modules.items()
            for suffix in (_ROWS, *_FACTORS[name])
        ]
        return [key for key in keys if key in self.tensors]

    def is_copied(self, name: str) -> bool:
        """Return whether PEFT trained a separate copy of the layer (``modules_to_save``)."""
        return self.modules[name].endswith(tuple(self.options.get("modules_to_save") or ()))

    def apply(self, name: str, table: Tensor, scale: Callable[[str, int], float], *, is_tied: bool) -> Tensor:
        """Return a layer's weight with the adapter's changes applied.

        ``scale`` returns the LoRA scale for a module and a LoRA rank.

        Raises:
            FormatError: the changes do not fit the weight.
        """
        module = self.modules[name]
        # A tied layer without trainable tokens of its own takes those of the embedding.
        owner = module
        if is_tied and f"{module}.{_ROWS}" not in self.tensors and not self.is_copied(name):
            owner = self.modules[EMBED]
        keys = [f"{module}.{suffix}" for suffix in _FACTORS[name]]
        try:
            if (rows := self.tensors.get(f"{owner}.{_ROWS}")) is not None:
                table = table.float().index_copy(0, torch.tensor(self._find_ids(owner)), rows.float())
            if any(key in self.tensors for key in keys):
                factor_b, factor_a = (self.tensors[key].float() for key in keys)
                factors = (factor_a.T, factor_b.T) if name == EMBED else (factor_b, factor_a)
                table = table.float().addmm(*factors, alpha=scale(module, len(factor_a)))
        except (LookupError, TypeError, RuntimeError) as error:
            raise FormatError(
                f"the adapter's changes to {name} do not fit the model",
                where=self.where,
                expected=f"changes to a matrix of shape {list(table.shape)}",
                got=repr(error),
                fix="if the adapter has added tokens, save the tokenizer too: "
                "tokenizer.save_pretrained(ADAPTER)",
            ) from error
        return table

    def _find_ids(self, module: str) -> list[int]:
        """Return the IDs of a module's trainable tokens, falling back to those of the embedding."""
        indices = self.options["trainable_token_indices"]
        if not isinstance(indices, Mapping):
            return list(indices)
        by_module = {name.rpartition(".")[2]: ids for name, ids in indices.items()}
        module_ids = by_module.get(module.rpartition(".")[2])
        return list(module_ids or by_module[self.modules[EMBED].rpartition(".")[2]])


def resize_table(table: Tensor, num_rows: int) -> Tensor:
    """Truncate or extend a tensor that has one row per token.

    New rows are set to the mean of the existing rows, as in transformers.
    """
    if num_rows <= len(table):
        return table[:num_rows]
    return torch.cat([table, table.mean(0).expand(num_rows - len(table), *table.shape[1:])])
