"""Runs of another release are converted in memory, keep their job folders, and have one release at a time."""

import json
import pkgutil
import shutil
import sys
import zipfile
from dataclasses import replace
from pathlib import Path
from unittest import mock

import pytest
from typer.testing import CliRunner

import tokenmill
from tokenmill import recipes
from tokenmill.api.resuming.loading import ResumeRequest, load_resumed_run
from tokenmill.api.resuming.request import Resumption
from tokenmill.cli import app
from tokenmill.config.values import load_entry
from tokenmill.executors.frozen.snapshot import has_other_release
from tokenmill.migrations import records
from tokenmill.migrations.entries import list_old_entries
from tokenmill.run_folder.graph import identity_of, lay_out, write_run
from tokenmill.run_folder.jobs.job import Job, Recipe
from tokenmill.run_folder.reading import folders_of, read_run

OLD = "tokenmill.data.train_unigram.run"
NEW = "tokenmill.data.trained.train_unigram.run"


def store(run, *jobs):
    recipe = Recipe(name="a", inputs={}, jobs=jobs)
    nodes = lay_out(recipe, str(run))
    write_run(recipe, str(run), nodes)
    return {name: node.folder_name for name, node in nodes.items()}


def mark_as_other_release(run):
    path = Path(run, "run.json")
    path.write_text(json.dumps(json.loads(path.read_text()) | {"tokenmill": "0.0.1"}))


def test_every_renamed_entry_names_a_function_of_an_existing_file():
    package_parent = Path(tokenmill.__file__).parents[1]
    for entry in list_old_entries().values():
        module, _, function = entry.rpartition(".")
        assert f"\ndef {function}(" in (package_parent / f"{module.replace('.', '/')}.py").read_text()


def test_recipe_may_use_the_old_name_of_an_entry(tmp_path):
    path = tmp_path / "recipe.yaml"
    job = {"entry": OLD, "inputs": {"documents": "texts"}, "sharding": {"mode": "whole"}}
    path.write_text(json.dumps({"name": "a", "inputs": {"texts": None}, "jobs": {"train": job}}))
    assert recipes.load_recipe(str(path), need_inputs=False).jobs[0].entry == NEW
    assert load_entry(OLD) == load_entry(NEW)


@pytest.mark.parametrize("module", ["data.train_classifier", "data.trained.train_classifier"])
def test_job_identity_is_unchanged_when_its_entry_function_moves(module):
    released = "c5f12ae14288d71657e1705509ebe427873dd257658c77965e851a4d8b00966a"
    assert identity_of(Job(name="a", entry=f"tokenmill.{module}.run"), {}) == released


def test_job_identity_is_unchanged_when_an_entry_named_in_its_config_moves():
    def identity(entry):
        return identity_of(Job(name="a", entry="a.run", config={"definition": {"entry": entry}}), {})

    assert identity(OLD) == identity(NEW) != identity("b.run")


def test_job_record_without_a_revision_has_the_first_one(tmp_path):
    store(tmp_path, Job(name="a", entry="a.run"))
    path = Path(folders_of(str(tmp_path))["a"].url, "job.yaml")
    record = json.loads(path.read_text())
    del record["revision"]
    path.write_text(json.dumps(record))
    assert folders_of(str(tmp_path))["a"].revision == 1


def test_job_record_gets_the_version_of_its_driver_and_loses_its_former_config():
    job = {"entry": "a.run", "config": {}}
    stored = {"job": job | {"former_config": {"level": 1}}, "tokenmill": "0.1.0", "driver_version": "0.5.0"}
    assert records.upgrade_job_record(stored) == {"job": job, "tokenmill": "0.5.0"}


def test_records_are_read_with_current_entry_names_and_stay_unchanged_on_disk(tmp_path):
    folder_names = store(tmp_path, Job(name="a", entry=OLD, config={"other": {"entry": OLD, "config": {}}}))
    stored = {path: path.read_bytes() for path in tmp_path.rglob("*") if path.is_file()}
    job = folders_of(str(tmp_path))["a"].job
    assert (job.entry, job.config["other"]["entry"]) == (NEW, NEW)
    assert read_run(str(tmp_path))["recipe"]["jobs"][0]["entry"] == NEW
    assert {path: path.read_bytes() for path in stored} == stored
    assert store(tmp_path, job) == folder_names


def test_unfinished_run_of_a_removed_entry_opens_and_resumes_its_other_jobs(tmp_path):
    follow = Job(name="follow", entry="tokenmill.evaluation.follow.run", config={"folder": "other"})
    other = Job(name="other", entry="tokenmill.evaluation.following.run", config={"models": ["a"]})
    store(tmp_path / "both", other, follow)
    store(tmp_path / "alone", follow)
    for command in ("status", "report", "verify", "explain"):
        done = CliRunner().invoke(app, [command, str(tmp_path / "alone")])
        assert done.exit_code == 0, done.output
    done = CliRunner().invoke(app, ["resume", str(tmp_path / "alone")])
    assert "evaluate TRAINING --follow" in done.output
    resumed = load_resumed_run(ResumeRequest(run_dir=str(tmp_path / "both"), resumption=Resumption()))
    assert [job.name for job in resumed.recipe.jobs] == ["other"]


def test_job_whose_options_a_migration_changes_keeps_its_folder_also_after_a_detour(tmp_path, monkeypatch):
    first = Job(name="first", entry="a.run", config={"level": 1, "deleted": 1})
    second = Job(name="second", entry="b.run", inputs={"text": "first.text"})
    folder_names = store(tmp_path, first, second)
    mark_as_other_release(tmp_path)

    def drop_option(job):
        return job | {"config": {key: value for key, value in job["config"].items() if key != "deleted"}}

    monkeypatch.setattr(records, "_DEFINITION_CONVERSIONS", (drop_option,))
    first = replace(first, config={"level": 1})
    assert store(tmp_path, first, second) == folder_names
    changed_names = store(tmp_path, replace(first, config={"level": 2}), second)
    assert set(changed_names.values()).isdisjoint(folder_names.values())
    assert store(tmp_path, first, second) == folder_names


@pytest.mark.parametrize(
    "name",
    [
        "data.document:Document",
        "executors.frozen.pickles:_cache",
        "mapping.command:CommandResult",
        "mapping.command:ShellCommand",
        "mapping.placeholders:CommandTemplate",
        "mapping.placeholders:Placeholder",
        "mapping.records:_definition",
    ],
)
def test_names_in_stored_pickles_do_not_move(name):
    value = pkgutil.resolve_name(f"tokenmill.{name}")
    assert f"{value.__module__}:{value.__qualname__}" == f"tokenmill.{name}"


@pytest.mark.not_quick
def test_queued_run_of_another_release_is_handed_over_or_cancelled_first(fake_slurm, tmp_path, monkeypatch):
    def invoke(line, code=0):
        result = CliRunner().invoke(app, line.split())
        assert result.exit_code == code, result.output
        return result.output

    monkeypatch.chdir(tmp_path)
    shutil.copy(Path(__file__).parents[1] / "support/words.yaml", ".")
    Path("lines.jsonl").write_text("a line\n")
    fake_slurm.configure(max_running=0)
    start = "run words.yaml --run-dir run --set lines=lines.jsonl --executor slurm --detach"
    invoke(start)
    mark_as_other_release("run")
    [archive] = Path("run/code").glob("tokenmill-*.zip")
    archive.unlink()
    with zipfile.ZipFile(archive, "w") as other:
        other.writestr("tokenmill/__init__.py", '__version__ = "0.0.1"')
    assert has_other_release("run")

    # The frozen release gets a flag that this release does not know.
    with monkeypatch.context() as patch:
        restart = mock.Mock(side_effect=SystemExit(0))
        patch.setattr("os.execve", restart)
        patch.setattr(sys, "argv", ["tokenmill", "resume"])
        invoke("resume run --old-flag 3")
        assert restart.call_args.args[1][-4:] == ["resume", "run", "--old-flag", "3"]

    stored = Path("run/run.json").read_bytes()
    for line in (start, "resume run --update-code --detach", "resume run --executor local"):
        assert "tokenmill cancel" in invoke(line, code=1)
    assert Path("run/run.json").read_bytes() == stored
    invoke("cancel run")
    invoke("resume run --update-code --detach")
    assert read_run("run")["tokenmill"] == tokenmill.__version__
