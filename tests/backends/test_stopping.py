"""After Ctrl-C a training gets the time to save, and a hung one still ends."""

import signal

import pytest

from tokenmill import storage
from tokenmill.backends import processes, stopping
from tokenmill.backends.local import LocalExecutor
from tokenmill.backends.mpi import executor as mpi_executor
from tokenmill.executors.control.driver import run_recipe
from tokenmill.operations.tables import print_views
from tokenmill.operations.watch import Watcher
from tokenmill.run_folder.jobs.job import Job, Recipe
from tokenmill.run_folder.reading import folders_of


def interrupt(run, executor, **config):
    """Run the training until Ctrl-C; return the record of its attempt."""

    def on_change(_):
        if storage.list_names(folders_of(str(run))["train"].at("status")):
            raise KeyboardInterrupt

    job = Job(name="train", entry="slow_saver.train", config=config, layout="gang")
    with pytest.raises(KeyboardInterrupt):
        run_recipe(Recipe(name="stop", inputs={}, jobs=(job,)), str(run), executor, on_change=on_change)
    [record] = folders_of(str(run))["train"].attempts()
    return record


def test_a_training_saves_beyond_the_grace_period(tmp_path, monkeypatch, caplog):
    monkeypatch.setattr(processes, "_GRACE_SECONDS", 0.0)
    assert interrupt(tmp_path, processes.ProcessesExecutor(1))["outcome"] == "stopped"
    assert "a second Ctrl-C ends it at once" in caplog.text


@pytest.mark.parametrize("is_repeated", [False, True])
def test_a_hung_training_ends_and_its_loss_is_named(tmp_path, monkeypatch, capsys, is_repeated):
    if is_repeated:
        monkeypatch.setattr(stopping._log, "warning", lambda *_: signal.raise_signal(signal.SIGINT))
    else:
        monkeypatch.setattr(stopping, "SAVE_SECONDS", 0.1)
    assert interrupt(tmp_path, processes.ProcessesExecutor(1), hangs=True)["outcome"] == "running"
    [view] = views = Watcher(str(tmp_path)).poll()
    assert view.usage.task_seconds > 0
    print_views(views)
    assert "train: it has lost 9 steps that it had not saved" in capsys.readouterr().out


def test_the_signal_of_cancel_lets_a_training_save_that_its_mark_has_stopped(tmp_path, monkeypatch):
    def on_change(_):
        folder = folders_of(str(tmp_path))["train"]
        if storage.list_names(folder.at("status")):
            storage.write_atomic(folder.at("cancelled.json"), b"{}")

    def signal_once(*_):
        monkeypatch.undo()
        signal.raise_signal(signal.SIGINT)

    monkeypatch.setattr(stopping._log, "warning", signal_once)
    recipe = Recipe(
        name="stop", inputs={}, jobs=(Job(name="train", entry="slow_saver.train", layout="gang"),)
    )
    with pytest.raises(KeyboardInterrupt):
        run_recipe(recipe, str(tmp_path), processes.ProcessesExecutor(1), on_change=on_change)
    assert [each["outcome"] for each in folders_of(str(tmp_path))["train"].attempts()] == ["stopped"]


def test_a_training_in_the_driver_saves_too(tmp_path, monkeypatch):
    assert interrupt(tmp_path / "once", LocalExecutor(), num_signals=1)["outcome"] == "stopped"
    monkeypatch.setattr(stopping, "REPEAT_SECONDS", 0.0)
    assert interrupt(tmp_path / "twice", LocalExecutor(), num_signals=2)["outcome"] == "running"
    monkeypatch.setattr(stopping, "SAVE_SECONDS", 0.1)
    assert (
        interrupt(tmp_path / "hung", LocalExecutor(), num_signals=1, hangs=True)["killed_after_seconds"] > 0
    )


@pytest.mark.usefixtures("mpi")
def test_a_training_under_mpi_saves_too(tmp_path, monkeypatch):
    monkeypatch.setattr(mpi_executor, "_GRACE_SECONDS", 0.0)
    assert interrupt(tmp_path, mpi_executor.MpiExecutor(1))["outcome"] == "stopped"
