"""Small office documents, books and messages around some markup, for tests and fuzzing."""

import io
import struct
import zipfile
from collections.abc import Mapping

_OOXML = b"http://schemas.openxmlformats.org/"
_RELATIONS = _OOXML + b"officeDocument/2006/relationships"
_NAMESPACES = {
    b"w": _OOXML + b"wordprocessingml/2006/main",
    b"m": _OOXML + b"officeDocument/2006/math",
    b"p": _OOXML + b"presentationml/2006/main",
    b"a": _OOXML + b"drawingml/2006/main",
    b"r": _RELATIONS,
    b"v": b"urn:schemas-microsoft-com:vml",
    b"draw": b"urn:oasis:names:tc:opendocument:xmlns:drawing:1.0",
} | {
    name: b"urn:oasis:names:tc:opendocument:xmlns:%s:1.0" % name
    for name in b"office text table style".split()
}
_END, _FREE, _FAT = 0xFFFFFFFE, 0xFFFFFFFF, 0xFFFFFFFD
_MIN_STREAM_BYTES = 4096
"""A shorter stream of a compound file would need a second allocation table."""


def pack(members: Mapping[str, bytes]) -> bytes:
    """Return a ZIP archive, the same at any time."""
    output = io.BytesIO()
    with zipfile.ZipFile(output, "w") as archive:
        for name, content in members.items():
            archive.writestr(zipfile.ZipInfo(name), content, zipfile.ZIP_DEFLATED)
    return output.getvalue()


def _root(tag: bytes, content: bytes) -> bytes:
    names = b"".join(b' xmlns:%s="%s"' % each for each in _NAMESPACES.items())
    return b"<%s%s>%s</%s>" % (tag, names, content, tag)


def _relate(kind: bytes, target: bytes) -> bytes:
    link = b'<Relationship Id="a" Type="%s/%s" Target="%s"/>' % (_RELATIONS, kind, target)
    return b'<Relationships xmlns="%spackage/2006/relationships">%s</Relationships>' % (_OOXML, link)


def build_docx(body: bytes, prolog: bytes = b"") -> bytes:
    """Return a Word file."""
    return pack({"word/document.xml": prolog + _root(b"w:document", b"<w:body>%s</w:body>" % body)})


def build_pptx(shapes: bytes, notes: bytes = b"") -> bytes:
    """Return a presentation of one slide."""
    tree = b"<p:cSld><p:spTree>%s</p:spTree></p:cSld>"
    return pack(
        {
            "ppt/presentation.xml": _root(b"p:presentation", b'<p:sldIdLst><p:sldId r:id="a"/></p:sldIdLst>'),
            "ppt/_rels/presentation.xml.rels": _relate(b"slide", b"slides/a.xml"),
            "ppt/slides/a.xml": _root(b"p:sld", tree % shapes),
            "ppt/slides/_rels/a.xml.rels": _relate(b"notesSlide", b"../notesSlides/a.xml"),
            "ppt/notesSlides/a.xml": _root(b"p:notes", tree % notes),
        }
    )


def build_xlsx(rows: bytes) -> bytes:
    """Return a workbook of one sheet."""
    import openpyxl

    output = io.BytesIO()
    openpyxl.Workbook().save(output)
    with zipfile.ZipFile(output) as archive:
        members = {name: archive.read(name) for name in archive.namelist() if "docProps" not in name}
    sheet = b'<worksheet xmlns="%sspreadsheetml/2006/main"><sheetData>%s</sheetData></worksheet>'
    return pack(members | {"xl/worksheets/sheet1.xml": sheet % (_OOXML, rows)})


def add_drawing(workbook: bytes, number: int, shapes: bytes) -> bytes:
    """Return a workbook with shapes on the sheet of a number."""
    with zipfile.ZipFile(io.BytesIO(workbook)) as archive:
        members = {name: archive.read(name) for name in archive.namelist()}
    link = _relate(b"drawing", b"../drawings/%d.xml" % number)
    members[f"xl/worksheets/_rels/sheet{number}.xml.rels"] = link
    return pack(members | {f"xl/drawings/{number}.xml": _root(b"wsDr", shapes)})


def build_odt(body: bytes, styles: bytes = b"", kind: bytes = b"text") -> bytes:
    """Return an OpenDocument text, or another kind such as a spreadsheet."""
    content = b"<office:automatic-styles>%s</office:automatic-styles>" % styles
    content += b"<office:body><office:%s>%s</office:%s></office:body>" % (kind, body, kind)
    media_type = b"application/vnd.oasis.opendocument." + kind
    return pack({"mimetype": media_type, "content.xml": _root(b"office:document-content", content)})


def build_epub(body: bytes) -> bytes:
    """Return a book of one chapter."""
    return pack(
        {
            "mimetype": b"application/epub+zip",
            "META-INF/container.xml": b'<container><rootfile full-path="a.opf"/></container>',
            "a.opf": b'<package><manifest><item id="a" href="a.xhtml" media-type="application/xhtml+xml"/>'
            b'</manifest><spine><itemref idref="a"/></spine></package>',
            "a.xhtml": b"<html><body>%s</body></html>" % body,
        }
    )


def build_msg(tag: str, value: bytes) -> bytes:
    """Return an Outlook message with one property, such as ``1000001F`` ([MS-CFB]).

    Its sectors are the allocation table, the directory, the empty list of properties, and the value.
    """
    sector_bytes, version, shift = (512, 3, 9) if len(value) <= _MIN_STREAM_BYTES else (4096, 4, 12)
    num_bytes = max(len(value), _MIN_STREAM_BYTES)
    counts = [1, _MIN_STREAM_BYTES // sector_bytes, -(-num_bytes // sector_bytes)]
    num_table = sum(counts) // (sector_bytes // 4 - 1) + 1
    chains = [_FAT] * num_table
    starts = []
    for count in counts:
        starts.append(len(chains))
        chains += [*range(len(chains) + 1, len(chains) + count), _END]
    head = bytes.fromhex("d0cf11e0a1b11ae1") + struct.pack("<16x5H6x", 62, version, 0xFFFE, shift, 6)
    head += struct.pack("<9I", version == 4, num_table, starts[0], 0, _MIN_STREAM_BYTES, _END, 0, _END, 0)
    head += struct.pack(f"<{num_table}I", *range(num_table))
    table = struct.pack(f"<{len(chains)}I", *chains).ljust(num_table * sector_bytes, b"\xff")
    entries = [  # name, type, right sibling, child, first sector, size
        ("Root Entry", 5, _FREE, 1, _END, 0),
        (f"__substg1.0_{tag}", 2, 2, _FREE, starts[2], num_bytes),
        ("__properties_version1.0", 2, _FREE, _FREE, starts[1], _MIN_STREAM_BYTES),
    ]
    directory = b"".join(
        struct.pack("<64sHBB3I36xIQ", name.encode("utf-16-le"), 2 * len(name) + 2, kind, 1, _FREE, *rest)
        for name, kind, *rest in entries
    )
    parts = [head.ljust(512, b"\xff"), table, directory, b"", value]
    sizes = [count * sector_bytes for count in (1, num_table, *counts)]
    return b"".join(part.ljust(size, b"\0") for part, size in zip(parts, sizes, strict=True))
