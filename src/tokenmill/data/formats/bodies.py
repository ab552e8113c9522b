"""Decode the bodies of HTTP responses in web archives, for the reader ``warc``.

See RFC 9110, 8.4 (Content-Encoding) and RFC 9112, 7 (chunks). Crawlers often keep the header of an encoding
that they have already undone, so a body is decoded only if its bytes may be in that encoding.
"""

import io
import re
import zlib
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any

import zstandard

from tokenmill.base.extras import optional

Parts = Iterator[bytes]
_CHUNK = re.compile(rb"\s*[0-9A-Fa-f]+[ \t]*(;[^\n]*)?\r?\n")
_CONTROL = bytes([*range(0x09), *range(0x0E, 0x1B), *range(0x1C, 0x20)])
_UTF_16 = re.compile(rb"^(\xff\xfe|\xfe\xff)|<\0[!?\w]\0|\0<\0[!?\w]")
_HEAD_BYTES = 1 << 10
_MAX_CONTROL = 0.02
"""Maximum share of control characters in a text, even a damaged one. A body with more is binary."""
_FEED_BYTES = 1 << 10
"""Compressed bytes fed to a decoder at a time. It is small, since data may expand 32,768-fold."""
_READ_BYTES = 1 << 16
_GZIP_MAGIC = b"\x1f\x8b"
_ZSTD_MAGIC = b"\x28\xb5\x2f\xfd"


def decode_body(
    body: bytes, encodings: Iterable[str], max_bytes: int, *, is_cut: bool = False
) -> tuple[bytes, bool]:
    """Return the decoded body, and whether every encoding ended properly.

    Args:
        body: the body as the server sent it, or as the crawler left it.
        encodings: the names of the encodings, outermost first.
        max_bytes: decoding stops once the output exceeds this size.
        is_cut: whether the crawler truncated the body.

    Raises:
        OSError: the body is damaged.
    """
    is_whole = True
    for name in encodings:
        decode = _DECODERS.get(name.strip().lower())
        if decode:
            body, has_end = _undo(decode, body, max_bytes, is_cut)
            is_whole &= has_end
    return body, is_whole


def is_binary(body: bytes) -> bool:
    """Whether a body is binary (an image, a PDF, a font), regardless of its declared type."""
    head = body[:_HEAD_BYTES]
    num_control = len(head) - len(head.translate(None, _CONTROL))
    looks_binary = head.startswith(b"%PDF-") or num_control > _MAX_CONTROL * len(head)
    return looks_binary and not _UTF_16.search(head)


def _undo(decode: Callable[[bytes], Parts], body: bytes, max_bytes: int, is_cut: bool) -> tuple[bytes, bool]:
    """Undo one encoding, and return the result and whether the encoding ended properly."""
    parts: list[bytes] = []
    num_bytes = 0
    is_whole = True
    try:
        for part in decode(body):
            parts.append(part)
            num_bytes += len(part)
            if num_bytes > max_bytes:
                break
    except (OSError, EOFError, zlib.error, zstandard.ZstdError) as error:
        is_whole = False
        # Keep the output of a truncated body. Any other failure means damage, or a body that is not encoded.
        if not num_bytes or not (is_cut or isinstance(error, EOFError)):
            if is_binary(body):
                raise OSError(f"the body cannot be decoded: {error}") from error
            return body, True  # the crawler has already decoded the body
    return b"".join(parts), is_whole


def _members(make_decoder: Callable[[], Any], magic: bytes, body: bytes) -> Parts:
    """Decompress consecutive members. Trailing bytes are ignored, as in browsers.

    Raises:
        EOFError: the last member is truncated.
    """
    decoder = make_decoder()
    offset = 0
    while offset < len(body):
        data = body[offset : offset + _FEED_BYTES]
        yield decoder.decompress(data)
        offset += len(data) - len(decoder.unused_data)
        if decoder.eof:
            if not magic or not body.startswith(magic, offset):
                return
            decoder = make_decoder()
    raise EOFError("the compressed data ends early")


def _gzip(body: bytes) -> Parts:
    is_applied = body.startswith(_GZIP_MAGIC)
    return _members(lambda: zlib.decompressobj(31), _GZIP_MAGIC, body) if is_applied else iter((body,))


def _deflate(body: bytes) -> Parts:
    """Inflate a body with the zlib header that the standard requires, or without, as some servers send it."""
    # A zlib header names the method 8 in its low four bits, and is a multiple of 31 (RFC 1950).
    has_header = body[:1] and body[0] & 15 == 8 and int.from_bytes(body[:2]) % 31 == 0
    return _members(lambda: zlib.decompressobj(15 if has_header else -15), b"", body)


def _zstd(body: bytes) -> Parts:
    is_applied = body.startswith(_ZSTD_MAGIC)
    decoder = zstandard.ZstdDecompressor()
    return _members(decoder.decompressobj, _ZSTD_MAGIC, body) if is_applied else iter((body,))


def _chunked(body: bytes) -> Parts:
    """Decode a chunked body. The data before a missing or malformed chunk is still yielded.

    Raises:
        EOFError: the last chunk is missing.
    """
    if not _CHUNK.match(body):
        yield body
        return
    try:
        yield from _read("ChunkedReader", body)
    except OSError as error:
        raise EOFError(str(error)) from error


def _read(name: str, body: bytes) -> Parts:
    """Decode a body with one of fastwarc's readers."""
    reader = getattr(optional("fastwarc.stream_io", "reading WARC files"), name)(io.BytesIO(body))
    try:
        while part := reader.read(_READ_BYTES):
            yield part
    except BaseException as error:
        if type(error).__name__ != "PanicException":  # a Rust panic, not an Exception
            raise
        raise OSError(f"fastwarc's decoder crashed: {error}") from error


_DECODERS: Mapping[str, Callable[[bytes], Parts]] = {
    "chunked": _chunked,
    "gzip": _gzip,
    "x-gzip": _gzip,
    "deflate": _deflate,
    "br": lambda body: _read("BrotliReader", body),
    "zstd": _zstd,
}
