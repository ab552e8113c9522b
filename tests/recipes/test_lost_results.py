"""A run whose jobs are complete fails if its result is not what the command asked for."""

import json

import pytest

import tokenmill
from tokenmill.backends.local import LocalExecutor
from tokenmill.errors import InputError
from tokenmill.operations.explain import explain_run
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
def test_folder_whose_documents_are_mostly_unreadable_fails_until_the_loss_is_accepted(tmp_path):
    (tmp_path / "in").mkdir()
    for name in ("a.txt", "b.docx", "c.docx", "d.png", "e.dwg"):
        (tmp_path / "in" / name).write_text("Every basket is weighed at the gate.")
    job = {"entry": "tokenmill.data.pipeline.run", "inputs": {"source": "documents"}}
    recipe = {"name": "own", "inputs": {"documents": f"{tmp_path}/in"}, "jobs": {"read": job}}
    (tmp_path / "own.yaml").write_text(json.dumps(recipe))

    def run(*overrides):
        tokenmill.run(tmp_path / "own.yaml", tmp_path / "run", overrides, executor="local")

    with pytest.raises(InputError, match=r"(?s)half of 3 files.*2 damaged.*read.tolerance.lost_files=true"):
        run()
    run("jobs.read.tolerance.lost_files=true")
