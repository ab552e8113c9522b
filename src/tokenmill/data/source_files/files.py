"""Decode a source file, and determine its language, origin and licence.

The code reader uses this module both for the files of a repository and for the rows of a data set.
"""

import io
import tokenize

from tokenmill.data.document import Document
from tokenmill.data.formats.text_encoding import is_wide_encoding
from tokenmill.data.source_files.licence_scope import find_file_licence
from tokenmill.data.source_files.notebooks import convert_notebook
from tokenmill.data.source_files.origin import detect_language, is_generated, is_vendored
from tokenmill.storage import find_byte_order_mark

_BINARY_PROBE_BYTES = 8000
"""Git treats a file as binary if it has a zero byte within this many leading bytes."""
_LFS_POINTER = "version https://git-lfs.github.com/spec/"


def decode_file(data: bytes, encoding: str = "") -> tuple[str, str]:
    r"""Decode a source file, and return either ``(text, "")`` or ``("", reason)``.

    ``encoding`` is the fallback for a file that is not Unicode and declares no encoding that works.

    >>> decode_file(b"# coding: latin-1\n'\xe9'"), decode_file(b"'\xe9'"), decode_file(b"\x89PNG\0")
    (("# coding: latin-1\n'é'", ''), ('', 'not_utf8'), ('', 'binary'))
    """
    _, marked_encoding = find_byte_order_mark(data)
    if marked_encoding not in ("", "utf-8"):
        # For UTF-16 and UTF-32, use the codec without a byte order in its name, which removes the mark.
        candidates = [marked_encoding.rpartition("-")[0]]
    elif b"\0" in data[:_BINARY_PROBE_BYTES]:
        return "", "binary"
    else:
        # The empty name means the encoding that the file declares, as in "# coding: latin-1".
        candidates = ["utf-8-sig", ""] if is_wide_encoding(encoding) else ["utf-8-sig", "", encoding]
    for name in candidates:
        try:
            codec = name or tokenize.detect_encoding(io.BytesIO(data).readline)[0]
            text = data.decode(codec)
            text.encode()  # a declared codec, such as unicode_escape, may give half a surrogate pair
        except (UnicodeError, SyntaxError, LookupError):
            continue
        return ("", "binary") if "\0" in text else (text, "")
    return "", "not_utf8"


def describe_file(document: Document, path: str, inherited_licence: str) -> None:
    """Fill in a source file's language, origin and licence, and convert a notebook to a script.

    The document is changed in place. A language or origin that the metadata already has is kept.
    """
    metadata = document.metadata
    if document.text.startswith(_LFS_POINTER):
        metadata["excluded"] = "lfs_pointer"
    # A notebook is JSON, unless it starts with the marker of a merge conflict.
    elif path.lower().endswith(".ipynb") and document.text.lstrip().startswith(("{", "<<<<<<<")):
        try:
            document.text, metadata["lang"] = convert_notebook(document.text)
        except ValueError:
            metadata["excluded"] = "broken_notebook"
    metadata["lang"] = metadata.get("lang") or detect_language(path, document.text)
    metadata.setdefault("is_vendored", is_vendored(path))
    metadata.setdefault("is_generated", is_generated(path, document.text))
    metadata["licence"] = find_file_licence(document.text, inherited_licence)
