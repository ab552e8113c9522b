"""Add new tokens to an existing tokenizer, for the ``new_tokens`` option of recipes.

The tokens become ``added_tokens`` of the ``tokenizer.json``, which are matched before pre-tokenization. So
every old id keeps its meaning, and a text without a new token keeps its ids.
"""

import json
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from importlib.metadata import version
from typing import Any

from tokenmill.base.installer import install_hint
from tokenmill.errors import ConfigError, FormatError, VersionError
from tokenmill.tokens.special import CONFIG_NAME, GENERATION_NAME
from tokenmill.tokens.tokenizer import Tokenizer

ADD_TOKENS_FIX = (
    "to give a model more tokens, keep its own tokenizer and --set 'new_tokens.tokens=[TOKEN, TOKEN]'"
)
"""The ``fix:`` text for a tokenizer that has more tokens than the model."""
_MAX_SHOWN = 8
_SPACE_MARKS = ("Ġ", "▁")
"""A space, as byte-level and SentencePiece vocabularies spell it."""


@dataclass(frozen=True, kw_only=True)
class NewTokens:
    """Tokens to add to a tokenizer. They get their ids in the order of these fields."""

    tokens: tuple[str, ...] = ()
    """Ordinary tokens. Their text is encoded as the token wherever it occurs, even inside a word."""
    special_tokens: tuple[str, ...] = ()
    """Tokens that only a chat template writes. In a document or a message they stay plain text."""
    stop_tokens: tuple[str, ...] = ()
    """Special tokens that also end generation, such as ``<|im_end|>``."""

    def __post_init__(self) -> None:
        for name in ("tokens", "special_tokens", "stop_tokens"):
            listed = getattr(self, name)
            if "" in listed:
                raise ConfigError(
                    "the list has an empty token",
                    where=name,
                    got=f"item {listed.index('') + 1}",
                    fix="remove it",
                )
        if in_both_lists := set(self.tokens) & {*self.special_tokens, *self.stop_tokens}:
            raise ConfigError(
                "a token is listed as both an ordinary and a special token",
                where="tokens",
                got=show_tokens(sorted(in_both_lists)),
                fix="keep it in only one of the lists",
            )

    @property
    def is_special(self) -> dict[str, bool]:
        """Maps each listed token to whether it is special, in id order and without duplicates."""
        special = dict.fromkeys((*self.special_tokens, *self.stop_tokens), True)
        return dict.fromkeys(self.tokens, False) | special


@dataclass(frozen=True, kw_only=True)
class GrownTokenizer:
    """A tokenizer with added tokens, and what ``add_tokens`` found out about those tokens."""

    tokenizer: Tokenizer
    pieces: Mapping[int, Sequence[int]]
    """Maps each new token's id to the ids that encoded its text before."""
    new_stop_ids: tuple[int, ...]
    """The ids that end generation now but did not before. They may be ids of existing tokens."""
    warnings: tuple[str, ...]
    """Warnings about tokens that were left out, or that may not do what the user expects."""


def add_tokens(old: Tokenizer, new: NewTokens) -> GrownTokenizer:
    """Return a copy of a tokenizer with new tokens. Duplicates and existing tokens are left out.

    Raises:
        ConfigError: nothing would change, a token exists as the other kind (ordinary or special), or a token
            would not decode to its text.
        FormatError: the tokenizer's ids have gaps.
    """
    content = json.loads(old.data)
    files = old.companions()
    config = json.loads(files[CONFIG_NAME])
    # Include the tokens that only tokenizer_config.json declares, so that new ids come after theirs.
    content["added_tokens"] = [*(content.get("added_tokens") or ()), *_declared_only(config, old.vocab_size)]
    if _exceeds_vocabulary(content, old):
        backend = Tokenizer(_dump(content), files=files).backend()
    else:
        backend = old.backend()
    first_id = max(backend.get_vocab().values()) + 1

    # Separate the listed tokens that the tokenizer already has from those to add.
    known_ids = _find_known(backend, new)
    new_texts = [text for text in new.is_special if text not in known_ids]
    if not new_texts and all(known_ids[text] in old.special.stop_ids for text in new.stop_tokens):
        raise ConfigError(
            "the tokenizer already has all the tokens in new_tokens",
            where="new_tokens",
            got=show_tokens(known_ids),
            fix="remove new_tokens",
        )

    # Add the tokens to the tokenizer's files.
    entries = _make_entries(content, new, new_texts, first_id)
    content["added_tokens"] += entries
    if "added_tokens_decoder" in config:
        config["added_tokens_decoder"] |= {str(entry["id"]): _without_id(entry) for entry in entries}
    ids = known_ids | {entry["content"]: entry["id"] for entry in entries}
    generation = json.loads(files[GENERATION_NAME])
    generation["eos_token_id"] = [*old.special.stop_ids, *(ids[text] for text in new.stop_tokens)]
    # A tokenizer is identified by its file's digest, so keep the old bytes if no token was added.
    data = _dump(content) if entries or _exceeds_vocabulary(content, old) else old.data
    grown = Tokenizer(data, files={CONFIG_NAME: _dump(config), GENERATION_NAME: _dump(generation)})

    # Check the new tokenizer, and compare it with the old one.
    old_encodings = old.encode_batch(new_texts)
    pieces = {ids[text]: old_ids for text, old_ids in zip(new_texts, old_encodings, strict=True)}
    _check_entries(grown, {text: ids[text] for text in new_texts}, pieces)
    new_stop_ids = tuple(stop_id for stop_id in grown.special.stop_ids if stop_id not in old.special.stop_ids)
    warnings = _build_warnings(old, grown, new, known_ids)
    return GrownTokenizer(tokenizer=grown, pieces=pieces, new_stop_ids=new_stop_ids, warnings=warnings)


def _declared_only(config: Mapping[str, Any], vocab_size: int) -> list[dict[str, Any]]:
    """Return the tokens that only ``tokenizer_config.json`` has; transformers gives them the next ids."""
    declared = {int(key): value for key, value in (config.get("added_tokens_decoder") or {}).items()}
    return [
        _make_entry(key, declared[key]["content"], is_special=False) | declared[key]
        for key in sorted(declared)
        if key >= vocab_size
    ]


def _exceeds_vocabulary(content: Mapping[str, Any], old: Tokenizer) -> bool:
    """Return whether ``content`` has added tokens beyond the old tokenizer's vocabulary."""
    return any(entry["id"] >= old.vocab_size for entry in content["added_tokens"])


def _find_known(backend: Any, new: NewTokens) -> dict[str, int]:
    """Return the id of each listed token that the tokenizer already has.

    Raises ``ConfigError`` if a token exists as special but is listed as ordinary, or the reverse.
    """
    special_ids = {key for key, token in backend.get_added_tokens_decoder().items() if token.special}
    known = {}
    for text, is_special in new.is_special.items():
        # Look the text up in the vocabulary. It may be spelled differently there, so else encode it.
        ids = [backend.token_to_id(text)]
        if ids[0] is None or backend.decode(ids, skip_special_tokens=False) != text:
            ids = backend.encode(text, add_special_tokens=False).ids
        # A single id that decodes to another text is the token for unknown characters.
        if len(ids) != 1 or backend.decode(ids, skip_special_tokens=False) != text:
            continue
        if (ids[0] in special_ids) != is_special:
            kind = "an ordinary" if is_special else "a special"
            raise ConfigError(
                f"the tokenizer already has this token, as {kind} token",
                where="new_tokens",
                got=f"{text!r}, id {ids[0]}",
                fix="remove it from the list, or spell the new token differently",
            )
        known[text] = ids[0]
    return known


def _make_entries(
    content: Mapping[str, Any], new: NewTokens, texts: Sequence[str], first_id: int
) -> list[dict[str, Any]]:
    # Llama 2's normalizer would insert a space after each token that is matched before normalization. With
    # such a normalizer, ordinary tokens are matched after it.
    prepends = '"Prepend"' in json.dumps(content.get("normalizer"))
    is_special_by_text = new.is_special
    return [
        _make_entry(
            token_id,
            text,
            is_special=is_special_by_text[text],
            is_normalized=prepends and not is_special_by_text[text],
        )
        for token_id, text in enumerate(texts, first_id)
    ]


def _make_entry(token_id: int, text: str, *, is_special: bool, is_normalized: bool = False) -> dict[str, Any]:
    matching = {"single_word": False, "lstrip": False, "rstrip": False, "normalized": is_normalized}
    return {"id": token_id, "content": text, **matching, "special": is_special}


def _without_id(entry: Mapping[str, Any]) -> dict[str, Any]:
    return {key: value for key, value in entry.items() if key != "id"}


def _check_entries(grown: Tokenizer, ids: Mapping[str, int], pieces: Mapping[int, Sequence[int]]) -> None:
    """Raise an error if a new token does not decode to its text, or did not get its intended id."""
    backend = grown.backend()
    # A byte-level vocabulary writes bytes as Latin letters. Its decoder reads an added token as such bytes
    # too, unless the token has a character outside that alphabet, such as a space.
    decoded = {text: grown.decode([backend.token_to_id(text)]) for text in ids}
    if undecodable := [
        text for text in ids if decoded[text].strip() != text.strip() or not pieces[ids[text]]
    ]:
        raise ConfigError(
            "the tokenizer cannot decode these new tokens back to their text",
            where="new_tokens",
            expected=show_tokens(undecodable),
            got=show_tokens([decoded[text] for text in undecodable]),
            fix="write each token as it appears in a text; a word with accents needs its leading space: "
            f"' {undecodable[0]}'",
        )
    if misnumbered := [text for text in ids if backend.token_to_id(text) != ids[text]]:
        raise FormatError(
            "the tokenizer's ids have gaps, so a new token would not get the next id",
            where="tokenizer.json",
            expected=f"id {ids[misnumbered[0]]} for {misnumbered[0]!r}",
            got=str(backend.token_to_id(misnumbered[0])),
            fix="fill the gaps in the file's vocab, so that every id below the largest has a token",
        )


def _build_warnings(
    old: Tokenizer, grown: Tokenizer, new: NewTokens, known: Mapping[str, int]
) -> tuple[str, ...]:
    """Return warnings about listed tokens that were left out, or that may behave unexpectedly.

    Raises:
        VersionError: the installed ``tokenizers`` would lose the space before a new token.
    """
    counts = Counter((*new.tokens, *new.special_tokens))
    ordinary = [text for text in dict.fromkeys(new.tokens) if text not in known]
    special = [text for text, is_special in new.is_special.items() if is_special and text not in known]
    respaced = [text for text in ordinary if _round_trip(grown, text) != _round_trip(old, text)]
    if respaced and version("tokenizers").startswith("0.22."):
        raise VersionError(
            "with this tokenizer, tokenizers 0.22 does not decode the spaces around new tokens correctly",
            where="new_tokens",
            got=show_tokens(respaced),
            fix=install_hint("tokenizers>=0.23"),
        )
    tokens_by_warning = {
        "the tokenizer has these tokens already, so they keep their ids and embeddings": [
            text for text in known if text not in new.stop_tokens
        ],
        "these tokens are listed more than once, but are added only once": [
            text for text, count in counts.items() if count > 1
        ],
        "these tokens end in white space, so they match only where that white space follows": [
            text for text in ordinary if text.strip() and text != text.rstrip()
        ],
        "this tokenizer joins a space to the next word, so the space before these words would become a "
        "separate token; write each with a leading space": _find_bare_words(grown, ordinary),
        "this tokenizer changes the spaces around these tokens": respaced,
        "special tokens are trained only where a chat template writes them, and the model's template does "
        "not write these. Ignore this if you have set a chat_template that does; if they occur in your "
        "documents or messages, list them in new_tokens.tokens instead": [
            text for text in special if text not in old.special.chat_template
        ],
    }
    return tuple(f"{warning}: {show_tokens(texts)}" for warning, texts in tokens_by_warning.items() if texts)


def _find_bare_words(grown: Tokenizer, texts: Sequence[str]) -> list[str]:
    """Return the new words that lack a leading space, if the tokenizer's own words have one.

    The list is empty unless such words are more than half of ``texts``.
    """
    listed = set(texts)
    # Scripts without case, such as Chinese, often have no spaces between their words.
    words = [text for text in texts if text.isalpha() and text.lower() != text.upper()]
    words = [word for word in words if f" {word}" not in listed]
    if 2 * len(words) <= len(texts):
        return []
    has_spaced_words = any(
        token.startswith(_SPACE_MARKS) and token[1:].isalpha() for token in grown.backend().get_vocab()
    )
    # Test whether the space before a new word becomes a token of its own.
    id_before_word = grown.encode(f"a {words[0]}")[-2:-1]
    is_space_separate = has_spaced_words and not grown.decode(id_before_word).strip()
    return words if is_space_separate else []


def _round_trip(tokenizer: Tokenizer, token: str) -> str:
    """Encode and decode a short text that contains ``token``."""
    return tokenizer.decode(tokenizer.encode_spans(f"a {token}, b")[0])


def show_tokens(texts: Iterable[str]) -> str:
    """Format tokens for a message: the first few in quotes, which show spaces, then a count."""
    listed = list(texts)
    more = f" and {len(listed) - _MAX_SHOWN:,} more" if len(listed) > _MAX_SHOWN else ""
    return ", ".join(map(repr, listed[:_MAX_SHOWN])) + more


def _dump(content: Mapping[str, Any]) -> bytes:
    return json.dumps(content, ensure_ascii=False).encode()
