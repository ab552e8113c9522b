"""Convert a BPE tokenizer to GGUF metadata, for the GGUF export of a model.

This is the inverse of ``gguf_tokenizer.py``.
"""

import json
import re
from collections.abc import Mapping, Sequence
from typing import Any

from tokenmill.errors import FormatError
from tokenmill.tokens.gguf_rules import RULES
from tokenmill.tokens.gguf_sentencepiece import MARK_SPACES
from tokenmill.tokens.gguf_tokenizer import GgufTokenType
from tokenmill.tokens.tokenizer import Tokenizer

_GEMMA4 = "gemma4"
_SPLIT_AT_SPACES = {
    "type": "Split",
    "pattern": {"String": " "},
    "behavior": "MergedWithPrevious",
    "invert": False,
}
"""Gemma's pre-tokenizer, which does nothing: the normalizer has replaced all spaces."""


def vocabulary(tokenizer: Tokenizer, vocab_size: int, *, where: str) -> dict[str, Any]:
    """Return the GGUF metadata that makes llama.cpp encode text as the tokenizer does.

    The vocabulary is padded to the model's ``vocab_size``.

    Raises:
        FormatError: llama.cpp does not support this kind of tokenizer.
    """
    # Serializing the loaded tokenizer adds the keys that old files, such as GPT-2's, lack.
    content = json.loads(tokenizer.backend().to_str())
    model = content["model"]
    special = tokenizer.special
    rule = _GEMMA4 if _is_gemma4(tokenizer, content) else _find_rule_name(content, where)
    added = {token["id"]: token for token in content["added_tokens"]}
    token_by_id = {index: token for token, index in model["vocab"].items()}
    token_by_id |= {index: token["content"] for index, token in added.items()}
    non_normal_types = {
        index: GgufTokenType.CONTROL if token["special"] else GgufTokenType.USER_DEFINED
        for index, token in added.items()
    }
    if rule == _GEMMA4:
        non_normal_types |= {
            i: GgufTokenType.BYTE for i, name in token_by_id.items() if re.fullmatch("<0x[0-9A-F]{2}>", name)
        }
    ids = range(vocab_size)
    metadata: dict[str, Any] = {
        "tokenizer.ggml.model": _GEMMA4 if rule == _GEMMA4 else "gpt2",
        "tokenizer.ggml.pre": rule,
        "tokenizer.ggml.tokens": [token_by_id.get(index, f"[PAD{index}]") for index in ids],
        "tokenizer.ggml.token_type": [
            int(
                non_normal_types.get(
                    index, GgufTokenType.NORMAL if index in token_by_id else GgufTokenType.UNUSED
                )
            )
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


def _is_gemma4(tokenizer: Tokenizer, content: Mapping[str, Any]) -> bool:
    """Return whether a tokenizer is of Gemma 4's kind.

    It must have a BOS token, because llama.cpp always prepends one for this kind.
    """
    return (
        content["model"]["type"] == "BPE"
        and bool(content["model"].get("byte_fallback"))
        and content.get("normalizer") == MARK_SPACES
        and content["pre_tokenizer"] in (None, _SPLIT_AT_SPACES)
        and tokenizer.special.begin_id is not None
    )


def _find_rule_name(content: Mapping[str, Any], where: str) -> str:
    """Return llama.cpp's name for a tokenizer's pre-tokenizer, or raise ``FormatError``."""
    model = content["model"]
    # llama.cpp skips the NFC normalization of Qwen and GPT-NeoX, and text is almost always NFC already.
    keeps_text = content.get("normalizer") in (None, {"type": "NFC"}, {"type": "Sequence", "normalizers": []})
    if model["type"] == "BPE" and not model.get("byte_fallback") and keeps_text:
        steps = _steps(content["pre_tokenizer"])
        ignores_merges = bool(model.get("ignore_merges"))
        for name, rule in RULES.items():
            rule_steps = _steps({"type": "Sequence", "pretokenizers": rule.parts})
            if rule_steps == steps and rule.ignores_merges == ignores_merges:
                return name
    raise FormatError(
        "the GGUF export does not support this tokenizer",
        where=where,
        expected="byte-level BPE with a pre-tokenizer that llama.cpp knows, or a Gemma 4 tokenizer",
        got=f"{model['type']}, {json.dumps(content['pre_tokenizer'])[:200]}",
        fix="export the model as a folder; or train the tokenizer with digits: single or triples",
    )


def _steps(pre_tokenizer: Mapping[str, Any] | None) -> Sequence[Mapping[str, Any]]:
    """Return the steps of a pre-tokenizer, without the options that do not affect ids."""
    pre_tokenizer = pre_tokenizer or {}
    steps = pre_tokenizer["pretokenizers"] if pre_tokenizer.get("type") == "Sequence" else [pre_tokenizer]
    return [_plain_step(step) for step in steps]


def _plain_step(step: Mapping[str, Any]) -> dict[str, Any]:
    plain = {key: value for key, value in step.items() if key != "trim_offsets"}
    if "Regex" in plain.get("pattern", ()):  # DeepSeek's patterns contain literal line breaks
        plain["pattern"] = {"Regex": plain["pattern"]["Regex"].replace("\r", r"\r").replace("\n", r"\n")}
    return plain
