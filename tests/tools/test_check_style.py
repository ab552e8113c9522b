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
        ('from os import sep\n__all__ = ["f", "sep", "X"]\ndef f(): ...\nX: int = 1', [0, 0, 0, 0]),
        ('__all__ = ["inner", "os", "a"]\ndef f():\n    inner = os', [0, 0, 0, 3]),
        ('__all__: list[str] = ["gone"]', [0, 0, 0, 1]),
    ],
)
def test_rules(tmp_path, source, expected):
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


@pytest.mark.parametrize(
    ("files", "message"),
    [
        ({"old.py": "X = 1", "new.py": '__all__ = ["X"]\nX = 1'}, ""),
        ({"moved/old.py": "X = 1", "moved/__init__.py": '"""A folder."""', "a.py": "import os\n_X = 1"}, ""),
        ({"a/old.py": "X = 1", "a/__init__.py": '__all__ = ["old"]'}, ""),
        ({"old.py": "X = 1", "new.py": "def f(): ..."}, "expected 1, got 2; give each new module an __all__"),
        ({"old.py": '__all__ = ["X"]\nX = 1'}, "expected 1, got 0; set modules_without_all = 0"),
    ],
)
def test_a_new_module_states_what_it_offers(tmp_path, files, message):
    for folder in ("src", "tools", "tests"):
        (tmp_path / folder).mkdir()
    (tmp_path / "setup.cfg").write_text("[tokenmill:style]\nmodules_without_all = 1\n")
    (tmp_path / "tests/test_a.py").write_text("def test_a(): ...")
    for name, text in files.items():
        (tmp_path / "src" / name).parent.mkdir(exist_ok=True)
        (tmp_path / "src" / name).write_text(text)
    command = [sys.executable, PROGRAM, "--root", tmp_path]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert (done.returncode, done.stderr) == (bool(message), "")
    assert message in done.stdout
    if "new module" in message:
        assert "src/new.py: no __all__" in subprocess.check_output([*command, "--list", "src"], text=True)
