"""Every document that a reader accepts can be written, and lenient parsing changes no text."""

import json

import pyarrow as pa
import pytest
from pyarrow import parquet
from tools.lib.fuzzing.documents import read_and_write, warc

from tokenmill.data.formats.archives import Headers
from tokenmill.data.formats.json_text import values_in


def read(path, data):
    return [json.loads(line) for line in read_and_write(path, data)]


@pytest.mark.parametrize("form", [b"%s\n", b"[%s]"])
@pytest.mark.parametrize(("odd", "repaired"), [(b"NaN", None), (b'"\\ud800"', "\ufffd"), (b"[1,]", [1])])
def test_lenient_json_parsing_reads_large_integers_as_strict_parsing_does(tmp_path, form, odd, repaired):
    numbers = str([2**64 - 1, 2**64 + 1, -(2**63), -(2**63) - 1]).encode()
    [alone] = read(tmp_path / "a.jsonl", b'{"text": "a", "n": %s}' % numbers)
    [both] = read(tmp_path / "b.jsonl", form % (b'{"text": "a", "n": %s, "odd": %s}' % (numbers, odd)))
    assert both["metadata"] == {**alone["metadata"], "odd": repaired}


@pytest.mark.parametrize("form", [b"%s\n%s", b"[%s,\n%s]"])
@pytest.mark.parametrize("inner", [b"1", b"NaN"])
@pytest.mark.parametrize("depth", [252, 253, 600, 1020, 5000])
def test_too_deeply_nested_json_record_is_dropped_and_the_next_is_read(tmp_path, form, inner, depth):
    deep = b'{"text": "deep", "a": %s}' % (b"[" * depth + inner + b"]" * depth)
    texts = [each["text"] for each in read(tmp_path / "a.jsonl", form % (deep, b'{"text": "next"}'))]
    assert texts == (["deep", "next"] if depth <= 252 else ["next"])


def test_parquet_row_with_too_deeply_nested_metadata_is_dropped_and_the_next_is_read(tmp_path):
    path = tmp_path / "a.parquet"
    parquet.write_table(pa.table({"text": ["deep", "next"], "metadata": ["[" * 300 + "]" * 300, "{}"]}), path)
    assert [each["text"] for each in read(path, path.read_bytes())] == ["next"]


def test_json_trailing_commas_are_removed_but_commas_in_strings_are_kept(tmp_path):
    texts = ["a" * length + ',]\\",}🙂' for length in range(190, 270)]
    records = [b'{"n": [1,], "text": %s, "m": [-Infinity, ],}' % json.dumps(text).encode() for text in texts]
    for data in (b"".join(records), b"\n".join(records), b"[%s]" % b",".join(records)):
        assert [each["text"] for each in read(tmp_path / "a.jsonl", data)] == texts


def test_repeated_headers_are_joined_in_order():
    assert Headers(b"A: 1\r\nB: 2\r\na:\r\nA: 3\r\n", "latin-1").get("a") == "1, , 3"


def test_truncated_warc_headers_do_not_lose_the_following_records(tmp_path):
    whole = warc(tmp_path).examples[0]
    assert len(read(tmp_path / "a.warc", b"WARC/1.1\r\nWARC-Type: request\r\n" * 3 + whole)) == 3


def test_broken_json_record_spanning_several_read_blocks_is_reported_once():
    blocks = iter([b'[{"a" [1, 2, 3, 4, 5, ', b"6, 7, ", b'8]}, {"b": 1}]'])
    faults = []
    assert [value for _, value in values_in(blocks, 1000, lambda *fault: faults.append(fault))] == [{"b": 1}]
    assert len(faults) == 1
