"""The module that shortens the start of the tests' programs changes nothing that they compute or import."""

import json
import os
import subprocess
import sys
from pathlib import Path

LIBRARY = Path(__file__).parents[2] / "tools/lib"
PROGRAM = """
import os, sys
sys.path.append(sys.argv[1])
before = set(sys.modules)
import quick_children
with_source = [name for name in set(sys.modules) - before if sys.modules[name].__spec__.cached]
import dataclasses, json
compiled = []
sys.addaudithook(lambda event, values: event == "compile" and compiled.append(values))
Point = dataclasses.dataclass(frozen=True)(type("Point", (), {"__annotations__": {"x": int}, "__doc__": "x"}))
print(json.dumps([repr(Point(1)), Point(1) == Point(1), bool(compiled), with_source]))
"""


def run_program(home):
    command = [sys.executable, "-S", "-c", PROGRAM, str(LIBRARY)]
    text, is_equal, has_compiled, with_source = json.loads(
        subprocess.check_output(command, env={**os.environ, "HOME": str(home)})
    )
    assert (text, is_equal, with_source) == ("Point(x=1)", True, ["quick_children"])
    return has_compiled


def test_methods_are_compiled_once_in_the_home_of_the_suite(tmp_path):
    folder = tmp_path / ".tokenmill-test-bytecode"
    folder.mkdir()
    assert run_program(tmp_path)
    assert not run_program(tmp_path)
    for path in folder.iterdir():
        path.write_bytes(path.read_bytes()[:20])
    assert run_program(tmp_path)


def test_another_home_is_left_alone(tmp_path):
    assert run_program(tmp_path)
    assert not list(tmp_path.iterdir())
