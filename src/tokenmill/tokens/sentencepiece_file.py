"""Convert SentencePiece's ``tokenizer.model`` to a ``tokenizer.json``, for folders without one.

    tokenizer.model                            pieces with scores, how text is normalised ─┐
    added_tokens.json, tokenizer_config.json   further tokens, BOS, EOS, chat template    ─┴─▶ tokenizer.json

The file is a protobuf message (sentencepiece repository, ``src/sentencepiece_model.proto``). The few relevant
fields are parsed here, without the sentencepiece package. Texts get the same ids as from SentencePiece. A
*piece* is SentencePiece's word for a token, and a *symbol* is a user-defined piece.
"""

import base64
import json
import re
import struct
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from tokenmill.errors import FormatError
from tokenmill.tokens.engine.translation import build_prefix_pattern
from tokenmill.tokens.gguf_sentencepiece import MARK_SPACES, NORMAL, SPACE, bpe_model, decoder
from tokenmill.tokens.gguf_tokenizer import ORDER, GgufTokenType, added_token, begin_with
from tokenmill.tokens.special import (
    ADDED_NAME,
    CONFIG_NAME,
    MAP_NAME,
    PIECES_NAME,
    TOKENIZER_NAME,
    parse_companion,
)
from tokenmill.tokens.tokenizer import tokenizers_package

_TIKTOKEN = re.compile(rb"[A-Za-z0-9+/]+=* \d+\r?\n")
"""A line of a tiktoken vocabulary, which some models also name ``tokenizer.model``."""

# Field numbers in ``TrainerSpec``.
_MODEL_TYPE = 3
_WHITESPACE_AS_SUFFIX = 24
_BYTE_FALLBACK = 35
_BOS_ID = 41
_EOS_ID = 42
# Field numbers in ``NormalizerSpec``.
_PRECOMPILED_CHARSMAP = 2
_ADD_DUMMY_PREFIX = 3
_REMOVE_EXTRA_WHITESPACES = 4
_ESCAPE_WHITESPACES = 5
# Values of the field ``model_type``.
_UNIGRAM = 1
_BPE = 2
_FLOAT_FORMATS = {1: "<d", 5: "<f"}
"""The ``struct`` formats of protobuf's fixed-size wire types."""
_MAX_GAP = 1 << 16
"""Maximum number of unused ids before an added token."""
_UNKNOWN_PENALTY = 10.0
"""Score penalty of an unknown character relative to the worst piece."""
_SYMBOL_SCORE = -0.1
"""SentencePiece's score for user-defined pieces, which makes them win over all others."""


@dataclass(kw_only=True)
class _Piece:
    text: str = ""
    score: float = 0.0
    kind: int = NORMAL
    flags: Mapping[str, bool] | None = None
    """For an added token: its ``lstrip``, ``rstrip`` and ``single_word`` options."""


@dataclass(frozen=True, kw_only=True)
class _Model:
    pieces: list[_Piece]
    trainer: Mapping[int, Any]
    """The values of the ``TrainerSpec`` message, by field number."""
    normalizer: Mapping[int, Any]
    """The values of the ``NormalizerSpec`` message, by field number."""

    def control(self, field: int, default: int) -> str | None:
        """Return the control token whose id is in a ``TrainerSpec`` field, or None if there is none."""
        index = self.trainer.get(field, default)
        exists = index < len(self.pieces) and self.pieces[index].kind == GgufTokenType.CONTROL
        return self.pieces[index].text if exists else None


def tokenizer_files(files: Mapping[str, bytes], *, where: str) -> dict[str, bytes]:
    """Convert a ``tokenizer.model`` to a ``tokenizer.json`` and its companion files, by file name.

    Args:
        files: the contents of a ``tokenizer.model`` and its companion files, by name.
        where: the location of the ``tokenizer.model``, for messages.

    Raises:
        FormatError: a file is damaged, or SentencePiece did not write it.
    """
    model = _read(files[PIECES_NAME], where)
    companions = {
        name: parse_companion(name, files[name], where) for name in (MAP_NAME, CONFIG_NAME) if name in files
    }
    settings = {**companions.get(MAP_NAME, {}), **companions.get(CONFIG_NAME, {})}
    # The companion files override the model's own BOS and EOS tokens.
    config = {
        "bos_token": model.control(_BOS_ID, default=1),
        "eos_token": model.control(_EOS_ID, default=2),
        **{key: value for key, value in settings.items() if value is not None and key != "auto_map"},
        # Other classes of transformers would build their own tokenizer from the pieces.
        "tokenizer_class": "PreTrainedTokenizerFast",
    }
    _add_tokens(model.pieces, config, parse_companion(ADDED_NAME, files.get(ADDED_NAME, b"{}"), where))
    bos_token = _text_of(config["bos_token"]) if config.get("add_bos_token", True) else None
    data = _tokenizer_json(model, bos_token)
    converted_names = (PIECES_NAME, ADDED_NAME, MAP_NAME)
    kept_files = {name: value for name, value in files.items() if name not in converted_names}
    return {**kept_files, TOKENIZER_NAME: data, CONFIG_NAME: json.dumps(config).encode()}


def _text_of(token: Any) -> Any:
    """Return the text of a token, which a config may give as a mapping with flags."""
    return token.get("content") if isinstance(token, Mapping) else token


def _add_tokens(pieces: list[_Piece], config: Mapping[str, Any], added: Mapping[str, int]) -> None:
    """Update ``pieces`` in place with the tokens that the companion files add or rename."""
    named_tokens = [value for key, value in config.items() if key.endswith("_token")]
    special_texts = {
        _text_of(token) for token in (*named_tokens, *config.get("additional_special_tokens", ()))
    }
    tokens: dict[int, Mapping[str, Any]] = {
        index: {"content": text, "special": text in special_texts} for text, index in added.items()
    }
    tokens |= {int(index): token for index, token in config.get("added_tokens_decoder", {}).items()}
    for index, token in sorted(tokens.items()):
        if not 0 <= index < len(pieces) + _MAX_GAP:
            raise FormatError(
                "an added token's id is far outside the vocabulary",
                where=f"{ADDED_NAME} or {CONFIG_NAME}, {token['content']}",
                expected=f"0 to {len(pieces)}",
                got=str(index),
            )
        while len(pieces) <= index:
            pieces.append(_Piece(text=f"[PAD{len(pieces)}]", kind=GgufTokenType.UNUSED))
        old_piece = pieces[index]
        if old_piece.kind == GgufTokenType.UNKNOWN:
            kind = GgufTokenType.UNKNOWN
        elif token.get("special"):
            kind = GgufTokenType.CONTROL
        else:
            kind = GgufTokenType.USER_DEFINED
        flags = {name: bool(token.get(name)) for name in ("lstrip", "rstrip", "single_word")}
        is_changed = old_piece.text != token["content"] or old_piece.kind != kind or any(flags.values())
        if is_changed:
            pieces[index] = _Piece(text=token["content"], kind=kind, flags=flags)


def _tokenizer_json(model: _Model, bos_token: str | None) -> bytes:
    """Build the ``tokenizer.json`` of a model. It prepends ``bos_token``, if the model has that token."""
    pieces = model.pieces
    is_unigram = model.trainer.get(_MODEL_TYPE, _UNIGRAM) == _UNIGRAM
    texts = [piece.text for piece in pieces]
    # Choose the pieces that become added tokens. A unigram model finds its symbols by their scores instead.
    added_types = {GgufTokenType.CONTROL, GgufTokenType.UNKNOWN}
    if not is_unigram:
        added_types.add(GgufTokenType.USER_DEFINED)
    added = {index: piece for index, piece in enumerate(pieces) if piece.kind in added_types or piece.flags}
    steps = _normalizers(model.normalizer)
    added_symbols = [piece.text for piece in added.values() if piece.kind == GgufTokenType.USER_DEFINED]
    stable_symbols = _stable_symbols(added_symbols, steps)
    content = {
        "version": "1.0",
        "truncation": None,
        "padding": None,
        "added_tokens": [_added_entry(index, piece, stable_symbols) for index, piece in added.items()],
        "normalizer": {"type": "Sequence", "normalizers": [*steps, *_prefix(model, stable_symbols)]},
        "pre_tokenizer": _pre_tokenizer(pieces) if is_unigram else None,
        "post_processor": begin_with(bos_token, texts.index(bos_token)) if bos_token in texts else None,
        "decoder": decoder(has_prefix=bool(model.normalizer.get(_ADD_DUMMY_PREFIX, 1))),
        "model": _unigram(model) if is_unigram else _bpe(model),
    }
    return json.dumps({key: content[key] for key in ORDER}, ensure_ascii=False).encode()


def _added_entry(token_id: int, piece: _Piece, stable_symbols: Sequence[str]) -> dict[str, Any]:
    """Return a piece's entry in the ``added_tokens`` of a ``tokenizer.json``."""
    return {
        **added_token(token_id, piece.text, is_special=piece.kind != GgufTokenType.USER_DEFINED),
        "normalized": piece.text in stable_symbols,
        **(piece.flags or {}),
    }


def _normalizers(options: Mapping[int, Any]) -> list[dict[str, Any]]:
    """Normalizer steps for a ``NormalizerSpec``."""
    steps: list[dict[str, Any]] = []
    if table := options.get(_PRECOMPILED_CHARSMAP):
        steps.append({"type": "Precompiled", "precompiled_charsmap": base64.b64encode(table).decode()})
    if not options.get(_REMOVE_EXTRA_WHITESPACES, 1):
        return [*steps, dict(MARK_SPACES)]
    # Remove leading, repeated and trailing spaces, as SentencePiece does.
    return [*steps, _replace(r"\A +|(?<= ) +", ""), dict(MARK_SPACES), _replace(rf"{SPACE}+\z", "")]


def _stable_symbols(symbols: Sequence[str], steps: Sequence[Mapping[str, Any]]) -> list[str]:
    """Return the user-defined tokens that normalisation leaves unchanged, so they can be matched after it."""
    empty = {"version": "1.0", "added_tokens": [], "model": {"type": "BPE", "vocab": {}, "merges": []}}
    normalizer = {"type": "Sequence", "normalizers": steps}
    content = json.dumps({**empty, "normalizer": normalizer})
    compiled = tokenizers_package().Tokenizer.from_str(content).normalizer
    return [symbol for symbol in symbols if symbol and compiled.normalize_str(symbol) == symbol]


def _prefix(model: _Model, symbols: Sequence[str]) -> list[dict[str, Any]]:
    """Return the normalizer step that prepends a space to a text, if the model uses one.

    Symbols are normalised like texts, so the pattern excludes them: they must not get the space.
    """
    if not model.normalizer.get(_ADD_DUMMY_PREFIX, 1):
        return []
    return [_replace(build_prefix_pattern(symbols), SPACE)]


def _replace(pattern: str, content: str) -> dict[str, Any]:
    return {"type": "Replace", "pattern": {"Regex": pattern}, "content": content}


def _bpe(model: _Model) -> dict[str, Any]:
    pieces = model.pieces
    return bpe_model(
        [piece.text for piece in pieces],
        [piece.kind for piece in pieces],
        [piece.score for piece in pieces],
        unknown=pieces[_unknown_id(pieces)].text,
        has_bytes=bool(model.trainer.get(_BYTE_FALLBACK)),
    )


def _unigram(model: _Model) -> dict[str, Any]:
    """Build the unigram model, which splits a text into the most probable pieces (arXiv:1804.10959)."""
    unknown_score = min(piece.score for piece in model.pieces if piece.kind == NORMAL) - _UNKNOWN_PENALTY

    def score(piece: _Piece) -> float:
        if piece.kind == NORMAL:
            return piece.score
        if piece.kind == GgufTokenType.USER_DEFINED:
            return _SYMBOL_SCORE
        return unknown_score * (len(piece.text) + 1)  # lower than the score of its letters one by one

    return {
        "type": "Unigram",
        "unk_id": _unknown_id(model.pieces),
        "vocab": [[piece.text, score(piece)] for piece in model.pieces],
        "byte_fallback": bool(model.trainer.get(_BYTE_FALLBACK)),
    }


def _pre_tokenizer(pieces: Sequence[_Piece]) -> dict[str, Any] | None:
    """Return a pre-tokenizer that stops the literal text of a control or byte token from matching it.

    It is needed only for tokens with a character that has no piece. ``tokenizers`` scores such a character
    below any piece, and would match the whole token instead. SentencePiece never merges such a character, so
    a split next to it changes nothing else. Returns None if no token needs a split.
    """
    normal_texts = {piece.text for piece in pieces if piece.kind == NORMAL}
    patterns = []
    for text in [piece.text for piece in pieces if piece.kind not in (NORMAL, GgufTokenType.USER_DEFINED)]:
        has_piece = [character in normal_texts for character in text]
        if all(has_piece):
            continue
        # Split between the first neighbours of which only one has a piece, or else after the first character.
        index = next((index for index in range(1, len(text)) if has_piece[index - 1] != has_piece[index]), 1)
        before, last, after = map(re.escape, (text[: index - 1], text[index - 1], text[index:]))
        patterns.append(f"(?<={before}){last}(?={after})")
    if not patterns:
        return None
    pattern = {"Regex": "|".join(patterns)}
    return {"type": "Split", "pattern": pattern, "behavior": "MergedWithPrevious", "invert": False}


def _unknown_id(pieces: Sequence[_Piece]) -> int:
    return next(index for index, piece in enumerate(pieces) if piece.kind == GgufTokenType.UNKNOWN)


def _read(data: bytes, where: str) -> _Model:
    """Parse a ``tokenizer.model`` file.

    Raises:
        FormatError: the file is not a SentencePiece model, or is of an unsupported type.
    """
    try:
        fields = [] if _TIKTOKEN.match(data) else list(_fields(data))
        # Field 1 of the message holds the pieces, field 2 the TrainerSpec and field 3 the NormalizerSpec.
        pieces = [_piece(dict(_fields(value))) for number, value in fields if number == 1]
        trainer = dict(_fields(dict(fields).get(2, b"")))
        normalizer = dict(_fields(dict(fields).get(3, b"")))
    except (ValueError, TypeError, IndexError, struct.error):
        pieces = []
    if not any(piece.kind == GgufTokenType.UNKNOWN for piece in pieces):
        raise FormatError(
            "this file is not a SentencePiece model",
            where=where,
            expected="a model that SentencePiece has trained",
            got="a tiktoken vocabulary" if _TIKTOKEN.match(data) else repr(data[:40]),
            fix=f"put the {TOKENIZER_NAME} of the same model into the folder; its page on the Hub has one",
        )
    kind = trainer.get(_MODEL_TYPE, _UNIGRAM)
    is_suffix = trainer.get(_WHITESPACE_AS_SUFFIX, 0)
    if kind not in (_UNIGRAM, _BPE) or is_suffix or not normalizer.get(_ESCAPE_WHITESPACES, 1):
        raise FormatError(
            "this type of SentencePiece model is not supported",
            where=where,
            expected="unigram or bpe, with spaces as word prefixes",
            got=f"model_type {kind}, treat_whitespace_as_suffix {is_suffix}",
            fix=f"put the {TOKENIZER_NAME} of the same model into the folder",
        )
    return _Model(pieces=pieces, trainer=trainer, normalizer=normalizer)


def _piece(fields: Mapping[int, Any]) -> _Piece:
    return _Piece(text=fields[1].decode(), score=fields.get(2, 0.0), kind=fields.get(3, NORMAL))


def _fields(data: bytes) -> Iterator[tuple[int, Any]]:
    """Yield the number and value of every field of a protobuf message.

    Integers are read as unsigned.
    """
    offset = 0
    while offset < len(data):
        tag, offset = _varint(data, offset)
        number = tag >> 3
        wire_type = tag & 7  # 0 varint, 1 double, 2 bytes with a length, 5 float
        if wire_type == 0:
            value, offset = _varint(data, offset)
            yield number, value
            continue
        if wire_type == 2:
            size, offset = _varint(data, offset)
        elif wire_type in _FLOAT_FORMATS:
            size = struct.calcsize(_FLOAT_FORMATS[wire_type])
        else:
            raise ValueError("the message has an unknown wire type")
        if offset + size > len(data):
            raise ValueError("the message is cut off")
        payload = data[offset : offset + size]
        offset += size
        yield number, payload if wire_type == 2 else struct.unpack(_FLOAT_FORMATS[wire_type], payload)[0]


def _varint(data: bytes, offset: int) -> tuple[int, int]:
    """Decode the varint at ``offset``, and return its value and the offset after it."""
    value = shift = 0
    while True:
        byte = data[offset]
        value |= (byte & 127) << shift
        shift += 7
        offset += 1
        if byte < 128:
            return value, offset
