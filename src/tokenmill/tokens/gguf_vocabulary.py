"""Export of a byte-level BPE tokenizer as GGUF metadata: the inverse of ``gguf_tokenizer.py``."""

import json
from collections.abc import Mapping, Sequence
from typing import Any

from tokenmill.errors import FormatError
from tokenmill.tokens.gguf_tokenizer import RULES, GgufTokenType
from tokenmill.tokens.tokenizer import Tokenizer


def vocabulary(tokenizer: Tokenizer, vocab_size: int, *, where: str) -> dict[str, Any]:
    """Metadata with which llama.cpp encodes like the tokenizer, padded to the model's ``vocab_size``.

    Raises:
        FormatError: llama.cpp has no such tokenizer.
    """
    content = json.loads(tokenizer.data)
    model, special = content["model"], tokenizer.special
    rule = _rule(content, where)
    added = {token["id"]: token for token in content["added_tokens"]}
    names = {index: token for token, index in model["vocab"].items()}
    names |= {index: token["content"] for index, token in added.items()}
    types = {
        index: GgufTokenType.CONTROL if token["special"] else GgufTokenType.USER_DEFINED
        for index, token in added.items()
    }
    ids = range(vocab_size)
    metadata: dict[str, Any] = {
        "tokenizer.ggml.model": "gpt2",
        "tokenizer.ggml.pre": rule,
        "tokenizer.ggml.tokens": [names.get(index, f"[PAD{index}]") for index in ids],
        "tokenizer.ggml.token_type": [
            int(types.get(index, GgufTokenType.NORMAL if index in names else GgufTokenType.UNUSED))
            for index in ids
        ],
        "tokenizer.ggml.merges": [
            merge if isinstance(merge, str) else " ".join(merge) for merge in model["merges"]
        ],
        "tokenizer.ggml.eos_token_id": special.end_id,
        "tokenizer.ggml.add_bos_token": bool(special.begin),
    }
    if special.begin_id is not None:
        metadata["tokenizer.ggml.bos_token_id"] = special.begin_id
    if len(special.stop_ids) > 1:
        metadata["tokenizer.ggml.eot_token_id"] = special.stop_ids[1]
    if special.chat_template:
        metadata["tokenizer.chat_template"] = special.chat_template
    return metadata


def _rule(content: Mapping[str, Any], where: str) -> str:
    """llama.cpp's name for a tokenizer's pre-tokenizer."""
    model = content["model"]
    if model["type"] == "BPE" and not model.get("byte_fallback") and content.get("normalizer") is None:
        wanted = (_steps(content["pre_tokenizer"]), bool(model.get("ignore_merges")))
        for name, rule in RULES.items():
            if (_steps({"type": "Sequence", "pretokenizers": rule.parts}), rule.ignores_merges) == wanted:
                return name
    raise FormatError(
        "llama.cpp does not have this tokenizer, so a GGUF file cannot hold it",
        where=where,
        expected=f"byte-level BPE that cuts text as one of {', '.join(RULES)}",
        got=f"{model['type']}, {json.dumps(content['pre_tokenizer'])[:200]}",
        fix="export as a folder; or train the tokenizer with digits: single or triples",
    )


def _steps(rule: Mapping[str, Any] | None) -> Sequence[Mapping[str, Any]]:
    """Steps of a pre-tokenizer, without options that do not affect ids."""
    steps = [rule or {}] if (rule or {}).get("type") != "Sequence" else (rule or {})["pretokenizers"]
    return [{key: value for key, value in step.items() if key != "trim_offsets"} for step in steps]
