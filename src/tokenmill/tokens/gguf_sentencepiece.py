"""Convert the SentencePiece tokenizers (arXiv:1808.06226) of Llama 2, Mistral and Gemma to BPE.

A GGUF file stores SentencePiece's tokens, called *pieces*, with their scores. SentencePiece repeatedly joins
the two neighbours whose joined piece has the highest score. That is byte-pair encoding with the merges
ordered by score, so it can be written as a ``tokenizer.json``.
"""

from collections import Counter
from collections.abc import Mapping, Sequence
from types import MappingProxyType
from typing import Any

SPACE = "\u2581"
"""The character that stands in for a space in SentencePiece's tokens."""
NORMAL = 1
"""The GGUF token type of an ordinary token."""
MARK_SPACES: Mapping[str, Any] = MappingProxyType(
    {"type": "Replace", "pattern": {"String": " "}, "content": SPACE}
)
"""The normalizer that replaces each space with ``SPACE``."""


def parts(metadata: Mapping[str, Any]) -> dict[str, Any]:
    """Build the normalizer, pre-tokenizer, decoder and model of a tokenizer.json from GGUF metadata."""
    tokens = list(metadata["tokenizer.ggml.tokens"])
    types = list(metadata.get("tokenizer.ggml.token_type", [NORMAL] * len(tokens)))
    unknown_id = metadata.get("tokenizer.ggml.unknown_token_id", 0)
    has_prefix = bool(metadata.get("tokenizer.ggml.add_space_prefix", True))
    prepend_space = [{"type": "Prepend", "prepend": SPACE}] if has_prefix else []
    return {
        "normalizer": {"type": "Sequence", "normalizers": [*prepend_space, dict(MARK_SPACES)]},
        "pre_tokenizer": None,
        "decoder": decoder(has_prefix=has_prefix),
        "model": bpe_model(tokens, types, metadata["tokenizer.ggml.scores"], unknown=tokens[unknown_id]),
    }


def decoder(*, has_prefix: bool) -> dict[str, Any]:
    """Build the decoder of a tokenizer.json. With ``has_prefix``, it strips the prepended space."""
    restore_spaces = {"type": "Replace", "pattern": {"String": SPACE}, "content": " "}
    strip_prefix = [{"type": "Strip", "content": " ", "start": 1, "stop": 0}] if has_prefix else []
    return {
        "type": "Sequence",
        "decoders": [restore_spaces, {"type": "ByteFallback"}, {"type": "Fuse"}, *strip_prefix],
    }


def bpe_model(
    tokens: Sequence[str],
    types: Sequence[int],
    scores: Sequence[float],
    *,
    unknown: str,
    has_bytes: bool = True,
) -> dict[str, Any]:
    """Build the BPE model of a tokenizer.json from SentencePiece pieces in id order.

    ``has_bytes`` enables byte fallback.
    """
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
    """Return the BPE merges: all pairs of pieces that join into another piece, highest score first.

    Among pieces with equal scores, such as the runs of spaces in Llama and Mistral, SentencePiece merges the
    leftmost first, so the longer left part wins.
    """
    ids = {token: token_id for token_id, token in enumerate(tokens) if types[token_id] == NORMAL}
    num_with_score = Counter(scores[token_id] for token_id in ids.values())
    merges = []
    for token, token_id in ids.items():
        for cut in range(1, len(token)):
            left = token[:cut]
            if left in ids and token[cut:] in ids:
                tie_break = -cut if num_with_score[scores[token_id]] > 1 else 0
                merges.append((-scores[token_id], tie_break, ids[left], ids[token[cut:]]))
    return [[tokens[left_id], tokens[right_id]] for *_, left_id, right_id in sorted(merges)]
