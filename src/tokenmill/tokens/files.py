"""Loading a tokenizer from the files of a job's input."""

import re
from collections.abc import Mapping, Sequence
from typing import Protocol

from tokenmill import storage
from tokenmill.errors import InputError
from tokenmill.tokens.sentencepiece_file import tokenizer_files
from tokenmill.tokens.special import ADDED_NAME, COMPANIONS, PIECES_NAME, TOKENIZER_NAME
from tokenmill.tokens.tokenizer import Tokenizer


class File(Protocol):
    """A file of an input, for example a ``Piece``."""

    @property
    def name(self) -> str:
        """Logical name."""

    @property
    def url(self) -> str:
        """Location of the file."""


def load_tokenizer(pieces: Sequence[File], *, where: str = "", end_token: str = "") -> Tokenizer:
    """Read a tokenizer with the files that name its special tokens and chat template.

    Args:
        pieces: files of an input: a tokenizer.json, the only JSON file, or SentencePiece's tokenizer.model,
            and its companion files.
        where: name of the input, for messages.
        end_token: ends a document; empty: the token that the tokenizer's own files name.

    Raises:
        InputError: there is no tokenizer.
        ConfigError: it has no such end token.
        FormatError: a file is damaged.
    """
    urls = {_plain_name(piece.name): piece.url for piece in pieces}
    url = next((url for name, url in urls.items() if name.endswith(TOKENIZER_NAME)), "")
    if not url and len(pieces) == 1 and pieces[0].name.endswith(".json"):
        url = pieces[0].url
    if not url and PIECES_NAME in urls:
        contents = {
            name: storage.read_bytes(urls[name]) for name in (PIECES_NAME, ADDED_NAME) if name in urls
        }
        files = tokenizer_files({**read_companions(urls), **contents}, where=urls[PIECES_NAME])
        return Tokenizer(files[TOKENIZER_NAME], where=urls[PIECES_NAME], end_token=end_token, files=files)
    if not url:
        raise InputError(
            "no tokenizer in the input" if where else "no tokenizer in this input",
            where=where,
            expected=f"{TOKENIZER_NAME} or {PIECES_NAME}",
            got=", ".join(piece.name for piece in pieces) or "no files",
            fix="give the job the port of a job that trains one, or a tokenizer.json",
        )
    data = storage.read_bytes(url)
    return Tokenizer(data, where=url, end_token=end_token, files=read_companions(urls))


def read_companions(urls: Mapping[str, str]) -> dict[str, bytes]:
    """Name -> content of a tokenizer's companion files, given name -> URL of its folder."""
    return {name: storage.read_bytes(urls[name]) for name in COMPANIONS if name in urls}


def _plain_name(name: str) -> str:
    """Base name, without the attempt's name that files taken from another run contain."""
    file = name.rpartition("/")[2]
    return re.sub(r"(tokenizer|config|map|template)\.[\w-]+\.(json|jinja)$", r"\1.\2", file)
