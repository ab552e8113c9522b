"""The writer that ``--output`` and ``publish`` share. pyarrow and ``datasets`` write and read the files."""

import codecs
import datetime
import decimal
import functools
import itertools
import json
import shlex
from pathlib import Path

import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from typer.testing import CliRunner

from tokenmill import storage
from tokenmill.api.output_file import write_output_file
from tokenmill.cli import app
from tokenmill.data.document import Document, DocumentWriter, to_line
from tokenmill.data.flat_tables.batches import restore_batches
from tokenmill.data.flat_tables.stored_rows import ListedLines, OwnColumns, cut_stored_file
from tokenmill.data.flat_tables.writing import FORMATS, write_rows, write_table
from tokenmill.data.formats.arrow_arrays import build_array
from tokenmill.data.formats.column_types import infer_column_type, infer_type, merge_types
from tokenmill.data.formats.kept_rows import restore_row
from tokenmill.data.row_layout import RowLayout
from tokenmill.errors import FormatError
from tokenmill.tokens.chat.row_formats import PublishedRow, without_nulls

MOMENT = datetime.datetime(2024, 2, 1, 3, 4, 5, 6000)
TYPED = pa.table(
    {
        "id": pa.array([1, 2, 3], pa.int32()),
        "caption": ["A red boat in the harbour", "Two goats on a stone wall", "Ein Café im Regen"],
        "hash": pa.array([2**64 - 1, 0, None], pa.uint64()),
        "day": [MOMENT.date(), None, None],
        "at": pa.array([MOMENT, None, MOMENT], pa.timestamp("ns", "Europe/Berlin")),
        "time": pa.array([1, None, 86_399_999_999_999], pa.time64("ns")),
        "price": [decimal.Decimal("1.50"), None, decimal.Decimal("-0.07")],
        "image": [{"bytes": b"\x89PNG\xff", "path": None}, None, {"bytes": b"ff00", "path": "a.png"}],
        "digest": pa.array([b"\xff\x00", b"ab", None], pa.binary(2)),
        "embedding": pa.array([[0.1, 0.25], [1.0, float("inf")], [None, 0.0]], pa.list_(pa.float32(), 2)),
        "counts": pa.array([[("views", 12), ("likes", None)], [], None], pa.map_(pa.string(), pa.int32())),
        "files": pa.array([[(1, b"ff00")], None, [(2, b"\xff")]], pa.map_(pa.int8(), pa.binary())),
        "edits": pa.array([[{"on": MOMENT.date(), "by": ["ann"]}], [None], None]),
        "notes": pa.array([["a"], None, []], pa.large_list(pa.large_string())),
        "topic": pa.array(["sea", "farm", "sea"]).dictionary_encode(),
        "paid": [True, None, False],
        "nothing": pa.nulls(3),
    }
)


@pytest.fixture(autouse=True)
def in_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def invoke(line, code=0):
    words = shlex.split(line)
    result = CliRunner().invoke(app, [*words, "--executor", "local"] if words[0] == "run" else words)
    assert result.exit_code == code, result.output
    return " ".join(result.output.split())


def make_document(row, **types):
    declared = tuple((name, json.dumps(kind)) for name, kind in types.items())
    return Document("", "", "", row, row_layout=RowLayout(columns=tuple(row), types=declared))


def write_shards(path, *shards):
    return write_table(path, lambda: [OwnColumns(ListedLines([*map(to_line, shard)])) for shard in shards])[1]


def test_the_type_of_a_column_is_the_merged_type_of_its_values():
    wide = dict.fromkeys(map(str, range(32)))
    values = [
        None,
        True,
        1,
        -(2**60),
        2**63,
        0.5,
        "a",
        [],
        [1],
        ["a"],
        [[[[1]]]],
        {},
        {"a": 1},
        {"a": [2]},
        wide,
    ]
    for three in itertools.combinations(values, 3):
        assert infer_column_type(three) == functools.reduce(merge_types, map(infer_type, three)), three


@pytest.mark.parametrize(
    ("value", "kind"),
    [
        ("ab", ["string"]),
        ({"a": 1, "b": 2}, {"a": "int8"}),
        (1.5, "int64"),
        (300, "int8"),
        (True, "double"),
        ([1], ["fixed_size_list", "int8", 2]),
        ([[None, 1]], ["map", "string", "int8"]),
        ("1.555", "decimal128(5, 2)"),
        ("a", "extension<arrow.uuid>"),
    ],
)
def test_build_array_raises_instead_of_truncating_a_value_to_fit_its_type(value, kind):
    with pytest.raises(ValueError, match=r"\w"):
        build_array([value], kind)


@pytest.mark.parametrize("last_id", ["2", "2#1", "02", "+2"])
@pytest.mark.parametrize(
    "last_metadata", [{"n": 2, "input_id": 5}, {"n": 2}, {"n": 2, "input_id": 5, "key": 0}]
)
@pytest.mark.parametrize(
    "layout",
    [
        None,
        RowLayout(("id", "body", "url", "n"), (("id", "integer_id"), ("body", "text"), ("url", "null"))),
        RowLayout(("id", "key", "n"), (("key", "id"),), moved=(("id", "input_id"),), is_whole=True),
        RowLayout(("metadata", "url"), (("metadata", "object"), ("url", "empty")), nested=("n",)),
        RowLayout(("n",), source="csv", spellings=(("n", "1e+00"),)),
    ],
)
def test_restoring_table_rows_in_batches_equals_restoring_them_one_by_one(layout, last_metadata, last_id):
    documents = [
        Document("1", "one", "", {"n": 1, "input_id": None}, row_layout=layout),
        Document(last_id, "two", "https://a.test/", last_metadata, row_layout=layout),
    ]
    rows = [row for batch in restore_batches(documents) for row in batch.list_rows()]
    assert json.dumps(rows) == json.dumps(list(map(restore_row, documents)))


@pytest.mark.parametrize("ending", [name for name in FORMATS if name != "xlsx"])  # a workbook has its time
def test_table_output_is_independent_of_sharding_when_a_column_or_type_appears_late(ending):
    cells = RowLayout(columns=("postcode",), source="csv")
    documents = [
        make_document({"n": 1}),
        Document("", "", "", {"postcode": 10115}, row_layout=cells),
        make_document({"n": 0.5, "late": ["a"]}),
        Document("", "", "", {"postcode": "01067"}, row_layout=cells),
    ]
    write_shards(f"one.{ending}", documents)
    write_shards(f"many.{ending}", *([document] for document in documents))
    if ending == "parquet":
        assert pq.read_table("many.parquet") == pq.read_table("one.parquet")
        assert pq.read_table("many.parquet")["postcode"].to_pylist() == [None, "10115", None, "01067"]
    else:
        assert pa.input_stream(f"many.{ending}").read() == pa.input_stream(f"one.{ending}").read()


@pytest.mark.not_quick
def test_csv_output_on_s3_is_rewritten_when_a_later_shard_adds_a_column(s3_base):
    write_shards(f"{s3_base}/a.csv", [make_document({"n": 1})], [make_document({"late": 2})])
    assert storage.read_text(f"{s3_base}/a.csv") == "n,late\n1,\n,2\n"


@pytest.mark.not_quick
def test_output_file_equals_the_jobs_own_file_and_keeps_its_schema_when_empty():
    Path("in.csv").write_text("text,n\nAnn Lee,1\n")
    for ending in ("parquet", "jsonl"):
        invoke(f"run dedup --data in.csv --output-format {ending}")
        write_output_file("runs/dedup", f"out.{ending}")
        [own] = Path("runs/dedup/latest/dedup/documents").iterdir()
        read = pq.read_table if ending == "parquet" else Path.read_bytes
        assert read(Path(f"out.{ending}")) == read(own)
    invoke("run dedup --data in.csv --run-dir emptied")
    invoke("remove emptied --text 'Ann Lee' --yes")
    assert write_output_file("emptied", "empty.parquet") == (0, [])
    assert pq.read_schema("empty.parquet") == pq.read_schema("out.parquet")


def test_table_writer_reads_each_shard_once_when_all_have_the_same_columns():
    reads = []

    class CountedShard(OwnColumns):
        def read_batches(self):
            reads.append(self)
            return super().read_batches()

    shards = [CountedShard(ListedLines([to_line(make_document({"n": n}))])) for n in range(3)]
    write_table("a.parquet", lambda: shards)
    assert len(reads) == 3


@pytest.mark.parametrize("ending", FORMATS)
def test_writing_zero_rows_still_creates_the_output_file(ending):
    assert write_rows(f"a.{ending}", []) == (0, [])
    assert Path(f"a.{ending}").exists()


def test_table_output_has_the_union_of_all_columns_and_reports_each_changed_type():
    first = make_document(
        {"n": 1, "at": "2024-02-01", "mixed": 1, "size": 1, "same": "2024-02-01"},
        n="int8",
        at="date32[day]",
        size="int8",
        same="date32[day]",
    )
    second = make_document({"n": 2**40, "at": "soon", "mixed": "a", "new": "ff"}, n="int64", new="binary")
    changed = make_document({"size": "large"}, size="int8")
    assert write_shards("a.parquet", [first], [second, changed]) == [
        "the column n had the type int8, and is written as int64",
        "the column at had the type date32[day], and is written as string",
        "the column mixed has values without a common type, which are written as strings",
        "the column size had the type int8, and is written as string",
    ]
    assert pq.read_table("a.parquet").to_pydict() == {
        "n": [1, 2**40, None],
        "at": ["2024-02-01", "soon", None],
        "mixed": ["1", "a", None],
        "size": ["1", None, "large"],
        "same": [MOMENT.date(), None, None],
        "new": [None, b"\xff", None],
    }
    assert "the bytes of the column new" in write_shards("a.csv", [first], [second])[0]


def test_string_view_column_is_written_as_plain_string_with_a_note():
    [note] = write_shards("a.parquet", [make_document({"name": "Ann"}, name="string_view")])
    assert note == "the column name had the type string_view, and is written as string"


def store_documents(num_documents):
    with open("a.jsonl.zst", "wb") as file:
        writer = DocumentWriter(file)
        writer.write_batch(make_document({"n": n, "words": "word " * 100_000}) for n in range(num_documents))
        writer.close()
    return str(Path("a.jsonl.zst").absolute())


@pytest.mark.not_quick
def test_parallel_table_writer_matches_one_worker_and_reports_damaged_input(monkeypatch):
    monkeypatch.setattr("tokenmill.data.flat_tables.stored_rows.SHARD_BYTES", 1)
    url = store_documents(16)
    for num_workers in (1, 2):
        write_table(
            f"{num_workers}.parquet", lambda: map(OwnColumns, cut_stored_file(url)), num_workers=num_workers
        )
    assert Path("2.parquet").read_bytes() == Path("1.parquet").read_bytes()
    assert pq.read_table("2.parquet")["n"].to_pylist() == list(range(16))

    *_, last = cut_stored_file(url)
    frame, _ = last.frames[0]
    data = bytearray(Path(url).read_bytes())
    data[frame.start + frame.num_bytes - 1] ^= 1
    Path(url).write_bytes(data)
    with pytest.raises(FormatError, match=r"a\.jsonl\.zst at byte"):
        write_table("damaged.parquet", lambda: map(OwnColumns, cut_stored_file(url)), num_workers=2)
    assert not Path("damaged.parquet").exists()


@pytest.mark.not_quick
def test_output_and_publish_keep_column_types_or_report_each_conversion():
    pq.write_table(TYPED, "in.parquet")
    given = pq.read_table("in.parquet")
    output = invoke("run dedup --data in.parquet --text-column caption -o packed.parquet")
    publish = "run publish --data runs/dedup --to plain --run-dir plain-run"
    assert "column image would become hexadecimal text" in invoke(publish, code=1)
    assert not list(Path().glob("plain/**/*.parquet"))
    output += invoke(f"{publish} --set 'jobs.survey.config.reader.metadata_keys=[day]'")
    for conversion in (
        "caption is renamed to text",
        "integers of the column id",
        "bytes of the column image",
        "day (date32[day])",
    ):
        assert output.count(conversion) == 2
    assert pq.read_table("plain/data").column_names[:3] == ["id", "text", "url"]

    assert write_output_file("runs/dedup", "out.parquet", keeps_columns=True) == (3, [])
    assert "the column" not in invoke("run publish --data runs/dedup --to kept --keep-columns")
    for path in ("out.parquet", "kept/data"):
        table = pq.read_table(path)
        assert table.schema == given.schema
        assert table.equals(given)
    assert "| caption | string | 100.0% |" in Path("kept/README.md").read_text()


@pytest.mark.not_quick
def test_published_files_have_the_columns_of_all_inputs_and_omit_removed_rows():
    Path("in").mkdir()
    pq.write_table(
        pa.table({"body": ["Ann Lee lives in Ulm", None], "day": [MOMENT.date()] * 2}), "in/a.parquet"
    )
    Path("in/b.csv").write_text("postcode,body\n01067,Second\n")
    shards = "--set jobs.survey.sharding.target_bytes=100 --set jobs.parquet.sharding.target_bytes=100"
    command = f"run publish --data in --text-column body --to set --keep-columns {shards}"
    invoke(command)
    rows = [
        {"body": "Ann Lee lives in Ulm", "day": MOMENT.date(), "postcode": None},
        {"body": None, "day": MOMENT.date(), "postcode": None},
        {"body": "Second", "day": None, "postcode": "01067"},
    ]
    assert len(list(Path("set/data").iterdir())) == 2
    assert pq.read_table("set/data").to_pylist() == rows
    invoke("remove runs/publish --text 'Ann Lee' --yes")
    for file in Path("runs/publish/jobs").rglob("*.parquet"):
        assert "Ann Lee" not in str(pq.read_table(file).to_pylist())
    invoke(command)
    assert pq.read_table("set/data").to_pylist() == rows[1:]


@pytest.mark.not_quick
@pytest.mark.parametrize("is_same_version", [True, False])
def test_publish_refuses_to_drop_class_names_unless_another_version_began_it(is_same_version, monkeypatch):
    features = {"label": {"names": ["no", "yes"], "_type": "ClassLabel"}}
    metadata = {"huggingface": json.dumps({"info": {"features": features}})}
    pq.write_table(
        pa.table({"text": ["a"], "label": [1], "note": [b"plain"]}, metadata=metadata), "in.parquet"
    )
    output = invoke("run publish --data in.parquet --to set", code=1)
    assert "label would lose its class names" in output
    assert "hexadecimal" not in output
    if not is_same_version:
        monkeypatch.setattr("tokenmill.data.publishing.jobs.may_alter_columns", lambda _: True)
    invoke("resume runs/publish --keep-columns" if is_same_version else "resume runs/publish")
    assert ("ClassLabel" in str(pq.read_table("set/data").schema.metadata)) == is_same_version


@pytest.mark.not_quick
def test_publish_without_keep_columns_keeps_infinity_as_a_number():
    pq.write_table(pa.table({"text": ["a", "b"], "loss": [0.5, float("inf")]}), "in.parquet")
    invoke("run publish --data in.parquet --to set")
    assert pq.read_table("set/data")["loss"].to_pylist() == [0.5, float("inf")]


@pytest.mark.not_quick
@pytest.mark.parametrize(("last", "expected"), [(b"2024", ["Boats", "2024"]), (b"Go", [b"Boats", b"Go"])])
def test_text_in_a_binary_column_is_not_taken_for_hexadecimal_bytes(last, expected):
    pq.write_table(pa.table({"text": [b"Boats", last], "n": [1, 2]}), "in.parquet")
    job = {"entry": "tokenmill.data.pipeline.run", "inputs": {"documents": "documents"}}
    Path("own.yaml").write_text(
        json.dumps({"name": "own", "inputs": {"documents": None}, "jobs": {"a": job}})
    )
    invoke("run own.yaml --data in.parquet --output out.parquet --keep-columns")
    assert pq.read_table("out.parquet")["text"].to_pylist() == expected


@pytest.mark.slow
def test_publish_with_keep_columns_preserves_hugging_face_dataset_features():
    datasets = pytest.importorskip("datasets")
    features = datasets.Features(
        text=datasets.Value("string"),
        label=datasets.ClassLabel(names=["no", "yes"]),
        image=datasets.Image(decode=False),
        species=datasets.ClassLabel(names=[f"species {n}" for n in range(1000)]),
    )
    row = {"text": "A boat", "label": 1, "image": {"bytes": b"\x89PNG\xff", "path": None}, "species": 7}
    datasets.Dataset.from_list([row], features).to_parquet("in.parquet")
    output = invoke("run publish --data in.parquet --to set --keep-columns")
    assert "the column species loses its Hugging Face datasets feature" in output
    published = datasets.load_dataset("set", split="train", cache_dir="cache")
    assert published.features == {**features, "species": datasets.Value("int64")}
    assert list(published) == [row]


@pytest.mark.not_quick
@pytest.mark.parametrize("mark", [codecs.BOM_UTF8, b""], ids=["mark", "none"])
def test_a_csv_keeps_its_byte_order_mark(mark):
    data = mark + "Name,text\nMüller,Die Tür klemmt\n".encode()
    Path("in.csv").write_bytes(data)
    invoke("run dedup --data in.csv --output out.csv")
    assert Path("out.csv").read_bytes() == data


def make_conversation(content, arguments):
    call = {"type": "function", "function": {"name": "find", "arguments": arguments}}
    return [{"role": "user", "content": content}, {"role": "assistant", "content": "", "tool_calls": [call]}]


@pytest.mark.parametrize(
    ("content", "arguments", "is_typed"),
    [
        ("Find a pier", {"near": {"towns": ["Leith"]}}, True),
        ("Find a pier", {"count": "three"}, False),
        ([{"type": "text", "text": "Find a pier"}], {"count": 1}, False),
    ],
)
def test_tool_calls_are_stored_as_typed_parquet_if_possible_and_read_back_for_fine_tuning(
    content, arguments, is_typed, tmp_path
):
    conversations = [make_conversation("Find a boat", {"count": 3}), make_conversation(content, arguments)]
    rows = [{"messages": messages} for messages in conversations]
    _, notes = write_rows(str(tmp_path / "chat.parquet"), [(row, RowLayout()) for row in rows])
    written = pq.read_table(tmp_path / "chat.parquet").to_pylist()
    assert bool(notes) != is_typed
    if is_typed:
        assert written == pa.Table.from_pylist(rows).to_pylist()
    found = [PublishedRow(without_nulls(row)).content("messages") for row in written]
    assert found == [PublishedRow(row).content("messages") for row in rows]
