"""Choose the tokenizer class with which transformers follows an export's ``tokenizer.json``.

transformers 5 takes only the vocabulary from that file if ``tokenizer_config.json`` names a model's own
class, and the class supplies the normalizer and the pre-tokenizer. A class is therefore kept only if its
steps are known to be those of the file.
"""

import itertools
import json
from collections.abc import Mapping
from typing import Any

from tokenmill.tokens.tokenizer import Tokenizer, tokenizers_package

_GENERIC_CLASS = "PreTrainedTokenizerFast"
_QWEN2_PATTERN = (
    r"(?i:'s|'t|'re|'ve|'m|'ll|'d)|[^\r\n\p{L}\p{N}]?\p{L}+|\p{N}| ?[^\s\p{L}\p{N}]+[\r\n]*|\s*[\r\n]+"
    r"|\s+(?!\S)|\s+"
)
_STEPS_BY_CLASS: Mapping[str, Mapping[str, Any]] = {
    "GPT2Tokenizer": {"normalizer": None, "pre_tokenizer": {"type": "ByteLevel", "use_regex": True}},
    "Qwen2Tokenizer": {
        "normalizer": {"type": "NFC"},
        "pre_tokenizer": {
            "pretokenizers": [
                {"pattern": {"Regex": _QWEN2_PATTERN}, "behavior": "Isolated"},
                {"type": "ByteLevel", "use_regex": False},
            ]
        },
    },
    "GemmaTokenizer": {
        "normalizer": {"pattern": {"String": " "}, "content": "▁"},
        "pre_tokenizer": {"pattern": {"String": " "}},
    },
}
"""The steps that each class builds, as the keys of ``tokenizer.json`` that identify them."""


def with_exact_class(config: Mapping[str, Any], data: bytes) -> dict[str, Any]:
    """Return the values of ``tokenizer_config.json`` with a class that follows the file ``data``."""
    name = str(config.get("tokenizer_class")).removesuffix("Fast")
    if name in _STEPS_BY_CLASS and _matches(json.loads(data), _STEPS_BY_CLASS[name]):
        return dict(config)
    return {**config, "tokenizer_class": _GENERIC_CLASS}


def with_begin_tokens(tokenizer: Tokenizer) -> bytes:
    """Return a ``tokenizer.json`` that starts a text with the same tokens as tokenmill does.

    Llama's class lets ``add_bos_token`` override the file, but the class that replaces it does not.
    """
    backend = tokenizer.backend()
    begin_ids = tokenizer.special.begin
    encoding = backend.encode("a")
    prepended = itertools.takewhile(
        lambda pair: pair[1], zip(encoding.ids, encoding.special_tokens_mask, strict=True)
    )
    if tuple(token_id for token_id, _ in prepended) == begin_ids:
        return tokenizer.data
    tokens = [tokenizer.token(token_id) for token_id in begin_ids]
    backend.post_processor = tokenizers_package().processors.TemplateProcessing(
        single=[*tokens, "$A"], special_tokens=list(zip(tokens, begin_ids, strict=True))
    )
    return str(backend.to_str()).encode()


def _matches(value: Any, expected: Any) -> bool:
    """Return whether a JSON value equals ``expected``, apart from the keys that ``expected`` lacks."""
    if isinstance(expected, dict):
        return isinstance(value, dict) and all(_matches(value.get(key), expected[key]) for key in expected)
    if isinstance(expected, list):
        return isinstance(value, list) and len(value) == len(expected) and all(map(_matches, value, expected))
    return bool(value == expected)
