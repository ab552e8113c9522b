"""Load a tokenizer from the files of a job's input, or from a GGUF file and its folder.

Jobs that encode or decode text call ``load_tokenizer``. A tokenizer's *companion files*, such as
``tokenizer_config.json``, name its special tokens and hold its chat template.
"""

import json
import logging
import re
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Protocol

from tokenmill import storage
from tokenmill.errors import FormatError, InputError
from tokenmill.tokens import gguf_tokenizer
from tokenmill.tokens.gguf_tokenizer import GgufTokenType
from tokenmill.tokens.sentencepiece_file import tokenizer_files
from tokenmill.tokens.special import (
    ADDED_NAME,
    COMPANIONS,
    CONFIG_NAME,
    GENERATION_NAME,
    PIECES_NAME,
    TEMPLATE_NAME,
    TOKENIZER_NAME,
    parse_companion,
)
from tokenmill.tokens.tokenizer import Tokenizer, preload_tokenizer

_MAX_PRELOADED_BYTES = 12_000_000
"""Larger tokenizer files are not preloaded.

A loaded tokenizer is many times larger than its file, and also counts towards the memory of the pool's other
jobs.
"""
_log = logging.getLogger("tokenmill.tokenizer")


class File(Protocol):
    """A file of an input, for example a ``Piece``."""

    @property
    def name(self) -> str:
        """The file's logical name within the input."""

    @property
    def url(self) -> str:
        """The path or URL from which the file is read."""


def load_tokenizer(
    pieces: Sequence[File], *, where: str = "", end_token: str = "", is_lazy: bool = False
) -> Tokenizer:
    """Load a tokenizer, with its special tokens and chat template, from an input's files.

    Args:
        pieces: the input's files. They hold a tokenizer.json, a single JSON file of any name, or
            SentencePiece's tokenizer.model, and optionally companion files.
        where: the input's name, for messages.
        end_token: the token that ends a document. If empty, the tokenizer's own files name it.
        is_lazy: as for ``Tokenizer``.

    Raises:
        InputError: the input has no tokenizer.
        ConfigError: the tokenizer has no such end token.
        FormatError: a file is damaged.
    """
    urls = {plain_name(piece.name): piece.url for piece in pieces}
    url = _find_json(pieces)
    # Without a tokenizer.json, convert SentencePiece's tokenizer.model.
    if not url and PIECES_NAME in urls:
        contents = {
            name: storage.read_bytes(urls[name]) for name in (PIECES_NAME, ADDED_NAME) if name in urls
        }
        files = tokenizer_files({**read_companions(urls), **contents}, where=urls[PIECES_NAME])
        return Tokenizer(
            files[TOKENIZER_NAME], where=urls[PIECES_NAME], end_token=end_token, files=files, is_lazy=is_lazy
        )
    if not url:
        raise InputError(
            "the input contains no tokenizer" if where else "this input contains no tokenizer",
            where=where,
            expected=f"{TOKENIZER_NAME} or {PIECES_NAME}",
            got=", ".join(piece.name for piece in pieces) or "no files",
            fix="set the job's input to a tokenizer.json, or to the output of a job that trains a tokenizer. "
            f"If you have a SentencePiece file, rename it to {PIECES_NAME}",
        )
    data = storage.read_bytes(url)
    return Tokenizer(data, where=url, end_token=end_token, files=read_companions(urls), is_lazy=is_lazy)


def _find_json(pieces: Sequence[File]) -> str:
    """Return the URL of an input's tokenizer.json, or "" if it has none.

    An input's only file counts as one if its name ends with ``.json``.
    """
    if len(pieces) == 1 and pieces[0].name.endswith(".json"):
        return pieces[0].url
    urls = {plain_name(piece.name): piece.url for piece in pieces}
    return next((url for name, url in urls.items() if name.endswith(TOKENIZER_NAME)), "")


def preload_tokenizer_input(config: Mapping[str, Any], list_input: Callable[[str], Sequence[File]]) -> None:
    """Preload a job's tokenizer in a process pool. This is a ``Preloads.load_inputs`` hook."""
    if url := _find_json(list_input(config.get("tokenizer_input", "tokenizer"))):
        data = storage.read_bytes(url)
        if len(data) <= _MAX_PRELOADED_BYTES:
            preload_tokenizer(data)


def load_gguf_tokenizer(metadata: Mapping[str, Any], beside: Mapping[str, str], *, where: str) -> Tokenizer:
    """Load the tokenizer of a GGUF file.

    A ``tokenizer.json`` in the same folder is preferred if it has the same tokens. It is then the original
    tokenizer, whose digest token shards record. One with other tokens belongs to another model. The GGUF
    file's chat template and end tokens apply in either case, unless the file has no tokens at all.

    Args:
        metadata: the GGUF file's metadata.
        beside: the URLs of the files in the GGUF file's folder, by name.
        where: the GGUF file's name, for messages.

    Raises:
        FormatError: the embedded tokenizer cannot be read, and the folder has no matching ``tokenizer.json``.
    """
    url = beside.get(TOKENIZER_NAME)
    if not url:
        return _embedded_tokenizer(metadata, where)
    data = storage.read_bytes(url)
    if not metadata.get("tokenizer.ggml.tokens"):
        return Tokenizer(data, where=url, files=read_companions(beside))
    configs = gguf_tokenizer.special_configs(metadata, where=where)
    # If the tokens differ, prefer the embedded tokenizer.
    mismatched_types = _find_mismatched_types(metadata, data)
    if mismatched_types:
        try:
            embedded = _embedded_tokenizer(metadata, where)
        except FormatError as error:
            # Fall back to the tokenizer.json if no normal token differs. The conversion may alter others.
            if GgufTokenType.NORMAL in mismatched_types:
                raise FormatError(
                    f"{error.what}, and the {TOKENIZER_NAME} in its folder belongs to another model",
                    where=url,
                    expected=f"the tokens of {where}",
                    got=f"{len(mismatched_types):,} tokens that are missing or have another id",
                    fix=f"replace it with the model's own {TOKENIZER_NAME}",
                ) from error
        else:
            _log.warning("%s has different tokens than %s; using the tokenizer in the GGUF file", url, where)
            return embedded
    # Use the tokenizer.json, with the GGUF file's settings.
    if str(metadata.get("general.architecture")).startswith("gemma"):
        configs[CONFIG_NAME]["add_bos_token"] = True  # see ``special.py``
    elif "tokenizer.ggml.add_bos_token" in metadata:
        configs[CONFIG_NAME]["add_bos_token"] = bool(metadata["tokenizer.ggml.add_bos_token"])
    return Tokenizer(data, where=url, files=_override_companions(read_companions(beside), configs, url))


def _embedded_tokenizer(metadata: Mapping[str, Any], where: str) -> Tokenizer:
    """Build the tokenizer that is embedded in a GGUF file's metadata."""
    files = gguf_tokenizer.tokenizer_files(metadata, where=where)
    return Tokenizer(files[TOKENIZER_NAME], where=where, files=files)


def _find_mismatched_types(metadata: Mapping[str, Any], data: bytes) -> list[int]:
    """Return the GGUF token type of each id at which a GGUF file and a ``tokenizer.json`` differ.

    Each id that only the ``tokenizer.json`` has is reported as ``UNUSED``.
    """
    json_tokens = _read_tokens_by_id(data)
    gguf_tokens = metadata["tokenizer.ggml.tokens"]
    types = gguf_tokenizer.token_types(metadata)
    mismatched_types: list[int] = []
    for index, token in enumerate(gguf_tokens):
        # Converters write the spaces in added tokens as plain spaces, which is not a difference.
        if json_tokens.get(index, "").replace("\u2581", " ") == token.replace("\u2581", " "):
            continue
        # Neither are the tokens with which they pad the vocabulary to the model's size.
        is_padding = types[index] == GgufTokenType.UNUSED or token == f"[PAD{index}]"
        if index in json_tokens or not is_padding:
            mismatched_types.append(types[index])
    only_in_json = [index for index in json_tokens if index not in range(len(gguf_tokens))]
    return mismatched_types + [GgufTokenType.UNUSED for _ in only_in_json]


def _read_tokens_by_id(data: bytes) -> dict[int, str]:
    """Return the tokens of a ``tokenizer.json`` by id, or an empty dict if it cannot be parsed."""
    try:
        content = json.loads(data)
        vocabulary = content["model"]["vocab"]
        if isinstance(vocabulary, list):  # a unigram tokenizer lists pairs of token and score
            vocabulary = {token: index for index, (token, _) in enumerate(vocabulary)}
        tokens = {index: str(token) for token, index in vocabulary.items()}
        tokens |= {added["id"]: str(added["content"]) for added in content.get("added_tokens") or ()}
    except (ValueError, LookupError, TypeError, AttributeError):
        return {}
    return tokens


def _override_companions(
    files: Mapping[str, bytes], configs: Mapping[str, Mapping[str, Any]], where: str
) -> dict[str, bytes]:
    """Return a tokenizer's config files, with a GGUF file's settings overriding theirs.

    The stop ids of both are kept.
    """
    folder_configs = {name: parse_companion(name, files.get(name, b"{}"), where) for name in configs}
    merged = {name: {**folder_configs[name], **values} for name, values in configs.items()}
    folder_stop_ids = folder_configs[GENERATION_NAME].get("eos_token_id")
    if not isinstance(folder_stop_ids, list):
        folder_stop_ids = [folder_stop_ids]
    merged[GENERATION_NAME]["eos_token_id"] = [*configs[GENERATION_NAME]["eos_token_id"], *folder_stop_ids]
    kept = dict(files)
    if "chat_template" in configs[CONFIG_NAME]:  # it replaces the folder's template file
        kept.pop(TEMPLATE_NAME, None)
    return kept | {name: json.dumps(values).encode() for name, values in merged.items()}


def read_companions(urls: Mapping[str, str]) -> dict[str, bytes]:
    """Read a tokenizer's config and chat template files, given the URLs of its folder's files by name."""
    return {name: storage.read_bytes(urls[name]) for name in COMPANIONS if name in urls}


def plain_name(name: str) -> str:
    """Return a tokenizer file's base name, without the attempt name that a job inserts into its outputs.

    For example, ``tokenizer.ATTEMPT.json`` becomes ``tokenizer.json``.
    """
    file = name.rpartition("/")[2]
    return re.sub(r"(tokenizer|config|map|template)\.[\w-]+\.(json|jinja)$", r"\1.\2", file)
