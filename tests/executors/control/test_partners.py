"""A trainer and its sampler on the GPUs of one machine."""

import pytest
from sharing_jobs import make_job, make_recipe, read_marks

from tokenmill.api.admission import AdmissionOptions, admit_run
from tokenmill.backends.local import LocalExecutor
from tokenmill.backends.processes import ProcessesExecutor
from tokenmill.errors import JobError, SubmissionError
from tokenmill.executors.control.driver import run_recipe

GPU = {"gpus": 1, "max_attempts": 1}


@pytest.fixture(autouse=True)
def two_gpus(monkeypatch):
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "0,1")


def pair(folder, name, ranks=1):
    trainer = make_job(folder, f"t{name}", ranks=ranks, resources=GPU, awaits=[f"s{name}-0"])
    return trainer, make_job(
        folder, f"s{name}", count=2, resources=GPU, trainer=f"t{name}", awaits=[f"t{name}-0"]
    )


@pytest.mark.parametrize(
    ("executor", "fix"), [(ProcessesExecutor(4), "jobs.ta.resources.tasks=1"), (LocalExecutor(), "processes")]
)
def test_trainer_and_sampler_that_cannot_run_concurrently_are_rejected(tmp_path, executor, fix):
    with pytest.raises(SubmissionError, match=rf"(?s)must run at the same time.*{fix}"):
        admit_run(make_recipe(*pair(tmp_path, "a", 2)), str(tmp_path), executor, AdmissionOptions())


@pytest.mark.slow_except("4")
@pytest.mark.parametrize("workers", [1, 4])
def test_two_trainer_sampler_pairs_share_gpus_and_workers_without_deadlock(tmp_path, workers):
    (ta, sa), (tb, sb) = pair(tmp_path, "a"), pair(tmp_path, "b")
    run_recipe(make_recipe(sa, ta, tb, sb), str(tmp_path / "run"), ProcessesExecutor(workers))
    assert read_marks(tmp_path, "??-0", "gpus") == ["1", "1", "0", "0"]


@pytest.mark.slow
def test_a_sampler_does_not_wait_for_a_trainer_that_has_failed(tmp_path):
    trainer = make_job(tmp_path, "t", ranks=1, resources=GPU, fault="fails")
    sampler = make_job(tmp_path, "s", resources=GPU, trainer="t", awaits=["never"])
    with pytest.raises(JobError) as raised:
        run_recipe(make_recipe(trainer, sampler), str(tmp_path / "run"), ProcessesExecutor(2))
    assert raised.value.got == "t: ValueError: this shard cannot be done"
