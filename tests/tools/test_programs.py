"""The table of programs, its parts, and the verdicts of the rotation."""

import json
import re
import runpy
import subprocess
import sys

import pytest
from lib.program import TOOLS, new_row, report
from lib.tiers.inputs import build_arguments
from lib.tiers.needs import NEEDS, find_obstacle
from lib.tiers.parsing import find_error
from lib.tiers.running import judge, run_program
from lib.tiers.table import PART_SECONDS, SHORT_SECONDS, Entry, divide, read_entries

ENTRIES = read_entries()


def test_the_table_has_every_program(tmp_path):
    paths = [path for path in TOOLS.rglob("*") if "." not in path.name and path.is_file()]
    assert {entry.name for entry in ENTRIES} == {str(path.relative_to(TOOLS)) for path in paths}
    for entry in ENTRIES:
        assert {need.partition(":")[0] for need in entry.needs} <= NEEDS.keys()
        re.compile(entry.timed)
        build_arguments(entry, tmp_path, None, make=False)


def test_every_program_is_in_a_part_of_about_a_minute_that_can_fail():
    parts = divide(ENTRIES)
    assert {entry.name for part in parts for entry in part} == {entry.name for entry in ENTRIES}
    for part in parts:
        assert any(entry.always_decides for entry in part)
        assert (
            sum(entry.part_seconds for entry in part[1:]) <= SHORT_SECONDS
            or sum(entry.part_seconds for entry in part) < 1.5 * PART_SECONDS
        )


@pytest.mark.slow
def test_every_parser_accepts_its_arguments():
    command = [sys.executable, TOOLS / "rotate", "--all", "--parse-only"]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr


def test_a_parser_is_tried_without_the_work(tmp_path):
    assert find_error("export_word_rules", ["--output", str(tmp_path / "words")]) == ""
    assert "unrecognized arguments: --wrong" in find_error("export_word_rules", ["--wrong"])
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize(
    ("code", "row", "outcome"),
    [
        (0, new_row("lost", 0, "rows", at_most=0), "passed"),
        (1, new_row("lost", 0, "rows", at_most=0), "failed"),
        (1, new_row("lost", 1, "rows", at_most=0), "failed"),
        (0, new_row("lost", 1, "rows", at_most=0), "failed"),
        (1, new_row("start", 5.001, "CPU s", 1, at_most=5), "passed"),
        (1, new_row("decode", 50, "tokens/s", ratio=0.5, at_least=1), "passed"),
        (-9, new_row("start", 9, "s", at_most=5), "failed"),
        (1, new_row("the run completes", 3, "s", ok=False), "failed"),
        (1, new_row("a clear message", 3, "s", at_most=5, ok=False), "failed"),
        (1, new_row("memory", 9, "MB", at_most=5), "passed"),
        (0, None, "failed"),
        (None, None, "overran"),
    ],
)
def test_results_decide_and_times_do_not(code, row, outcome):
    output = "a line\n" + (json.dumps({"name": "x", "rows": [row]}) if row else "")
    assert judge(Entry(name="x", seconds=1, timed="^memory"), code, output).outcome == outcome


def test_a_program_that_overruns_is_stopped(tmp_path, monkeypatch):
    monkeypatch.setattr("lib.tiers.running.CLEANUP_SECONDS", 0.01)
    assert run_program(["sleep", "3600"], tmp_path, 0.01) is None


@pytest.mark.parametrize(
    ("fields", "reason"),
    [
        ({"arguments": "{data}/text"}, "outside data"),
        ({"arguments": "--peer {peers}/trl/bin/python"}, "--peers FOLDER with trl"),
        ({"needs": ["package:json", "package:surely_absent"]}, "package surely_absent"),
        ({"needs": ["network"]}, "--offline"),
    ],
)
def test_a_skip_has_its_reason(tmp_path, monkeypatch, fields, reason):
    monkeypatch.setenv("TOKENMILL_SHARED", str(tmp_path))
    assert reason in find_obstacle(Entry(name="x", seconds=1, **fields), tmp_path, is_offline=True)


@pytest.mark.parametrize(
    ("name", "work", "unit", "measured", "worse"),
    [
        ("structure", "held-out loss on novels", "bits per byte", 2.687 / 2.635, 1.05),
        ("selection", "best for wikipedia against kept pages, on wikipedia", "nats per token", -0.14, -0.3),
        ("plan_summary", "peak disk of own-model", "MB", 121 / 30, 6),
        ("bench_dump", "pilot", "core-minutes", 1.5, 2),
        ("simulation", "makespan on processes: simulated beside real", "share of the real", 0.238, 0.3),
        ("executors", "overhead of a shard on processes, beyond its fsyncs", "ms", 2.4, 3),
    ],
)
def test_a_known_miss_passes_until_it_gets_worse(capsys, name, work, unit, measured, worse):
    assert report(name, [new_row(work, measured, unit, ok=False)], table=True) == 0
    assert "known to miss" in capsys.readouterr().out
    assert report(name, [new_row(work, worse, unit, ok=False)]) == 1
    assert report(name, [new_row("another row", measured, unit, ok=False)]) == 1


@pytest.mark.parametrize(("on_trial", "expected"), [(False, [1, 2]), (True, [1])])
def test_a_hang_fails_at_the_second_try_unless_on_trial(tmp_path, on_trial, expected):
    run_entry = runpy.run_path(str(TOOLS / "rotate"))["run_entry"]
    factors = []

    def hang(entry, *_, time_factor=1):
        factors.append(time_factor)
        return judge(entry, None, "")

    run_entry.__globals__["try_entry"] = hang
    assert run_entry(Entry(name="x", seconds=1, on_trial=on_trial), tmp_path, None)["ok"] == on_trial
    assert factors == expected
