"""Convert the tokenizer in a GGUF file's metadata to a ``tokenizer.json`` and its companion files.

A GGUF file stores one of three kinds of tokenizer: SentencePiece pieces (``gguf_sentencepiece.py``), Gemma
4's character-level BPE, or a byte-level BPE whose pre-tokenizer is given only by name (``gguf_rules.py``).
The file does not say which tokens strip the whitespace after them, and does not list all stop tokens. Both
are inferred from token names, as in llama.cpp's ``src/llama-vocab.cpp``.
"""

import enum
import json
from collections.abc import Mapping
from typing import Any

from tokenmill.errors import FormatError
from tokenmill.tokens import gguf_sentencepiece
from tokenmill.tokens.gguf_rules import BYTE_LEVEL, RULES
from tokenmill.tokens.special import CONFIG_NAME, END_TOKENS, GENERATION_NAME, TOKENIZER_NAME


class GgufTokenType(enum.IntEnum):
    """GGUF token types."""

    NORMAL = 1
    UNKNOWN = 2
    CONTROL = 3
    USER_DEFINED = 4
    UNUSED = 5
    BYTE = 6


ORDER = (
    *("version", "truncation", "padding", "added_tokens"),
    *("normalizer", "pre_tokenizer", "post_processor", "decoder", "model"),
)
"""The key order of a tokenizer.json. It is fixed, since a tokenizer is identified by its digest."""
# GGUF's names for the kinds of tokenizer.
_BYTE_BPE = "gpt2"
_SENTENCEPIECE = "llama"
_GEMMA4 = "gemma4"
_STOPS = (
    *END_TOKENS,
    *("<|eot_id|>", "<|im_end|>", "<|end|>", "<end_of_turn>", "<|eom_id|>", "<|return|>", "<|call|>"),
    *("<|flush|>", "<|calls|>", "<turn|>", "<|tool_response>", "<end_of_utterance>"),
    *("<EOT>", "_<EOT>", "[EOT]", "[EOS]", "[e~[", "<｜end\u2581of\u2581sentence｜>"),
)
"""Tokens that end generation."""
_INFILL_STOPS = (
    *("<|fim_pad|>", "<fim-pad>", "<fim_pad>", "<|fim_repo|>", "<|repo_name|>", "<fim-repo>", "<reponame>"),
    "<|file_sep|>",
)
"""Control tokens of code models that end a completion in the middle of a file."""
_HTML_LIKE_STOPS = ("</s>",)
"""Tokens that end generation in some models, but are HTML tags in other models."""
_NAMED_STOPS = ("eos", "eot", "eom", "fim_pad", "fim_rep", "fim_sep")
"""The NAMEs for which ``tokenizer.ggml.NAME_token_id`` gives a stop token."""
_GEMMA4_MARKUP = (
    *("<|channel>", "<channel|>", "<|tool_call>", "<tool_call|>", "<tool_response|>", '<|"|>'),
    "<|tool_response>",
)
"""Special tokens that llama.cpp's converter declares ordinary, so that its parser sees them."""
_QWEN_END_ID = 151_643
_USE_OWN_TOKENIZER = "put the model's own tokenizer.json into the same folder as the GGUF file"


def tokenizer_files(metadata: Mapping[str, Any], *, where: str) -> dict[str, bytes]:
    """Convert GGUF metadata to a ``tokenizer.json`` and its companion files, by file name.

    The arguments and errors are those of ``tokenizer_json``.
    """
    data = tokenizer_json(metadata, where=where)
    configs = special_configs(metadata, where=where)
    return {TOKENIZER_NAME: data, **{name: json.dumps(value).encode() for name, value in configs.items()}}


def special_configs(metadata: Mapping[str, Any], *, where: str) -> dict[str, dict[str, Any]]:
    """Return the configs with a GGUF file's special tokens and chat template, by file name.

    Raises:
        FormatError: the GGUF file has no tokens, or names an id outside its vocabulary.
    """
    _check_tokens(metadata, where)
    template = metadata.get("tokenizer.chat_template")
    for_tools = metadata.get("tokenizer.chat_template.tool_use")
    if template and for_tools:
        template = [{"name": "default", "template": template}, {"name": "tool_use", "template": for_tools}]
    config = {
        "eos_token": _special_token(metadata, "eos"),
        "bos_token": _special_token(metadata, "bos"),
        "chat_template": template,
    }
    return {
        CONFIG_NAME: {key: value for key, value in config.items() if value},
        GENERATION_NAME: {"eos_token_id": _stop_ids(metadata)},
    }


def _check_tokens(metadata: Mapping[str, Any], where: str) -> None:
    """Raise ``FormatError`` unless the file has tokens, and its special ids, types and scores fit them."""
    _require(metadata, "tokens", where)
    num_tokens = len(metadata["tokenizer.ggml.tokens"])
    id_keys = [f"tokenizer.ggml.{name}_token_id" for name in ("bos", "unknown", "eos")]
    faults = [f"{key} = {metadata[key]}" for key in id_keys if not 0 <= metadata.get(key, 0) < num_tokens]
    list_keys = [key for key in ("tokenizer.ggml.token_type", "tokenizer.ggml.scores") if key in metadata]
    faults += [f"{len(metadata[key])} of {key}" for key in list_keys if len(metadata[key]) != num_tokens]
    if faults:
        raise FormatError(
            "the tokenizer of a GGUF file is damaged",
            where=where,
            expected=f"ids, types and scores of {num_tokens} tokens",
            got=", ".join(faults),
            fix="convert or download the model again",
        )


def _require(metadata: Mapping[str, Any], name: str, where: str) -> None:
    if f"tokenizer.ggml.{name}" not in metadata:
        raise FormatError(
            f"the tokenizer of a GGUF file has no {name}",
            where=where,
            expected=f"tokenizer.ggml.{name}",
            fix=_USE_OWN_TOKENIZER,
        )


def token_types(metadata: Mapping[str, Any]) -> list[int]:
    """Return the GGUF type of each token, correcting stop and markup tokens to ``CONTROL``.

    Some converters do not declare these as control tokens. Unlike in llama.cpp, the token's name is not
    enough: an ordinary token, or one that may be an HTML tag, is corrected only if it occurs in the chat
    template.
    """
    tokens = metadata["tokenizer.ggml.tokens"]
    template = metadata.get("tokenizer.chat_template", "")
    types = list(metadata.get("tokenizer.ggml.token_type", [GgufTokenType.NORMAL] * len(tokens)))
    control_names = {*_STOPS, *_GEMMA4_MARKUP}
    for index, token in enumerate(tokens):
        is_added = types[index] == GgufTokenType.USER_DEFINED
        if token in control_names and (token in template or (is_added and token not in _HTML_LIKE_STOPS)):
            types[index] = GgufTokenType.CONTROL
    return types


def _stop_ids(metadata: Mapping[str, Any]) -> list[int]:
    """Return the ids of the tokens that end generation."""
    tokens = metadata["tokenizer.ggml.tokens"]
    types = token_types(metadata)
    control_ids = {tokens[index]: index for index, kind in enumerate(types) if kind == GgufTokenType.CONTROL}
    declared_ids = [metadata.get(f"tokenizer.ggml.{name}_token_id") for name in _NAMED_STOPS]
    ids_by_name = [control_ids.get(token) for token in (*_STOPS, *_INFILL_STOPS)]
    stop_ids = [token_id for token_id in (*declared_ids, *ids_by_name) if token_id is not None]
    # In gpt-oss and Solar Open, <|end|> closes the reasoning, and the answer follows.
    has_call_token = "<|call|>" in control_ids or "<|calls|>" in control_ids
    has_return_token = "<|return|>" in control_ids or "<|flush|>" in control_ids
    if has_call_token and has_return_token:
        stop_ids = [token_id for token_id in stop_ids if token_id != control_ids.get("<|end|>")]
    return list(dict.fromkeys(int(token_id) for token_id in stop_ids))


def _special_token(metadata: Mapping[str, Any], name: str) -> str | None:
    """Return the text of a special token such as "bos", or None if the file gives no id for it."""
    token_id = metadata.get(f"tokenizer.ggml.{name}_token_id")
    return None if token_id is None else str(metadata["tokenizer.ggml.tokens"][token_id])


def tokenizer_json(metadata: Mapping[str, Any], *, where: str) -> bytes:
    """Convert GGUF metadata to a ``tokenizer.json`` that encodes text as in the model's training.

    ``where`` names the GGUF file in messages.

    Raises:
        FormatError: the tokenizer is missing, damaged, or of an unknown kind or pre-tokenizer.
    """
    kind = metadata.get("tokenizer.ggml.model")
    rule = metadata.get("tokenizer.ggml.pre", "gpt-2")
    if kind not in (_BYTE_BPE, _SENTENCEPIECE, _GEMMA4):
        raise FormatError(
            "the GGUF file has an unknown kind of tokenizer",
            where=where,
            expected=f"{_BYTE_BPE}, {_SENTENCEPIECE}, {_GEMMA4}",
            got=str(kind),
            fix=_USE_OWN_TOKENIZER,
        )
    if kind == _BYTE_BPE and rule == _GEMMA4:
        kind = _GEMMA4
    if kind == _BYTE_BPE and rule not in RULES:
        raise FormatError(
            "the GGUF file names an unknown pre-tokenizer",
            where=where,
            expected=", ".join(sorted(RULES)),
            got=str(rule),
            fix=_USE_OWN_TOKENIZER,
        )
    _check_tokens(metadata, where)
    _require(metadata, "scores" if kind == _SENTENCEPIECE else "merges", where)
    adds_bos_by_default = kind != _BYTE_BPE or RULES[rule].adds_begin
    # Gemma 4 needs the BOS token, although its first GGUF files say that it does not.
    adds_begin = kind == _GEMMA4 or metadata.get("tokenizer.ggml.add_bos_token", adds_bos_by_default)
    if kind == _BYTE_BPE:
        parts = _byte_parts(metadata, rule)
    elif kind == _GEMMA4:
        parts = _character_parts(metadata)
    else:
        parts = gguf_sentencepiece.parts(metadata)
    content = {
        "version": "1.0",
        "truncation": None,
        "padding": None,
        "added_tokens": _added_tokens(metadata, kind),
        "post_processor": _bos_processor(metadata) if adds_begin else None,
        **parts,
    }
    return json.dumps({key: content[key] for key in ORDER}, ensure_ascii=False).encode()


def _added_tokens(metadata: Mapping[str, Any], kind: str) -> list[dict[str, Any]]:
    """Return the ``added_tokens`` of a tokenizer.json, which are matched before pre-tokenization.

    Those of Phi-3 also strip the whitespace after them.
    """
    added_types = {GgufTokenType.CONTROL, GgufTokenType.USER_DEFINED}
    if kind != _BYTE_BPE:
        added_types.add(GgufTokenType.UNKNOWN)
    # llama.cpp checks only the name, and so misses "Phi 3.5 Mini" and renamed fine-tunes.
    model_names = f"{metadata.get('general.architecture')} {metadata.get('general.name')}".lower()
    is_phi3 = kind == _SENTENCEPIECE and ("phi3" in model_names or "phi-3" in model_names)
    tokens = zip(metadata["tokenizer.ggml.tokens"], token_types(metadata), strict=True)
    entries = []
    for index, (token, token_type) in enumerate(tokens):
        if token_type in added_types:
            entry = added_token(index, token, is_special=token_type != GgufTokenType.USER_DEFINED)
            entry["rstrip"] = is_phi3 and token not in ("<unk>", "<s>", "<|endoftext|>")
            entries.append(entry)
    return entries


def _byte_parts(metadata: Mapping[str, Any], rule: str) -> dict[str, Any]:
    """Build the normalizer, pre-tokenizer, decoder and model of a byte-level BPE tokenizer."""
    return {
        "normalizer": {"type": "NFC"} if _was_trained_with_nfc(metadata, rule) else None,
        "pre_tokenizer": {"type": "Sequence", "pretokenizers": [dict(part) for part in RULES[rule].parts]},
        "decoder": dict(BYTE_LEVEL),
        "model": _bpe_model(metadata) | {"ignore_merges": RULES[rule].ignores_merges},
    }


def _was_trained_with_nfc(metadata: Mapping[str, Any], rule: str) -> bool:
    """Return whether a tokenizer is Qwen's or GPT-NeoX's, whose NFC normalization GGUF does not record.

    Tokenizers without that step share their pre-tokenizers, so the ids of special tokens tell them apart.
    """
    tokens = metadata["tokenizer.ggml.tokens"]
    is_qwen = len(tokens) > _QWEN_END_ID and tokens[_QWEN_END_ID] == "<|endoftext|>"
    is_neox = len(tokens) > 1 and tokens[1] == "<|padding|>"
    return is_qwen or is_neox or rule in ("deepseek-r1-qwen", "qwen35")


def _character_parts(metadata: Mapping[str, Any]) -> dict[str, Any]:
    """Build the normalizer, pre-tokenizer, decoder and model of Gemma 4's tokenizer.

    It is BPE on the characters of the whole text, with byte fallback for unknown characters.
    """
    fallback = {"unk_token": _special_token(metadata, "unknown"), "fuse_unk": True, "byte_fallback": True}
    return {
        "normalizer": dict(gguf_sentencepiece.MARK_SPACES),
        "pre_tokenizer": None,
        "decoder": gguf_sentencepiece.decoder(has_prefix=False),
        "model": _bpe_model(metadata) | fallback,
    }


def _bpe_model(metadata: Mapping[str, Any]) -> dict[str, Any]:
    return {
        "type": "BPE",
        "dropout": None,
        "unk_token": None,
        "continuing_subword_prefix": None,
        "end_of_word_suffix": None,
        "fuse_unk": False,
        "byte_fallback": False,
        "ignore_merges": False,
        "vocab": {token: index for index, token in enumerate(metadata["tokenizer.ggml.tokens"])},
        "merges": [merge.split(" ") for merge in metadata["tokenizer.ggml.merges"]],
    }


def _bos_processor(metadata: Mapping[str, Any]) -> dict[str, Any] | None:
    """Return the post-processor that prepends the BOS token, or None if the file names no such token."""
    token = _special_token(metadata, "bos")
    if token is None:
        return None
    return begin_with(token, int(metadata["tokenizer.ggml.bos_token_id"]))


def begin_with(token: str, place: int) -> dict[str, Any]:
    """Return a post-processor that prepends ``token``, whose id is ``place``."""
    first, second = ({"Sequence": {"id": part, "type_id": 0}} for part in "AB")
    begin = {"SpecialToken": {"id": token, "type_id": 0}}
    return {
        "type": "TemplateProcessing",
        "single": [begin, first],
        "pair": [begin, first, second],
        "special_tokens": {token: {"id": token, "ids": [place], "tokens": [token]}},
    }


def added_token(place: int, token: str, *, is_special: bool) -> dict[str, Any]:
    """Return the ``added_tokens`` entry of a tokenizer.json for ``token``, whose id is ``place``."""
    return {
        "id": place,
        "content": token,
        "single_word": False,
        "lstrip": False,
        "rstrip": False,
        "normalized": False,
        "special": is_special,
    }
