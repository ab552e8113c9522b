"""Measure how much text a tokenizer drops because it has no token for a character or a byte.

A BPE model without an unknown token or a fallback to bytes omits such characters without an error.
"""

from collections import Counter
from collections.abc import Iterable
from typing import Any


def measure_dropped_share(backend: Any, texts: Iterable[str]) -> float:
    """Return the share of the texts that a ``tokenizers.Tokenizer`` drops.

    Unprintable characters do not count, since published tokenizers such as SmolLM2's omit some.
    """
    model = backend.model
    if type(model).__name__ != "BPE" or model.unk_token or model.byte_fallback:
        return 0.0
    symbols: Counter[str] = Counter()  # characters, or bytes if the tokenizer is byte-level
    for text in texts:
        printable = "".join(filter(str.isprintable, text))
        if backend.normalizer:
            printable = backend.normalizer.normalize_str(printable)
        if backend.pre_tokenizer:
            printable = "".join(word for word, _ in backend.pre_tokenizer.pre_tokenize_str(printable))
        symbols.update(printable)
    num_dropped = sum(count for symbol, count in symbols.items() if model.token_to_id(symbol) is None)
    return num_dropped / max(1, symbols.total())
