"""Tests that an edit of a small local input causes a rerun or an error, and is never ignored silently."""

import json
import os
import re
from pathlib import Path

import pytest
from typer.testing import CliRunner

from tokenmill.cli import app
from tokenmill.data.readers import read_documents
from tokenmill.executors.references.contents import SHIPPED_FILES
from tokenmill.executors.references.finder import HOME
from tokenmill.run_folder.jobs.job import Piece
from tokenmill.run_folder.reading import folders_of

RECIPE = """
name: copy
inputs: {rows: rows}
jobs:
  first: {entry: tokenmill.data.pipeline.run, inputs: {documents: rows}, config: {blocks: []}}
"""
RUN = "run recipe.yaml --run-dir run --executor local"


def invoke(command, code=0):
    done = CliRunner().invoke(app, command.split())
    assert done.exit_code == code, done.output
    return " ".join(done.output.split())


def texts():
    folder = folders_of("run")["first"]
    outputs = [each for each in folder.manifest()["outputs"] if each["name"].startswith("documents/")]
    pieces = [
        Piece(
            url=folder.at(o["path"]),
            name=o["name"],
            file_index=0,
            start=0,
            end=o["bytes"],
            num_bytes=o["bytes"],
        )
        for o in outputs
    ]
    return [document.text for document in read_documents(pieces)]


@pytest.fixture
def rows(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "recipe.yaml").write_text(RECIPE)
    (tmp_path / "rows").mkdir()
    (tmp_path / "rows/a.csv").write_text("text\none\n")
    return tmp_path / "rows/a.csv"


def test_input_edits_are_detected_by_content_and_undoing_one_restores_old_results(rows):
    invoke(RUN)
    first, stamp = folders_of("run")["first"].url, rows.stat().st_mtime

    # A new modification time alone is not an edit.
    os.utime(rows, (stamp + 99, stamp + 99))
    assert "changed" not in invoke(RUN)

    # New content with the old modification time is an edit. `--keep-old-inputs` keeps the old results.
    rows.write_text("text\ntwo\n")
    os.utime(rows, (stamp, stamp))
    assert "inputs.rows has changed" in invoke("plan recipe.yaml --run-dir run")
    assert "add --keep-old-inputs" in invoke("resume run", code=1)
    for command in ("resume run", RUN):
        assert "warning: inputs.rows has changed" in invoke(f"{command} --keep-old-inputs")
    assert texts() == ["one"]

    # A plain `run` processes the new content.
    assert "inputs.rows has changed" in invoke(RUN)
    assert "changed" not in invoke("resume run") + invoke(RUN)
    assert texts() == ["two"]

    # The two commands switch between the old and the new results.
    for _ in range(2):
        invoke("resume run --keep-old-inputs")
        assert texts() == ["one"]
    invoke(RUN)
    assert texts() == ["two"]

    # Restoring the content brings back the first job folder.
    rows.write_text("text\none\n")
    invoke(RUN)
    assert folders_of("run")["first"].url == first


def test_keep_old_inputs_is_refused_if_the_old_work_is_unfinished_or_deleted(rows):
    invoke(RUN)
    folder = Path(folders_of("run")["first"].url)
    (folder / "manifest.json").unlink()
    (folder / "progress/step-000001").mkdir(parents=True)
    rows.write_text("text\ntwo\n")
    assert "restore them" in invoke("resume run", code=1)
    assert "still need its earlier files" in invoke("resume run --keep-old-inputs", code=1)
    invoke(RUN)
    invoke("gc run --superseded")
    assert "no results from the earlier files" in invoke("resume run --keep-old-inputs", code=1)


def test_keep_old_inputs_reverts_only_the_most_recent_input_edit(rows, tmp_path):
    second = (
        "  second: {entry: tokenmill.data.pipeline.run, inputs: {documents: more}, config: {blocks: []}}\n"
    )
    (tmp_path / "recipe.yaml").write_text(RECIPE.replace("rows: rows", "rows: rows, more: more.csv") + second)
    (tmp_path / "more.csv").write_text("text\nold\n")
    invoke(RUN)
    old = folders_of("run")["second"].url
    rows.write_text("text\ntwo\n")
    invoke(RUN)
    (tmp_path / "more.csv").write_text("text\nnew\n")
    for _ in range(2):  # before that edit is followed, and after
        invoke("resume run --keep-old-inputs")
        assert (texts(), folders_of("run")["second"].url) == (["two"], old)
        invoke(RUN)
        assert folders_of("run")["second"].url != old


def test_input_that_crosses_the_size_limit_is_read_again_in_both_directions(rows, monkeypatch):
    monkeypatch.setattr("tokenmill.run_folder.listings.MAX_SMALL_BYTES", 10)
    rows.write_text("text\none\ntwo\n")
    invoke(RUN)
    rows.write_text("text\nnew\n")
    assert "add --keep-old-inputs" in invoke("resume run", code=1)
    invoke("resume run --keep-old-inputs")
    invoke(RUN)
    assert texts() == ["new"]
    rows.write_text("text\nanother large one\n")
    invoke(RUN)
    assert texts() == ["another large one"]


def test_edit_of_a_file_that_an_option_names_reruns_the_job(rows):
    rows.write_text("text,url\none,https://a.org/\ntwo,https://b.org/\n")
    Path("banned.txt").write_text("a.org\n")
    Path("recipe.yaml").write_text(RECIPE.replace("[]", "[{kind: url, domains_path: banned.txt}]"))
    invoke(RUN)
    Path("banned.txt").touch()
    assert "changed" not in invoke(RUN)
    Path("banned.txt").write_text("b.org\n")
    assert "the domains_path of the job first has changed" in invoke("resume run", code=1)
    invoke(RUN)
    assert texts() == ["one"]
    invoke("resume run --keep-old-inputs")
    assert texts() == ["two"]


def test_input_that_an_earlier_job_writes_is_listed_when_its_reader_starts(rows, tmp_path):
    script = {"entry": "tokenmill.mapping.script.run", "layout": "gang", "resources": {"tasks": 1}}
    script["config"] = {"command": ["cp", "rows/a.csv", "rows/b.csv"]}
    recipe = RECIPE.replace("config:", "after: [write], config:") + f"  write: {json.dumps(script)}\n"
    (tmp_path / "recipe.yaml").write_text(recipe)
    invoke(RUN)
    assert texts() == ["one", "one"]


def test_keep_old_inputs_is_refused_when_a_job_would_have_to_read_the_edited_file(rows):
    invoke(RUN)
    rows.write_text("text\ntwo\n")
    changed = f"{RUN} --set jobs.first.config.reader.id_key=k"
    assert "still need its earlier files" in invoke(f"{changed} --keep-old-inputs", code=1)
    released = Path(folders_of("run")["first"].at("released/documents.json"))
    released.parent.mkdir()
    released.write_text('{"is_whole": true}')
    remade = f"{RUN} --set jobs.first.keep=[documents] --keep-old-inputs"
    assert "still need its earlier files" in invoke(remade, code=1)
    rows.write_text("text\none\n")
    invoke(changed)
    assert texts() == ["one"]


def test_user_file_under_configs_data_is_not_mistaken_for_a_shipped_file(rows, tmp_path):
    files = [path for name in ("data", "evaluation") for path in (HOME / "configs" / name).rglob("*")]
    assert {str(path.relative_to(HOME / "configs")) for path in files if path.is_file()} == SHIPPED_FILES
    (tmp_path / "configs/recipes").mkdir(parents=True)
    rows.parent.rename("configs/data")
    invoke(f"{RUN} --set inputs.rows=configs/data/a.csv")
    Path("configs/data/a.csv").write_text("text\nnewer\n")
    invoke(f"{RUN} --set inputs.rows=configs/data/a.csv")
    assert texts() == ["newer"]


def test_spreadsheet_lock_files_do_not_count_as_an_input_edit(rows):
    invoke(RUN)
    for name in ("~$a.xlsx", ".~lock.a.csv#"):
        rows.with_name(name).write_bytes(b"\x05owner")
    assert "changed" not in invoke(RUN)
    assert texts() == ["one"]


def test_gc_keeps_superseded_outputs_that_another_run_may_still_read(rows):
    # A second run reads the first run's output, which an edit then supersedes. It is kept.
    first = RUN.replace("dir run", "dir runs/a/x")
    invoke(first)
    old = Path(folders_of("runs/a/x")["first"].url)
    invoke(RUN.replace("dir run", "dir runs/b/y") + " --set inputs.rows=runs/a/x:first.documents")
    rows.write_text("text\ntwo\n")
    invoke(first)
    invoke("gc runs --superseded")
    assert old.exists()

    # The output is also kept while the reading run is unreadable, in either folder.
    Path("runs/b/y/run.json").write_text("{")
    assert "runs/b/y, or one of its jobs, cannot be read" in invoke("gc runs --superseded", code=1)
    assert old.exists()
    Path("runs/b/y").rename("runs/a/y")
    assert "runs/a/y, or one of its jobs, cannot be read" in invoke("gc runs/a/x --superseded", code=1)
    assert old.exists()

    # It is kept when the reading run cannot be found, until the record of that reader is deleted.
    Path("runs/a/y/run.json").write_text('{"of": "another program"}')
    (old / "stall.json").write_text("{}")
    assert "runs/b/y read it and cannot be found" in invoke("gc runs/a/x --superseded")
    next(old.glob("readers/*")).unlink()
    invoke("gc runs/a/x --superseded")
    assert not old.exists()


def test_run_without_recorded_digests_still_detects_added_and_deleted_input_files(rows, tmp_path):
    invoke(RUN)
    record = json.loads((tmp_path / "run/run.json").read_text())
    del record["first_contents"]
    (tmp_path / "run/run.json").write_text(json.dumps(record))
    plan = Path(folders_of("run")["first"].at("plan.jsonl"))
    plan.write_text(re.sub(r" \d+ sha256:\w+", "", plan.read_text()))  # such a run has recorded only sizes
    os.utime(rows, (rows.stat().st_mtime + 99,) * 2)
    for _ in range(2):
        assert "may have changed" in invoke(RUN)
    rows.with_name("b.csv").write_text("text\ntwo\n")
    invoke(RUN)
    assert texts() == ["one", "two"]
    rows.unlink()
    invoke(RUN)
    assert texts() == ["two"]
