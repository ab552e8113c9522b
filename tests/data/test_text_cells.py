"""The cells that hold a table row's text, from the reader through the blocks to the writer."""

import codecs
import csv
import itertools
import json
import random
from dataclasses import dataclass, field, replace

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from tokenmill.data.contamination.index import IndexedItem
from tokenmill.data.contamination.ngrams import write_ngram_index
from tokenmill.data.decontaminate import DecontaminateConfig
from tokenmill.data.document import Document, to_line
from tokenmill.data.extract import ExtractConfig
from tokenmill.data.filters.base import Filter
from tokenmill.data.filters.cell_rewriting import judge_lines
from tokenmill.data.filters.consent import ConsentConfig
from tokenmill.data.filters.mend_text import MendTextConfig
from tokenmill.data.filters.pii import PiiConfig
from tokenmill.data.filters.secrets import SecretsConfig
from tokenmill.data.filters.split import Split, SplitConfig
from tokenmill.data.formats.cells import format_cell
from tokenmill.data.formats.kept_rows import restore_row
from tokenmill.data.formats.text_cells import TextCell
from tokenmill.data.pipeline import PipelineConfig, run
from tokenmill.data.readers import ReaderConfig, read_documents
from tokenmill.data.row_text import RowText, write_back
from tokenmill.data.words import lexicon
from tokenmill.data.words.chunks import ngram_hashes
from tokenmill.errors import ConfigError, FormatError
from tokenmill.operations.report_sections.files import build_text_warnings
from tokenmill.run_folder.jobs.plan import make_whole_pieces
from tokenmill.run_folder.listing.locations import files_of_paths

PAGE = (
    "<html><body><nav>Home</nav><p>" + "A paragraph of a page with words in it. " * 9 + "</p></body></html>"
)


@pytest.fixture
def run_pipeline(whole, make_task, port_files):
    """Runs blocks over files, and returns the documents of a port as a later job reads them."""
    names = (f"job{number}" for number in itertools.count())

    def run_on(paths, blocks, columns=("text",), port="documents", **options):
        task = make_task(next(names), source=whole(*paths))
        task.job.config["writer"] = {}
        reader = ReaderConfig(text_key=columns[0], more_text_keys=tuple(columns[1:]), **options)
        run(PipelineConfig(reader=reader, blocks=tuple(blocks)), task)
        return list(read_documents(whole(*port_files(task, port))))

    return run_on


@pytest.mark.parametrize("mark", [b"", codecs.BOM_UTF8])
def test_row_layout_records_whether_the_csv_had_a_byte_order_mark(tmp_path, run_pipeline, mark):
    (tmp_path / "a.csv").write_bytes(mark + b"text,n\nHello,1\n")
    (document,) = run_pipeline([tmp_path / "a.csv"], [])
    assert document.row_layout.columns == ("text", "n")
    assert document.row_layout.has_byte_order_mark == bool(mark)


@pytest.mark.not_quick
@pytest.mark.parametrize("table_cells", [True, False])
def test_html_in_table_cells_is_extracted_only_if_table_cells_is_enabled(tmp_path, run_pipeline, table_cells):
    (tmp_path / "a.html").write_text(PAGE)
    (tmp_path / "b.csv").write_text(f"text\n{PAGE}\n")
    (tmp_path / "c.jsonl").write_text(json.dumps({"text": PAGE}))
    pq.write_table(pa.table({"text": [PAGE]}), tmp_path / "d.parquet")
    block = ExtractConfig(extractor="fast", only_html=True, table_cells=table_cells)
    page, *rows = run_pipeline(sorted(tmp_path.glob("?.*")), [block])
    assert page.text.endswith("with words in it.")
    assert [row.text for row in rows] == [page.text if table_cells else PAGE] * 3


@pytest.mark.not_quick
def test_html_file_saved_by_an_earlier_job_is_still_extracted_unlike_table_rows(tmp_path, run_pipeline):
    (tmp_path / "a.html").write_text(PAGE)
    save(tmp_path / "b.jsonl", [{"text": PAGE}])
    save(tmp_path / "c.jsonl", [{"text": PAGE, "encoding": "utf-8"}])
    stored = run_pipeline(sorted(tmp_path.glob("?.*")), [])
    (tmp_path / "stored.jsonl").write_bytes(b"".join(map(to_line, stored)))
    block = ExtractConfig(extractor="fast", only_html=True, table_cells=False)
    page, *rows = run_pipeline([tmp_path / "stored.jsonl"], [block])
    assert page.text.endswith("with words in it.")
    assert [row.text for row in rows] == [PAGE] * 2


@pytest.mark.parametrize("columns", [["body"], ["title", "body"]])
@pytest.mark.parametrize(("num_pages", "num_warnings"), [(1, 0), (2, 1)])
def test_many_unextracted_html_pages_in_table_cells_trigger_a_warning(
    tmp_path, whole, make_task, columns, num_pages, num_warnings
):
    texts = [PAGE] * num_pages + ["<p>A fragment</p>"] * 10
    task = make_task(
        "job", source=whole(save(tmp_path / "a.csv", [{"title": "Hi", "body": text} for text in texts]))
    )
    task.job.config["writer"] = {}
    reader = ReaderConfig(text_key=columns[0], more_text_keys=tuple(columns[1:]))
    run(PipelineConfig(reader=reader, blocks=(ExtractConfig(extractor="fast", table_cells=False),)), task)
    assert task.counters.values["extract/spared_pages"] == num_pages
    assert str(build_text_warnings("clean", task.counters.values)).count("--table-cells") == num_warnings


ADDRESS = "ann@kettlefirm.de"
SCRUBBED = "email@example.com"
PII = PiiConfig(email_replacements=(SCRUBBED,))


def chat(*texts):
    return [{"role": ("user", "assistant")[number % 2], "content": text} for number, text in enumerate(texts)]


def save(path, rows):
    if path.suffix == ".parquet":
        pq.write_table(pa.Table.from_pylist(rows), path)
    elif path.suffix == ".csv":
        with path.open("w", newline="") as file:
            writer = csv.DictWriter(file, list(rows[0]))
            writer.writeheader()
            for row in rows:
                writer.writerow({name: format_cell(value) for name, value in row.items()})
    else:
        path.write_text("".join(json.dumps(row) + "\n" for row in rows))
    return path


def build_conversation(address):
    call = {"name": "send", "arguments": json.dumps({"to": address, "body": f"Dear\n{address}"})}
    return [
        {"role": "system", "content": f"You work for {address}."},
        {"role": "user", "content": f"Write to\n{address}"},
        {"role": "assistant", "content": None, "tool_calls": [{"id": "c1", "function": call}]},
        {"role": "tool", "content": "Sent.", "tool_call_id": "c1"},
    ]


@pytest.mark.parametrize("column", ["messages", "messages.content"])
@pytest.mark.parametrize("name", ["a.jsonl", "a.csv", "a.parquet"])
def test_pii_is_redacted_in_system_messages_and_tool_calls(tmp_path, run_pipeline, name, column):
    path = save(tmp_path / name, [{"n": 7, "messages": build_conversation(ADDRESS)}] * 9)
    documents = run_pipeline([path], [PII], [column])
    assert [document.text for document in documents] == [f"Write to\n{SCRUBBED}\nSent."] * 9
    assert ADDRESS.encode() not in to_line(documents[0])
    wanted = [{"n": 7, "messages": build_conversation(SCRUBBED)}]
    if name == "a.parquet":
        wanted = pa.Table.from_pylist(wanted).to_pylist()
    elif name == "a.csv":
        wanted = [{"n": "7", "messages": json.dumps(wanted[0]["messages"])}]
    assert [restore_row(documents[0])] == wanted


def build_parts(address, image="data:image/png;base64,AAAA"):
    parts = [
        {"type": "text", "text": f"Is this {address}?"},
        {"type": "image_url", "image_url": {"url": image}},
    ]
    return {"messages": chat(parts, "No.")}


def test_document_text_includes_only_the_text_parts_of_multimodal_messages(tmp_path, run_pipeline):
    (document,) = run_pipeline([save(tmp_path / "a.jsonl", [build_parts(ADDRESS)])], [PII], ["messages"])
    assert document.text == f"Is this {SCRUBBED}?\nNo."
    assert restore_row(document) == build_parts(SCRUBBED)


def say(*parts):
    return {"role": "user", "content": list(parts)}


def call(**fields):
    return {"role": "assistant", "content": None, "tool_calls": [{"id": "c1", "name": "send", **fields}]}


OUTSIDE_THE_TEXT = [
    {"from": ADDRESS, "content": ""},
    {"role": "user", "name": ADDRESS, "id": ADDRESS, "content": ""},
    call(args={"to": ADDRESS}),
    call(parameters={"id": ADDRESS, "type": ADDRESS, "image": ADDRESS}),
    call(a_new_key={"to": [ADDRESS]}),
    {"role": "assistant", "tool_calls": json.dumps([{"arguments": json.dumps({"to": f"a\n{ADDRESS}"})}])},
    {"role": "model", "parts": [{"functionCall": {"name": "send", "args": {"to": ADDRESS}}}]},
    say({"type": "tool_use", "id": "c1", "input": {"to": ADDRESS}}),
    say({"type": "text", "text": "", "citations": [{"cited_text": ADDRESS}]}),
    say({"type": "image_url", "image_url": {"url": "a.png", "caption": ADDRESS}}),
    say({"type": "a_new_type", "note": ADDRESS}),
]
IN_THE_TEXT = [
    say({"type": "text", "value": ADDRESS}),
    say({"type": "tool-result", "toolCallId": "c1", "output": ADDRESS}),
    say({"type": "tool-result", "output": {"type": "json", "value": {"id": ADDRESS}}}),
    say({"type": "document", "source": {"type": "text", "media_type": "text/plain", "data": ADDRESS}}),
]
MEDIA = [
    say({"type": "image", "source": {"type": "base64", "data": ADDRESS}}),
    say({"type": "document", "source": {"type": "base64", "data": ADDRESS}}),
    say({"type": "image", "image": {"bytes": ADDRESS, "path": ADDRESS}}),
    {"role": "user", "content": "", "images": [ADDRESS], "tool_call_id": ADDRESS},
    {"role": "user", "parts": [{"inline_data": {"mime_type": "image/png", "data": ADDRESS}}]},
]
"""The address stands for any payload in which a block finds something by chance."""


@pytest.mark.parametrize(
    "columns", [["messages"], ["messages.content"], ["messages.content", "messages.tool_calls.args"]]
)
def test_pii_is_redacted_in_every_string_of_a_conversation_except_media(tmp_path, run_pipeline, columns):
    messages = [*chat("Hi"), *OUTSIDE_THE_TEXT, *IN_THE_TEXT]
    path = save(tmp_path / "a.jsonl", [{"messages": [*messages, *MEDIA]}])
    limit = json.dumps(messages).count(ADDRESS)  # no cell counts twice
    (document,) = run_pipeline([path], [replace(PII, max_found=limit)], columns)
    scrubbed = json.loads(json.dumps(messages).replace(ADDRESS, SCRUBBED))
    assert restore_row(document) == {"messages": [*scrubbed, *MEDIA]}
    assert document.text.split() == ["Hi", *[SCRUBBED] * (len(IN_THE_TEXT) + len(columns) - 1)]


CARD = "4532015112830366"
NO_CARD = "0" * 16


@pytest.mark.parametrize(
    ("given", "wanted"),
    [
        (rf'{{"a":"Ann\n{ADDRESS}" , "n":1.50}}', rf'{{"a":"Ann\n{SCRUBBED}" , "n":1.50}}'),
        (r'["Grüße, j\u00fcrgen@kettlefirm.de", "\u00fc"]', rf'["Gr\u00fc\u00dfe, {SCRUBBED}", "\u00fc"]'),
        (f'{{"{ADDRESS}": null}}', f'{{"{SCRUBBED}": null}}'),
        (json.dumps([json.dumps([f"a\n{ADDRESS}"])]), json.dumps([json.dumps([f"a\n{SCRUBBED}"])])),
        (f'{{"card_number": {CARD}}}', f'{{"card_number": "{NO_CARD}"}}'),
        (f'{{"card": {{"n": {CARD}}}}}', f'{{"card": {{"n": "{NO_CARD}"}}}}'),
        (f'<r>\n{{"card": {{"n": {CARD}}}}}\n</r>', f'<r>\n{{"card": {{"n": "{NO_CARD}"}}}}\n</r>'),
    ],
)
def test_pii_is_redacted_in_the_values_of_a_cell_that_holds_json(tmp_path, run_pipeline, given, wanted):
    path = save(tmp_path / "a.jsonl", [{"turns": [{"from": "observation", "value": given}]}])
    (document,) = run_pipeline([path], [replace(PII, version=4)], ["turns"])
    assert document.text == restore_row(document)["turns"][0]["value"] == wanted


PHONE = "202-555-0101"
ALL_PII = replace(PII, version=4, phones=True, phone_regions=("US",), phone_replacements=(PHONE,))


@pytest.fixture
def scrub(tmp_path, run_pipeline):
    """Returns what ``pii`` makes of a message."""

    def scrub_message(message, block=ALL_PII):
        path = save(tmp_path / "a.jsonl", [{"messages": [*chat("Hi"), message]}])
        (document,) = run_pipeline([path], [block], ["messages"])
        return restore_row(document)["messages"][1]

    return scrub_message


@pytest.mark.parametrize(
    "form",
    [
        '<tool_response>\n{"a":"Ann\\nMAIL", "b":"Bob\\nPHONE"}\n</tool_response>',
        '{"a":"Ann\\nMAIL"}\n{"a":"Bob\\nPHONE"}',
        'MAIL got [1, "Bob\\nPHONE"] from MAIL',
        '[{"a": "Ann\\nMAIL"}, {"b": "Bob\\nPHONE", "c": "MAIL was cut o',
        '[PHONE] {"bad\\x": "MAIL"} [}}',
    ],
)
def test_pii_is_redacted_in_json_embedded_in_a_message(scrub, form):
    given = form.replace("MAIL", ADDRESS).replace("PHONE", "415-736-2999")
    wanted = form.replace("MAIL", SCRUBBED).replace("PHONE", PHONE)
    assert scrub({"role": "tool", "content": given})["content"] == wanted


def test_pii_in_a_markdown_json_code_block_is_kept_with_in_code_keep(scrub):
    message = {"role": "user", "content": f'```json\n{{"to": "{ADDRESS}"}}\n```'}
    assert scrub(message, replace(ALL_PII, in_code="keep")) == message


@pytest.mark.parametrize("store", [dict, json.dumps])
def test_pii_in_json_keys_is_redacted_without_losing_colliding_entries(scrub, store):
    given = {"shares": {ADDRESS: {ADDRESS: ADDRESS}, f"jo{ADDRESS}": 2, SCRUBBED: 3}}
    wanted = {"shares": {f"{SCRUBBED} (2)": {SCRUBBED: SCRUBBED}, f"{SCRUBBED} (3)": 2, SCRUBBED: 3}}
    assert scrub(call(arguments=store(given))) == call(arguments=store(wanted))
    assert json.loads(scrub({"role": "tool", "content": json.dumps(given)})["content"]) == wanted


def test_number_is_redacted_as_a_phone_only_if_its_json_key_names_a_phone_number(scrub):
    others = {"mobile_app_downloads": 4157360001, "phone_sales": "12000000", "phone_added": 1757360002}
    others["version_string"] = "5.12.3.41"
    keys = ["home_phone", "mobileNumber", "phone_no", "phone_2", "phone_number_primary", "customer.phone"]
    keys.append("phone_sales_team")
    given = dict.fromkeys(keys, "4157362996") | others
    wanted = dict.fromkeys(keys, PHONE) | others
    assert scrub(call(args=given)) == call(args=wanted)
    assert json.loads(scrub({"role": "tool", "content": json.dumps(given)})["content"]) == wanted


@pytest.mark.parametrize("content", ['Customer phone: {"home": "%s"}', 'Customer: {"phone": {"home": "%s"}}'])
def test_phone_number_in_a_system_message_is_detected_from_context_outside_its_json_key(scrub, content):
    assert scrub({"role": "system", "content": content % "4157362996"})["content"] == content % PHONE


@pytest.mark.parametrize("key", ["db.password", "_authToken"])
def test_secrets_finds_a_credential_in_embedded_json_under_any_key(tmp_path, run_pipeline, key):
    rows = [{"messages": chat(f'My config: {{"{key}": "q8Zr2LxP0vTn5KdW7yBm"}}')}, {"messages": chat("Hi")}]
    kept = run_pipeline([save(tmp_path / "a.jsonl", rows)], [SecretsConfig(version=3)], ["messages"])
    assert [document.text for document in kept] == ["Hi"]


@pytest.mark.parametrize(
    "content",
    [
        'R: {"phone": {"n": 4157362996}}',
        json.dumps({"phone": {f"415 736 299{last}": 1 for last in range(2, 9)}}),
    ],
)
def test_row_is_dropped_if_pii_redaction_would_break_its_json(tmp_path, run_pipeline, content):
    rows = [{"messages": [{"role": "system", "content": content}, *chat("Hello")]}, {"messages": chat("Hi")}]
    blocks = [PiiConfig(version=4, phones=True, phone_regions=("US",))]
    kept = run_pipeline([save(tmp_path / "a.jsonl", rows)], blocks, ["messages"])
    assert [document.text for document in kept] == ["Hi"]


def test_json_key_names_identify_phone_card_and_password_values_for_redaction(tmp_path, run_pipeline):
    arguments = {"phone": "4157362996", "cardNumber": int(CARD), "password": "q8Zr2LxP0vTn5KdW7yBm"}
    others = {"order": "4157362997"}
    messages = [*chat("Hi"), call(args=arguments | others), *chat(json.dumps(arguments))]
    blocks = [PiiConfig(version=4, phones=True), SecretsConfig(action="replace", version=3)]
    for message in messages[1:]:
        path = save(tmp_path / "a.jsonl", [{"messages": [messages[0], message]}])
        (document,) = run_pipeline([path], blocks, ["messages"])
        stored = to_line(document).decode()
        assert not [value for value in arguments.values() if str(value) in stored]
        assert (others["order"] in stored) == ("tool_calls" in message)


@pytest.mark.parametrize("columns", [["text"], ["text", "title"]])
def test_ftfy_can_leave_html_entities_escaped_in_table_cells(tmp_path, run_pipeline, columns):
    table = save(tmp_path / "a.jsonl", [dict.fromkeys(columns, "cafÃ© &amp;")])
    (tmp_path / "b.txt").write_text("cafÃ© &amp;")
    row, file = run_pipeline([table, tmp_path / "b.txt"], [MendTextConfig(unescape_in_cells=False)], columns)
    assert (set(row.text.split("\n")), file.text) == ({"café &amp;"}, "café &")


def test_ftfy_keeps_json_valid(tmp_path, run_pipeline):
    def build_row(text):
        arguments = json.dumps({"text": text}, ensure_ascii=False)
        calls = json.dumps([{"name": "say", "arguments": arguments}], ensure_ascii=False)
        result = {"role": "tool", "content": arguments}
        return {"messages": [*chat(text), {"role": "assistant", "tool_calls": calls}, result]}

    path = save(tmp_path / "a.jsonl", [build_row("cafÃ© &quot;x&quot;")])
    (document,) = run_pipeline([path], [MendTextConfig()], ["messages"])
    assert restore_row(document) == build_row('café "x"')


@pytest.mark.parametrize("action", ["drop", "mask"])
def test_decontamination_searches_system_messages_and_tool_calls(tmp_path, run_pipeline, action):
    item = "which valve is closed first"
    ngrams = np.sort(ngram_hashes(lexicon().words(item).normal_hashes, 4))
    with (tmp_path / "index").open("wb") as file:
        items = [IndexedItem(task="exam", id="1", text=item)]
        write_ngram_index(file, ngrams, np.zeros(len(ngrams), np.uint32), items, ngram_words=4)

    def build_rows(text):
        calls = [*chat("Hi"), call(args={"query": f"Find {text}"})]
        return [converse("Be brief.", "Hi"), converse(f"Say {text} now", "Hi"), {"messages": calls}]

    block = DecontaminateConfig(index_path=str(tmp_path / "index"), action=action, replacement="X")
    documents = run_pipeline([save(tmp_path / "a.jsonl", build_rows(item))], [block], ["messages"])
    rows = [{"messages": restore_row(document)["messages"]} for document in documents]
    assert rows == (build_rows("X") if action == "mask" else build_rows("X")[:1])


@pytest.mark.parametrize("name", ["a.jsonl", "a.csv"])
def test_splitting_a_conversation_puts_each_tool_call_and_image_in_exactly_one_part(
    tmp_path, run_pipeline, name
):
    system = {"role": "system", "content": "Be brief."}
    image = {"type": "image", "image": "a.png"}
    first, second = ({"type": "text", "text": text} for text in ("One two three", "Four five six"))
    messages = [system, say(image, first, second), call(args={"n": 1}), *chat("Seven eight")]
    path = save(tmp_path / name, [{"messages": messages}])
    parts = run_pipeline([path], [SplitConfig(max_characters=15)], ["messages"])
    cells = [restore_row(part)["messages"] for part in parts]
    assert (cells if name == "a.jsonl" else list(map(json.loads, cells))) == [
        [system, say(image, first)],
        [system, say(second), call(args={"n": 1})],
        [system, *chat("Seven eight")],
    ]


def test_splitting_a_row_with_many_cells_does_not_read_every_cell_for_each_part(tmp_path, whole, monkeypatch):
    path = save(tmp_path / "a.jsonl", [{"lines": [f"Line {number}" for number in range(200)]}])
    documents = list(read_documents(whole(path), ReaderConfig(text_key="lines")))
    read = []
    monkeypatch.setattr(TextCell, "text", property(lambda cell: read.append(cell) or cell.value))
    parts = list(Split(SplitConfig(max_characters=20)).run(iter(documents)))
    assert [line for part in parts for line in part.metadata["lines"]] == documents[0].metadata["lines"]
    assert 0 < len(read) < 20 * 200


def test_keep_span_trims_the_cells_of_a_row_to_exactly_the_given_character_range(tmp_path, whole):
    draw = random.Random(0)
    for _ in range(60):
        texts, document = draw_row(draw, tmp_path, whole)
        start, end = sorted(draw.sample(range(len(document.text) + 1), 2))
        offsets = itertools.accumulate((len(text) + 1 for text in texts), initial=0)
        cut = [text[max(0, start - at) : max(0, end - at)] for text, at in zip(texts, offsets, strict=False)]
        RowText(document).keep_span(document, (start, end))
        assert document.metadata["turns"] == list(filter(None, cut))


@pytest.mark.parametrize("name", ["a.jsonl", "a.csv", "a.parquet"])
def test_an_annotation_does_not_overwrite_a_partition_column(tmp_path, make_task, port_files, whole, name):
    (tmp_path / "table/language=rust").mkdir(parents=True)
    save(tmp_path / "table/language=rust" / name, [{"text": "Hi"}] * 9)
    task = make_task("job", source=make_whole_pieces(files_of_paths([str(tmp_path / "table")], "documents")))
    task.job.config["writer"] = {}
    run(PipelineConfig(blocks=(NameLanguage(),)), task)
    rows = map(restore_row, read_documents(whole(*port_files(task, "documents"))))
    assert list(rows) == [{"text": "Hi", "language": "rust", "tokenmill_language": "en"}] * 9


@dataclass(frozen=True, kw_only=True)
class NameLanguage:
    def judge(self, document):
        document.annotate({"language": "en"})


def test_rows_with_equal_text_but_different_images_or_tool_calls_are_distinguished(tmp_path, whole):
    rows = [build_parts("it"), build_parts("it"), build_parts("it", "b.png")]
    rows += [{"messages": build_conversation("you")}, {"messages": build_conversation("you")}]
    rows[-1]["messages"][2]["tool_calls"][0]["function"]["arguments"] = "{}"
    documents = read_documents(whole(save(tmp_path / "a.jsonl", rows)), ReaderConfig(text_key="messages"))
    contents = [RowText(document).describe_other_content() for document in documents]
    assert contents[0] == contents[1]
    assert len(set(contents)) == 4


@pytest.mark.parametrize(
    ("name", "row", "columns"),
    [
        ("a.jsonl", {"url": f"mailto:{ADDRESS}", "id": ADDRESS, "text": "Hi"}, ["url", "id", "text"]),
        ("a.jsonl", {"to": ADDRESS, "metadata": {"to": ADDRESS}}, ["to", "metadata.to"]),
        ("a.csv", {"a": "Hi", "metadata": {"to": ADDRESS}}, ["a", "metadata.to"]),
        ("a.parquet", {"a": "Hi", "metadata": json.dumps({"to": ADDRESS})}, ["metadata"]),
        ("a.jsonl", {"text": [ADDRESS, "", "Hi"]}, ["text"]),
    ],
)
def test_redacted_email_address_remains_in_no_stored_copy_of_a_cell(
    tmp_path, run_pipeline, name, row, columns
):
    (document,) = run_pipeline([save(tmp_path / name, [row])], [PII], columns)
    assert ADDRESS.encode() not in to_line(document)
    assert str(restore_row(document)).count(SCRUBBED) == str(row).count(ADDRESS)


@pytest.mark.parametrize("name", ["a.csv", "a.parquet"])
def test_numeric_card_cell_labelled_by_another_cell_is_redacted_to_a_string(tmp_path, run_pipeline, name):
    path = save(tmp_path / name, [{"note": "Card number:", "card": 4539148803436467, "year": 1999}])
    (document,) = run_pipeline([path], [PiiConfig()], ["note", "card", "year"])
    assert document.text == "Card number:\n0000000000000000\n1999"
    assert restore_row(document)["card"] == "0000000000000000"
    assert "card" not in dict(document.row_layout.types)


def test_text_cells_are_kept_across_two_jobs_that_drop_all_other_metadata(tmp_path, run_pipeline):
    path = save(tmp_path / "a.jsonl", [{"n": 1, "title": "Hi", "body": ADDRESS}])
    (first,) = run_pipeline([path], [], ["title", "body"], metadata_keys=())
    (tmp_path / "b.jsonl").write_bytes(to_line(first))
    (second,) = run_pipeline([tmp_path / "b.jsonl"], [PII], metadata_keys=(), id_key="metadata.title")
    assert restore_row(second) == {"title": "Hi", "body": SCRUBBED}


def test_integer_id_column_stays_an_integer_through_a_pipeline(tmp_path, run_pipeline):
    rows = [{"id": number, "text": "Hi"} for number in range(9)]
    assert list(map(restore_row, run_pipeline([save(tmp_path / "a.jsonl", rows)], []))) == rows


def test_pii_max_found_counts_matches_across_all_cells_of_a_row(tmp_path, run_pipeline):
    path = save(
        tmp_path / "a.jsonl", [{"messages": chat(ADDRESS, ADDRESS)}, {"messages": chat(ADDRESS, "No")}]
    )
    (document,) = run_pipeline([path], [replace(PII, max_found=1)], ["messages"])
    assert document.text == f"{SCRUBBED}\nNo"


def test_a_secret_is_replaced_where_another_cell_repeats_it(tmp_path, run_pipeline):
    secret = "q8Zr2LxP0vTn5KdW7yBm"
    path = save(tmp_path / "a.jsonl", [{"messages": chat(f'password = "{secret}"', f"Change {secret} now.")}])
    (document,) = run_pipeline([path], [SecretsConfig(action="replace", version=3)], ["messages"])
    assert restore_row(document) == {"messages": chat('password = "<SECRET>"', "Change <SECRET> now.")}


def test_row_rejected_for_an_opt_out_keeps_no_text_from_its_cells(tmp_path, run_pipeline):
    path = save(
        tmp_path / "a.jsonl",
        [{"opt_outs": [], "robots_directives": ["noindex"], "messages": build_conversation(ADDRESS)}],
    )
    (document,) = run_pipeline(
        [path], [ConsentConfig(directives=("noindex",))], ["messages"], port="rejected"
    )
    assert ADDRESS.encode() not in to_line(document)


@pytest.mark.not_quick
def test_html_extraction_of_one_column_leaves_the_plain_title_column_unchanged(tmp_path, run_pipeline):
    path = save(tmp_path / "a.csv", [{"title": "Words", "body": PAGE}])
    (document,) = run_pipeline([path], [ExtractConfig(extractor="fast")], ["title", "body"])
    row = restore_row(document)
    assert row["title"] == "Words"
    assert row["body"].endswith("with words in it.")


@dataclass(frozen=True, kw_only=True)
class Edit:
    """A user's filter that applies a function of ``EDITS``."""

    edit: str

    def judge(self, document):
        document.text = EDITS[self.edit](document.text)
        document.metadata.setdefault("calls", []).append(1)


@dataclass(frozen=True, kw_only=True)
class EditCopies:
    """A user's generator that holds all documents, and yields new ones."""

    edit: str
    held: list = field(default_factory=list, init=False)

    def process(self, documents):
        self.held.extend(documents)
        while self.held:
            document = self.held.pop(0)
            yield Document(document.id, EDITS[self.edit](document.text), metadata=document.metadata)


@dataclass(frozen=True, kw_only=True)
class EditCells(Edit):
    rewrite_unit = "cell"


EDITS = {
    "scrub": lambda text: text.replace(ADDRESS, "X"),
    "collapse": lambda text: " ".join(text.split()),
    "bracket": lambda text: f"[{text}]",
    "scrub_if_long": lambda text: text.replace(ADDRESS, "X") if len(text) > 30 else text,
    "truncate": lambda text: text[:9],
    "summarise": lambda text: f"{len(text)} characters",
}


def converse(system, *texts):
    return {"messages": [{"role": "system", "content": system}, *chat(*texts)]}


@pytest.mark.parametrize("block", [Edit, EditCopies])
@pytest.mark.parametrize(
    ("edit", "wanted"),
    [
        ("scrub", ["To X", "Who  is\nthere?", "I am X"]),
        ("collapse", [f"To {ADDRESS}", "Who is there?", f"I am {ADDRESS}"]),
        ("bracket", [f"[To {ADDRESS}]", "[Who  is\nthere?]", f"[I am {ADDRESS}]"]),
        ("scrub_if_long", [f"To {ADDRESS}", "Who  is\nthere?", "I am X"]),
        ("truncate", ["To ann@ke", "Who  is\nt", ""]),
    ],
)
def test_text_edits_of_a_custom_block_are_written_back_to_each_cell(
    tmp_path, run_pipeline, block, edit, wanted
):
    path = save(tmp_path / "a.jsonl", [converse(f"To {ADDRESS}", "Who  is\nthere?", f"I am {ADDRESS}")] * 2)
    rows = list(map(restore_row, run_pipeline([path], [block(edit=edit)], ["messages"])))
    assert rows == [converse(*wanted) | ({"calls": [1]} if block is Edit else {})] * 2


@pytest.mark.parametrize("block", [Edit, EditCopies])
def test_text_edit_that_cannot_be_mapped_back_to_cells_raises_config_error(tmp_path, run_pipeline, block):
    path = save(tmp_path / "a.jsonl", [{"messages": chat("Who?", "Me.")}])
    with pytest.raises(ConfigError, match="cannot be written back"):
        run_pipeline([path], [block(edit="summarise")], ["messages"])


def test_card_number_is_redacted_under_any_key_that_names_a_card(scrub):
    assert "4532015112830366" not in str(scrub(call(args={"card_id": "4532015112830366"})))


def test_custom_block_replaces_what_only_a_system_message_has(tmp_path, run_pipeline):
    path = save(tmp_path / "a.jsonl", [converse(ADDRESS, "Who?")])
    (document,) = run_pipeline([path], [ScrubStream()], ["messages"])
    assert restore_row(document) == converse("X", "Who?")


def test_custom_block_can_opt_in_to_editing_every_cell_including_system_messages(tmp_path, run_pipeline):
    path = save(tmp_path / "a.jsonl", [converse(ADDRESS, "Who?")])
    (document,) = run_pipeline([path], [EditCells(edit="scrub")], ["messages"])
    assert restore_row(document) == converse("X", "Who?") | {"calls": [1, 1]}


@dataclass(frozen=True, kw_only=True)
class ScrubStream:
    """A user's generator that replaces an address in the text or in a column, and may change the id."""

    column: str = ""
    id_suffix: str = ""

    def process(self, documents):
        for document in documents:
            if self.column:
                document.metadata[self.column] = EDITS["scrub"](document.metadata[self.column])
            else:
                document.text = EDITS["scrub"](document.text)
            document.id += self.id_suffix
            yield document


@pytest.mark.parametrize("block", [ScrubStream(), ScrubStream(id_suffix="/0"), ScrubStream(column="body")])
def test_edit_of_a_custom_generator_is_kept_if_it_makes_a_row_equal_an_earlier_row(
    tmp_path, run_pipeline, block
):
    path = save(tmp_path / "a.jsonl", [{"title": "Hi", "body": f"Ask {name}"} for name in ("X", ADDRESS)])
    rows = map(restore_row, run_pipeline([path], [block], ["title", "body"]))
    assert list(rows) == [{"title": "Hi", "body": "Ask X"}] * 2


def test_custom_generator_does_not_turn_a_page_with_a_title_into_a_row(
    tmp_path, make_task, whole, port_files
):
    page = {"id": "page", "text": "A page", "url": "https://a.test/", "metadata": {"title": "Its title"}}
    table = save(tmp_path / "a.jsonl", [{"title": "Hi", "body": "Ask us"}])
    paths = [f"{table}#text=title+body", str(save(tmp_path / "b.jsonl", [page]))]
    task = make_task("job", source=make_whole_pieces(files_of_paths(paths, "documents")))
    task.job.config["writer"] = {}
    run(PipelineConfig(blocks=(ScrubStream(),)), task)
    _, document = read_documents(whole(*port_files(task, "documents")))
    assert json.loads(to_line(document)) == page


@dataclass(frozen=True, kw_only=True)
class SplitLines:
    def process(self, documents):
        for document in documents:
            for line in document.text.split("\n"):
                document.text = line
                yield document


def test_a_custom_block_can_split_a_row(tmp_path, run_pipeline):
    path = save(tmp_path / "a.jsonl", [{"n": 1, "title": "One", "body": "Two\nThree"}])
    rows = map(restore_row, run_pipeline([path], [SplitLines()], ["title", "body"]))
    assert [tuple(row.values()) for row in rows] == [(1, "One", ""), (1, "", "Two"), (1, "", "Three")]


@dataclass(frozen=True, kw_only=True)
class EditMetadata:
    clears: bool

    def judge(self, document):
        document.metadata = {} if self.clears else document.metadata | {"title": "New"}


@pytest.mark.parametrize(
    ("clears", "wanted"), [(False, {"title": "New", "body": "Two"}), (True, {"text": "One\nTwo"})]
)
def test_a_custom_block_can_edit_or_delete_the_columns(tmp_path, run_pipeline, clears, wanted):
    path = save(tmp_path / "a.jsonl", [{"title": "One", "body": "Two"}])
    (document,) = run_pipeline([path], [EditMetadata(clears=clears)], ["title", "body"])
    assert restore_row(document) == wanted
    assert document.text == "\n".join(wanted.values())


def test_stored_text_edited_by_an_external_program_is_written_back_to_the_cells(tmp_path, run_pipeline):
    path = save(tmp_path / "a.jsonl", [{"title": "One", "body": f"Ask {ADDRESS}\nTwo"}])
    (document,) = run_pipeline([path], [], ["title", "body"])
    document.text = "One\nTwo"
    (tmp_path / "b.jsonl").write_bytes(to_line(document))
    assert list(map(restore_row, run_pipeline([tmp_path / "b.jsonl"], []))) == [
        {"title": "One", "body": "Two"}
    ]


def draw_row(draw, tmp_path, whole):
    """Return some cells with many equal lines, and the document of their row."""
    lines = ["", " ", "Yes.", "No.", *(f"Line {number} [?]." for number in range(20))]
    texts = ["\n".join(draw.choices(lines, k=draw.randint(1, 4))) or "-" for _ in range(draw.randint(1, 5))]
    path = save(tmp_path / "a.jsonl", [{"turns": texts}])
    (document,) = read_documents(whole(path), ReaderConfig(text_key="turns"))
    return texts, document


def test_remove_pieces_deletes_each_text_span_from_the_cell_it_came_from(tmp_path, whole):
    draw = random.Random(0)
    for _ in range(60):
        texts, document = draw_row(draw, tmp_path, whole)
        cuts = sorted([0, len(document.text), *draw.choices(range(len(document.text)), k=6)])
        pieces = [document.text[start:end] for start, end in itertools.pairwise(cuts)]
        is_removed = [draw.random() < 0.4 for _ in pieces]
        marks = iter([mark for piece, mark in zip(pieces, is_removed, strict=True) for _ in piece] + [False])
        wanted = ["".join(letter for letter in f"{text}|" if not next(marks)).rstrip("|") for text in texts]
        Filter("cut").remove_pieces(document, pieces, is_removed)
        assert document.metadata["turns"] == wanted


def test_write_back_assigns_lines_left_after_filtering_to_their_original_cells(tmp_path, whole):
    draw = random.Random(0)
    for _ in range(60):
        texts, document = draw_row(draw, tmp_path, whole)
        removed = set(
            draw.choices([line for line in document.text.split("\n") if line.strip()] or ["-"], k=3)
        )
        kept = [
            [line.replace(" [?]", "") for line in text.split("\n") if line not in removed] for text in texts
        ]
        document.text = "\n".join(itertools.chain(*kept))
        write_back(document)
        assert [text.strip() for text in document.metadata["turns"]] == [
            "\n".join(lines).strip() for lines in kept
        ]


def test_block_writes_into_the_cells_of_a_stored_row_without_has_text_cells(tmp_path, run_pipeline):
    path = save(tmp_path / "b.jsonl", [{"n": 1, **build_parts("it", "a.png")}])
    (unchanged,) = run_pipeline([path], [PII], ["n", "messages"])
    unchanged.row_layout = unchanged.row_layout._replace(has_text_cells=False)
    unchanged.text = "1\nIs this it?\ntext\na.png\nimage_url\nNo."

    (tmp_path / "c.jsonl").write_bytes(to_line(unchanged).replace(b"this it", f"this {ADDRESS}".encode()))
    (document,) = run_pipeline([tmp_path / "c.jsonl"], [PII])
    assert restore_row(document) == {"n": 1, **build_parts(SCRUBBED, "a.png")}


def test_address_is_redacted_as_the_key_of_a_stored_object_and_as_a_file_part(scrub):
    result = {"role": "tool", "content": {ADDRESS: "owner"}}
    question = {"role": "user", "content": [{"type": "file", "value": ADDRESS}]}
    assert ADDRESS not in str([scrub(result), scrub(question)])


@dataclass(frozen=True, kw_only=True)
class ScrubQuestions:
    """A user's filter that raises on a text without a question."""

    def judge(self, document):
        document.text.index("?")
        document.text = document.text.replace(ADDRESS, "X")


def test_error_of_a_custom_block_on_a_system_message_counts_if_it_hides_a_change(tmp_path, run_pipeline):
    path = save(tmp_path / "a.jsonl", [converse("Be brief.", "Who?"), converse(ADDRESS, "Who?")])
    (document,) = run_pipeline([path], [ScrubQuestions()], ["messages"])
    assert restore_row(document) == converse("Be brief.", "Who?")


def test_row_is_dropped_if_removing_a_line_breaks_its_json(tmp_path, run_pipeline):
    def remove_last_line(document):
        document.text = document.text.rpartition("\n")[0]

    path = save(tmp_path / "a.jsonl", [{"messages": chat("Who?", '{"a":\n1}')}])
    (document,) = run_pipeline([path], [ScrubStream()], ["messages"])
    assert judge_lines(document, remove_last_line) == "replacement_breaks_json"


def test_text_whose_lines_cannot_be_traced_is_not_put_into_the_first_cell(tmp_path, run_pipeline):
    path = save(tmp_path / "a.jsonl", [{"messages": chat("Who?", "Me.")}])
    (document,) = run_pipeline([path], [ScrubStream()], ["messages"])
    document.text = "A summary."
    with pytest.raises(FormatError, match="cannot be written back"):
        write_back(document)
