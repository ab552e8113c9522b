"""Results printed at the end of a run; the report is that of a run of the quickstart."""

import copy
import json
from pathlib import Path

import pytest

from tokenmill.operations.report_sections.results import results_html
from tokenmill.operations.results import UNTRAINED_ROW, print_next, print_results, results_of
from tokenmill.run_folder.reporting.telemetry import Report

REPORT = json.loads((Path(__file__).parents[1] / "executors/golden" / "quickstart_report.json").read_text())


@pytest.fixture(autouse=True)
def width(monkeypatch):
    monkeypatch.setenv("COLUMNS", "80")


@pytest.fixture
def printed(capsys):
    def show(report):
        print_results(report)
        return capsys.readouterr().out

    return show


def test_quickstart_results_are_printed_in_order_within_80_columns(printed):
    text = printed(REPORT)
    assert max(map(len, text.splitlines())) <= 80
    for part in (
        "  filter       1,733 ->       670   39% kept\n                -358  c4_quality: curly_bracket\n",
        "                -277  for other reasons",
        "  train  held out 6.62 -> 5.06, training 9.08 -> 5.65\n",
        "  This held-out (validation) loss is measured during training",
        "  heldout         18  63,742  278,741  170.0478 ± 28.055  1.6945 ± 0.053\n",
        "  piqa          500     0.5  0.5100 ± 0.022          0.5000 ± 0.022\n",
        "  [The database connection] is not account, a transaction",
        "                   4  passed over: type_warcinfo\n",
    ):
        assert part in text
    titles = ["Documents", "Loss in", "Held-out text", "Multiple choice", "Generated text", "Read"]
    places = [text.index(f"\n{title}") for title in titles]
    assert places == sorted(places)


@pytest.mark.parametrize("is_swept", [False, True])
def test_type_and_not_title_decides_whether_an_earlier_jobs_sentence_is_printed(printed, is_swept):
    recorded = Report()
    recorded.warn("Templated items", *(f"Act on item {number}." for number in range(14)))
    recorded.note("Warnings of the past", "Only a note.")
    first = {**REPORT["jobs"][0], "is_last": False, "is_swept": is_swept, "figures": recorded.figures}
    text = printed({**REPORT, "jobs": [first, *REPORT["jobs"][1:]]})
    assert "Act on item 11.\n  and 2 more rows in the report\n" in text
    assert "Only a note." not in text


@pytest.mark.parametrize(("first_row", "has_ends"), [("unigram", True), (UNTRAINED_ROW, False)])
def test_first_and_last_loss_are_not_printed_if_a_table_shows_the_untrained_model(
    printed, first_row, has_ends
):
    table = {"kind": "table", "title": "Held-out loss beside", "columns": ["model", "loss"]}
    table["rows"] = [[first_row, "9.01"]]
    baseline = {**REPORT["jobs"][-1], "name": "baseline", "parents": ["train"], "figures": [table]}
    text = printed({**REPORT, "jobs": [*REPORT["jobs"], baseline]})
    assert "9.01" in text
    assert ("training 9.08 -> 5.65" in text) == has_ends


@pytest.mark.parametrize(
    ("wanted", "dropped", "warns"), [("en", 10, True), ("en", 6, False), ("sw", 9, False)]
)
def test_results_suggest_language_options_when_the_language_filter_drops_the_texts(
    printed, wanted, dropped, warns
):
    counters = {"language/documents_in": 10, "language/dropped/other_language": dropped}
    blocks = [{"kind": "language", "languages": [wanted]}, {"kind": "gopher_quality"}]
    job = {**REPORT["jobs"][0], "name": "clean", "counters": counters, "config": {"blocks": blocks}}
    text = printed({**REPORT, "jobs": [job]})
    for option in ("language.languages=[de]", "gopher_quality.min_stop_words=0"):
        assert (f"jobs.clean.config.blocks.{option}" in text) == warns


def test_results_of_the_web_recipe_suggest_its_language_option_when_all_is_dropped(printed):
    counters = {"language/documents_in": 10, "language/dropped/other_language": 10}
    job = {**REPORT["jobs"][0], "counters": counters, "config": {"blocks": [{"kind": "language"}]}}
    assert "language=de" in printed({**REPORT, "run": {"recipe": "web"}, "jobs": [job]})


def test_results_of_returns_the_loss_evaluation_and_generation_figures_of_a_report():
    found = [(figure["job"], figure["title"]) for figure in results_of(REPORT)]
    assert found == [
        ("train", "Loss"),
        ("results", "Held-out text"),
        ("results", "Multiple choice"),
        ("generate", "Generated text"),
    ]
    assert results_of(REPORT)[0]["lines"]["held out"][-1] == [400, 5.060254275798798]


def test_identical_table_reported_by_two_jobs_appears_once_in_the_results():
    report = copy.deepcopy(REPORT)
    again = copy.deepcopy(next(job for job in report["jobs"] if job["name"] == "results"))
    report["jobs"].append({**again, "name": "again"})
    assert results_of(report) == results_of(REPORT)


def test_printed_results_strip_control_characters_and_do_not_interpret_markup(printed):
    report = copy.deepcopy(REPORT)
    [texts] = [figure for job in report["jobs"] for figure in job["figures"] if figure["kind"] == "texts"]
    texts["items"][0] |= {"title": "[red]a\x1b[2J", "text": " \x9b31mb[/red]\u202e\x07 \r" + "long " * 500}
    report["funnel"][0]["dropped"][0][0] = "\x1b]0;title\x07[bold]reason"
    text = printed(report)
    assert "[[red]a[2J] 31mb[/red] long" in text
    assert "]0;title[bold]reason" in text
    assert not set(text) & set("\x1b\x9b\x07\r\u202e")
    assert text.count("long") < 100


def table(title, columns, rows):
    return {"kind": "table", "title": title, "columns": columns, "rows": rows}


def test_tables_of_final_jobs_are_printed_truncated_unless_empty_or_with_long_texts(printed):
    jobs = [
        {
            "name": "board",
            "is_last": True,
            "figures": [
                table(
                    "Leaderboard",
                    ["place", "model", "score"],
                    [[n, f"m{n}", n * 0.333] for n in range(1, 31)],
                ),
                table("Wide", [f"column {n}" for n in range(20)], [["x" * 50] * 20]),
                table("Side by side", ["kept", "dropped"], [["a " * 300, "b"]]),
                table("Held-out text", ["note"], [["the held-out text has 30 tokens, " * 5]]),
                table("Nothing", ["a", "b"], []),
            ],
        },
        {"name": "before", "is_last": False, "figures": [table("Tokenizer", ["what", "value"], [["a", 1]])]},
    ]
    text = printed({"funnel": [], "reading": [], "jobs": jobs})
    assert "  place  model  score\n      1  m1     0.333\n" in text
    assert "and 18 more rows" in text
    assert f"  {'x' * 35}…  {'x' * 35}…\n" in text
    assert max(map(len, text.splitlines())) <= 80
    for missing in ("Side by side", "Nothing", "Tokenizer", "Documents", "Loss"):
        assert missing not in text


def test_a_run_without_results_prints_nothing(printed):
    assert printed({"funnel": [], "reading": [], "jobs": []}) == ""


def test_next_step_hints_are_printed_only_for_a_complete_run_with_results(tmp_path, capsys):
    outputs = [{"name": f"checkpoint/{name}"} for name in ("index.json", "shard-00000.safetensors")]
    report = {"totals": {"state": "complete"}, "jobs": [{"name": "train", "outputs": outputs}]}
    print_next(report, str(tmp_path))
    assert capsys.readouterr().out == "", "there are no results here"
    (tmp_path / "latest").mkdir()
    print_next({**report, "totals": {"state": "failed"}}, str(tmp_path))
    assert capsys.readouterr().out == ""
    print_next(report, str(tmp_path))
    text = capsys.readouterr().out
    assert text.startswith(f"results: {tmp_path}/latest/")
    assert text.count("train/checkpoint") == 1
    assert f'tokenmill generate {tmp_path} "The first words"' in text


@pytest.mark.parametrize("has_output_file", [False, True])
def test_summary_ends_with_one_command_and_names_no_unwritten_file(has_output_file, tmp_path, capsys):
    job = {"name": "sft", "outputs": [{"name": "checkpoint/index.json"}], "is_last": True}
    report = {"totals": {"state": "complete"}, "jobs": [{**job, "training": {"step": 1}}]}
    (tmp_path / "latest").mkdir()
    print_next(report, str(tmp_path), is_brief=True, is_chat=True, has_output_file=has_output_file)
    *paths, command = capsys.readouterr().out.splitlines()
    assert paths == ([] if has_output_file else [f"results: {tmp_path}/latest/sft/checkpoint/"])
    assert command == f"talk to the model: tokenmill chat {tmp_path}"


def test_no_command_is_suggested_for_a_model_that_was_only_imported_for_another_job(tmp_path, capsys):
    imported = {"name": "import-model", "outputs": [{"name": "checkpoint/index.json"}], "is_last": False}
    answer = {"name": "answer", "outputs": [{"name": "documents/00000.jsonl"}], "is_last": True}
    (tmp_path / "latest").mkdir()
    print_next({"totals": {"state": "complete"}, "jobs": [imported, answer]}, str(tmp_path), is_brief=True)
    assert capsys.readouterr().out.endswith(f"tokenmill inspect {tmp_path}\n")


def test_html_results_include_the_heldout_loss_and_model_option_tables_of_training():
    jobs = [{"counters": {}, **job} for job in copy.deepcopy(REPORT["jobs"])]
    titles = ["Held-out loss before and after", "Options of the model of train", "Details"]
    train = next(job for job in jobs if job["name"] == "train")
    train["figures"] += [{"kind": "table", "title": each, "columns": ["a"], "rows": [[1]]} for each in titles]
    assert [results_html({**REPORT, "jobs": jobs}).count(title) for title in titles] == [1, 1, 0]


def test_run_without_a_training_job_prints_its_token_counts(printed):
    bars = {"kind": "bars", "title": "Tokens", "rows": [["train", 27786], ["heldout", 0]]}
    job = {**REPORT["jobs"][0], "name": "tokens", "figures": [bars]}
    assert "  tokens  train    27,786\n" in printed({**REPORT, "jobs": [job]})


@pytest.mark.parametrize("value", [0.25, float("nan"), float("inf"), None])
def test_custom_figure_titled_tokens_is_not_printed_as_token_counts(printed, value):
    bars = {"kind": "bars", "title": "Tokens", "rows": [["own share", value]]}
    assert "own share" not in printed({**REPORT, "jobs": [{**REPORT["jobs"][0], "figures": [bars]}]})
