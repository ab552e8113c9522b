"""Check the ZIP archive of an office document, and find content that its text will lack.

anydoc silently reads what it can of a damaged archive, so ``documents`` checks the archive first. ``convert``
reports the content that is left out.
"""

import io
import re
import zipfile
from xml.parsers import expat

from tokenmill.data.extraction.office import ConversionError
from tokenmill.data.extraction.office.symbols import write_symbols

_ENCRYPTED_FLAG = 1
_TEXT_PARTS = ("word/document", "word/footnotes", "word/endnotes", "ppt/slides/", "ppt/notesSlides/",
               "xl/worksheets/", "xl/sharedStrings", "content.xml")  # fmt: skip
_BLOCK_BYTES = 1 << 20
_ODS_SHAPE_TEXT = rb"(?s)\A(?>.*?<office:spreadsheet).*?</text:\w+>\s*<(?:/draw:|draw:enhanced-geometry)"
"""Matches an OpenDocument spreadsheet that has text inside a drawn shape."""
_LEFT_OUT = (
    ("hidden_sheets", r"xl/workbook\.xml", rb'sheet [^<>]*state="(?:hidden|veryHidden)"'),
    ("hidden_sheets", r"content\.xml", rb'<style:table-properties [^<>]*table:display="false"'),
    ("comments", r"(?:word|ppt|xl)/comments.*\.xml", rb"[<:](?:comment|cm) "),
    ("comments", r"content\.xml", rb"<office(?:ooo)?:annotation[ >]"),
    ("embedded_files", r"(?:word|ppt/slides|xl/worksheets)/_rels/.*", rb'/(?:oleObject|package|aFChunk)"'),
    ("embedded_files", r"content\.xml", rb"<draw:object-ole"),
    ("drawings", r"xl/drawings/_rels/.*", rb'/(?:chart|chartEx|diagramData)"'),
    ("drawings", r"content\.xml", _ODS_SHAPE_TEXT),
    ("symbols", r"word/(?:document|footnotes|endnotes)\.xml", rb"<w:sym "),
)
"""Content that is left out of the text.

Each row has the kind of content, a pattern for the names of archive members, and a pattern to find in them.
"""


def check_package(archive: zipfile.ZipFile, max_bytes: int) -> None:
    """Check that an archive is within ``max_bytes``, not encrypted, and undamaged.

    Raises ``ConversionError`` if it is too large or encrypted. Damage raises the error of zipfile or expat.
    """
    check_unpacked_size(archive, max_bytes)
    members = archive.infolist()
    if any(member.flag_bits & _ENCRYPTED_FLAG for member in members) or _has_encrypted_text(archive):
        raise ConversionError("encrypted", "the file has a password or DRM")
    for member in members:
        # zipfile stops at the declared size, so a member that is larger fails its checksum.
        with archive.open(member) as file:
            if member.filename.startswith(_TEXT_PARTS) and member.filename.endswith(".xml"):
                expat.ParserCreate().Parse(file.read(member.file_size), True)
            while file.read(_BLOCK_BYTES):
                pass


def check_unpacked_size(archive: zipfile.ZipFile, max_bytes: int) -> None:
    """Raise ``ConversionError`` if an archive declares more than ``max_bytes``. zipfile unpacks no more."""
    num_bytes = sum(member.file_size for member in archive.infolist())
    if num_bytes > max_bytes:
        raise ConversionError("too_large", f"it unpacks to {num_bytes:,} bytes, more than {max_bytes:,}")


def find_left_out(data: bytes) -> list[str]:
    """Return the kinds of content in a file, such as comments, that its extracted text lacks.

    The file must have passed ``check_package``. Returns an empty list if it is not a ZIP archive.
    """
    if not data.startswith(b"PK"):
        return []
    kinds = set()
    with zipfile.ZipFile(io.BytesIO(data)) as archive:
        for kind, name_pattern, pattern in _LEFT_OUT:
            members = (archive.read(name) for name in archive.namelist() if re.fullmatch(name_pattern, name))
            if any(re.search(pattern, write_symbols(member)) for member in members):
                kinds.add(kind)
    return sorted(kinds)


def _has_encrypted_text(archive: zipfile.ZipFile) -> bool:
    """Return whether an OpenDocument manifest or an EPUB's metadata declares encrypted text.

    In an EPUB only chapters count, since a book without DRM may still encrypt its fonts.
    """
    found = []

    def on_element(name: str, attributes: dict[str, str]) -> None:
        is_chapter = attributes.get("URI", "").lower().endswith(("html", "htm", "xml"))
        if name.endswith(":encryption-data") or (name.endswith("CipherReference") and is_chapter):
            found.append(name)

    for name in {"META-INF/manifest.xml", "META-INF/encryption.xml"}.intersection(archive.namelist()):
        parser = expat.ParserCreate()
        parser.StartElementHandler = on_element
        with archive.open(name) as file:
            parser.ParseFile(file)
    return bool(found)
