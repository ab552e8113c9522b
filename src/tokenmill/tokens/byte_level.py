"""The alphabet of byte-level vocabularies such as GPT-2's, and a fast decoder for them.

A printable byte is written as itself, and the other bytes as the characters from U+0100 on.

>>> BYTE_OF["a"], BYTE_OF["Ġ"]
(97, 32)
"""

from collections.abc import Iterable
from typing import Any

_PRINTABLE = [*range(0x21, 0x7F), *range(0xA1, 0xAD), *range(0xAE, 0x100)]
_UNPRINTABLE = sorted(set(range(256)) - set(_PRINTABLE))
BYTE_OF = {chr(byte): byte for byte in _PRINTABLE} | {
    chr(0x100 + number): byte for number, byte in enumerate(_UNPRINTABLE)
}
"""The byte that each character of the alphabet stands for, in the order of GPT-2's token ids."""


class ByteLevelDecoder(dict[int, bytes]):
    """The bytes of each token that has been decoded so far, by its id.

    Joining these is several times as fast as ``tokenizers``, which translates each character of each token
    again. That matters where a whole corpus is decoded, as in a search of the training data.

    Args:
        backend: a ``tokenizers.Tokenizer`` whose decoder is ``ByteLevel``.
        skip_special: whether special tokens have no bytes.
    """

    def __init__(self, backend: Any, *, skip_special: bool) -> None:
        super().__init__()
        self._backend = backend
        self._skip_special = skip_special

    def decode(self, ids: Iterable[int]) -> str:
        """Return the same text as the backend's ``decode``."""
        return b"".join(map(self.__getitem__, ids)).decode(errors="replace")

    def __missing__(self, token_id: int) -> bytes:
        name = self._backend.id_to_token(token_id)
        if name is None:
            return b""
        text = self._backend.decode([token_id], skip_special_tokens=self._skip_special)
        has_partial_character = "\ufffd" in text and BYTE_OF.keys() >= set(name)
        data = bytes(BYTE_OF[letter] for letter in name) if has_partial_character else text.encode()
        self[int(token_id)] = data
        return data
