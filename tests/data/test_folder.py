import gzip
import io
import json
import os
import zipfile
from dataclasses import replace

import openpyxl
import pytest
from openpyxl.cell.rich_text import CellRichText, TextBlock
from openpyxl.cell.text import InlineFont
from tools.lib.office_files import build_docx, build_odt

import tokenmill
from tokenmill.api.planned_files import plan_files
from tokenmill.data.extraction.worker import Worker
from tokenmill.data.readers import ReaderConfig, read_again, read_documents
from tokenmill.data.removal.hits import list_wholes
from tokenmill.data.removal_rules.rules import Rules
from tokenmill.data.task_reading import account_of, report_reading
from tokenmill.errors import FormatError, InputError, MissingExtraError
from tokenmill.executors.references.contents import digest_content
from tokenmill.operations.report_sections.files import build_text_warnings, format_files
from tokenmill.recipes import load_recipe
from tokenmill.recipes.budget.text import amount_of, keep_text_files
from tokenmill.run_folder.jobs.job import Job, Sharding, Task, Tolerance
from tokenmill.run_folder.jobs.sources import Source
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.run_folder.listing.input_files import InputFile
from tokenmill.run_folder.listings import InputListing
from tokenmill.run_folder.reporting.telemetry import Counters, Report

NOTES = {f"notes/{number}.TXT": b"Every basket is weighed at the gate. " * 9 for number in range(3)}
ROWS = b"".join(json.dumps({"text": f"Row {number}."}).encode() + b"\n" for number in range(500))
AS_DOCUMENTS = {"input_kind": "documents"}
CLUTTER = {
    "LOGO.PNG": b"x" * 5000,
    "film.mp4": b"x" * 5000,
    "~$policy.docx": b"x",
    ".~lock.policy.odt#": b"x",
    ".DS_Store": b"x",
    "Thumbs.db": b"x",
    "new.docx": b"",
    "old.zip": b"PK",
    "plan.dwg": b"x",
    "prices.csv": b"fruit;price\n\xe4pfel;3\n",
    "settings.json": b'{"theme": "dark"}',
    "state.json": b"[1]",
    "numbers.json": b"[1, 2]",
    "feed.xml": b"<rss>" + b"<item/>" * 50 + b"</rss>",
    "README.md": b"About this drive.",
    "team/README.md": b"About the team.",
}


def workbook(*rows):
    book = openpyxl.Workbook()
    for row in rows:
        book.active.append(row)
    file = io.BytesIO()
    book.save(file)
    return file.getvalue()


@pytest.fixture
def write(tmp_path):
    def write(files):
        for name, content in files.items():
            path = tmp_path / "in" / name
            path.parent.mkdir(parents=True, exist_ok=True)
            if not path.exists() or path.read_bytes() != content:  # a planned file must keep its time
                path.write_bytes(content)
        return str(tmp_path / "in")

    return write


@pytest.fixture
def read(tmp_path, write):
    """Read files in the shards of a job; return the ids, and the summary with warnings and notes."""

    def read(files, shard_bytes=10**9, tolerance=None, named=(), **options):
        job = Job(
            name="read", entry="x.y", inputs={"source": "in"}, sharding=Sharding(target_bytes=shard_bytes)
        )
        job = replace(job, tolerance=tolerance or Tolerance())
        folder = JobFolder(str(tmp_path / "job"))
        top = write(files)
        paths = tuple(f"{top}/{name}" for name in named) or (top,)
        folder.write_job(job, "0" * 64, {"source": Source(paths=paths)})
        plan = folder.ensure_plan()
        ids, report, counters = [], Report(), Counters()
        for shard in plan:
            task = Task(job=job, shard=shard, num_shards=len(plan), attempt="a", job_url=folder.url)
            task.opened_folder = folder
            account = account_of(task)
            ids += [
                each.id for each in read_documents(task.inputs("source"), ReaderConfig(**options), account)
            ]
            report_reading(task, account)
            report.merge(task.report.figures)
            counters.merge(task.counters)
        lines = format_files({"name": "read", "figures": report.figures, "counters": counters.values})
        lines += [row[0] for each in build_text_warnings("read", counters.values) for row in each["rows"]]
        lines += [f"{name}={count:g}" for name, count in counters.values.items() if "/noted/" in name]
        return ids, "\n".join(lines)

    return read


@pytest.mark.parametrize("shard_bytes", [100, 10**9])
def test_mixed_folder_gives_the_same_documents_and_skip_summary_for_any_shard_size(read, shard_bytes):
    ids, summary = read(NOTES | CLUTTER, shard_bytes)
    assert ids == [*NOTES, "team/README.md"]
    for words in ("3 .txt, 1 .md", "1 .png", "skipped 6 files", "old.zip: archive", "feed.xml: other_xml"):
        assert words in summary
    assert "prices.csv: no_text_column" in summary


def test_compressed_xml_among_documents_is_skipped(read):
    ids, summary = read(NOTES | {"feed.xml.gz": gzip.compress(CLUTTER["feed.xml"])})
    assert ids == list(NOTES)
    assert "feed.xml.gz: other_xml" in summary


@pytest.mark.parametrize("content", [b"%PDF-1.5\n", b"PK\x03\x04 and more", bytes(range(256))])
def test_binary_file_never_becomes_text(read, content):
    with pytest.raises(InputError, match="a file is binary"):
        read(NOTES | {"other": content}, format="text", encoding="cp1252")


def test_binary_file_is_skipped_as_text_if_tolerated(read):
    ids, summary = read(NOTES | {"a.pdf": b"%PDF-1.5\n"}, tolerance=Tolerance(lost_files=True), format="text")
    assert ids == list(NOTES)
    assert "a.pdf: binary" in summary


def test_broken_links_among_documents_are_named(read, write, tmp_path):
    for name in ("thesis.pdf", "2025", ".hidden"):
        os.symlink(tmp_path / "unmounted", f"{write(NOTES)}/{name}")
    ids, summary = read(NOTES, shard_bytes=100)
    assert ids == [name.removeprefix("notes/") for name in NOTES]
    assert "skipped 2 files" in summary
    assert all(f"{name}: broken_link" in summary for name in ("thesis.pdf", "2025"))


def test_broken_link_in_a_dataset_is_refused(read, write, tmp_path):
    os.symlink(tmp_path / "unmounted", f"{write({'a.jsonl': ROWS})}/b.jsonl")
    with pytest.raises(InputError, match="broken link"):
        read({})


def test_advice_for_json_table_among_documents_names_the_file_as_input(read):
    _, summary = read(NOTES | {"a.json": b'{"modules": [{"text": "a"}, {"text": "b"}]}'})
    assert "pass this file as an input of its own, and add #field=modules" in summary


@pytest.mark.not_quick
def test_folder_reader_reads_workbooks_and_names_damaged_office_and_pdf_files(read, tmp_path, whole):
    files = {
        "budget.xlsx": workbook(["item", "kind"], ["poster", "text"]),
        "rows.xlsx": workbook(["n", "Text"], [1, "One."], [2, "Two."]),
        **dict.fromkeys(["bad.docx", "bad.xlsx", "bad.pdf"], b"PK\x03\x04 and no more"),
    }
    ids, summary = read(NOTES | files)
    assert ids == ["budget.xlsx", *NOTES, "rows.xlsx/0", "rows.xlsx/1"]
    assert all(f"bad.{end}: " in summary for end in ("docx", "xlsx", "pdf"))
    [again] = read_again(*whole(tmp_path / "in" / "budget.xlsx"), ReaderConfig())
    assert "poster" in again.text


@pytest.mark.not_quick
@pytest.mark.parametrize("shard_bytes", [10, 10**9])
def test_too_many_skipped_files_is_judged_over_the_whole_job_not_per_shard(read, shard_bytes):
    files = NOTES | {f"{number}.csv": b"a,b\n1,2\n" for number in range(28)}
    with pytest.raises(InputError, match=r"at least 4 of 31 files[\s\S]*0.csv[\s\S]*lost_files=true"):
        read(files, shard_bytes)
    assert read(files, shard_bytes, Tolerance(lost_files=True))[0] == list(NOTES)


@pytest.mark.parametrize(
    ("files", "options", "message"),
    [
        (NOTES | {"a.jsonl.gz": gzip.compress(ROWS)[:300]}, {}, "end too early"),
        (NOTES | {"a.parquet": b"PAR1 and no more"}, {}, "contain no documents"),
        (NOTES | {"a.jsonl": b'{"body": "x"}'}, {"text_key": "bdy"}, "text column was not found"),
        ({"a.jsonl": ROWS, "b.jsonl": b'{"body": "x"}'}, {}, "text column was not found"),
        (NOTES | {"a.csv": b"body\nx\n"}, {"text_key": "bdy"}, "text column was not found"),
        (NOTES | {"a.csv": b"body\n" + b"word " * 200_000}, {}, "text column was not found"),
        ({"a.csv": b"body\nx\n", "notes.txt": b"x"}, {}, "text column was not found"),
        ({"a.jsonl": ROWS, "b.jsonl.part": ROWS, "notes.txt": b"x"}, {}, "cannot infer"),
        ({"a.jsonl": ROWS, "b.jsonl.gz": gzip.compress(ROWS)[:300]}, AS_DOCUMENTS, "end too early"),
        ({"a.jsonl": ROWS, "b.jsonl": b'{"body": "x"}'}, AS_DOCUMENTS, "#text=NAME"),
        ({"a.txt": b"x", "b.zip": b"PK and more"}, AS_DOCUMENTS, "unpack it"),
        (NOTES | {"a.csv": b"body\nx\n"}, {"named": [*NOTES, "a.csv"]}, "#text=NAME"),
        ({"logo.png": b"x"}, {}, "cannot infer"),
        ({"a.xls": b"x"}, {"text_key": ""}, "save it as .xlsx"),
        (NOTES | {"a.zip": b"x"}, {"input_kind": "dataset"}, "unpack it"),
        (NOTES | {"a.html.gz": gzip.compress(ROWS)[:12]}, {"tolerance": Tolerance(broken_share=0)}, "early"),
    ],
)
def test_faulty_dataset_files_or_reader_options_raise_instead_of_being_skipped(read, files, options, message):
    with pytest.raises((InputError, FormatError), match=message):
        read(files, **options)


@pytest.mark.parametrize("shard_bytes", [100, 10**9])
def test_stray_files_without_text_are_skipped(read, shard_bytes):
    strays = {"log.jsonl": b'{"event": 1}\n' * 40, "pairs.jsonl": b"[1, 2]\n", "z.txt": bytes(range(256))}
    ids, summary = read(NOTES | strays, shard_bytes)
    assert ids == list(NOTES)
    for words in ("skipped 3 files", "log.jsonl: no_text_column (its columns: event)", "z.txt: binary"):
        assert words in summary


def test_text_files_of_a_folder_in_other_encodings_are_skipped_until_the_encoding_is_named(read, write):
    texts = {
        "cp1251": "Паромщик перевозит людей через реку каждый день.",
        "cp1252": "Viele Grüße aus München, die Äpfel kosten 3 €.",
        "euc_jp": "渡し守は毎日、人々を川の向こうへ運びます。",
        "utf-8": "Grüße",
    }
    files = {f"{name}.txt": text.encode(name) for name, text in texts.items()}
    ids, summary = read(files)
    assert ids == ["utf-8.txt"]
    for words in ("cp1251.txt: unknown_encoding", "cp1252.txt", "euc_jp.txt", "--encoding"):
        assert words in summary
    named = write({name: files[name] for name in ("cp1252.txt", "utf-8.txt")})
    found = {document.id: document.text for document in tokenmill.read_documents(named, encoding="cp1252")}
    assert (found["cp1252.txt"], found["utf-8.txt"]) == (texts["cp1252"], texts["utf-8"])


def test_file_without_read_permission_is_skipped_and_other_edits_change_the_digest(read, write, monkeypatch):
    access = os.access  # root may read a file of any mode
    monkeypatch.setattr(os, "access", lambda path, mode: "wages" not in str(path) and access(path, mode))
    ids, summary = read(NOTES | {"wages.txt": b"x"})
    assert ids == list(NOTES)
    assert "wages.txt: no_permission" in summary
    run = write({}) + "-run"
    first, second = (
        digest_content(InputListing(run, [write({"a.txt": text})]), run) for text in (b"1", b"2")
    )
    assert first != second


def test_read_error_in_a_json_file_is_raised_instead_of_skipping_the_file(read, monkeypatch):
    def refuse(*_):
        raise InputError("file not readable")

    monkeypatch.setattr("tokenmill.data.formats.jsonl.stored_text", refuse)
    with pytest.raises(InputError, match="not readable"):
        read(NOTES | {"a.json": b'{"text": "x"}'})


@pytest.mark.not_quick
def test_workbook_gives_a_document_per_row_with_a_text_column_and_one_otherwise(read):
    files = {"a.xlsx": workbook(["item", "price"], ["pear", 2]), "b.xlsx": workbook(["text"], ["One."])}
    assert read(files)[0] == ["a.xlsx", "b.xlsx/0"]


@pytest.mark.parametrize("shard_bytes", [1, 10**9])
def test_job_on_only_scanned_pdfs_completes_and_reports_each_scan(read, monkeypatch, shard_bytes):
    def find_scan(data, where, source, **_):
        source.account.pass_over("pdf_scan", where, "ocrmypdf")

    monkeypatch.setattr("tokenmill.data.formats.pdf.pdf_text", find_scan)
    _, summary = read({f"{number}.pdf": b"%" for number in range(12)}, shard_bytes)
    assert summary.count("pdf_scan ocrmypdf") == 12


def test_checksum_files_beside_a_dataset_do_not_make_tasks_list_all_input_files(read, monkeypatch):
    monkeypatch.delattr(JobFolder, "list_planned_pieces")
    files = {"a.jsonl": ROWS, "a.jsonl.md5": b"x", "warc.paths.gz": b"x"}
    assert len(read(files)[0]) == 500


def test_readme_and_logo_in_a_dataset_folder_are_not_read_as_documents(read):
    assert len(read({"a/rows.jsonl": ROWS, "a/README.md": b"About it.", "logo.png": b"x"})[0]) == 500


def test_named_readme_and_a_table_called_license_are_read(read):
    files = {"README.md": b"About pears.", "guide.md": b"Weigh every basket.", "license.csv": b"text\nOne\n"}
    assert len(read(files, named=files)[0]) == 3


def test_missing_converter_library_raises_instead_of_skipping_the_file(read, monkeypatch):
    def fail(*_):
        raise MissingExtraError("not installed")

    monkeypatch.setattr(Worker, "extract_bytes", fail)
    with pytest.raises(MissingExtraError):
        read(NOTES | {"a.docx": b"x"})


def test_read_documents_api_skips_unsupported_files_of_a_folder_with_a_warning(write):
    with pytest.warns(UserWarning, match="could not be read: 6"):
        assert len(list(tokenmill.read_documents(write(NOTES | CLUTTER)))) == 4


@pytest.mark.parametrize(
    ("files", "stop"), [(NOTES | CLUTTER, ""), ({"a.jsonl": ROWS, "b.zip": b"x"}, "b.zip")]
)
def test_plan_counts_input_files_by_extension(write, files, stop):
    recipe = load_recipe("tokens", [f"inputs.documents={write(files)}"])
    rows, stops = plan_files(recipe, recipe.jobs, "")
    types = {row.outcome: row.types for row in rows}
    assert types["read"] == ({".jsonl": 1} if stop else {".txt": 3, ".md": 1})
    assert [stop in each for each in stops] == [True] * bool(stop)


@pytest.mark.parametrize(("name", "content"), [("a.csv", b"n,body\n1,x\n"), ("a.jsonl", b'{"body": "x"}')])
def test_plan_reports_a_missing_text_column_and_suggests_another(write, name, content):
    recipe = load_recipe("dedup", [f"inputs.documents={write({name: content})}"])
    [stop] = plan_files(recipe, recipe.jobs, "")[1]
    assert stop.startswith("the text column was not found; --text-column body")


def test_token_estimate_ignores_non_text_files_and_discounts_docx_bytes():
    def tokens(*names):
        files = [InputFile(url=name, name=name, num_bytes=10**6) for name in names]
        return amount_of(keep_text_files({"in": files}, "auto")["in"], 0, converts=True).num_tokens

    assert tokens("a.txt", "b.PNG", "c.zip", "d.dwg") == tokens("a.txt") > 10 * tokens("a.docx") > 0


@pytest.mark.not_quick
def test_mbox_file_is_split_across_shards_without_losing_messages(read, tmp_path):
    message = b"From a@example.org Mon Jan  1 10:00:00 2024\nSubject: Pears\n\nThey are ripe.\n\n"
    ids, _ = read({"a.mbox": message * 3}, 2 * len(message))
    assert ids == [f"a.mbox/{number * len(message)}" for number in range(3)]
    assert JobFolder(str(tmp_path / "job")).num_shards() == 2


def test_utf16_text_file_without_a_byte_order_mark_is_skipped(read):
    ids, summary = read(NOTES | {"a.txt": "Pears".encode("utf-16-le")})
    assert ids == list(NOTES)
    assert "a.txt: unknown_encoding" in summary


def test_summary_lists_the_columns_of_a_skipped_table_separated_by_commas(read):
    assert "(its columns: First name, Age)" in read(NOTES | {"a.csv": b"First name,Age\nAnn,3\n"})[1]


@pytest.mark.parametrize("first", ["README.md", "a.jsonl"])
def test_too_few_readable_files_is_detected_whatever_the_first_shard_contains(read, first):
    files = {first: b'{"text": "Pears"}\n'} | NOTES | {f"z{number}.dwg": b"x" for number in range(50)}
    with pytest.raises(InputError, match="too few input files"):
        read(files, 10)


def test_error_for_files_without_an_extension_suggests_the_text_format_option(read):
    files = {"BSD": b"Redistribution is permitted.", "GPL-2": b"This program is free software."}
    with pytest.raises(InputError, match="too few input files") as caught:
        read(files, input_kind="documents")
    assert "--set jobs.read.config.reader.format=text" in caught.value.fix
    assert "lost_files" not in caught.value.fix  # it would give an empty result
    assert read(files, input_kind="documents", format="text")[0] == list(files)


@pytest.mark.not_quick
def test_hidden_sheets_of_a_workbook_are_counted_in_the_summary(read):
    book = openpyxl.load_workbook(io.BytesIO(workbook(["Pears"])))
    book.create_sheet("Wages").sheet_state = "hidden"
    file = io.BytesIO()
    book.save(file)
    assert "hidden_sheets_left_out=1" in read(NOTES | {"a.xlsx": file.getvalue()})[1]


@pytest.mark.not_quick
def test_office_template_files_are_converted_to_documents(read):
    names = [f"a.{end}" for end in ("dotx", "otp", "ots", "ott", "potx", "xltx")]
    assert read(dict.fromkeys(names, build_odt(b"<text:p>a</text:p>")))[0] == names


@pytest.mark.not_quick
def test_email_attachment_is_removed_with_its_message_but_not_counted_as_a_split_part(read):
    (message, attachment), _ = read({"a.eml": b"Subject: a\nContent-Disposition: attachment\n\nPears"})
    assert Rules(ids=[message]).match_id(attachment)
    assert not list(list_wholes(attachment))  # a removal neither lists nor counts parts


@pytest.mark.parametrize("num_plain", [0, 9000])
def test_csv_file_in_another_encoding_is_skipped_in_a_mixed_folder(read, num_plain):
    texts = ["Rent"] * num_plain + ["Gebühr für März", "Büromöbel für die Küche"]
    table = "Datum;Text\r\n" + "".join(f"1.3.;{text}\r\n" for text in texts)
    ids, summary = read(NOTES | {"z.csv": table.encode("cp1252")}, 10**6)
    assert ids == list(NOTES)
    assert "z.csv: unknown_encoding" in summary


@pytest.mark.parametrize(("name", "pack"), [("a.txt", bytes), ("a.txt.gz", gzip.compress)])
def test_a_large_text_file_is_read_in_parts(write, name, pack):
    text = "\n".join(f"Line {number} is süß." for number in range(500))
    parts = list(tokenmill.read_documents(write({name: pack(text.encode())}), max_line_bytes=5000))
    assert "\n".join(part.text for part in parts) == text
    assert len({part.id for part in parts}) == len(parts) > 1


@pytest.mark.parametrize(
    ("name", "content", "kind", "words"),
    [
        ("a.csv", b"text\nOne\nTwo,three\n", "auto", "in_part (1 columns, first: 2 fields, 1 columns)"),
        ("a.jsonl", b'{"text": "One"}\n{"te', "documents", "in_part (1 json, first: "),
        ("a.jsonl.gz", gzip.compress(ROWS)[:20], "documents", "damaged (1 cut_off, first: "),
        ("a.parquet", b"PAR1 and no more", "documents", "damaged"),
        ("a.txt", b"x" * 2000, "documents", "damaged (1 too_long, first: more than 1000 bytes)"),
        ("a.txt", b"\n", "documents", "no_text"),
    ],
    ids=range(6),
)
def test_one_bad_file_is_named_in_the_summary_and_does_not_fail_the_job(read, name, content, kind, words):
    ids, summary = read(NOTES | {name: content}, 100, input_kind=kind, max_line_bytes=1000)
    assert ids[-len(NOTES) :] == list(NOTES)
    assert f"{name}: {words}" in summary


@pytest.mark.not_quick
def test_superscripts_in_xlsx_docx_and_confluence_exports_are_marked_with_a_caret(write):
    cell = CellRichText("10", TextBlock(InlineFont(vertAlign="superscript"), "6"))
    word = io.BytesIO(
        build_docx(
            b'<w:p><w:r><w:t>10</w:t></w:r><w:r><w:rPr><w:rStyle w:val="Power"/></w:rPr>'
            b"<w:t>6</w:t></w:r></w:p>"
        )
    )
    with zipfile.ZipFile(word, "a") as archive:
        archive.writestr(
            "word/styles.xml",
            '<w:styles xmlns:w="http://schemas.openxmlformats.org/wordprocessingml/2006/main">'
            '<w:style w:type="character" w:styleId="Up"><w:rPr><w:vertAlign w:val="superscript"/></w:rPr>'
            '</w:style><w:style w:type="character" w:styleId="Power"><w:basedOn w:val="Up"/></w:style>'
            "</w:styles>",
        )
    files = {
        "a.xlsx": workbook(["text"], [cell]),
        "b.xlsx": workbook(["size"], [cell]),
        "c.docx": word.getvalue(),
        "d.doc": b"Subject: Export\nMIME-Version: 1.0\nContent-Type: text/html\n\n<p>10<sup>6</sup></p>",
    }
    assert ["10^6" in each.text for each in tokenmill.read_documents(write(files))] == [True] * 4


def test_suggested_fix_for_a_mistyped_text_column_keeps_the_other_text_columns(write):
    folder = write({"pairs.csv": b"prompt,chosen,rejected\nWhy?,Because.,No.\n"})
    with pytest.raises(InputError, match=r"more_text_keys=\[chosen,rejected\]"):
        list(tokenmill.read_documents(folder, text_key="prompt", more_text_keys=["chosen", "rejectd"]))
