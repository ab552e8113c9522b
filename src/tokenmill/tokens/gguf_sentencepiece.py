"""SentencePiece tokenizers (arXiv:1808.06226) in GGUF files, as used by Llama 2, Mistral and Gemma.

The file keeps pieces and their scores. SentencePiece joins the neighbours whose joined piece scores highest,
which is byte-pair encoding with the pieces, best first, as its merges.
"""

from collections import Counter
from collections.abc import Mapping, Sequence
from types import MappingProxyType
from typing import Any

__all__: list[str] = []

SPACE = "\u2581"
"""Represents a space within pieces."""
NORMAL = 1
"""Type of an ordinary piece."""
MARK_SPACES: Mapping[str, Any] = MappingProxyType(
    {"type": "Replace", "pattern": {"String": " "}, "content": SPACE}
)
"""Normalizer that makes spaces visible."""


def parts(metadata: Mapping[str, Any]) -> dict[str, Any]:
    """Normalizer, pre-tokenizer, decoder and model of a ``tokenizer.json``, from GGUF metadata."""
    tokens = list(metadata["tokenizer.ggml.tokens"])
    types = list(metadata.get("tokenizer.ggml.token_type", [NORMAL] * len(tokens)))
    unknown = metadata.get("tokenizer.ggml.unknown_token_id", 0)
    has_prefix = bool(metadata.get("tokenizer.ggml.add_space_prefix", True))
    before = [{"type": "Prepend", "prepend": SPACE}] if has_prefix else []
    return {
        "normalizer": {"type": "Sequence", "normalizers": [*before, dict(MARK_SPACES)]},
        "pre_tokenizer": None,
        "decoder": decoder(has_prefix=has_prefix),
        "model": bpe_model(tokens, types, metadata["tokenizer.ggml.scores"], unknown=tokens[unknown]),
    }


def decoder(*, has_prefix: bool) -> dict[str, Any]:
    """Decoder of a ``tokenizer.json``; ``has_prefix``: encoding prepends a space."""
    back = {"type": "Replace", "pattern": {"String": SPACE}, "content": " "}
    after = [{"type": "Strip", "content": " ", "start": 1, "stop": 0}] if has_prefix else []
    return {"type": "Sequence", "decoders": [back, {"type": "ByteFallback"}, {"type": "Fuse"}, *after]}


def bpe_model(
    tokens: Sequence[str],
    types: Sequence[int],
    scores: Sequence[float],
    *,
    unknown: str,
    has_bytes: bool = True,
) -> dict[str, Any]:
    """BPE model of a ``tokenizer.json`` from pieces in id order; ``has_bytes`` enables byte fallback."""
    return {
        "type": "BPE",
        "dropout": None,
        "unk_token": unknown,
        "continuing_subword_prefix": None,
        "end_of_word_suffix": None,
        "fuse_unk": True,
        "byte_fallback": has_bytes,
        "ignore_merges": False,
        "vocab": {token: token_id for token_id, token in enumerate(tokens)},
        "merges": _merges(tokens, types, scores),
    }


def _merges(tokens: Sequence[str], types: Sequence[int], scores: Sequence[float]) -> list[list[str]]:
    """Pairs of pieces that make up another, the best first.

    Among pieces with equal scores, such as the runs of spaces in Llama and Mistral, SentencePiece merges the
    leftmost first, so the longer left part wins.
    """
    ids = {token: token_id for token_id, token in enumerate(tokens) if types[token_id] == NORMAL}
    num_tied = Counter(scores[token_id] for token_id in ids.values())
    merges = [
        (-scores[token_id], -cut if num_tied[scores[token_id]] > 1 else 0, ids[left], ids[right])
        for token, token_id in ids.items()
        for cut in range(1, len(token))
        if (left := token[:cut]) in ids and (right := token[cut:]) in ids
    ]
    return [[tokens[left], tokens[right]] for *_, left, right in sorted(merges)]
