"""The kernel for flat JSON lines gives the values of orjson, and refuses every line that orjson refuses."""

import json
import random

import numpy as np
import orjson
import pytest

from tokenmill.data.formats import flat_lines, jsonl
from tokenmill.data.formats.lines import LineBatch
from tokenmill.data.formats.packed_lines import PackedLines, pack_line
from tokenmill.data.formats.record_batches import find_columns
from tokenmill.errors import FormatError

CHARACTERS = [*map(chr, range(0x80)), *"\x80é\u07ff\u0800€\ud7ff\ue000\uffff\U00010000😀\U0010ffff"]
CELLS = ["", 'a",\\', "é", 0, -1.5e300, 1 << 63, None, True, False]
GOOD_LINE = b'{"id":"a\\"b", "text" : "\\ud83d\\uDE00 \\u00e9\\n\\/\xc3\xa9","n":-1.5e3}\n'


def parse_flat_lines(lines, text_key):
    """Parse lines that need not end in a line feed, so that the kernel cannot rely on one."""
    return flat_lines.parse_flat_lines(PackedLines(lines, np.array([len(line) for line in lines])), text_key)


def test_lines_with_an_integer_beyond_64_bits_are_left_to_the_exact_parser():
    assert parse_flat_lines([b'{"text":"a","n":%d}' % (1 << 64)] * 8, "text") is None


@pytest.mark.parametrize("keys", [("text",), ("id", "text", 'n"'), ("text", "n")])
@pytest.mark.parametrize("ensure_ascii", [False, True])
def test_flat_lines_give_the_columns_of_orjson(keys, ensure_ascii):
    rng = random.Random(0)
    lines = []
    for number in range(300):
        text = "".join(rng.choices(CHARACTERS, k=number % 40)) + "plain " * (number % 17)
        record = {key: text if key == "text" else rng.choice(CELLS) for key in keys}
        lines.append(
            json.dumps(record, ensure_ascii=ensure_ascii).encode() + rng.choice([b"", b"\n", b" \r\n"])
        )
    expected = list(map(orjson.loads, lines))
    records = parse_flat_lines(lines, "text")
    assert list(records) == expected
    columns = {key: list(column) for key, column in records.columns.items()}
    assert repr(columns) == repr(find_columns(expected))


def test_damaged_line_is_refused_unless_orjson_reads_the_same_values():
    damaged = [GOOD_LINE[:end] for end in range(len(GOOD_LINE))]
    for pos in range(len(GOOD_LINE)):
        for piece in [b"", *(bytes([byte]) for byte in b'"\\,:{}[] \t\0\x1f\x80\xffud8cg0-.e')]:
            damaged += [GOOD_LINE[:pos] + piece + GOOD_LINE[end:] for end in (pos, pos + 1)]
    num_accepted = 0
    for line in damaged:
        records = parse_flat_lines([GOOD_LINE] * 4 + [line] + [GOOD_LINE] * 4, "text")
        if records is not None:
            assert {key: column[4] for key, column in records.columns.items()} == orjson.loads(line)
            num_accepted += 1
    assert 100 < num_accepted < len(damaged) / 2


@pytest.mark.parametrize("special", [b'"', b"\\x", b"\x1f", b"\n"])
def test_invalid_byte_is_found_at_every_offset_of_a_long_text(special):
    for offset in range(300):
        line = b'{"text":"' + b"a" * offset + special + b"a" * (300 - offset) + b'"}'
        others = [b'{"text":"a"}'] * 20
        assert parse_flat_lines([*others, line], "text") is None
        assert parse_flat_lines([*others, line, *others], "text") is None


@pytest.mark.parametrize(
    "line",
    [b'{"text":null}', b'{"text":["a"]}', b'{"text":"a","text":"b"}', b'{"text":"\\udc00"}', b"[]", b"\n"],
)
def test_line_that_is_not_flat_is_left_to_the_other_parser(line):
    others = [b'{"text":"a"}'] * 8
    assert parse_flat_lines(others, "text") is not None
    assert parse_flat_lines([*others, line], "text") is None
    assert parse_flat_lines([line, *others], "text") is None


def test_long_lines_are_joined_and_passed_on_before_the_error_of_a_damaged_file():
    def read_damaged():
        for number in range(15):
            yield LineBatch([number * 200_000], pack_line([b"a" * 200_000]))
        raise FormatError("the file is damaged", where="a file")

    batches = jsonl._join_small_batches(read_damaged(), max_lines=1024)
    assert [len(next(batches).lines), len(next(batches).lines)] == [14, 1]
    with pytest.raises(FormatError):
        next(batches)
