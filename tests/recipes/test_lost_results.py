"""A run whose jobs are complete fails if its result is not what the command asked for."""

import json

import pytest
from typer.testing import CliRunner

import tokenmill
from tokenmill.backends.local import LocalExecutor
from tokenmill.cli import app
from tokenmill.errors import InputError
from tokenmill.operations.explain import explain_run
from tokenmill.operations.report_sections.protection import refuse_unchecked_code
from tokenmill.operations.watch import Watcher


@pytest.mark.not_quick
def test_typed_blocklist_that_meets_no_url_fails_its_job_before_the_next_one_runs(tmp_path):
    (tmp_path / "rows.jsonl").write_text('{"text": "a", "link": "https://bad.test/a"}\n')
    job = {
        "entry": "tokenmill.data.pipeline.run",
        "inputs": {"source": "documents"},
        "config": {"blocks": [{"kind": "url"}]},
    }
    jobs = {"read": job, "next": {"entry": job["entry"], "inputs": {"source": "read"}}}
    recipe = {"name": "own", "inputs": {"documents": f"{tmp_path}/rows.jsonl"}, "jobs": jobs}
    (tmp_path / "own.yaml").write_text(json.dumps(recipe))

    def run(*overrides):
        blocklist = "jobs.read.config.blocks.url.domains=[other.test]"
        tokenmill.run(tmp_path / "own.yaml", tmp_path / "run", [blocklist, *overrides], executor="local")

    def read_states():
        return [view.status.state for view in Watcher(str(tmp_path / "run")).poll()]

    with pytest.raises(InputError, match=r"(?s)has checked no document.*url_key=NAME"):
        run()
    assert read_states() == ["failed", "waiting"]
    explanation = explain_run(str(tmp_path / "run"), LocalExecutor())
    assert explanation.state == "failed"
    assert "has checked no document" in explanation.sentences[0]
    report = json.loads((tmp_path / "run/report.json").read_text())
    assert [report["totals"]["state"], report["jobs"][0]["state"]] == ["failed", "failed"]
    run("jobs.read.config.reader.url_key=link")
    assert read_states() == ["complete", "complete"]


@pytest.mark.not_quick
def test_typed_blocklist_fails_if_one_file_of_rows_has_no_url_but_not_for_single_rows(tmp_path):
    (tmp_path / "a.jsonl").write_text('{"text": "a"}\n{"text": "b", "url": "https://good.test/b"}\n')
    (tmp_path / "b.jsonl").write_text('{"text": "c", "link": "https://bad.test/c"}\n')
    config = {"blocks": [{"kind": "url", "domains": ["bad.test"]}]}
    job = {"entry": "tokenmill.data.pipeline.run", "inputs": {"source": "documents"}, "config": config}
    recipe = {"name": "own", "inputs": {"documents": f"{tmp_path}/*.jsonl"}, "jobs": {"read": job}}
    (tmp_path / "own.yaml").write_text(json.dumps(recipe))

    def run(name, *overrides):
        tokenmill.run(tmp_path / "own.yaml", tmp_path / name, overrides, executor="local")

    run("one", f"inputs.documents={tmp_path}/a.jsonl")
    with pytest.raises(InputError, match=r"(?s)a file has no URLs.*blocks.url.missing_url=keep"):
        run("both")
    run("both", "jobs.read.config.blocks.url.missing_url=keep")


@pytest.mark.not_quick
def test_error_for_files_in_other_encodings_says_that_one_name_applies_to_all(tmp_path):
    (tmp_path / "in").mkdir()
    for number, encoding in enumerate(["utf-8"] * 6 + ["cp1251", "koi8_r"] * 2):
        (tmp_path / f"in/{number}.txt").write_text("Паромщик перевозит людей через реку.", encoding=encoding)
    job = {"entry": "tokenmill.data.pipeline.run", "inputs": {"source": "documents"}}
    recipe = {"name": "own", "inputs": {"documents": f"{tmp_path}/in"}, "jobs": {"read": job}}
    (tmp_path / "own.yaml").write_text(json.dumps(recipe))
    with pytest.raises(InputError, match=r"(?s)--encoding NAME.*applies to every file.*several encodings"):
        tokenmill.run(tmp_path / "own.yaml", tmp_path / "run", executor="local")


@pytest.mark.not_quick
def test_folder_with_many_unreadable_documents_fails_until_the_loss_is_accepted(tmp_path):
    (tmp_path / "in").mkdir()
    for name in (*(f"{n}.txt" for n in range(6)), *(f"{n}.docx" for n in range(4)), "d.png", "e.dwg"):
        (tmp_path / "in" / name).write_text("Every basket is weighed at the gate.")
    job = {"entry": "tokenmill.data.pipeline.run", "inputs": {"source": "documents"}}
    recipe = {"name": "own", "inputs": {"documents": f"{tmp_path}/in"}, "jobs": {"read": job}}
    (tmp_path / "own.yaml").write_text(json.dumps(recipe))

    def run(*overrides):
        tokenmill.run(tmp_path / "own.yaml", tmp_path / "run", overrides, executor="local")

    with pytest.raises(InputError, match=r"(?s)3 of 10 files.*4 damaged.*read.tolerance.lost_files=true"):
        run()
    repeat = ["repeat", str(tmp_path / "run"), "--executor=local", "--run-dir"]
    refused = CliRunner().invoke(app, [*repeat, str(tmp_path / "refused")])
    assert refused.exit_code == 1
    assert "--reuse read" in refused.stderr
    run("jobs.read.tolerance.lost_files=true")
    accepted = CliRunner().invoke(app, [*repeat, str(tmp_path / "accepted")])
    assert accepted.exit_code == 0
    assert "warning: read skipped" in accepted.stderr


@pytest.mark.parametrize(
    ("block", "event", "fix"),
    [
        ("code_licence", "dropped/no_licence", "keep_unknown=true"),
        ("code_source", "unjudged/no_origin", "format=code"),
    ],
)
def test_code_filter_that_could_judge_no_file_fails_its_job(block, event, fix):
    def check(count):
        counters = {f"{block}/documents_in": 2, f"{block}/{event}": count}
        refuse_unchecked_code({"jobs": [{"name": "filter", "counters": counters}]})

    check(1)
    with pytest.raises(InputError, match=fix):
        check(2)
