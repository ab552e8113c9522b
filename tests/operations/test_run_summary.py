"""The summary at the end of a run; the report is that of a run of the quickstart."""

import json
from pathlib import Path

import pytest

from tokenmill.operations.run_summary import print_summary
from tokenmill.operations.tables import print_funnel
from tokenmill.run_folder.reporting.telemetry import Report

REPORT = json.loads((Path(__file__).parents[1] / "executors/golden/quickstart_report.json").read_text())


@pytest.fixture
def summarize(capsys, monkeypatch):
    monkeypatch.setenv("COLUMNS", "100")

    def read_summary(*figures, **values):
        jobs = [{"counters": {}, **job} for job in REPORT["jobs"]]
        last = {**jobs[-1], "name": "last", "is_last": True, "figures": list(figures)}
        print_summary({**REPORT, "jobs": [*jobs, last], **values})
        return capsys.readouterr().out

    return read_summary


def test_summary_shows_two_tables_and_names_the_others(summarize):
    text = summarize({"kind": "table", "title": "Places", "columns": ["a", "b"], "rows": [["first", 1]]})
    assert "\nHeld-out text\n" in text
    assert "\nMultiple choice\n" in text
    assert "The report also has: Places\n" in text
    assert "first" not in text


def test_summary_counts_every_loss_although_other_results_fill_its_tables(summarize):
    rows = {"kind": "bars", "title": "Rows", "rows": [["kept", 7], ["too_long", 3]]}
    reading = {"name": "read", "broken": [["json", 9]], "skipped": [["type_warcinfo", 4], ["empty", 2]]}
    reading["noted"] = [["pdf_partly_scanned", 5], ["wiki_lost_inline_convert", 1]]
    reading["noted"].append(["pdf_running_lines_removed", 3])
    text = summarize(rows, reading=[reading])
    assert "filter kept 670 of 1,733 documents, and dropped 358 for c4_quality: curly_bracket" in text
    assert "Rows of last: 7 kept, 3 too_long\n" in text
    assert "Input records of read: 9 unreadable: json; 2 passed over: empty; 5 odd, but read:" in text
    assert "pdf_partly_scanned\n" in text


def test_summary_counts_input_files_in_one_line_and_only_if_some_were_skipped(summarize):
    files = {"kind": "bars", "title": "Input files by type", "rows": [[".csv: read", 2], [".txt: read", 1]]}
    assert "Files of" not in summarize(files)
    files["rows"].append([".png: skipped, images", 4])
    assert "Files of last, read: 2 .csv, 1 .txt; skipped, images: 4 .png\n" in summarize(files)


@pytest.mark.parametrize(("num_kept", "line"), [(85, "-1  fifth"), (84, "-2  for other reasons")])
def test_funnel_names_the_last_reason_instead_of_other_reasons(capsys, num_kept, line):
    dropped = [["first", 5], ["second", 4], ["third", 3], ["fourth", 2], ["fifth", 1]]
    print_funnel([{"name": "clean", "documents_in": 100, "documents": num_kept, "dropped": dropped}])
    assert line in capsys.readouterr().out.splitlines()[-1]


def test_summary_names_the_sources_that_pretraining_has_repeated(summarize):
    table = {"kind": "table", "title": "Sources and how often they are read"}
    table["columns"] = ["source", "tokens in it", "epochs"]
    table["rows"] = [["books", "10", "12.5"], ["news", "900", "0.5"]]
    assert "Sources that pretraining has repeated: books (12.50 epochs)" in summarize(table)


@pytest.mark.parametrize(("term", "is_shown"), [(0.5, False), (0.25, True)])
def test_summary_shows_the_only_term_of_a_reward_only_if_it_differs(summarize, term, is_shown):
    table = {"kind": "table", "title": "Before and after last", "columns": ["metric", "after"]}
    table["rows"] = [["held-out reward", 0.5], ["held-out reward/number", term]]
    job = {**REPORT["jobs"][0], "counters": {}, "is_last": True, "figures": [table]}
    text = summarize(jobs=[job])
    assert "held-out reward " in text
    assert ("reward/number" in text) == is_shown


def test_warning_of_several_jobs_is_printed_once(summarize):
    recorded = Report()
    recorded.warn("Data", "Add rows.")
    job = {**REPORT["jobs"][0], "counters": {}, "figures": recorded.figures}
    text = summarize(jobs=[{**job, "name": "a"}, {**job, "name": "b"}])
    assert text.count("Add rows.") == 1
    assert "warning: a, b: Add rows.\n" in text
