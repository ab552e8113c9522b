import gzip
import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from trained import pieces_of

from tokenmill.errors import InputError
from tokenmill.evaluation.tasks.items import Item, Problem, parse_prepared, read_lines, read_rows
from tokenmill.run_folder.jobs.job import Piece

GOOD = {"id": "1", "task": "t", "query": "q", "choices": [" a", " b"], "gold": 1}


def read_items(piece: Piece) -> Iterator[Item | Problem]:
    return read_rows(piece, lambda row, _: parse_prepared(row), "items")


def write(path: Path, *rows: Any) -> Path:
    text = "".join(json.dumps(row) + "\n" for row in rows)
    path.write_bytes(gzip.compress(text.encode()) if path.suffix == ".gz" else text.encode())
    return path


def part(path: Path, start: int, end: int) -> Piece:
    size = path.stat().st_size
    return Piece(url=str(path), name=path.name, file_index=3, start=start, end=end, num_bytes=size)


def test_prepared_evaluation_items_are_read_from_jsonl(tmp_path: Path) -> None:
    [piece] = pieces_of(write(tmp_path / "i.jsonl", GOOD, {**GOOD, "id": "2", "query": ""}))
    first, second = read_items(piece)
    assert first == Item(id="1", task="t", prompt_version="prepared", query="q", choices=(" a", " b"), gold=1)
    assert second.query == ""
    assert first.digest != second.digest


def test_evaluation_item_digest_equals_its_pinned_value(tmp_path: Path) -> None:
    [piece] = pieces_of(write(tmp_path / "i.jsonl", GOOD))
    [item] = read_items(piece)
    assert item.digest == "8df02a92430f6f8b223aab6fc0e865d48122d78128ed53d975fae4dc6e12d7b8"


@pytest.mark.not_quick
@pytest.mark.parametrize("name", ["i.jsonl", "i.jsonl.gz"])
def test_each_item_is_read_exactly_once_wherever_the_file_is_split(tmp_path: Path, name: str) -> None:
    path = write(tmp_path / name, *({**GOOD, "id": str(n), "query": "é" * n} for n in range(6)))
    size = path.stat().st_size
    [*whole] = read_items(part(path, 0, size))
    assert len(whole) == 6
    for cut in range(1, size):
        left = list(read_items(part(path, 0, cut)))
        right = list(read_items(part(path, cut, size)))
        assert left + right == whole


def test_line_reader_skips_blank_lines_and_accepts_a_missing_final_newline(tmp_path: Path) -> None:
    path = tmp_path / "i.jsonl"
    path.write_bytes(b"{1}\n\n  \n{2}")
    assert list(read_lines(part(path, 0, 12))) == [(0, b"{1}"), (8, b"{2}")]
    assert list(read_lines(part(path, 5, 12))) == [(8, b"{2}")]


@pytest.mark.parametrize(
    ("change", "message"),
    [
        ({"gold": 2}, "gold from 0 to 1"),
        ({"gold": -1}, "got: -1"),
        ({"gold": True}, "got: True"),
        ({"gold": "1"}, "got: '1'"),
        ({"choices": [" a"]}, "too few choices"),
        ({"choices": " ab"}, "not a list"),
        ({"choices": [" a", ""]}, r"choices\[1\]"),
        ({"choices": [" a", 3]}, r"choices\[1\]"),
        ({"query": None}, "query"),
        ({"id": 7}, "id"),
        ({"task": ""}, "task"),
        ({"prefix": 1}, "prefix"),
        ({"bare_query": 1}, "bare_query"),
        ({"common_end": 1}, "common_end"),
        ({"choices": [" a c", " b"], "common_end": " c"}, "got: ' b'"),
        ({"choices": [" a c", " c"], "common_end": " c"}, "got: ' c'"),
        ({"also_right": [2]}, "gold from 0 to 1"),
        ({"also_right": 0}, "also_right is not a list"),
    ],
)
def test_invalid_multiple_choice_item_is_reported_with_file_and_byte_offset(
    tmp_path: Path, change: dict[str, Any], message: str
) -> None:
    [piece] = pieces_of(write(tmp_path / "i.jsonl", GOOD, {**GOOD, **change}))
    with pytest.raises(InputError, match=message) as caught:
        list(read_items(piece))
    assert "i.jsonl, byte 75" in caught.value.where


@pytest.mark.parametrize(
    ("change", "message"),
    [
        ({"answers": []}, "no right answer"),
        ({"answers": "7"}, "not a list"),
        ({"answers": [7]}, r"answers\[0\]"),
        ({"judge": ""}, "judge"),
        ({"stops": [""]}, r"stops\[0\]"),
        ({"max_new_tokens": 0}, "an integer of 1 or more"),
        ({"max_new_tokens": True}, "got: True"),
    ],
)
def test_invalid_generative_problem_is_reported_with_file_and_byte_offset(
    tmp_path: Path, change: dict[str, Any], message: str
) -> None:
    good = {"id": "1", "task": "t", "query": "q", "answers": ["7"], "judge": "exact"}
    [piece] = pieces_of(write(tmp_path / "p.jsonl", good, {**good, **change}))
    rows = read_items(piece)
    assert next(rows) == Problem(
        id="1", task="t", prompt_version="prepared", query="q", answers=("7",), judge="exact"
    )
    with pytest.raises(InputError, match=message) as caught:
        next(rows)
    assert "p.jsonl, byte 75" in caught.value.where


@pytest.mark.parametrize("line", [b"{", b"[1]", b"{}", b"3", b"\xff"])
def test_line_that_is_not_an_evaluation_item_raises_input_error(tmp_path: Path, line: bytes) -> None:
    path = tmp_path / "i.jsonl"
    path.write_bytes(line + b"\n")
    message = "rows cannot be read" if line in (b"{", b"\xff") else "as an evaluation item"
    with pytest.raises(InputError, match=message):
        list(read_items(pieces_of(path)[0]))


def test_truncated_or_invalid_gzip_item_file_raises_input_error(tmp_path: Path) -> None:
    path = write(tmp_path / "i.jsonl.gz", *[{**GOOD, "id": str(n)} for n in range(99)])
    path.write_bytes(path.read_bytes()[:-20])
    with pytest.raises(InputError, match="cut_off"):
        list(read_items(pieces_of(path)[0]))
    path.write_bytes(b"plain")
    with pytest.raises(InputError, match="rows cannot be read"):
        list(read_items(pieces_of(path)[0]))
