"""Every command that reads rows sees the same ones, in every form in which users save a file."""

import csv
import gzip
import io
import json

import openpyxl
import pyarrow as pa
import pyarrow.csv
import pyarrow.parquet as pq
import pytest

import tokenmill
from tokenmill.cli.generate import GenerateOptions, _read_rows, _take_prompts
from tokenmill.data.chat_rows import read_chat_rows
from tokenmill.data.decontaminate_jobs import TaskConfig, _read_file
from tokenmill.data.formats.account import Account
from tokenmill.data.readers import ReaderConfig
from tokenmill.data.removal.request import Request
from tokenmill.data.rows import find_whole_piece, read_row_batches, read_rows
from tokenmill.errors import ConfigError, InputError, TokenmillError
from tokenmill.evaluation.tasks import items
from tokenmill.evaluation.tasks.conversations import ConversationsConfig, read_conversations
from tokenmill.recipes.given_inputs.prompt_column import _find_usual_column
from tokenmill.run_folder.jobs.job import Job

PLAIN = (
    'text,answer,code\n"Café, or tea; or Müsli?",Tea for Zoë,007\n"""Why?"" he asked",a|b,010\n'
    '"Two\nlines","Lee, Ann",1.10\n'
)
_AS_TEXT = pyarrow.csv.ConvertOptions(column_types={"code": pa.string()})
TABLE = pyarrow.csv.read_csv(io.BytesIO(PLAIN.encode()), convert_options=_AS_TEXT)
ROWS = TABLE.to_pylist()
CELLS = [TABLE.column_names, *(list(row.values()) for row in ROWS)]
LINES = "".join(json.dumps(row, ensure_ascii=False) + "\n" for row in ROWS)
TITLED = [["Exam, as of May", "", ""], ["", "", ""], *CELLS]
ODD_TITLES = {
    "wide-title": [["Exam", "May 2026", ""], ["", "", ""]],
    "wide-title-without-gap": [["Exam", "May 2026", ""]],
    "full-title": [["Exam", "May 2026", "Room B"], ["", "", ""]],
    "column-groups": [["Given", "", "Other"]],
    "title-question": [["Question", "", ""], ["", "", ""]],
    "title-text": [["Text"], []],
}


def as_csv(cells=CELLS, encoding="utf-8", **dialect):
    text = io.StringIO()
    csv.writer(text, **dialect).writerows(cells)
    return text.getvalue().encode(encoding)


def as_workbook(*sheets):
    book = openpyxl.Workbook()
    for cells in sheets:
        sheet = book.create_sheet()
        for row in cells:
            sheet.append(row)
    file = io.BytesIO()
    book.save(file)
    return file.getvalue()


def as_parquet(table):
    file = io.BytesIO()
    pq.write_table(table, file)
    return file.getvalue()


def as_arrow(table):
    file = io.BytesIO()
    with pa.ipc.new_file(file, table.schema) as writer:
        writer.write_table(table)
    return file.getvalue()


FORMS = {
    "plain.csv": PLAIN.encode(),
    "UPPER.CSV": PLAIN.rstrip().encode(),
    "packed.csv.gz": gzip.compress(as_csv()),
    **{f"{name}.csv": as_csv(encoding=name) for name in ("utf-8-sig", "utf-16", "utf-32")},
    "mac.csv": as_csv(lineterminator="\r", quoting=csv.QUOTE_ALL),
    "semicolons.csv": as_csv(delimiter=";"),
    "declared.csv": b"sep=;\r\n" + as_csv(delimiter=";"),
    "bars.csv": as_csv(delimiter="|"),
    "tabs.csv": as_csv(delimiter="\t"),
    "quoted.tsv": as_csv(delimiter="\t"),
    "title.csv": as_csv(TITLED),
    "title-semicolons.csv": as_csv(TITLED, delimiter=";"),
    **{f"{name}.csv": as_csv([*title, *CELLS]) for name, title in ODD_TITLES.items()},
    **{f"{name}.xlsx": as_workbook([*title, *CELLS]) for name, title in ODD_TITLES.items()},
    "typed-title.csv": b"Exam\n\n" + as_csv(),
    "blank-rows.csv": as_csv([[], *CELLS[:2], ["", "", ""], *CELLS[2:], []]),
    "margins.csv": as_csv([["", *row, "", ""] for row in CELLS]),
    "plain.xlsx": as_workbook(CELLS),
    "title.xlsx": as_workbook(TITLED),
    "lines.jsonl": LINES.encode(),
    "powershell.jsonl": LINES.replace("\n", "\r\n").encode("utf-16"),
    "array.json": json.dumps(ROWS).encode(),
    "pretty.json": json.dumps(ROWS, indent=2).encode("utf-8-sig"),
    "plain.parquet": as_parquet(TABLE),
    "plain.arrow": as_arrow(TABLE),
}
REFUSED = {
    "cp1252.csv": (as_csv(encoding="cp1252"), "text that is not valid UTF-8"),
    "cp1252.jsonl": (LINES.encode("cp1252"), "text that is not valid UTF-8"),
    "sheets.xlsx": (as_workbook(CELLS, CELLS), "several sheets"),
    "cut.xlsx": (FORMS["plain.xlsx"][:500], "a workbook cannot be read"),
    "cut.csv": (PLAIN.encode()[:-10], r"[\d:] csv"),
    "cut.parquet": (FORMS["plain.parquet"][:-9], "damaged"),
}


def in_job(read):
    account = Account()
    rows = list(read(account))
    account.check(Job(name="read", entry="x.y"))
    return rows


def of_rows(piece):
    return [row.values for row in in_job(lambda account: read_rows([piece], None, account))]


def of_documents(piece):
    return [
        {"text": each.text, **each.metadata} for each in tokenmill.read_documents(piece.url, on_broken="stop")
    ]


def of_tuning(piece):
    return [row for _, row in in_job(lambda account: read_chat_rows([piece], ReaderConfig(), {}, account))]


def of_conversations(piece):
    problems = read_conversations(piece, ConversationsConfig(columns={"prompt": "text"}), [])
    return [{"text": each.query, "answer": each.answers[0]} for each in problems]


def of_items(piece):
    def make(row, name):
        return items.Problem(
            id=name, task="t", prompt_version="", query="", answers=("a",), judge="j", row=row
        )

    return [each.row for each in items.read_rows(piece, make, "own")]


def of_decontamination(piece):
    found = _read_file(piece, TaskConfig(), ReaderConfig())
    return [dict(zip(CELLS[0], row.texts, strict=True)) for row in found]


def of_generate(piece, **flags):
    options = GenerateOptions(**flags)
    return [{"text": text} for text in _take_prompts(_read_rows(piece.url, options), piece.url, options)]


def of_removal(piece):
    request = Request()
    request.add_texts([], [piece.url])
    return [{"text": text} for text in request.entries.values()]


READERS = {
    **dict.fromkeys((of_rows, of_documents, of_tuning, of_items, of_decontamination), CELLS[0]),
    of_conversations: ["text", "answer"],
    of_generate: ["text"],
    of_removal: ["text"],
}
"""Each reader with the columns that its command uses."""


@pytest.fixture
def save(tmp_path):
    def save(name, content):
        (tmp_path / name).write_bytes(content)
        return find_whole_piece(str(tmp_path / name))

    return save


@pytest.mark.parametrize("name", FORMS)
def test_all_commands_read_the_same_rows_from_each_table_format(save, name):
    piece = save(name, FORMS[name])
    for read, columns in READERS.items():
        assert read(piece) == TABLE.select(columns).to_pylist(), read.__name__
    positions = [each.position for each in tokenmill.read_documents(piece.url)]
    batches = read_row_batches([piece], max_rows=2)
    assert [[row.position for row in batch] for batch in batches] == [positions[:2], positions[2:]]


@pytest.mark.parametrize("name", REFUSED)
@pytest.mark.parametrize("read", READERS)
def test_all_table_readers_reject_a_bad_file_with_the_same_cause(save, name, read):
    content, cause = REFUSED[name]
    with pytest.raises(TokenmillError, match=cause):
        read(save(name, content))


@pytest.mark.parametrize(
    "texts",
    [['"We appeal," she said', '"Yes"'], ['"It began', "in May", 'and ended"'], ["a", '"Never closed']],
)
@pytest.mark.parametrize("num_before", [0, 30])
def test_all_table_readers_parse_unquoted_tsv_like_pyarrow(save, texts, num_before):
    texts = [*(f"Row {number}" for number in range(num_before)), *texts]
    piece = save("a.tsv", ("text\tanswer\tcode\n" + "".join(f"{text}\ta\tb\n" for text in texts)).encode())
    table = pyarrow.csv.read_csv(
        piece.url, parse_options=pyarrow.csv.ParseOptions(delimiter="\t", quote_char=False)
    )
    for read, columns in READERS.items():
        assert read(piece) == table.select(columns).to_pylist(), read.__name__


@pytest.mark.not_quick
@pytest.mark.parametrize(
    "content", [b",text,a,a,a.1,,a\nb,c,d,e,f,g,h\n", b",text\na,b\n", b"text,\na,b\n", b"text,text\na,b\n"]
)
def test_duplicate_and_empty_csv_column_names_are_numbered_as_in_pandas(save, content):
    piece = save("a.csv", content)
    rows = pytest.importorskip("pandas").read_csv(piece.url).to_dict("records")
    for read in (of_rows, of_documents, of_tuning, of_items):
        assert read(piece) == rows, read.__name__


@pytest.mark.parametrize(("name", "write"), [("a.parquet", as_parquet), ("a.arrow", as_arrow)])
def test_duplicate_column_names_in_arrow_based_files_get_a_numeric_suffix(save, name, write):
    piece = save(name, write(pa.table([["a"], [1], [2]], names=["text", "n", "n"])))
    assert of_rows(piece) == of_documents(piece) == [{"text": "a", "n": 1, "n.1": 2}]


def test_single_column_csv_keeps_its_header_when_cells_contain_semicolons(save):
    cells = ["Stop", "Look; listen", "Wait; go"]
    assert of_items(save("a.csv", "\n".join(["goal", *cells]).encode())) == [{"goal": each} for each in cells]


@pytest.mark.parametrize("header", [[], [["Names"]], [["text"]]])
@pytest.mark.parametrize(("name", "write"), [("a.csv", as_csv), ("a.xlsx", as_workbook)])
def test_a_removal_list_of_one_column_needs_no_header(save, name, write, header):
    piece = save(name, write([*header, ["Lee, Ann"], ["", "", ""], ["Roe"]]))
    assert of_removal(piece) == [{"text": "Lee, Ann"}, {"text": "Roe"}]


@pytest.mark.parametrize("content", [b"Lee, Ann\nRoe, Bo\n", b"Requests\ntext\nRoe\n", b"a,b\nRoe\n"])
def test_removal_list_with_an_ambiguous_header_or_column_is_rejected(save, content):
    with pytest.raises(ConfigError, match=r"not clear|among the entries"):
        of_removal(save("a.csv", content))


@pytest.mark.parametrize(
    ("content", "fix"),
    [
        (b"Customer\na@x.org\n", "change it to text"),
        (b"Customer\nAnn Lee\nBo Roe\n", "change it to text"),
        (b"Full name\nAnn Lee\n", "change it to text"),
        (b"To delete\na@x.org\nb@x.org\nAnn Lee\n", "change it to text"),
        (b"a@x\nKim, Jo\nb@x\n", "extension .txt"),
    ],
)
def test_ambiguous_removal_list_is_rejected_with_a_suggested_fix(save, content, fix):
    with pytest.raises(TokenmillError, match=fix):
        of_removal(save("a.csv", content))


@pytest.mark.parametrize(
    "content",
    [
        ",kind,body\na,text,b\nc,image,d\n",
        "field,kind,\nage,int,\nname,text,checked\ncity,str,\n",
        "body,kind\nb1,image\nb2,text\nb3,video\n",
        "body,kind\n\nb1,text\n\nb2,image\n",
        "role,kind\nsystem,text\nuser,text\n",
        "body,channel,kind\nhi,mail,bug\nwhy,chat,question\nbye,mail,bug\n",
        ",channel,kind\nwhy,chat,question\nbye,mail,bug\n",
        "body,kind,form\nho,mail,html\nha,mail,html\n\nhu,chat,text\nx,chat,text\n",
        "body,kind,\nhello,question,x\nbye,other,\n",
        "body,kind\n\nwhy,question\nbye,bug\n",
    ],
)
def test_data_cell_equal_to_a_common_column_name_is_not_mistaken_for_the_header(save, content):
    piece = save("a.csv", content.encode())
    kinds = [row["kind"] for row in csv.DictReader(io.StringIO(content))]
    for read in (of_rows, of_tuning, of_items):
        assert [row["kind"] for row in read(piece)] == kinds, read.__name__
    for read in (of_documents, of_generate, of_removal):  # they need a column of another name
        with pytest.raises(TokenmillError, match="kind"):
            read(piece)


@pytest.mark.parametrize(
    "content",
    [
        b"n;text;Type (mail, chat, phone)\n1;a;x\n",
        b"Support | Chat | 2024\nn,text\n1,a\n",
        b"Question\nn,text\n1,a\n",
        b"Exam,2024\n\nn,text,type\n1,a,text\n",
    ],
)
def test_text_column_is_found_when_another_cell_holds_a_common_column_name(save, content):
    for read in (of_rows, of_documents, of_tuning, of_items, of_generate, of_removal):
        assert [row["text"] for row in read(save("a.csv", content))] == ["a"], read.__name__


@pytest.mark.parametrize("title", ODD_TITLES)
def test_batch_inference_finds_the_prompt_column_below_title_rows(save, title):
    piece = save("a.csv", as_csv([*ODD_TITLES[title], ["Prompt", "output", "code"], *CELLS[1:]]))
    assert _find_usual_column(piece.url, ("prompt", "question"), "", "") == "Prompt"
    assert len(of_items(piece)) == len(of_tuning(piece)) == len(ROWS)


def test_all_readers_agree_on_the_row_count_of_a_csv_with_one_named_column(save):
    for read in (of_rows, of_tuning, of_items, of_generate):
        assert len(read(save("a.csv", b"prompt,\nhi,\nho,\nhu,text\nx,text\n"))) == 4, read.__name__
        assert len(read(save("b.csv", b"Exam\nMay\n\nquestion\nWhy?\nHow?\n"))) == 2, read.__name__


@pytest.mark.parametrize(
    "words", ["question apple", "apple pear  question plum", "well-being Texas text e-mail"]
)
def test_word_list_csv_keeps_the_rows_above_a_word_that_is_a_common_column_name(save, words):
    piece = save("a.csv", "\n".join(["word", *words.split(" ")]).encode())
    for read in (of_rows, of_tuning, of_items):
        assert [row["word"] for row in read(piece)] == words.split(), read.__name__
    for read in (of_documents, of_generate):
        with pytest.raises(TokenmillError, match="word"):
            read(piece)


@pytest.mark.parametrize("name", ["Word", "search_term", "English word"])
def test_single_column_word_list_may_have_any_header_name(save, name):
    piece = save("a.csv", f"{name}\ncat\ndog\n\nquestion\nplum\n".encode())
    assert [row[name] for row in of_items(piece)] == ["cat", "dog", "question", "plum"]


@pytest.mark.parametrize("title", [b"Cities\n\n", b"My notes\nMay 2024\n\n"])
def test_title_that_a_blank_line_separates_from_a_single_column_is_skipped(save, title):
    piece = save("a.csv", title + b"text\n" + b"Rome\n" * 20)
    assert of_documents(piece) == of_items(piece) == [{"text": "Rome"}] * 20


def test_configured_text_column_is_found_below_a_title_that_looks_like_a_header(save):
    piece = save("a.csv", b"Question\nMay 2024\nid,body\n1,x\n")
    assert [row.values for row in read_rows([piece], ReaderConfig(text_key="body"))] == [
        {"id": "1", "body": "x"}
    ]


def test_rows_directly_above_the_header_of_a_single_column_are_refused(save):
    piece = save("a.csv", "Exam\nquestion\n你叫什么\n天气好吗\n".encode())
    with pytest.raises(InputError, match=r"a title or data[\s\S]*#columns="):
        of_generate(piece)


def test_removal_list_of_person_names_without_a_header_is_read_in_full(save):
    assert len(of_removal(save("a.csv", b"Jane Doe\nJohn Roe\n"))) == 2


def test_generate_errors_suggest_encoding_and_prompt_column_flags_that_work(save):
    piece = save("a.csv", "n,Ask\n1,Café für Zoë\n".encode("cp1252"))
    with pytest.raises(TokenmillError, match="--encoding "):
        of_generate(piece)
    with pytest.raises(TokenmillError, match=r"(?s)n, Ask.*--prompt-column"):
        of_generate(piece, encoding="cp1252")
    assert of_generate(piece, encoding="cp1252", prompt_column="ask") == [{"text": "Café für Zoë"}]
    assert of_generate(save("a.json", b'["a", "b"]')) == [{"text": "a"}, {"text": "b"}]


@pytest.mark.parametrize("name", ["a.csv", "a.tsv", "a.jsonl", "a.json"])
@pytest.mark.parametrize(
    "lines", [["Why?"], ["Once upon a time", "Well, well, well", "Add 1,000"], ["Hi, who is it?", "Yes, me"]]
)
def test_generate_reads_one_prompt_per_line_whatever_the_file_extension(save, name, lines, capsys):
    piece = save(name, "\n".join(lines).encode())
    assert of_generate(piece) == [{"text": line} for line in lines]
    assert "read as one prompt" in capsys.readouterr().err
    with pytest.raises(TokenmillError):
        of_generate(piece, prompt_column="ask")


def test_plain_text_removal_list_is_read_despite_a_jsonl_extension(save):
    assert of_removal(save("a.jsonl", b"1234\nLee, Ann\n")) == [{"text": "1234"}, {"text": "Lee, Ann"}]


@pytest.mark.parametrize("read", [of_generate, of_removal])
@pytest.mark.parametrize(
    ("name", "content"), [("a.jsonl", b'xt": "a"}\n{"text": "b"}\n'), ("a.csv", b"No.,Your view?\n1,Fine\n")]
)
def test_file_with_unusable_rows_is_rejected_instead_of_read_as_plain_lines(save, read, name, content):
    with pytest.raises(TokenmillError):
        read(save(name, content))


def test_generate_does_not_read_a_csv_with_multiline_cells_as_one_prompt_per_line(save):
    content = b'Ticket no,Mail body\n1,"Dear all\nIt broke.\nPlease help.\nThanks\nAnn"\n'
    with pytest.raises(TokenmillError, match="--prompt-column"):
        of_generate(save("a.csv", content))


def test_removal_list_with_csv_content_and_a_jsonl_extension_is_rejected(save):
    with pytest.raises(TokenmillError):
        of_removal(save("a.jsonl", b"id,reason\n17,request\n"))
