"""Attention that stays within the documents of a batch, on one context parallel rank."""

import functools

import torch
from torch import Tensor

from tokenmill.kernels.attention import ScoreOptions, attention
from tokenmill.kernels.attention_masks import PackedSequences, packed_sequences
from tokenmill.models.attention import Attend
from tokenmill.training.loader import document_lengths


def attend_within_documents(documents: Tensor, window: int, device: torch.device) -> tuple[Attend, Attend]:
    """Return two attention functions that stay within documents: without and with a sliding window."""
    lengths = document_lengths(documents)
    full_mask = packed_sequences(lengths, device=device)
    window_mask = packed_sequences(lengths, window=window, device=device) if window else full_mask
    return functools.partial(_attend_packed, mask=full_mask), functools.partial(
        _attend_packed, mask=window_mask
    )


def _attend_packed(
    query: Tensor, key: Tensor, value: Tensor, options: ScoreOptions | None = None, *, mask: PackedSequences
) -> Tensor:
    """Attend over tensors [B, N, S, D], whose B rows the mask treats as one packed sequence."""
    # [B, N, S, D] -> [1, N, B * S, D]
    query_row, key_row, value_row = (
        tensor.transpose(1, 2).flatten(0, 1)[None].transpose(1, 2) for tensor in (query, key, value)
    )
    attended_tnd = attention(query_row, key_row, value_row, mask, options).transpose(1, 2).squeeze(0)
    return torch.unflatten(attended_tnd, 0, (len(query), -1)).transpose(1, 2)
