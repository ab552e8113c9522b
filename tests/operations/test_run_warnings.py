"""The warnings of a run reach the top of its report and the notification of its end."""

import tokenmill
from tokenmill.operations import notify
from tokenmill.operations.report_sections.run_warnings import list_warnings, warnings_html
from tokenmill.run_folder.reporting.telemetry import Report


def test_run_warnings_are_deduplicated_across_jobs_and_html_escaped():
    figures = Report()
    figures.warn("Sandbox", "The <network> is open.")
    figures.note("Rows", "Only a note.")
    first = {"name": "a", "figures": list(figures.figures), "counters": {}}
    figures.warn("Skipped documents", "doc-1", "doc-2")
    figures.warn("Unchecked documents in b", "Half is unchecked.")
    second = {"name": "b", "figures": figures.figures, "counters": {"skipped_documents/raised": 2}}
    report = {"jobs": [first, second]}
    expected = ["b skipped 2 documents.", "a, b: The <network> is open.", "b: Half is unchecked."]
    assert list_warnings(report) == expected
    assert "&lt;network&gt;" in warnings_html(report)
    assert not warnings_html({"jobs": []})


def test_warnings_appear_in_the_completion_notification_and_the_report_header(tmp_path, monkeypatch):
    sent = []
    channel = notify.Channel("test", (), lambda message, redactor: sent.append(message.plain()))
    monkeypatch.setattr(notify, "channels", lambda *arguments: [channel])
    (tmp_path / "a.jsonl").write_text('{"text": "Some text."}\n')
    (tmp_path / "recipe.yaml").write_text(f"""
name: code
inputs: {{source: "{tmp_path}/a.jsonl"}}
jobs:
  filter:
    entry: tokenmill.data.pipeline.run
    inputs: {{source: source}}
    config: {{blocks: [{{kind: code_licence, keep_unknown: true, licences: [BSD]}}]}}
""")
    tokenmill.run(tmp_path / "recipe.yaml", tmp_path / "run", executor="local", notify=["mailto:me@a.test"])
    assert sent[-1]["num_warnings"] == 2
    assert sent[-1]["text"].startswith("code complete: 1 of 1 jobs complete, 2 warnings in report.html\n")
    header = (tmp_path / "run/report.html").read_text().partition("</header>")[0]
    assert "filter: The block code_licence had nothing to judge" in header
    assert "code_licence.licences matched no document" in header
