"""The columns that an input gives to its files: #text, #columns, and partition folders."""

import json

import pyarrow as pa
import pyarrow.dataset as pads
import pyarrow.parquet as pq
import pytest

import tokenmill
from tokenmill.data.formats.kept_rows import restore_row
from tokenmill.data.rows import read_rows
from tokenmill.errors import ConfigError, InputError
from tokenmill.run_folder.jobs.plan import make_whole_pieces
from tokenmill.run_folder.listing.file_columns import name_single_files
from tokenmill.run_folder.listing.file_types import ROW_FORMATS
from tokenmill.run_folder.listing.locations import files_of_paths, list_input

TEXTS = [
    "The ferry leaves at nine",
    "Die Fähre legt um neun ab",
    "Apples ripen in autumn",
    "Pears come later",
]


def write_table(path, columns):
    """Write columns in the format of the path's extension."""
    path.parent.mkdir(parents=True, exist_ok=True)
    table = pa.table(columns)
    if path.suffix == ".parquet":
        pq.write_table(table, path)
    elif path.suffix == ".jsonl":
        path.write_text("".join(json.dumps(row) + "\n" for row in table.to_pylist()))
    elif path.suffix == ".arrow":
        with pa.ipc.new_file(path, table.schema) as writer:
            writer.write_table(table)
    else:
        write_cells(path, [list(columns), *zip(*columns.values(), strict=True)])


def write_cells(path, rows):
    if path.suffix == ".csv":
        path.write_text("".join(",".join(map(str, row)) + "\n" for row in rows))
        return
    workbook = pytest.importorskip("openpyxl").Workbook()
    for row in rows:
        workbook.active.append(row)
    workbook.save(path)


def list_pieces(*texts):
    return make_whole_pieces(files_of_paths(list(map(str, texts)), "documents"))


def read_values(*texts):
    return [row.values for row in read_rows(list_pieces(*texts))]


def test_text_path_option_selects_the_text_columns_per_input_path(tmp_path):
    write_table(tmp_path / "a.csv", {"Description": TEXTS[:1], "text": ["other"]})
    write_table(tmp_path / "b.parquet", {"title": ["Ferry"], "body/de": TEXTS[1:2]})
    write_table(tmp_path / "c.jsonl", {"content": TEXTS[2:3]})
    paths = [f"{tmp_path}/a.csv#text=description", f"{tmp_path}/b.parquet#text=title+body%2Fde"]
    documents = tokenmill.read_documents([*paths, tmp_path / "c.jsonl"], text_key="content")
    assert [document.text for document in documents] == [TEXTS[0], f"Ferry\n{TEXTS[1]}", TEXTS[2]]


@pytest.mark.parametrize("options", ["#text=", "#text=a++b", "#columns=a+a"])
def test_invalid_column_list_in_a_path_option_is_rejected(tmp_path, options):
    with pytest.raises(ConfigError, match="distinct column names"):
        list_input(f"{tmp_path}{options}")


@pytest.mark.parametrize(
    ("paths", "reader", "words"),
    [
        (["a.csv#text=x", "a.csv#text=y"], {}, "with different column options"),
        (["a.csv#text=z"], {}, "#text=COLUMN to the end"),
        (["a.csv"], {}, "if the file has no header"),
        (["a.csv#text=x"], {"text_key": ""}, "read as whole rows"),
        (["a.csv#columns=text+b+c"], {}, "one name for each column"),
        (["a.jsonl#columns=text+b"], {}, "stores its own column names"),
        (["a.csv#partitions=lang"], {}, "no table is in a folder lang="),
    ],
)
def test_column_path_option_that_cannot_take_effect_is_rejected(tmp_path, paths, reader, words):
    for name in ("a.csv", "a.jsonl"):
        write_table(tmp_path / name, {"x": ["one"], "y": ["two"]})
    with pytest.raises(InputError, match=words):
        list(tokenmill.read_documents([f"{tmp_path}/{path}" for path in paths], **reader))


@pytest.mark.parametrize(
    "content",
    [
        '"3","Oil","Prices rise, again"\n"4","Chips","text"\n',
        "\ufeff3;Oil;Prices rise, again\r\n4;Chips;text\r\n",
        "3\tOil\tPrices rise, again\n4\tChips\ttext",
        'label,title,text\n3,Oil,"Prices rise, again"\n4,Chips,text\n',
    ],
)
def test_columns_path_option_names_the_columns_of_a_headerless_csv(tmp_path, content):
    (tmp_path / "news.csv").write_text(content, newline="")
    documents = tokenmill.read_documents(f"{tmp_path}/news.csv#columns=label+title+text")
    assert [(document.id, document.text, document.metadata) for document in documents] == [
        ("news.csv/0", "Prices rise, again", {"label": 3, "title": "Oil"}),
        ("news.csv/1", "text", {"label": 4, "title": "Chips"}),
    ]


@pytest.mark.not_quick
def test_columns_path_option_names_the_columns_of_a_headerless_workbook(tmp_path):
    write_cells(tmp_path / "news.xlsx", [[3, "Oil"], [4, "Chips"]])
    rows = read_values(f"{tmp_path}/news.xlsx#columns=label+text")
    assert rows == [{"label": "3", "text": "Oil"}, {"label": "4", "text": "Chips"}]


@pytest.mark.parametrize(
    "partitions",
    [
        {"lang": ["en", "de", "en", "de"], "month": ["2024-01", "2024-01", "2024-02", "2024-02"]},
        {"lang": ["de"] * 4, "day": ["01", "-2", None, "30"]},
        {"city": ["São Paulo", "a/b=c", "50%", None], "size": [1, 2, 3, 1 << 40], "paid": [True, False] * 2},
    ],
)
@pytest.mark.parametrize("below", [False, True])
def test_hive_partition_columns_match_pyarrow(tmp_path, partitions, below):
    folder = tmp_path / "lr=0.1" / "table"
    pq.write_to_dataset(pa.table({"text": TEXTS, **partitions}), folder, partition_cols=list(partitions))
    if below:
        folder = max(folder.iterdir())
    expected = pads.dataset(folder, partitioning="hive").to_table().to_pylist()
    rows = read_values(folder)
    assert sorted(map(json.dumps, rows)) == sorted(map(json.dumps, expected))


@pytest.mark.parametrize(
    "extension",
    [pytest.param(name, marks=pytest.mark.not_quick) if name == "xlsx" else name for name in ROW_FORMATS],
)
def test_every_table_format_gets_partition_columns(tmp_path, extension):
    write_table(tmp_path / f"lang=de/year=2024/a.{extension}", {"text": TEXTS * 3, "lang": ["de-CH"] * 12})
    write_table(tmp_path / f"lang=en/b.{extension}", {"text": TEXTS[:1]})
    (tmp_path / "lang=en/notes.txt").write_text("No table")
    metadata = [document.metadata for document in tokenmill.read_documents(tmp_path)]
    assert metadata[:13] == [{"lang": "de-CH", "year": 2024}] * 12 + [{"lang": "en", "year": None}]
    assert "lang" not in metadata[13]


def test_expanding_a_folder_into_single_files_keeps_text_and_partition_columns(tmp_path):
    write_table(tmp_path / "lang=de/a%20b=1/x.csv", {"body": TEXTS[:1]})
    write_table(tmp_path / "lang=en/a%20b=2/x.csv", {"body": TEXTS[1:]})
    text = f"{tmp_path}#text=body"
    single = name_single_files(text, list_input(text))
    assert list_pieces(*single.values()) == list_pieces(text)
    assert read_values(f"{tmp_path}/lang=de#text=body#partitions=lang") == [{"body": TEXTS[0], "lang": "de"}]


@pytest.mark.not_quick
def test_dedup_run_preserves_the_original_columns_of_every_source(tmp_path):
    write_table(tmp_path / "a/year=2024/x.parquet", {"body": TEXTS[:2]})
    write_cells(tmp_path / "b.csv", [[1, TEXTS[1]], [2, TEXTS[2]]])
    paths = [f"{tmp_path}/a#text=body", f"{tmp_path}/b.csv#columns=label+story#text=story"]
    tokenmill.run("dedup", data=paths, run_dir=tmp_path / "run")
    assert [restore_row(document) for document in tokenmill.read_documents(tmp_path / "run")] == [
        {"body": TEXTS[0], "year": 2024},
        {"body": TEXTS[1], "year": 2024},
        {"label": "2", "story": TEXTS[2]},
    ]


@pytest.mark.not_quick
def test_decontamination_set_accepts_split_and_column_path_options(tmp_path):
    texts = [" ".join(f"{word}{number}" for number in range(20)) for word in ("valve", "pump", "tank")]
    write_table(tmp_path / "corpus.jsonl", {"text": texts})
    (tmp_path / "exam").mkdir()
    write_cells(tmp_path / "exam/test.csv", [texts[:2]])
    write_cells(tmp_path / "exam/train.csv", [[texts[2], "none"]])
    exam = f"{tmp_path}/exam#split=test#columns=the question+source#text=the question"
    tokenmill.run("documents", data=tmp_path / "corpus.jsonl", evaluation_sets=exam, run_dir=tmp_path / "run")
    assert [document.text for document in tokenmill.read_documents(tmp_path / "run")] == texts[1:]
