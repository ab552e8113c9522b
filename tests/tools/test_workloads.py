"""The measurements and verdicts of tools.bench.workloads. No result here depends on a real time."""

import json
import sys
from dataclasses import replace

import pytest
from tools.bench.workloads import data_sides
from tools.bench.workloads.__main__ import describe_peer, describe_row
from tools.bench.workloads.runner import Bench, Sizes, Workload, measure_workload
from tools.bench.workloads.table import WORKLOADS
from tools.lib.meter import Usage
from tools.lib.program import ROOT

STEPS = Sizes(2, 102, "steps")


def make_bench(folder, through="command"):
    return Bench(folder=folder, inputs=folder, peers=folder, through=through)


def make_side(fixed_seconds, step_seconds, result=1):
    return lambda _, size: (Usage(fixed_seconds + step_seconds * size, 100 + size), result)


def measure(own, reference, scale=1, num_rounds=3, **fields):
    workload = Workload(own, reference, "a peer", STEPS, **fields)
    return measure_workload("work", workload, make_bench(ROOT), scale=scale, num_rounds=num_rounds)


def test_row_compares_marginal_costs_and_shows_the_fixed_ones():
    row = measure(make_side(10, 0.5), make_side(5, 2), at_most=0.25, aim=0.1)
    assert (row["value"], row["peer"], row["ratio"], row["ok"]) == (50, 200, 0.25, True)
    assert "a peer: 209 CPU seconds, of which 9 are fixed" in describe_row(row)
    assert measure(make_side(10, 0.5), make_side(5, 2), is_marginal=False)["value"] == 61
    assert measure(make_side(10, 0.5), make_side(5, 2), figure="peak_mb")["ratio"] == 1


@pytest.mark.parametrize(
    ("reference", "fields", "depends_on_load"),
    [
        (make_side(5, 2), {"at_most": 0.24}, True),
        (make_side(5, 2), {"at_least": 0.26}, True),
        (make_side(5, 2), {"max_mb": 200}, True),
        (make_side(5, -0.01), {}, True),
        (make_side(5, 2, result=2), {}, False),
        (make_side(5, 2, result=0), {"agree": lambda *_: True}, False),
    ],
)
def test_row_fails_for_a_missed_limit_or_for_other_work(reference, fields, depends_on_load):
    row = measure(make_side(10, 0.5), reference, **fields)
    assert (row["ok"], row["depends_on_load"]) == (False, depends_on_load)


def test_figure_is_the_median_of_the_rounds_without_the_warm_up():
    seconds = iter([99, 1, 10, 3, 90, 2, 11])
    assert measure(lambda *_: (Usage(next(seconds)), 1), None)["value"] == 11 - 2


@pytest.mark.parametrize(("scale", "sizes"), [(0, [2]), (0.5, [2, 2, 51, 2, 51])])
def test_sides_take_turns_at_the_scaled_size(scale, sizes):
    calls = []

    def make_recorder(name):
        return lambda _, size: (calls.append((name, size)) or Usage(size), 1)

    assert measure(make_recorder("own"), make_recorder("peer"), scale=scale, num_rounds=2)["ok"]
    assert calls == [(name, size) for size in sizes for name in ("own", "peer")]


def test_one_call_is_spelled_as_a_command_and_in_python(tmp_path):
    options = {"data": ["a", "b"], "remove_pii": True, "chat": False, "overrides": {"by_source": True}}
    words = make_bench(tmp_path).spell_call("run", "tokens", **options)
    flags = ["--set=by_source=true", "--data=a", "--data=b", "--remove-pii", "--no-chat"]
    assert words[1:] == ["run", "tokens", *flags]
    words = make_bench(tmp_path, "python").spell_call("run", "tokens", **options)
    assert json.loads(words[-1]) == ["run", ["tokens"], options]


@pytest.mark.parametrize(("name", "through"), [("sft", "python"), ("decoding", "command")])
def test_row_says_how_tokenmill_was_really_called(tmp_path, name, through):
    workload = replace(WORKLOADS[name], own=make_side(1, 1), reference=None)
    row = measure_workload(name, workload, make_bench(tmp_path, "python"), scale=0, num_rounds=1)
    assert row["through"] == through


def test_meter_separates_the_streams_and_reports_a_crash_with_its_output(tmp_path):
    bench = make_bench(tmp_path)
    usage = bench.measure("sh", "-c", "echo result; echo log >&2")
    assert (usage.stdout, usage.stderr) == ("result\n", "log\n")
    assert 0 < usage.first_output_seconds <= usage.wall_seconds
    with pytest.raises(SystemExit, match="no such flag"):
        bench.measure(sys.executable, "-c", "raise SystemExit('no such ' + 'flag')")


@pytest.mark.parametrize("name", sorted({workload.peer for workload in WORKLOADS.values()} - {""}))
def test_missing_peer_stops_the_benchmark(tmp_path, name):
    with pytest.raises(SystemExit, match=f"{name}; --help"):
        describe_peer(name, tmp_path)


@pytest.mark.parametrize(
    ("name", "ours", "same", "other"),
    [
        ("sft", [2, 1], [2, 1.001], [1, 2]),
        ("sft", [2, 1], [2, 1], [2]),
        ("rloo", [32, 32], [30, 31], [32]),
        ("rloo", [32], [30], [16]),
        ("pretraining", 824_576, 828_672, 468_224),
        ("1f1b", [8.0, 7.0], [8.0, 7.00001], [8.0, float("nan")]),
        ("decoding", [16, " 6, 7, 8, 9"], [16, " 6, 7, and"], [16, "and so on"]),
        ("remove-pii", [100, 0], [100, 5], [90, 5]),
    ],
)
def test_workload_tells_the_same_work_from_other_work(name, ours, same, other):
    assert WORKLOADS[name].agree(ours, same)
    assert not WORKLOADS[name].agree(ours, other)


@pytest.mark.parametrize("recipe", ["fineweb", "web"])
def test_manual_gives_the_cost_of_a_dump_that_plan_prints(recipe):
    core_hours = float(f"{data_sides.plan_dump(recipe):.2g}")
    assert f"| `{recipe}` | {core_hours:,.0f} |" in (ROOT / "docs/reference/performance.md").read_text(
        "utf-8"
    )
