"""tools/check_style finds each kind of violation, and only counts replaced words."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

PROGRAM = Path(__file__).parents[2] / "tools/check_style"


@pytest.mark.parametrize(
    ("source", "expected"),
    [
        ('"""Whether it works."""\nMAX_ROWS = 1\nclass _Row: ...', [0, 0, 0, 0]),
        ('rows = 1\n"""How many rows."""', [1, 0, 0, 0]),
        ("_MOST_ROWS, MIN_ROWS = 2, 1", [0, 1, 0, 0]),
        ("class Row: ...", [0, 0, 1, 0]),
        ("for each in []: ...\nclass _Row:\n    each: int", [0, 0, 0, 1]),
        ("a, b = f(), 1\nc, d = 1, 2", [0, 0, 0, 1]),
        ("if a and (b := f()): ...\nif c := f(): ...", [0, 0, 0, 1]),
        ("for a in b if c else (): ...\n[a for a in (b if c else ())]", [0, 0, 0, 2]),
        ("a = 1 if b else 2 if c else 3", [0, 0, 0, 1]),
    ],
)
def test_check_style_counts_each_kind_of_violation_and_sets_exit_code(tmp_path, source, expected):
    for folder in ("src", "tools", "tests"):
        (tmp_path / folder).mkdir()
    (tmp_path / "src/a.py").write_text("class Row: ...\nclass _Row: ...\nnew_reign = foreign = 1")
    (tmp_path / "src/b.py").write_text(source)
    done = subprocess.run(
        [sys.executable, PROGRAM, "--root", tmp_path], capture_output=True, text=True, check=False
    )
    assert [row["value"] for row in json.loads(done.stdout.splitlines()[-1])["rows"]] == expected
    assert done.returncode == ("src/b.py:" in done.stdout) == any(expected)
    assert " 1  reign" in done.stdout
