"""tools/test itself: what it leaves out, and how it ends."""

import argparse
import runpy
import subprocess
import sys
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

ROOT = Path(__file__).parents[2]


@pytest.fixture(scope="module")
def program() -> dict[str, Any]:
    return runpy.run_path(str(ROOT / "tools/test"))


@pytest.mark.parametrize(
    ("slow", "slurm", "gpu", "expected", "skipped"),
    [
        (False, True, False, "not slow and not gpu and not multigpu", 2),
        (True, False, True, "not slurm", 0),
        (True, True, True, "slurm or not slurm", 0),
    ],
)
def test_what_is_left_out_is_reported(
    program: dict[str, Any],
    monkeypatch: pytest.MonkeyPatch,
    slow: bool,
    slurm: bool,
    gpu: bool,
    expected: str,
    skipped: int,
) -> None:
    monkeypatch.setattr("shutil.which", lambda name: name if gpu else None)
    outcome = program["Outcome"]()
    assert program["markers"](argparse.Namespace(all=slow, slow_part=None), slurm, outcome) == expected
    assert len(outcome.skipped) == skipped


def test_a_part_of_the_slow_tests_is_reported_with_its_command(program: dict[str, Any]) -> None:
    outcome = program["Outcome"]()
    assert "slow" not in program["markers"](program["parse"](["--slow-part", "0"]), True, outcome)
    command = outcome.skipped[0].rpartition("tools/test ")[2]
    assert program["parse"](command.split()).slow_part == 0
    assert program["parse"](["--slow-part", "0", "--all"]).slow_part is None


def test_a_part_keeps_its_status_and_last_line(
    program: dict[str, Any], capfd: pytest.CaptureFixture[str]
) -> None:
    outcome = program["Outcome"]()
    assert outcome.part("good", [sys.executable, "-c", "print('1 passed in 0.1s')"])
    assert not outcome.part("bad", [sys.executable, "-c", "print('x'); print(); raise SystemExit(3)"])
    assert [row[:2] for row in outcome.rows] == [("good", True), ("bad", False)]
    assert outcome.closing_line == "x"
    assert "1 passed" in capfd.readouterr().out


def test_programs_without_an_ending_are_found(program: dict[str, Any]) -> None:
    found = program["programs"]()
    assert {
        "tools/test",
        "tools/check_floors",
        "slurm/local_cluster/start",
        "slurm/local_cluster/stop",
    } <= set(found)
    assert all((ROOT / path).read_text().startswith("#!/usr/bin/env python3\n") for path in found)


def test_the_readme_lists_every_program(program: dict[str, Any]) -> None:
    lines = (ROOT / "tools/README.md").read_text().splitlines()
    listed = {"tools/" + line.split("`")[1] for line in lines if line.startswith("| `")}
    programs = {path for path in program["programs"]() if path.startswith("tools/")}
    assert listed == programs | {"tools/environment.sh"}


def test_mypy_gets_every_program_under_a_unique_name(program: dict[str, Any]) -> None:
    links = list(map(Path, program["mypy_links"]()))
    assert [link.resolve() for link in links] == [(ROOT / path).resolve() for path in program["programs"]()]
    assert len({link.name for link in links}) == len(links)


def test_a_cluster_with_large_arrays_will_not_do(
    program: dict[str, Any], fake_slurm: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert not program["cluster_answers"]()
    monkeypatch.setenv("SLURM_CONF", "/etc/slurm.conf")
    assert not program["cluster_answers"]()
    fake_slurm.configure(max_array_size=11)
    assert program["cluster_answers"]()


@pytest.mark.parametrize("words", [["--bogus"], ["--workers", "many"], ["--no-slurm", "--need-slurm"]])
def test_wrong_options_are_refused(words: list[str]) -> None:
    command = [sys.executable, str(ROOT / "tools/test"), *words]
    result = subprocess.run(command, capture_output=True, text=True, check=False)
    assert result.returncode == 2
    assert "usage:" in result.stderr


def test_the_time_is_added_up_by_folder(tmp_path):
    (tmp_path / "conftest.py").write_text(
        "from folder_times import FolderTimes\n"
        "def pytest_configure(config): config.pluginmanager.register(FolderTimes())\n"
    )
    busy = (
        "import time\ndef test():\n end = time.process_time() + 0.2\n while time.process_time() < end: pass\n"
    )
    for name in ("data/test_a.py", "data/words/test_b.py", "test_c.py"):
        path = tmp_path / "tests" / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(busy)
    command = [sys.executable, "-m", "pytest", "--disable-plugin-autoload", "-p", "xdist", "-n", "1"]
    command += ["-o", f"pythonpath='{ROOT / 'tests/support'}'"]
    command += [f"--basetemp={tmp_path / 'temporary'}"]  # else it removes the folders of earlier suites
    output = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=True).stdout
    lines = output.partition("time by folder")[2].splitlines()[2:5]
    rows = {folder: (int(tests), float(cpu)) for tests, _, cpu, folder in map(str.split, lines)}
    assert {folder: tests for folder, (tests, _) in rows.items()} == {"tests/data": 2, "tests": 1, "all": 3}
    assert rows["all"][1] > rows["tests/data"][1] >= 0.3


def test_the_clock_of_a_part_in_the_background_stops_when_the_part_ends(program, monkeypatch):
    now = [0.0]
    in_background = program["in_background"]
    monkeypatch.setitem(in_background.__wrapped__.__globals__, "time", Mock(monotonic=lambda: now[0]))
    outcome = program["Outcome"]()
    with in_background(outcome, "short", ["true"]) as ended:
        ended.result()
        now[0] = 1000.0
    assert outcome.rows == [("short", True, 0.0)]
