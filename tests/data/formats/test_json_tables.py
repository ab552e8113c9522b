"""A JSON file that holds a whole table gives its rows, and a file of one record gives that record."""

import json
from dataclasses import replace

import pytest

import tokenmill
from tokenmill.data.readers import read_documents
from tokenmill.data.rows import find_whole_piece, read_rows
from tokenmill.errors import InputError

ROWS = [{"text": "a", "n": 1}, {"text": "b", "n": 2}, {"text": "c", "n": 3}]
CHAT = [{"role": "user", "content": "a"}, {"role": "assistant", "content": "b"}]


def write(tmp_path, value, name="table.json", indent=None):
    (tmp_path / name).write_text(json.dumps(value, indent=indent))
    return str(tmp_path / name)


def read_texts(path, **reader):
    return [document.text for document in tokenmill.read_documents(path, **reader)]


def read_values(path):
    return [row.values for row in read_rows([find_whole_piece(path)])]


@pytest.mark.not_quick
@pytest.mark.parametrize("orient", ["columns", "index", "split", "table", "records"])
def test_every_orient_of_pandas_gives_the_rows_of_the_frame(tmp_path, orient):
    pd = pytest.importorskip("pandas")
    for name, indent in ("a.json", None), ("b.json", 2), ("c.jsonl", None):
        pd.DataFrame(ROWS, index=[2, 0, 1]).to_json(tmp_path / name, orient=orient, indent=indent)
        assert read_values(str(tmp_path / name)) == ROWS
        assert read_texts(tmp_path / name) == ["a", "b", "c"]
    pd.DataFrame(ROWS, index=list("xyz")).to_json(tmp_path / "d.json", orient=orient)
    labels = [row.get("index") for row in read_values(str(tmp_path / "d.json"))]
    assert labels == ([None] * 3 if orient == "records" else list("xyz"))


def test_rows_under_numeric_ids_keep_their_ids(tmp_path):
    path = write(tmp_path, {"1007": ROWS[0], "1012": ROWS[1]})
    assert read_values(path) == [{"index": "1007", **ROWS[0]}, {"index": "1012", **ROWS[1]}]


def test_numeric_index_of_pandas_is_kept_unless_it_numbers_the_rows(tmp_path):
    path = write(tmp_path, {"text": {"1007": "a", "1012": "b"}})
    assert [row["index"] for row in read_values(path)] == ["1007", "1012"]


def test_dictionary_of_lists_gives_rows_with_different_ids(tmp_path):
    path = write(tmp_path, {"text": list("abc"), "n": [1, 2, 3]})
    assert read_values(path) == ROWS
    assert len({document.id for document in tokenmill.read_documents(path)}) == 3


@pytest.mark.parametrize(
    ("value", "text_key", "options"),
    [
        ({"version": 1, "data": ROWS}, "text", "#field=data"),
        ({"articles": ROWS}, "articles.text", "#field=articles#text=text"),
        (
            {"data": [{"parts": ROWS[:2]}, {"parts": ROWS[2:]}]},
            "data.parts.text",
            "#field=data.parts#text=text",
        ),
        ({"version": 1, "data": list("abc")}, "data", "#field=data"),
    ],
)
def test_rows_under_a_key_are_refused_with_the_option_that_reads_them(tmp_path, value, text_key, options):
    path = write(tmp_path, value, indent=1)
    with pytest.raises(InputError, match=f"add {options} to"):
        read_texts(path, text_key=text_key)
    assert read_texts(path + options, text_key=text_key) == ["a", "b", "c"]


@pytest.mark.parametrize(
    ("value", "options", "message"),
    [
        ([["a", 1], ["b", 2]], "", 'orient="records"'),
        ({"text": {"x": "a", "y": "b"}}, "", "enclose it in"),
        ({"text": ["a", "b"], "n": [1, 2], "source": "s"}, "", "enclose it in"),
        ({"data": ROWS}, "#field=rows", "does not have"),
    ],
)
def test_table_whose_rows_cannot_be_found_is_refused(tmp_path, value, options, message):
    with pytest.raises(InputError, match=message):
        read_texts(write(tmp_path, value) + options)


@pytest.mark.parametrize(
    ("name", "value", "text_key"),
    [
        ("a.json", {"title": "t", "text": ["a", "b"]}, "text"),
        ("a.json", {"paper_id": 1, "body": [{"text": "a"}, {"text": "b"}]}, "body.text"),
        ("a.json", {"messages": CHAT}, "messages"),
        ("a.json", [{"text": ["a", "b"]}], "text"),
        ("a.jsonl", {"text": ["a", "b"]}, "text"),
    ],
)
def test_single_record_with_a_list_stays_one_document(tmp_path, name, value, text_key):
    assert read_texts(write(tmp_path, value, name), text_key=text_key) == ["a\nb"]


def test_first_of_several_lines_is_a_record_even_if_its_shard_has_no_other(tmp_path):
    (tmp_path / "a.jsonl").write_text('{"text": {"0": "a", "1": "b"}}\n' * 2)
    whole = find_whole_piece(str(tmp_path / "a.jsonl"))
    for pieces in [whole], [replace(whole, end=5), replace(whole, start=5)]:
        assert [document.text for document in read_documents(pieces)] == ["a\nb"] * 2
