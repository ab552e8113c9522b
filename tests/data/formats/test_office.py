"""Office documents, books and e-mail."""

import base64
import gzip
import io
from email.message import EmailMessage

import compressed_rtf
import openpyxl
import pytest
from tools.lib.office_files import (
    add_drawing,
    build_docx,
    build_epub,
    build_msg,
    build_odt,
    build_pptx,
    build_xlsx,
    pack,
)

from tokenmill.data.extraction.office.mail import read_eml, read_msg
from tokenmill.data.formats.account import Account
from tokenmill.data.formats.office import (
    UnreadableDocumentError,
    office_worker,
    read_mail,
    read_mbox,
    read_office,
)
from tokenmill.data.formats.reading import ReadContext, ReaderConfig
from tokenmill.run_folder.jobs.job import Piece

pytestmark = pytest.mark.not_quick  # the extraction process loads the extractor's kernels
CONFIG = ReaderConfig(max_unpacked_bytes=100_000)
RUN = b"<w:r><w:t>%s</w:t></w:r>"
PARAGRAPH = b"<w:p>" + RUN + b"</w:p>"
SHAPE = b"<p:sp><p:txBody><a:p><a:r><a:t>%s</a:t></a:r></a:p></p:txBody></p:sp>"
FORMS = b"<AlternateContent><Choice>%s</Choice><Fallback>%s</Fallback></AlternateContent>"
TABLE = (
    b'<table:table table:style-name="T"><table:table-row table:number-rows-repeated="%d">'
    b"<table:table-cell><text:p>a</text:p></table:table-cell></table:table-row></table:table>"
)
BASE64 = b"Content-Transfer-Encoding: base64\n\n"
CLAUSE = "Every basket is weighed at the gate, and pickers are paid at the end of each week."
RUSSIAN = "Урожай яблок собран"
DOCUMENTS = {
    "structure": (
        build_epub(
            b'<h1>Fruit</h1><ol start="3"><li>a &lt;b&gt;<ul><li>c</li></ul></li></ol><table><tr><th>d</th>'
            b'<th>e</th></tr><tr><td rowspan="2">f</td><td>1</td></tr><tr><td>2</td></tr></table>'
        ),
        "Fruit\n3. a <b>\n   - c\n| d | e |\n|---|---|\n| f | 1 |\n| f | 2 |",
    ),
    "deep_headings": (build_odt(b'<text:h text:outline-level="7">a</text:h>' * 2), "a\na"),
    "only_shapes": (add_drawing(build_xlsx(b""), 1, SHAPE % b"a &lt;b>" + SHAPE % b"c"), "a <b>\nc"),
    "shape_in_two_forms": (
        add_drawing(
            build_xlsx(b""), 1, FORMS % (SHAPE % b"a", SHAPE % b"b") + FORMS % (b"<m:oMath/>", SHAPE % b"c")
        ),
        "a\nc",
    ),
    "raised_shape": (
        add_drawing(build_xlsx(b""), 1, SHAPE % b'10</a:t></a:r><a:r><a:rPr baseline="30000"/><a:t>6'),
        "10^6",
    ),
    "repeats": (build_docx(PARAGRAPH % CLAUSE.encode() * 2), f"{CLAUSE}\n{CLAUSE}"),
    "changes": (build_docx(b"<w:p><w:del>%s</w:del><w:ins>%s</w:ins></w:p>" % (RUN % b"a", RUN % b"b")), "b"),
    "control": (build_docx(b"<w:sdt><w:sdtContent>%s</w:sdtContent></w:sdt>" % (PARAGRAPH % b"a")), "a"),
    "box": (
        build_docx(
            b"<w:p><w:r><w:pict><w:txbxContent>%s</w:txbxContent></w:pict></w:r></w:p>" % (PARAGRAPH % b"a")
        ),
        "a",
    ),
    "equation": (build_docx(b"<w:p><m:oMath><m:r><m:t>x</m:t></m:r></m:oMath></w:p>"), "$x$"),
    "footnote": (rb"{\rtf1 a{\footnote c} b}", "a b\nc"),
    "group_and_notes": (build_pptx(b"<p:grpSp>%s</p:grpSp>" % (SHAPE % b"a"), SHAPE % b"b"), "a\nb"),
    "hidden_row": (build_xlsx(b'<row r="1" hidden="1"><c r="A1"><v>7</v></c></row>'), "7"),
    "last_cell": (
        build_xlsx(b'<row><c><v>1</v></c></row><row r="1048576"><c r="XFD1048576"><v>2</v></c></row>'),
        "Sheet\n1\n2",
    ),
    "empty_rows": (
        build_odt(
            b'<text:p>a</text:p><table:table><table:table-row table:number-rows-repeated="1048576">'
            b'<table:table-cell table:number-columns-repeated="16384"/></table:table-row></table:table>'
        ),
        "a",
    ),
    "row_control": (
        build_docx(
            b"<w:tbl><w:sdt><w:sdtPr/><w:sdtContent><w:tr><w:tc>%s</w:tc></w:tr></w:sdtContent></w:sdt></w:tbl>"
            % (PARAGRAPH % b"a")
        ),
        "a",
    ),
    "ruby": (
        build_docx(
            b"<w:p><w:r><w:ruby><w:rt/><w:rubyBase>%s</w:rubyBase></w:ruby></w:r></w:p>" % (RUN % b"a")
        ),
        "a",
    ),
    "hyphen": (build_docx(PARAGRAPH % b"3</w:t><w:noBreakHyphen/><w:t>4"), "3-4"),
    "page_shape": (build_odt(b"<draw:rect><text:p>a</text:p><text:p>b</text:p></draw:rect>"), "a b"),
    "numbered": (build_odt(b"<text:numbered-paragraph><text:p>a</text:p></text:numbered-paragraph>"), "a"),
    "comment": (
        build_odt(b"<text:p>a<office:annotation><text:p>b</text:p></office:annotation></text:p>"),
        "a",
    ),
    "definitions": (build_epub(b"<dl><dt>a</dt><dd>b<br>c</dd></dl>"), "a\nb\nc"),
    "deleted_rtf": (rb"{\rtf1 a {\f1\deleted\revauthdel1 b }c}", "a c"),
    "web_export": (b"<html><p>a", "a"),
    "raised_docx": (
        build_docx(b'<w:p><w:r><w:rPr><w:vertAlign w:val="superscript"/></w:rPr><w:t>-6</w:t></w:r></w:p>'),
        "^{-6}",
    ),
    "raised_pptx": (build_pptx(SHAPE.replace(b"<a:t>", b'<a:rPr baseline="30000"/><a:t>') % b"6"), "^6"),
    "raised_epub": (build_epub(b"<p>10<sup>6</sup></p>"), "10^6"),
    "raised_runs": (
        build_epub(b"<p>10<sup>1.</sup><sup>5</sup> 2<sup>n</sup> <sup/>3</p>"),
        "10^{1.5} 2^n 3",
    ),
    "half_an_edit": (
        build_docx(
            b"%s<w:sdt ><w:sdtContent>%s</w:sdtContent></w:sdt>" % (PARAGRAPH % b"a", PARAGRAPH % b"b")
        ),
        "a\nb",
    ),
    "repeated_row": (build_odt(TABLE % 1000), "\n".join("a" * 1000)),
    "hidden_odf_table": (
        build_odt(
            TABLE % 1 + b"<text:p>b</text:p>",
            b'<style:style style:name="T"><style:table-properties table:display="false"/></style:style>',
        ),
        "b",
    ),
    "raised_rtf": (rb"{\rtf1 10{\super\f1 6} t}", "10^6 t"),
    "raised_odt": (
        build_odt(
            b'<text:p>10<text:span text:style-name="T">6</text:span></text:p>',
            b'<style:style style:name="T"><style:text-properties style:text-position="super"/></style:style>',
        ),
        "10^6",
    ),
}
MESSAGES = {
    "charset": b"Content-Type: text/plain; charset=koi8-r\n\n" + RUSSIAN.encode("koi8-r"),
    "unknown_charset": b"Content-Type: text/plain; charset=none\n\n" + RUSSIAN.encode(),
    "raw_subject": f"Subject: {RUSSIAN}\n\n".encode(),
    "only_html": f"Content-Type: text/html\n\n<style>p {{}}</style><p>{RUSSIAN}".encode(),
    "forwarded": f"Content-Type: message/rfc822\n\nTo: a\n\n{RUSSIAN}".encode(),
    "forwarded_base64": b"Content-Type: message/rfc822\n"
    + BASE64
    + base64.encodebytes(f"To: a\n\n{RUSSIAN}".encode()),
    "cut_base64": BASE64 + base64.b64encode(RUSSIAN.encode()) + b"I",
    "utf-16": f"To: a\r\n\r\n{RUSSIAN}".encode("utf-16"),
    "msg": build_msg("1000001F", RUSSIAN.encode("utf-16-le")),
    "msg_html": build_msg("10130102", f"<p>{RUSSIAN}".encode()),
    "msg_rtf": build_msg(
        "10090102", compressed_rtf.compress(rb"{\rtf1\ansicpg1251 %s}" % RUSSIAN.encode("cp1251"))
    ),
}
CUT_MESSAGE = b"Content-Type: multipart/mixed; boundary=b\n\n--b\n\nThe harv"
REFUSED = {
    "empty": (read_office, b"", "damaged"),
    "cut_archive": (read_office, build_docx(PARAGRAPH)[:-30], "damaged"),
    "cut_xml": (read_office, build_docx(PARAGRAPH + b"<w:p"), "damaged"),
    "cut_rtf": (read_office, rb"{\rtf1 The harv", "damaged"),
    "cut_msg": (read_mail, build_msg("1000001E", b"a" * 4096)[:-600], "damaged"),
    "cut_eml": (read_mail, CUT_MESSAGE, "damaged"),
    "no_mail": (read_mail, b"\x89PNG", "damaged"),
    "blank": (read_office, build_docx(b""), "no_text"),
    "bomb": (read_office, build_docx(b" " * 100_000), "too_large"),
    "drm": (read_office, pack({"META-INF/encryption.xml": b'<CipherReference URI="a.xhtml"/>'}), "encrypted"),
    "pgp": (read_mail, b"Content-Type: multipart/encrypted\n\na", "encrypted"),
}


@pytest.fixture(scope="module")
def read():
    def read(reader, data, account=None, start=0, end=None):
        piece = Piece(url="a", name="a", file_index=0, start=start, end=end or len(data), num_bytes=len(data))
        source = ReadContext(piece=piece, config=CONFIG, account=account or Account(), office_worker=worker)
        return [document.text for document in reader(io.BytesIO(data), source)]

    with office_worker(CONFIG) as worker:
        yield read


@pytest.mark.parametrize("name", DOCUMENTS)
def test_office_reader_extracts_the_text_of_each_document_format(read, name):
    data, text = DOCUMENTS[name]
    assert read(read_office, data) == [text]


@pytest.mark.parametrize("name", MESSAGES)
def test_mail_reader_extracts_the_text_of_each_message_form(read, name):
    assert read(read_mail, MESSAGES[name]) == [RUSSIAN]


@pytest.mark.parametrize("name", REFUSED)
def test_unreadable_office_or_mail_file_is_rejected_with_its_reason(read, name):
    reader, data, reason = REFUSED[name]
    with pytest.raises(UnreadableDocumentError) as caught:
        read(reader, data)
    assert caught.value.reason == reason


def test_docx_reader_does_not_resolve_external_xml_entities(read, tmp_path):
    other = tmp_path / "other.txt"
    other.write_text("plums")
    prolog = f'<!DOCTYPE a [<!ENTITY e SYSTEM "{other.as_uri()}">]>'.encode()
    assert "plums" not in read(read_office, build_docx(PARAGRAPH % b"a &e;", prolog))[0]


@pytest.mark.parametrize("cell", ["A1", "ZZ5000"], ids=["anydoc", "openpyxl"])
def test_hidden_sheets_and_comments_are_left_out_and_counted(read, cell):
    book = openpyxl.Workbook()
    book.active[cell] = "Pears"
    book.active[cell].comment = openpyxl.comments.Comment("Wages", "Ann")
    book.create_sheet("Wages").append(["Wages"])
    book["Wages"].sheet_state = "hidden"
    file = io.BytesIO()
    book.save(file)
    account = Account()
    assert read(read_office, file.getvalue(), account)[0].removeprefix("Sheet\n") == "Pears"
    assert account.noted == {"comments_left_out": 1, "hidden_sheets_left_out": 1}


@pytest.mark.parametrize("cell", ["A1", "ZZ5000"], ids=["anydoc", "openpyxl"])
def test_text_boxes_of_visible_sheets_are_read_and_charts_are_counted(read, cell):
    book = openpyxl.Workbook()
    book.active[cell] = "Pears"
    book.create_sheet("Wages").sheet_state = "hidden"
    book.create_sheet("Chart").add_chart(openpyxl.chart.BarChart())
    file = io.BytesIO()
    book.save(file)
    data = add_drawing(add_drawing(file.getvalue(), 1, SHAPE % b"Plums"), 2, SHAPE % b"Wages")
    account = Account()
    assert read(read_office, data, account) == ["Sheet\nPears\nPlums"]
    assert account.noted == {"drawings_left_out": 1, "hidden_sheets_left_out": 1}


@pytest.mark.parametrize("kind", ["drawings", "embedded_files", "symbols"])
def test_office_drawings_embedded_files_and_symbols_are_counted_as_left_out(read, kind):
    box = b"<draw:rect><text:p>b</text:p></draw:rect>"
    data = {
        "drawings": build_odt(TABLE.replace(b"<text:p>", box + b"<text:p>") % 1, kind=b"spreadsheet"),
        "embedded_files": build_odt(b"<text:p>a<draw:frame><draw:object-ole/></draw:frame></text:p>"),
        "symbols": build_docx(PARAGRAPH % b'a</w:t><w:sym w:font="Wingdings" w:char="F06D"/><w:t>'),
    }[kind]
    account = Account()
    assert read(read_office, data, account) == ["a"]
    assert account.noted == {f"{kind}_left_out": 1}


def test_mail_attachments_are_read_or_counted_as_skipped(read):
    message = EmailMessage()
    message.set_content("See the HTML.")
    message.add_alternative(f"<p>{CLAUSE}", subtype="html")
    unread = dict.fromkeys(("a.png", "b.docx", "c.zip", "d.pdf"), b"PK")
    for name, data in (unread | {"é.DOCX": build_docx(PARAGRAPH % b"Pears")}).items():
        message.add_attachment(data, "application", "octet-stream", filename=name)
    account = Account()
    assert read(read_mail, bytes(message), account) == [CLAUSE, "Pears"]
    assert account.skipped == {
        "attachment_unsupported": 1,
        "attachment_damaged": 1,
        "attachment_media": 1,
        "pdf_damaged": 1,
    }


@pytest.mark.parametrize("store", [bytes, gzip.compress, lambda data: data.replace(b"\n", b"\r\n")])
def test_mbox_gives_each_message_once_however_the_file_is_split(read, store):
    data = store(b"From a 10:00\nTo: b\n\n>From c\n\nFrom 9:00 on\n\nFrom -\nTo: b\n\nFrom -\nSubject: d\n")
    for cut in range(1, len(data)):
        account = Account()
        texts = read(read_mbox, data, account, 0, cut) + read(read_mbox, data, account, cut)
        assert texts == ["From c\n\nFrom 9:00 on", "d"]
        assert account.skipped == {"message_no_text": 1}


@pytest.mark.parametrize(
    ("data", "text", "is_counted"),
    [
        (b"Subject: a\nbad line\n\tgoes on\nFrom: ann@example.org\n" + BASE64 + b"Yg==", "a\n\nb", True),
        (b"From  : Ann\r\nTo : Bob\r\nSubject : a\r\n\r\nb", "a\n\nb", False),
        (b"To: Bob\nDear Bob,\nNote: a\n\nTo: b", "Dear Bob,\nNote: a\n\nTo: b", False),
    ],
)
def test_mail_headers_after_a_malformed_line_are_kept_out_of_the_text(read, data, text, is_counted):
    account = Account()
    assert read(read_mail, data, account) == [text]
    assert ("bad_header_lines_left_out" in account.noted) == is_counted


def test_large_outlook_msg_file_is_read_completely():
    text = "pears" * 500_000
    data = build_msg("1000001F", text.encode("utf-16-le"))
    assert list(read_msg(data, len(data))) == ["", text]


def test_greek_letter_from_the_font_symbol_is_in_the_text(read):
    data = build_docx(PARAGRAPH % b'5 </w:t><w:sym w:font="Symbol" w:char="F06D"/><w:t>g')
    assert read(read_office, data, Account()) == ["5 μg"]


def test_headers_after_a_malformed_line_of_a_forwarded_message_are_left_out():
    forwarded = b"Subject: Pears\nbad line\nTo: ann@a.test\nMIME-Version: 1.0\n\nThey are ripe."
    parts = read_eml(b"Content-Type: message/rfc822\n\n" + forwarded)
    assert [part for part in parts if part] == ["Pears", "They are ripe."]


def test_mailbox_that_ends_within_a_part_counts_as_cut_off(read):
    account = Account()
    read(read_mbox, b"From ann Mon Jan  1 00:00:00 2024\n" + CUT_MESSAGE, account)
    assert account.broken == {"cut_off": 1}
