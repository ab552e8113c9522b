"""The table of programs, and the verdicts on them."""

import json
import subprocess
import sys

import pytest
from tools.lib.program import ROOT, new_row, report
from tools.lib.tiers.needs import find_obstacle
from tools.lib.tiers.parsing import find_error
from tools.lib.tiers.steps import Step
from tools.lib.tiers.verdicts import judge


@pytest.mark.slow
def test_every_parser_accepts_its_arguments():
    output = subprocess.check_output([sys.executable, "-m", "tools.lib.tiers.parsing"], cwd=ROOT, text=True)
    assert json.loads(output.splitlines()[-1]) == {}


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
        (None, None, "failed"),
    ],
)
def test_results_decide_and_times_do_not(code, row, outcome):
    output = "a line\n" + (json.dumps({"name": "x", "rows": [row]}) if row else "")
    assert judge(Step(name="x", job="long", seconds=1, timed="^memory"), code, output).outcome == outcome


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
    assert reason in find_obstacle(Step(name="x", job="long", seconds=1, **fields), tmp_path, is_offline=True)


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
