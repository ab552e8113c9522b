"""Read HTML files, one page each.

The document's text stays HTML until the block ``extract`` takes out the main text.
"""

from collections.abc import Iterator
from typing import BinaryIO

from tokenmill.data.document import Document
from tokenmill.data.formats.containers import read_whole
from tokenmill.data.formats.reading import ReadContext
from tokenmill.data.text.encodings import decode_html


def read_html(file: BinaryIO, source: ReadContext) -> Iterator[Document]:
    """Yield the page in a plain or compressed HTML file, if this shard reads the file's start."""
    if not source.is_first:
        return
    max_bytes = source.config.max_page_bytes
    payload = read_whole(file, source, max_bytes)
    if len(payload) > max_bytes:
        source.account.skip("too_large")
    elif payload.strip():
        text, encoding = decode_html(payload, None)
        name = source.piece.name
        source.account.documents += 1
        metadata = {"encoding": encoding} | source.read_signals(payload, encoding)
        yield Document(name, text, "", metadata, source.piece.file_index, 0)
