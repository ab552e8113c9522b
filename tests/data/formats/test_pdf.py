import gzip
import zlib

import pytest

from tokenmill.data.extract import Extract, ExtractConfig
from tokenmill.data.extraction.pdf_layout import PdfLine, text_of
from tokenmill.data.extraction.pdf_margins import without_running_lines
from tokenmill.data.formats.account import Account
from tokenmill.data.readers import ReaderConfig, read_documents
from tokenmill.errors import ConfigError, FormatError
from tokenmill.run_folder.jobs.job import Job

IMAGE = b"q 600 0 0 800 0 0 cm BI /W 1 /H 1 /BPC 8 /CS /G ID x EI Q "
LOCK = b"/Encrypt <</Filter /Standard /V 1 /R 2 /P -4 /O (%b) /U (%b)>> /ID [(a) (a)]" % (
    b"o" * 32,
    b"u" * 32,
)


def drawn(text, y, x=72, font=1):
    return b"BT /F%d 1 Tf 10 0 0 10 %d %d Tm (%b) Tj ET " % (font, x, y, text.encode("latin-1"))


def pdf(*pages, trailer=b"", rotate=0, letters=""):
    fonts = b"/F1 <</Subtype /Type1 /BaseFont /Helvetica>> /F2 <</Subtype /Type1 /BaseFont /Courier>>"
    fonts = fonts.replace(b"/Subtype", b"/Type /Font /Subtype")
    if letters:  # the font F3 has them from code 65 on, each half an em wide
        fonts += b"/F3 <</Type /Font /Subtype /Type1 /BaseFont /Helvetica /FirstChar 65 /LastChar 255 "
        fonts += b"/Widths [%b] /ToUnicode %d 0 R>>" % (b"500 " * 191, 3 + 2 * len(pages))
    kids = b" ".join(b"%d 0 R" % (3 + 2 * index) for index in range(len(pages)))
    objects = [
        b"<</Type /Catalog /Pages 2 0 R>>",
        b"<</Type /Pages /Count %d /Kids [%b]>>" % (len(pages), kids),
    ]
    for content in map(zlib.compress, pages):
        objects += [
            b"<</Type /Page /Parent 2 0 R /MediaBox [0 0 600 800] /Rotate %d /Contents %d 0 R "
            b"/Resources <</Font <<%b>>>>>>" % (rotate, len(objects) + 2, fonts),
            b"<</Filter /FlateDecode /Length %d>>\nstream\n%b\nendstream" % (len(content), content),
        ]
    if letters:
        pairs = b"".join(b"<%02X> <%04X>\n" % pair for pair in enumerate(map(ord, letters), 65))
        mapping = b"%d beginbfchar\n%bendbfchar" % (len(letters), pairs)
        objects.append(b"<</Length %d>>\nstream\n%b\nendstream" % (len(mapping), mapping))
    data, table = b"%PDF-1.4\n", b"xref\n0 %d\n0000000000 65535 f \n" % (len(objects) + 1)
    for number, body in enumerate(objects, 1):
        table += b"%010d 00000 n \n" % len(data)
        data += b"%d 0 obj\n%b\nendobj\n" % (number, body)
    end = b"trailer\n<</Size %d /Root 1 0 R %b>>\nstartxref\n%d\n" % (len(objects) + 1, trailer, len(data))
    return data + table + end + b"%%EOF\n"


HELLO = drawn("Hello, reader.", 700)
GOOD = pdf(HELLO)


@pytest.fixture
def read(tmp_path, whole):
    def run(files, **options):
        for name, data in files.items():
            (tmp_path / name).write_bytes(data)
        log = []
        account = Account(on_passed_over=lambda where, what: log.append(f"{where}: {what}"))
        pieces = whole(*(tmp_path / name for name in files))
        return list(read_documents(pieces, ReaderConfig(**options), account)), account, "\n".join(log)

    return run


def test_pdf_pages_are_joined_into_text_without_headers_footers_and_hyphenation(read):
    bodies = [
        drawn("The miller opened the sluice early, and the wheel be-", 700)
        + drawn("gan to turn while the village was still asleep and the", 688),
        drawn("road was empty.", 700) + drawn("if wet:", 670, font=2) + drawn("wait()", 658, x=96, font=2),
        b"".join(
            drawn(name, y) + drawn(price, y, x=400)
            for name, price, y in [("Rye", "four pence", 700), ("Oats", "nine pence", 688)]
        ),
    ]
    pages = [drawn("The Mill", 770) + body + drawn(f"Page {n} of 3", 30) for n, body in enumerate(bodies, 1)]
    turned = pdf(*(b"0 1 -1 0 800 0 cm " + page for page in pages), rotate=90)
    files = {"a.pdf": pdf(*pages), "b.PDF.gz": gzip.compress(pdf(*pages)), "c.pdf": turned}
    documents, _, _ = read(files | {"padded.pdf": pdf(*pages) + b"\0" * 3000})
    expected = (
        "The miller opened the sluice early, and the wheel began to turn while the village was still asleep "
        "and the road was empty.\n\nif wet:\n    wait()\nRye four pence\nOats nine pence"
    )
    assert [(document.text, document.metadata) for document in documents] == [
        (expected, {"pdf_pages": 3, "pdf_running_lines": 6})
    ] * 4


def test_pdfs_without_usable_text_are_counted_as_skipped_and_do_not_fail_the_job(read):
    files = {
        "scan.pdf": pdf(IMAGE, IMAGE + drawn("Scanned by the library", 20)),
        "encrypted.pdf": pdf(HELLO, trailer=LOCK),
        "no_text.pdf": pdf(b""),
        "garbled.pdf": pdf(drawn("\x01\x03\x04\x05\x06 \x07\x0e\x0f", 700)),
        "too_many_pages.pdf": pdf(*[HELLO] * 4),
        "too_large.pdf": GOOD + b" " * 5000,
        "too_long.pdf": pdf(drawn("long " * 20, 700)),
    }
    partly = {"partly.pdf": pdf(HELLO, IMAGE, IMAGE)}
    documents, account, log = read(files | partly, max_pdf_pages=3, max_pdf_bytes=5000, max_line_bytes=50)
    assert account.skipped == {f"pdf_{name[:-4]}": 1 for name in files}
    assert [document.metadata for document in documents] == [{"pdf_pages": 3, "pdf_scanned_pages": 2}]
    assert account.noted == {"pdf_partly_scanned": 1}
    assert "scan.pdf: pdf_scan (2 of 2 pages are images); add a text layer" in log
    account.check(Job(name="read", entry="a.b"))


def test_truncated_or_damaged_pdfs_count_as_broken_input(read):
    files = {"a.pdf": GOOD[:200], "b.pdf": GOOD[:-20], "c.pdf": b"<html>404", "d.pdf": b"", "e.pdf": GOOD}
    documents, account, _ = read(files)
    assert (len(documents), account.broken) == (1, {"pdf_truncated": 2, "pdf_damaged": 2})
    with pytest.raises(FormatError, match=r"tolerance\.broken_share"):
        account.check(Job(name="read", entry="a.b"))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("limit", "reason"),
    [({"max_pdf_cpu_seconds": 0.3}, "pdf_cpu_limit"), ({"max_pdf_memory_bytes": 150_000_000}, "pdf_crashed")],
)
def test_pdf_that_exceeds_resource_limits_is_skipped_and_the_next_is_read(read, limit, reason):
    documents, account, _ = read({"a.pdf": pdf(HELLO * 1_000_000), "b.pdf": GOOD}, **limit)
    assert ([document.id for document in documents], account.skipped) == (["b.pdf"], {reason: 1})


def test_pdfs_in_warc_files_are_read_only_with_archive_pdfs(read, record):
    cut = record("http://d/", GOOD, Content_Type="application/pdf")
    crawl = {
        "a.warc": record("http://a/", GOOD, Content_Type="application/pdf")
        + record(
            "http://b/", gzip.compress(GOOD), Content_Type="application/octet-stream", Content_Encoding="gzip"
        )
        + record("http://c/", GOOD[:200], Content_Type="application/pdf")
        + cut.replace(b"WARC-Type:", b"WARC-Truncated: length\r\nWARC-Type:")
        + record("http://e/", b"<html>no PDF", Content_Type="application/pdf")
        + record("http://f/", b"<html>" + b"long " * 200, Content_Type="text/html")
    }
    documents, account, _ = read(crawl)
    assert ([document.url for document in documents], account.skipped) == (["http://f/"], {"not_html": 5})
    documents, account, _ = read(crawl, archive_pdfs=True, max_page_bytes=300)
    assert (account.skipped, account.broken) == ({"pdf_truncated": 2, "not_html": 1, "too_large": 1}, {})
    kept = Extract(ExtractConfig()).run(iter(documents))
    assert [(one.url, one.text) for one in kept] == [(f"http://{host}/", "Hello, reader.") for host in "ab"]


def test_max_pdf_cpu_seconds_must_be_positive():
    with pytest.raises(ConfigError, match="max_pdf_cpu_seconds"):
        ReaderConfig(max_pdf_cpu_seconds=0)


def line(text, y, *, left=0, right=300, size=10):
    return PdfLine(text=text, left=left, right=right, baseline=y, size=size)


@pytest.mark.parametrize(
    ("first", "second", "expected"),
    [
        ("a hy-", "phen", "a hyphen"),
        ("die Unix-", "Definition", "die Unix-Definition"),
        ("x-ray or x-", "ray", "x-ray or x-ray"),
        ("pre-", "and postwar", "pre- and postwar"),
        ("a 64-", "bit word", "a 64-bit word"),
        ("先进", "先出", "先进先出"),
        ("a list of", "• items", "a list of\n• items"),
        ("Mills . . . . . . 3", "Wheels.......4", "Mills 3\nWheels 4"),
    ],
)
def test_pdf_line_breaks_are_joined_or_kept_as_expected(first, second, expected):
    assert text_of([[line(first, 700), line(second, 688)]]) == expected


def test_pdf_paragraphs_end_at_indents_and_continue_in_the_next_column():
    page = [line("One.", 700), line("Two", 688, left=15), line("columns.", 700, left=320, right=360)]
    assert text_of([page]) == "One.\n\nTwo columns."


def test_pdf_running_headers_of_short_chapters_are_removed_but_large_headings_stay():
    heads = ["Wheels 1", "Wheels 2", "Wheels 3", "Stones 4"]
    body = [line(f"row {number} of the body", 700 - 12 * number) for number in range(6)]
    pages = [[line(head, 770), *body] for head in heads]
    assert without_running_lines(pages) == [body] * 4
    slides = [[line("Results", 770, size=20), *body]] * 4
    assert without_running_lines(slides) == slides


def placed(*runs):
    """A page of (text, x, y) in letters that are 5 points wide."""
    letters = sorted({letter for text, _, _ in runs for letter in text})
    codes = {ord(letter): f"\\{65 + index:03o}" for index, letter in enumerate(letters)}
    return pdf(b"".join(drawn(text.translate(codes), y, x, 3) for text, x, y in runs), letters=letters)


def test_pdf_content_at_the_same_position_on_each_page_is_not_taken_for_a_header(read):
    def table(page):
        return b"".join(drawn(f"{1900 + 9 * page + row} {row * page}", 780 - 20 * row) for row in range(9))

    def form(head, y, foot):
        return (
            drawn(head, y)
            + b"".join(drawn("Some text.", 600 - 12 * row) for row in range(5))
            + drawn(foot, 90)
        )

    files = {
        "table.pdf": pdf(*map(table, range(4))),
        "exam.pdf": pdf(*(form(f"Question {n + 1}", 770, f"Answer: {38 + n}") for n in range(4))),
        "german.pdf": pdf(*(form(f"Aufgabe {n + 1}", 700, f"Summe {7 * n}") for n in range(4))),
        "tasks.pdf": pdf(*(form(f"{n + 1}. Lesson", 700, f"Invoice #{1001 + n}") for n in range(4))),
        "sums.pdf": pdf(*(form(f"Invoice {9 * n}", 770, f"{40 + 7 * n}") for n in range(4))),
    }
    documents, account, _ = read(files)
    assert ([len(document.text.split()) for document in documents], account.noted) == (
        [72, 56, 56, 56, 52],
        {},
    )
    documents, account, _ = read({"book.pdf": pdf(*(form("The Mill", 700, f"{41 + n}") for n in range(4)))})
    assert (set(documents[0].text.split()), account.noted) == (
        {"Some", "text."},
        {"pdf_running_lines_removed": 1},
    )


def test_pdf_lines_keep_their_positions_after_characters_that_pdfium_leaves_out_of_its_text(read):
    code = drawn("if ready:", 600, font=2) + drawn("start()", 588, x=96, font=2)
    page = drawn("A" * 12 + "BC", 700, font=3) + code
    data = pdf(page, drawn("Enough readable text. " * 4, 700), letters="\x03ok")
    (document,), *_ = read({"a.pdf": data})
    assert "if ready:\n    start()" in document.text


def test_pdf_accents_drawn_separately_are_combined_with_their_letters(read):
    cases = {
        "François": [("Fran¸", 70, 700), ("cois", 90, 700)],
        "Mináč wrote": [("Minac wrote", 70, 700), ("´", 85, 700), ("ˇ", 90, 700)],
        "an École": [("an", 70, 700), ("´", 85, 703), ("Ecole", 85, 700)],
        "naïve": [("na¨", 70, 700), ("ıve", 80, 700)],
        "it´s `a` x^a ~n": [("it´s `a` x^a ~n", 70, 700)],
    }
    documents, _, _ = read({f"{index}.pdf": placed(*runs) for index, runs in enumerate(cases.values())})
    assert [document.text for document in documents] == list(cases)


@pytest.mark.parametrize(
    ("head", "tail"), [("כל בני האדם נולדו", "חורין ושווים"), ("يولد جميع الناس في", "الكرامة")]
)
def test_right_to_left_pdf_text_is_put_in_logical_order_or_the_file_is_skipped(read, head, tail):
    shown = f".{tail[::-1]} New York {head[::-1]} 19.5 {tail[::-1]}"
    letters = [(letter, 70 + 5 * index, 700) for index, letter in enumerate(shown)]
    files = {
        "line.pdf": placed((shown, 70, 700), (" ", 81, 700)),
        "letters.pdf": placed(*letters[::-1]),
        "mirrored.pdf": placed((f"{head} {tail}", 70, 700)),
        "garbled.pdf": placed((f"{tail[::-1]}Ǆ", 70, 700)),
    }
    documents, account, _ = read(files)
    assert [document.text for document in documents] == [f"{tail} 19.5 {head} New York {tail}."] * 2
    assert account.skipped == {"pdf_mirrored": 1, "pdf_garbled": 1}
