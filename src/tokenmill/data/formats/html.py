"""Read HTML files, one page each.

The document's text stays HTML until the block ``extract`` takes out the main text.
"""

from collections.abc import Iterator
from typing import BinaryIO

from tokenmill.data.document import Document
from tokenmill.data.formats.containers import read_whole
from tokenmill.data.formats.reading import ReadContext
from tokenmill.data.formats.text_encoding import ENCODING_ADVICE, is_wide_encoding
from tokenmill.data.text.encodings import decode_html
from tokenmill.data.text.stray_bytes import count_sequences, names_utf8

_REPLACEMENT = "\ufffd"


def read_html(file: BinaryIO, source: ReadContext) -> Iterator[Document]:
    """Yield the page in a plain or compressed HTML file, if this shard reads the file's start."""
    if not source.is_first:
        return
    max_bytes = source.config.max_page_bytes
    payload = read_whole(file, source, max_bytes)
    if len(payload) > max_bytes:
        source.account.skip("too_large")
    elif payload.strip():
        yield from _decode_page(payload, source)


def _decode_page(payload: bytes, source: ReadContext) -> Iterator[Document]:
    """Yield the document of a page, unless it wrongly declares UTF-8 and no encoding is set."""
    account = source.account
    named = source.config.encoding
    if is_wide_encoding(named) and b"\0" not in payload:
        named = ""  # it is meant for other files
    text, encoding = decode_html(payload, None, fallback="" if names_utf8(named) else named)

    if _REPLACEMENT in text and text.count(_REPLACEMENT) > payload.count(_REPLACEMENT.encode()):
        if not named and encoding == "utf-8" and count_sequences(payload).is_other_encoding:
            if account.files.survey.is_documents and account.files.survey.num_readable > 1:
                account.skip_file(source.piece, "unknown_encoding", ENCODING_ADVICE)
                return
            account.other_encodings.add(source.piece.url)  # fails the job
        account.note("replaced_bytes")

    account.documents += 1
    metadata = {"encoding": encoding} | source.read_signals(payload, encoding)
    yield Document(source.piece.name, text, "", metadata, source.piece.file_index, 0)
