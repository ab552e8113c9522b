"""Tests of loading a model from a run whose training has not finished."""

import os

import ledgers
import pytest
from trainings_by_hand import make_training

from tokenmill import storage
from tokenmill.backends.slurm.commands.queue_view import QueueView
from tokenmill.errors import InputError
from tokenmill.executors.waiting.submissions import QueuedJob
from tokenmill.inference.resolving import folder_of, resolve_model


@pytest.mark.parametrize("suffix", ["", ":train.checkpoint"])
def test_unfinished_run_resolves_to_or_suggests_its_newest_complete_checkpoint(suffix, tmp_path):
    def find(run):
        return folder_of(run + suffix, "checkpoint")

    folder = make_training(tmp_path)
    with pytest.raises(InputError, match="the run has no checkpoint"):
        find(str(tmp_path))
    for name in ("step-000050/index.json", "step-000100/index.json", "step-000150/shard-00000.safetensors"):
        ledgers.write(folder, f"progress/{name}")
    for ranks in (2, 4):  # with other ranks the job has another folder
        make_training(tmp_path, ranks)
        if ranks == 2:
            assert find(str(tmp_path)) == f"{folder.url}/progress/step-000100"
            continue
        with pytest.raises(InputError, match="the training job train is not complete") as caught:
            find(str(tmp_path))
        assert f"{folder.url}/progress/step-000100; or tokenmill resume {tmp_path}" in caught.value.fix
        assert ("with earlier options" in caught.value.got) == (ranks == 4)


@pytest.mark.parametrize("has_file_times", [True, False])
def test_error_suggests_the_last_written_checkpoint_among_superseded_training_jobs(
    has_file_times, tmp_path, monkeypatch
):
    for ranks, step in ((1, 900), (2, 100)):
        folder = make_training(tmp_path, ranks)
        path = ledgers.write(folder, f"progress/step-{step:06d}/index.json")
        os.utime(folder.at(path), (ranks, ranks))
        ledgers.attempt(folder, 0, "aa-0", "error", started=-ranks if has_file_times else ranks)
    make_training(tmp_path, 4)
    if not has_file_times:  # as on an object store
        monkeypatch.setattr(storage, "written_at", lambda url: None)
    with pytest.raises(InputError, match="step 100, with earlier options"):
        folder_of(str(tmp_path), "checkpoint")


def test_error_suggests_the_model_that_finished_training_with_earlier_options(tmp_path, monkeypatch):
    earlier = make_training(tmp_path)
    path = ledgers.write(earlier, "progress/step-000010/index.json")
    make_training(tmp_path, 4)
    manifests = {earlier.url: {"outputs": [{"name": "checkpoint/index.json", "path": path}]}}
    ledgers.write(earlier, "manifest.json")
    monkeypatch.setattr(type(earlier), "manifest", lambda self: manifests.get(self.url))
    with pytest.raises(InputError, match="finished with earlier options") as caught:
        folder_of(str(tmp_path), "checkpoint")
    assert f"tokenmill generate {earlier.url}/progress/step-000010 " in caught.value.fix
    os.remove(earlier.at(path))
    with pytest.raises(InputError, match="no checkpoint yet"):
        folder_of(str(tmp_path), "checkpoint")


@pytest.mark.parametrize(("state", "command"), [("RUNNING", "status"), ("PENDING", "status"), ("", "resume")])
def test_unfinished_run_error_suggests_resume_only_if_the_job_is_not_queued(
    state, command, tmp_path, monkeypatch
):
    jobs = [QueuedJob("n", "7", "ada", state, "gpu", "")] if state else []
    monkeypatch.setattr(QueueView, "jobs", lambda self, token: jobs)
    ledgers.write(make_training(tmp_path, 4), "progress/step-000100/index.json")
    ledgers.launch(make_training(tmp_path), "aa", "slurm")
    with pytest.raises(InputError, match=f"or tokenmill {command} "):
        resolve_model(str(tmp_path))


def test_failed_training_must_be_named_by_its_step_unlike_a_stopped_one(tmp_path):
    folder = make_training(tmp_path)
    ledgers.write(folder, "progress/step-000100/index.json")
    ledgers.attempt(folder, 0, "aa-0", "stopped")
    resolve_model(str(tmp_path)).refuse_unintended_weights()
    ledgers.attempt(folder, 0, "aa-1", "error", sequence=[0, 1])
    with pytest.raises(InputError, match=r"(?s)has failed.*@100"):
        resolve_model(str(tmp_path)).refuse_unintended_weights()
