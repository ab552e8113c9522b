"""Kernels of a recipe are compiled in the background, from a list of their types."""

import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from tokenmill.native import ahead, optional


def test_listed_kernels_exist_and_their_types_are_read_as_written() -> None:
    lines = [line for found in ahead.sections().values() for line in found]
    assert len(set(lines)) > 20
    for line in lines:
        assert ahead.signature_of(*ahead.kernel_and_types(line)) == line


def test_types_are_those_of_a_call() -> None:
    [line] = [line for line in ahead.sections()["gopher_quality"] if ".count_marks(" in line]
    _, types = ahead.kernel_and_types(line)
    numba = optional("numba", "a test")
    assert types == (numba.types.Array(numba.uint8, 1, "C", readonly=True), numba.uint8[::1])


def test_a_recipe_names_its_sections() -> None:
    jobs: Any = [("tokenmill.data.pipeline.run", {"blocks": [{"kind": "gopher_quality", "min_words": 3}]})]
    assert set(ahead._texts(jobs)) & ahead.sections().keys() == {"gopher_quality"}


def test_nothing_starts_where_nothing_is_missing(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ahead, "is_stored", lambda kernels: True)
    monkeypatch.setattr(subprocess, "Popen", None)
    ahead.compile_ahead(["gopher_quality"])


def test_children_work_and_one_line_is_printed(tmp_path: Path) -> None:
    program = f"""
from pathlib import Path
from tokenmill.native import ahead
ahead._compile([Path({str(tmp_path)!r}, str(number)).touch for number in range(5)])
"""
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True)
    assert sorted(path.name for path in tmp_path.iterdir()) == list("01234")
    [line] = done.stdout.splitlines()
    assert ": 5 to compile" in line
