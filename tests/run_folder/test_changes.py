"""Inputs that change between launches: refused if results depend on the old ones, else read again."""

import os
import shutil
from dataclasses import replace
from pathlib import Path

import pytest
from entries import make_recipe

from tokenmill.backends.local import LocalExecutor
from tokenmill.errors import InputChangedError, JobError
from tokenmill.executors.control.driver import run_recipe
from tokenmill.run_folder.changes import _is_deleted, changed_inputs
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.run_folder.reading import folders_of


def upper(run: Path) -> JobFolder:
    return folders_of(str(run), "upper")["upper"]


def written(run: Path) -> str:
    """Output of the first job."""
    manifest = upper(run).manifest()
    assert manifest is not None
    return "".join(Path(upper(run).at(output["path"])).read_text() for output in manifest["outputs"])


def test_changed_input_files_are_refused_and_finished_outputs_are_kept(
    text_folder: Path, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    recipe, run = make_recipe(text_folder), tmp_path / "run"
    run_recipe(recipe, str(run), LocalExecutor())
    before = written(run)
    run_recipe(recipe, str(run), LocalExecutor())
    assert "changed" not in caplog.text
    with (text_folder / "0.jsonl").open("a") as file:
        file.write("one more\n")
    (text_folder / "3.jsonl").write_text("a new file\n")
    (text_folder / "1.jsonl").unlink()  # no job needs it any more
    os.utime(text_folder / "2.jsonl", (5, 5))  # a small file that was only touched is no change
    with pytest.raises(InputChangedError, match="since the job upper read it") as refusal:
        run_recipe(recipe, str(run), LocalExecutor())
    changes = ["0.jsonl had 2,200 bytes, now has 2,209", "1.jsonl no longer exists", "3.jsonl is new"]
    assert refusal.value.got == "; ".join(f"{text_folder}/{change}" for change in changes)
    assert written(run) == before


def test_deleted_input_file_is_refused_unless_whole_input_folder_is_gone(text_folder, tmp_path, caplog):
    recipe, run = make_recipe(text_folder), tmp_path / "run"
    run_recipe(recipe, str(run), LocalExecutor())
    (text_folder / "1.jsonl").unlink()
    with pytest.raises(InputChangedError, match="no longer exists"):
        run_recipe(recipe, str(run), LocalExecutor())
    shutil.rmtree(text_folder)
    run_recipe(recipe, str(run), LocalExecutor())
    assert "changed" not in caplog.text


def test_unreachable_input_file_is_not_considered_deleted(tmp_path):
    file = tmp_path / "1.jsonl"
    assert _is_deleted(str(file))
    file.symlink_to(file)  # the loop gives another error than ENOENT, as a stale mount does
    assert not _is_deleted(str(file))


def test_file_displaced_from_first_n_selection_is_not_reported_as_deleted(text_folder, tmp_path, caplog):
    recipe, run = make_recipe(text_folder), tmp_path / "run"
    recipe = replace(recipe, inputs=dict.fromkeys(recipe.inputs, (f"{text_folder}#first=2",)))
    run_recipe(recipe, str(run), LocalExecutor())
    (text_folder / "00.jsonl").write_text("a new file\n")
    run_recipe(recipe, str(run), LocalExecutor(), retry_failed=True)
    assert "00.jsonl is new" in caplog.text
    assert "no longer exists" not in caplog.text


def test_pruned_checkpoint_is_not_reported_as_changed_input(text_folder, tmp_path, caplog):
    progress = tmp_path / "training/jobs/train-0123456789/progress"
    shutil.copytree(text_folder, progress)
    recipe, run = make_recipe(progress), tmp_path / "run"
    run_recipe(recipe, str(run), LocalExecutor())
    (progress / "1.jsonl").unlink()
    run_recipe(recipe, str(run), LocalExecutor())
    assert "changed" not in caplog.text


def test_rerun_reads_whole_input_after_the_failing_file_was_corrected(
    text_folder: Path, tmp_path: Path
) -> None:
    recipe, run = make_recipe(text_folder, shards=1, fail_on="line 0 000"), tmp_path / "run"
    with pytest.raises(JobError):
        run_recipe(recipe, str(run), LocalExecutor())
    path = text_folder / "0.jsonl"
    path.write_text(path.read_text().replace("line 0 000", "a line of some length") + "one more\n")
    assert len(changed_inputs(upper(run))) == 1
    run_recipe(recipe, str(run), LocalExecutor())  # the same command, without asking to try again
    assert "ONE MORE" in written(run)
    assert "LINE 2 199" in written(run)


def test_job_with_checkpoint_keeps_its_shard_plan_when_an_input_file_is_added(
    text_folder: Path, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """Weeks of checkpoints must not be discarded because an input file was added."""
    recipe, run = make_recipe(text_folder, shards=1, fail_on="line 0 000"), tmp_path / "run"
    with pytest.raises(JobError):
        run_recipe(recipe, str(run), LocalExecutor())
    checkpoint = Path(upper(run).at("progress", "step-1"))
    checkpoint.parent.mkdir(exist_ok=True)
    checkpoint.write_text("weights")
    plan = Path(upper(run).at("plan.jsonl")).read_bytes()
    (text_folder / "3.jsonl").write_text("a new file\n")
    with pytest.raises(JobError):
        run_recipe(recipe, str(run), LocalExecutor(), retry_failed=True)
    assert "3.jsonl is new" in caplog.text
    assert checkpoint.exists()
    assert Path(upper(run).at("plan.jsonl")).read_bytes() == plan
