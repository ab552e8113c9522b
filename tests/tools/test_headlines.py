"""The table of tools.bench.headlines, its checks and its cached results. Nothing is measured here."""

import importlib
import json
import sys
from argparse import Namespace

import pytest
from tools.bench.headlines import table
from tools.bench.headlines.timing import Setting, Sizes, speed_row, time_sides
from tools.lib.meter import Usage
from tools.lib.program import ROOT, new_row


@pytest.fixture
def program():
    return importlib.import_module("tools.bench.headlines.__main__")


def read_blocks(root):
    texts = {page: (root / page).read_text("utf-8") for page in table.PAGES}
    return [text[table.find_block(text, "headlines", page)].strip() for page, text in texts.items()]


def test_readme_and_manual_show_the_same_benchmark_table():
    readme, manual = read_blocks(ROOT)
    assert readme == manual


def make_speed_row(own, peer, **fields):
    """Return the row of two made-up commands, each given as its start-up and its seconds per step."""

    def make_side(start_up, step):
        return lambda num_steps: (Usage(start_up + step * num_steps, 1500, ""), num_steps)

    timings = time_sides([make_side(*own), make_side(*peer)], Sizes(2, 100, "steps"))
    setting = Setting(folder=ROOT, peers=ROOT, is_tiny=False)
    return speed_row("work", *timings, setting, **{"is_same_work": True, "peer_name": "peer", **fields})


def test_speed_row_gives_the_steady_rate_and_the_whole_command():
    row = make_speed_row((10, 0.5), (5, 2))
    assert (row["ratio"], row["ok"]) == (0.25, True)
    assert table.format_speed(row) == [
        "peer",
        "2 (0.5) steps/s",
        "60 s, 1.5 GB (205 s, 1.5 GB)",
        "4.0 times as fast",
    ]


@pytest.mark.parametrize(
    ("own", "peer", "fields"),
    [
        ((17, 0.5), (5, 2), {}),
        ((10, 0.5), (70, 2), {}),
        ((10, 0.5), (5, 2), {"at_most": 0.24}),
        ((10, 0.5), (5, 2), {"is_same_work": False}),
    ],
)
def test_speed_row_fails_for_a_long_start_up_a_missed_limit_or_other_work(own, peer, fields):
    assert not make_speed_row(own, peer, **fields)["ok"]


def test_timing_is_the_median_of_the_rounds_without_the_warm_up():
    seconds = iter([99, 1, 10, 3, 90, 2, 11])
    [timing] = time_sides([lambda _: (Usage(next(seconds), 0, ""), None)], Sizes(1, 10, "steps"), 3)
    assert (timing.small_seconds, timing.large_seconds, timing.steady_seconds) == (2, 11, 1)


@pytest.mark.parametrize(
    ("own", "peer", "verdict"),
    [(10, 26, "2.6 times as fast"), (21, 20, "about as fast"), (30, 20, "**slower**: 1.5 times the time")],
)
def test_benchmark_table_states_verdict_from_own_and_competitor_time(own, peer, verdict):
    assert table.judge_speed(own, peer) == verdict


@pytest.mark.parametrize(
    ("own", "peer", "verdict"), [(0.8, 0.7, "better"), (0.805, 0.8, "level"), (0.7, 0.8, "**worse**")]
)
def test_benchmark_table_states_verdict_from_own_and_competitor_score(own, peer, verdict):
    assert table.format_quality(new_row("", own, "F1", peer=peer, peer_name="", mode=""))[2] == verdict


@pytest.mark.parametrize("recipe", ["fineweb", "web"])
def test_manual_gives_the_cost_of_a_dump_that_plan_prints(program, recipe):
    page = "docs/reference/performance.md"
    text = (ROOT / page).read_text("utf-8")
    core_hours = table.format_core_hours(program.crawl.plan_dump(recipe))
    assert f"| `{recipe}` | {core_hours} |" in text[table.find_block(text, "dump", page)]


@pytest.mark.parametrize("is_ok", [True, False])
def test_benchmark_table_is_written_to_docs_only_if_its_rows_pass(program, monkeypatch, tmp_path, is_ok):
    for page in table.PAGES:
        (tmp_path / page).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / page).write_bytes((ROOT / page).read_bytes())
    row = new_row("made up", 3, "faults", verdict="fine", ok=is_ok)
    monkeypatch.setattr(program, "PARTS", {"faults": (lambda _: [row], "")})
    monkeypatch.setattr(program, "ROOT", tmp_path)
    monkeypatch.setattr(program, "git", lambda *_: "")
    monkeypatch.setattr(program, "shared_data", lambda: tmp_path)
    monkeypatch.setattr(sys, "argv", ["headlines", "--peers=none", "--write"])
    assert program.main() == (0 if is_ok else 1)
    assert ["| made up | 3 faults |" in block for block in read_blocks(tmp_path)] == [is_ok, is_ok]


@pytest.mark.parametrize("option", ["--tiny", "--only=crawl"])
def test_benchmark_write_flag_is_refused_for_partial_or_tiny_measurement(
    program, monkeypatch, capsys, option
):
    monkeypatch.setattr(sys, "argv", ["headlines", "--peers=none", "--write", option])
    with pytest.raises(SystemExit):
        program.main()
    assert "--write needs all parts" in capsys.readouterr().err


@pytest.mark.parametrize("name", ["TRL", "datatrove", "nanoGPT", "torchtitan", "llama.cpp"])
def test_missing_competitor_installation_stops_the_benchmark(program, tmp_path, name):
    with pytest.raises(SystemExit, match=f"{name}; --help"):
        program.describe_peer(name, tmp_path)


def test_passing_benchmark_result_is_cached_until_source_competitor_or_size_changes(
    program, monkeypatch, tmp_path
):
    monkeypatch.setattr(program, "git", lambda *_: "")
    rows = (new_row("", number, "", ok=number > 0) for number in range(9))
    monkeypatch.setattr(program, "PARTS", {"part": (lambda _: [next(rows)], "")})

    def obtain(source, peer="1.0", tiny=True, keep_older_parts=False):
        monkeypatch.setattr(program, "hash_source", lambda: source)
        options = Namespace(work=tmp_path, peers=tmp_path, tiny=tiny, keep_older_parts=keep_older_parts)
        return program.obtain_rows("part", peer, source, options)[0]["value"]

    assert [obtain(source) for source in "aaab"] == [0, 1, 1, 2]
    assert obtain("b", peer="2.0") == 3
    assert obtain("b", peer="2.0", tiny=False) == 4
    assert obtain("c", peer="2.0", tiny=False, keep_older_parts=True) == 4
    assert obtain("c", peer="3.0", tiny=False, keep_older_parts=True) == 5


def test_fine_tuning_benchmark_treats_different_losses_or_step_counts_as_not_comparable(program):
    is_same_work = program.fine_tuning.is_same_work
    assert is_same_work("sft", [2, 1], [2, 1.001])
    assert not is_same_work("sft", [2, 1], [1, 2])
    assert not is_same_work("rloo", [32, 32], [32])
    assert not is_same_work("rloo", [32], [16])


@pytest.mark.parametrize("depends_on_load", [True, False])
def test_soak_test_summary_tolerates_only_load_dependent_failures(program, depends_on_load):
    rows = [new_row("faults survived", 27, "faults"), new_row("kinds survived", 17, "kinds")]
    rows.append(new_row("missed", 0, "", ok=False, depends_on_load=depends_on_load))
    row = program.parts.summarize_soak(f"text\n{json.dumps({'name': 'soak', 'rows': rows})}\n")
    assert (row["value"], row["unit"], row["ok"]) == (27, "faults of 17 kinds", depends_on_load)
