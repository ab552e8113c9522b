"""Readers of office documents and e-mail. They convert in this process, so that their time is measured."""

import io
from collections.abc import Callable
from pathlib import Path

from tools.lib import office_files
from tools.lib.fuzzing.generators import Target, repeat, split_fragments

from tokenmill.data.document import Document, to_line
from tokenmill.data.extraction.office.convert import office_extractor
from tokenmill.data.extraction.worker import Extraction, Worker
from tokenmill.data.formats.account import Account
from tokenmill.data.formats.office import read_mail, read_mbox, read_office
from tokenmill.data.formats.reading import ReadContext, ReaderConfig
from tokenmill.data.readers import Read
from tokenmill.run_folder.jobs.job import Piece

_MESSAGE = (
    b"Subject: =?utf-8?q?Caf=C3=A9?=\nContent-Type: multipart/mixed; boundary=b\n\n--b\n"
    b"Content-Type: text/html; charset=cp1252\n\n<p>The harvest\n--b\n"
    b"Content-Type: application/rtf; name=a.rtf\n\n{\\rtf1 Pears}\n--b--\n"
)
_SEPARATOR = b"From a@example.org Mon Jan  5 10:00:00 2026\n"
_MAIL = split_fragments(
    "\n--b\n¦=?utf-7?b?¦?=¦; name*=¦Content-Type: message/rfc822\n\n¦\nFrom -\nA: b\n¦>From "
)


class _LocalWorker(Worker):
    def extract_bytes(self, page: bytes) -> Extraction:
        try:
            text = office_extractor(frozenset({"max_bytes=100000000"}))(page)
        except Exception as error:  # as the extraction process does
            return Extraction(reason=f"error_{type(error).__name__}", detail=str(error))
        return Extraction(text=text.encode(errors="replace").decode())


def _read(read: Read, data: bytes, start: int = 0, end: int | None = None) -> list[Document]:
    """Return the documents of a piece; all must be counted, writable, and distinct in their ids."""
    piece = Piece(url="a", name="a", file_index=0, start=start, end=end or len(data), num_bytes=len(data))
    source = ReadContext(
        piece=piece, config=ReaderConfig(), account=Account(), office_worker=_LocalWorker("")
    )
    documents = list(read(io.BytesIO(data), source))
    assert source.account.documents == len({document.id for document in documents})
    assert all(document.text and to_line(document) for document in documents)
    return documents


def _package(build: Callable[[bytes], bytes], unit: bytes) -> Target:
    """Damage both the archive and the markup in it, which a checksum would otherwise protect."""
    return Target(
        parse=lambda data: _read(read_office, data if data.startswith(b"PK") else build(data)),
        examples=[unit, build(unit)],
        fragments=[unit, *(b"<" + tag for tag in unit.split(b"<"))],
        may_refuse=True,
        shapes={"long": repeat(b"", unit)},
    )


def docx(folder: Path) -> Target:
    """A Word file is read or refused."""
    return _package(office_files.build_docx, b"<w:p><w:r><w:t>The harvest</w:t></w:r></w:p>")


def pptx(folder: Path) -> Target:
    """A presentation is read or refused."""
    return _package(
        office_files.build_pptx, b"<p:sp><p:txBody><a:p><a:r><a:t>Pears</a:t></a:r></a:p></p:txBody></p:sp>"
    )


def xlsx(folder: Path) -> Target:
    """A workbook is read or refused."""
    return _package(office_files.build_xlsx, b"<row><c><v>1</v></c><c><v>2.5</v></c></row>")


def odt(folder: Path) -> Target:
    """An OpenDocument text is read or refused."""
    return _package(office_files.build_odt, b'<text:p>The<text:s text:c="2"/>harvest</text:p>')


def epub(folder: Path) -> Target:
    """A book is read or refused."""
    return _package(office_files.build_epub, b'<ol start="3"><li>10<sup>6</sup></li></ol>')


def rtf(folder: Path) -> Target:
    """An RTF file is read or refused."""
    return Target(
        parse=lambda data: _read(read_office, data),
        examples=[rb"{\rtf1\ansi Caf\'e9 10{\super 6}{\footnote Pears}\par}"],
        fragments=split_fragments(r"{¦}¦\u-10179?¦\bin9 ¦\trowd¦\cell ¦\row ¦\super ¦\par "),
        may_refuse=True,
        shapes={"long": repeat(rb"{\rtf1 ", rb"The harvest\par ", b"}")},
    )


def mail(folder: Path) -> Target:
    """An EML or MSG file is read or refused."""
    return Target(
        parse=lambda data: _read(read_mail, data),
        examples=[_MESSAGE, office_files.build_msg("1000001E", b"The harvest")],
        fragments=_MAIL,
        may_refuse=True,
        shapes={
            "subject": repeat(b"Subject: ", b"=?utf-8?q?a?= "),
            "type": repeat(b'Content-Type: a/b; c="', b";"),
        },
    )


def mbox(folder: Path) -> Target:
    """The halves of a mailbox give the documents of the whole, and nothing is raised."""

    def parse(data: bytes) -> None:
        middle = len(data) // 2
        if middle:
            assert _read(read_mbox, data, 0, middle) + _read(read_mbox, data, middle) == _read(
                read_mbox, data
            )

    unit = _SEPARATOR + _MESSAGE
    return Target(parse=parse, examples=[unit * 3], fragments=_MAIL, shapes={"long": repeat(b"", unit)})
