"""Public functions of earlier releases, which once cached the UTF-8 bytes of the latest text.

Deprecated: use ``bytes.decode`` and ``str.encode``.
"""


def decode_utf8(data: bytes) -> str:
    """Decode UTF-8 bytes, or raise ``UnicodeDecodeError``."""
    return data.decode()


def encode_utf8(text: str, errors: str) -> bytes:
    """Encode a text as UTF-8. ``errors`` is as in ``str.encode``."""
    return text.encode("utf-8", errors)
