"""The suite's own arrangements: its empty home, the parts of the slow tests, and the pool of ranks."""

import os
import subprocess
import sys
from pathlib import Path

import pytest
from lib.program import ROOT
from own_home import remove_downloads
from slow_parts import cut_into_parts, read_seconds

from tokenmill.data.trained import language_id
from tokenmill.evaluation.tasks.cache import cache_folder

ENTER = """
import os, own_home
home = own_home.enter_empty_home()
assert not list(home.iterdir())
os.system("env")
"""


def test_tokenmill_finds_an_empty_cache() -> None:
    assert Path.home().name.startswith("tokenmill-home-")
    for path in (language_id.cache_path(), cache_folder()):
        assert path.is_relative_to(Path.home())
        assert not path.exists()


def test_programs_see_nothing_of_the_user_but_the_index_of_pip(tmp_path: Path) -> None:
    settings = tmp_path / ".config/pip/pip.conf"
    settings.parent.mkdir(parents=True)
    settings.touch()
    names = ("HOME", "XDG_CACHE_HOME", "HF_HOME", "HF_HUB_CACHE", "HF_TOKEN_PATH", "TORCHINDUCTOR_CACHE_DIR")
    env = dict.fromkeys(names, str(tmp_path))
    env |= {"PATH": os.environ["PATH"], "PYTHONPATH": str(ROOT / "tests/support"), "PYTHONNOUSERSITE": "1"}
    output = subprocess.check_output([sys.executable, "-c", ENTER], env=env, text=True)
    found = dict(line.split("=", 1) for line in output.splitlines())
    assert {name for name, value in found.items() if str(tmp_path) in value} == {"PIP_CONFIG_FILE"}
    assert not Path(found["HOME"]).exists(), "the home ends with its process"


def test_downloads_are_removed_and_kernels_stay(tmp_path: Path) -> None:
    for name in (
        "huggingface/hub/a",
        "tokenmill/lid.176.ftz",
        "tokenmill/benchmarks/a",
        "tokenmill/kernels/a",
    ):
        (tmp_path / ".cache" / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / ".cache" / name).touch()
    remove_downloads(tmp_path)
    assert [path for path in tmp_path.rglob("*") if path.is_file()] == [
        tmp_path / ".cache/tokenmill/kernels/a"
    ]


def test_parts_are_bounded_and_hold_every_test_that_fits() -> None:
    seconds = {"a.py": 40, "a.py::long": 91, "b.py": 75}
    tests = ["c.py::unknown", "a.py::x[2]", "a.py::long", "b.py::x", "a.py::x[1]", "a.py::x[3]", "d.py::x"]
    assert cut_into_parts(tests, seconds) == [
        ["a.py::x[1]", "a.py::x[2]"],
        ["a.py::x[3]"],
        ["b.py::x", "c.py::unknown"],
        ["d.py::x"],
    ]


def test_the_table_of_seconds_names_tests_that_exist() -> None:
    for key in read_seconds():
        file, *names = key.partition("[")[0].split("::")
        source = (ROOT / file).read_text(encoding="utf-8")
        assert all(name in source for name in names), key


def collected(*words: str) -> list[str]:
    command = [
        sys.executable,
        "-m",
        "pytest",
        "--collect-only",
        "-q",
        "tests/executors/test_ledger.py",
        *words,
    ]
    return [
        line for line in subprocess.check_output(command, cwd=ROOT, text=True).splitlines() if "::" in line
    ]


@pytest.mark.slow
def test_a_part_comes_on_top_of_the_quick_tests() -> None:
    slow = collected("-m", "slow", "--slow-part=12345")
    assert slow
    assert sorted(collected("--slow-part=12345")) == sorted(collected("-m", "not slow") + slow)


@pytest.mark.slow
def test_a_late_result_does_not_reach_the_next_program() -> None:
    from lib.ranks import Ranks  # imports torch

    ranks = Ranks(1)
    try:
        with pytest.raises(AssertionError, match="rank 0 does not answer"):
            ranks.each(max, 1, seconds=1e-9)  # the process has not even started
        assert ranks.each(max, 2) == [2]
    finally:
        ranks.close()
