"""Import of tokenizers from GGUF files.

A GGUF file stores the pieces of a SentencePiece tokenizer (``gguf_sentencepiece.py``), or the tokens and
merges of a byte-level BPE tokenizer. For the latter it only names the pre-tokenizer (``tokenizer.ggml.pre``).
Some are defined here after llama.cpp's ``src/llama-vocab.cpp``; ignoring them gives wrong ids for digits.
"""

import enum
import json
from collections.abc import Mapping
from dataclasses import dataclass
from types import MappingProxyType
from typing import Any

from tokenmill.errors import FormatError
from tokenmill.tokens import gguf_sentencepiece
from tokenmill.tokens.special import CONFIG_NAME, END_TOKENS, GENERATION_NAME, TOKENIZER_NAME

_BYTES: Mapping[str, Any] = MappingProxyType(
    {"type": "ByteLevel", "add_prefix_space": False, "trim_offsets": True, "use_regex": True}
)
_BYTES_ALONE = MappingProxyType({**_BYTES, "use_regex": False})


def _split(pattern: str) -> dict[str, Any]:
    return {"type": "Split", "pattern": {"Regex": pattern}, "behavior": "Isolated", "invert": False}


_QWEN2 = (
    r"(?i:'s|'t|'re|'ve|'m|'ll|'d)|[^\r\n\p{L}\p{N}]?\p{L}+|\p{N}"
    r"| ?[^\s\p{L}\p{N}]+[\r\n]*|\s*[\r\n]+|\s+(?!\S)|\s+"
)


@dataclass(frozen=True)
class PreTokenizerRule:
    """Rule for splitting text before merging."""

    parts: tuple[Mapping[str, Any], ...]
    """Pre-tokenizers of ``tokenizers``, in order."""
    ignores_merges: bool = False
    """A word that is a token stays whole, regardless of the merges."""


_TRIPLES = _split(_QWEN2.replace(r"|\p{N}", r"|\p{N}{1,3}", 1))
RULES: Mapping[str, PreTokenizerRule] = MappingProxyType(
    {
        "gpt-2": PreTokenizerRule((_BYTES,)),
        "smollm": PreTokenizerRule(({"type": "Digits", "individual_digits": True}, _BYTES)),
        "llama-bpe": PreTokenizerRule((_TRIPLES, _BYTES_ALONE), ignores_merges=True),
        "smaug-bpe": PreTokenizerRule((_TRIPLES, _BYTES_ALONE)),
        "qwen2": PreTokenizerRule((_split(_QWEN2), _BYTES_ALONE)),
    }
)
"""Name of a rule in llama.cpp -> the rule."""


class GgufTokenType(enum.IntEnum):
    """GGUF token types."""

    NORMAL = 1
    UNKNOWN = 2
    CONTROL = 3
    USER_DEFINED = 4
    UNUSED = 5


ORDER = (
    *("version", "truncation", "padding", "added_tokens"),
    *("normalizer", "pre_tokenizer", "post_processor", "decoder", "model"),
)
"""Key order of a tokenizer.json; fixed, since imported tokenizers are identified by their digest."""
_SENTENCEPIECE = "llama"
"""GGUF's name for every SentencePiece tokenizer."""
_STOPS = (*END_TOKENS, "<|eot_id|>", "<|im_end|>", "<|end|>", "<end_of_turn>")
"""Control tokens at which llama.cpp always stops."""


def tokenizer_files(metadata: Mapping[str, Any], *, where: str) -> dict[str, bytes]:
    """Name -> content of a ``tokenizer.json`` and of the files that name its special tokens.

    Arguments and errors as for ``tokenizer_json``.
    """
    data = tokenizer_json(metadata, where=where)
    tokens = metadata["tokenizer.ggml.tokens"]
    config = {
        "eos_token": _special_token(metadata, "eos"),
        "bos_token": _special_token(metadata, "bos"),
        "chat_template": metadata.get("tokenizer.chat_template"),
    }
    types = metadata.get("tokenizer.ggml.token_type", ())
    control = {tokens[index]: index for index, kind in enumerate(types) if kind == GgufTokenType.CONTROL}
    named = [metadata.get(f"tokenizer.ggml.{name}_token_id") for name in ("eos", "eot", "eom")]
    stops = [*named, *(control.get(token) for token in _STOPS)]
    ids = list(dict.fromkeys(int(index) for index in stops if index is not None))
    return {
        TOKENIZER_NAME: data,
        CONFIG_NAME: json.dumps({key: value for key, value in config.items() if value}).encode(),
        GENERATION_NAME: json.dumps({"eos_token_id": ids}).encode(),
    }


def _special_token(metadata: Mapping[str, Any], name: str) -> str | None:
    """A special token that the file names by its id."""
    token_id = metadata.get(f"tokenizer.ggml.{name}_token_id")
    return None if token_id is None else str(metadata["tokenizer.ggml.tokens"][token_id])


def tokenizer_json(metadata: Mapping[str, Any], *, where: str) -> bytes:
    """A ``tokenizer.json`` from GGUF metadata that encodes as in training; ``where`` is for messages.

    Raises:
        FormatError: the file holds no tokenizer of this kind, or its pre-tokenizer is not known.
    """
    kind = metadata.get("tokenizer.ggml.model")
    if kind not in ("gpt2", _SENTENCEPIECE):
        raise FormatError(
            "a GGUF file whose tokenizer is of an unknown kind",
            where=where,
            expected=f"gpt2, {_SENTENCEPIECE}",
            got=str(kind),
            fix="give the model's own tokenizer.json, in one folder with the file",
        )
    is_bytes = kind == "gpt2"
    rule = metadata.get("tokenizer.ggml.pre", "gpt-2")
    if is_bytes and rule not in RULES:
        raise FormatError(
            "a GGUF tokenizer cuts text by an unknown rule",
            where=where,
            expected=", ".join(RULES),
            got=str(rule),
            fix="give the model's own tokenizer.json, in one folder with the file",
        )
    tokens = list(metadata["tokenizer.ggml.tokens"])
    types = list(metadata.get("tokenizer.ggml.token_type", [1] * len(tokens)))
    # llama.cpp's default if the file does not specify it
    adds_bos = rule == "llama-bpe" if is_bytes else True
    content = {
        "version": "1.0",
        "truncation": None,
        "padding": None,
        "added_tokens": [
            added_token(index, token, is_special=kind != GgufTokenType.USER_DEFINED)
            for index, (token, kind) in enumerate(zip(tokens, types, strict=True))
            if kind in (GgufTokenType.CONTROL, GgufTokenType.USER_DEFINED)
            or (kind == GgufTokenType.UNKNOWN and not is_bytes)
        ],
        "post_processor": _bos_processor(metadata, default=adds_bos),
        **(_byte_parts(metadata, rule) if is_bytes else gguf_sentencepiece.parts(metadata)),
    }
    return json.dumps({key: content[key] for key in ORDER}, ensure_ascii=False).encode()


def _byte_parts(metadata: Mapping[str, Any], rule: str) -> dict[str, Any]:
    """Normalizer, pre-tokenizer, decoder and model of a byte-level BPE tokenizer."""
    return {
        "normalizer": None,
        "pre_tokenizer": {"type": "Sequence", "pretokenizers": [dict(part) for part in RULES[rule].parts]},
        "decoder": dict(_BYTES),
        "model": {
            "type": "BPE",
            "dropout": None,
            "unk_token": None,
            "continuing_subword_prefix": None,
            "end_of_word_suffix": None,
            "fuse_unk": False,
            "byte_fallback": False,
            "ignore_merges": RULES[rule].ignores_merges,
            "vocab": {token: index for index, token in enumerate(metadata["tokenizer.ggml.tokens"])},
            "merges": [merge.split(" ") for merge in metadata["tokenizer.ggml.merges"]],
        },
    }


def _bos_processor(metadata: Mapping[str, Any], *, default: bool) -> dict[str, Any] | None:
    """Post-processor that puts the begin token before a text, if the model was trained so."""
    token = _special_token(metadata, "bos")
    if token is None or not metadata.get("tokenizer.ggml.add_bos_token", default):
        return None
    return begin_with(token, int(metadata["tokenizer.ggml.bos_token_id"]))


def begin_with(token: str, place: int) -> dict[str, Any]:
    """Post-processor that prepends the token with the id ``place``."""
    first, second = ({"Sequence": {"id": part, "type_id": 0}} for part in "AB")
    begin = {"SpecialToken": {"id": token, "type_id": 0}}
    return {
        "type": "TemplateProcessing",
        "single": [begin, first],
        "pair": [begin, first, second],
        "special_tokens": {token: {"id": token, "ids": [place], "tokens": [token]}},
    }


def added_token(place: int, token: str, *, is_special: bool) -> dict[str, Any]:
    """An ``added_tokens`` entry with the id ``place``; such tokens are matched before pre-tokenization."""
    return {
        "id": place,
        "content": token,
        "single_word": False,
        "lstrip": False,
        "rstrip": False,
        "normalized": False,
        "special": is_special,
    }
