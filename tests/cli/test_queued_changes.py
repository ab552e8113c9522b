"""Commands on a run whose jobs wait in the queue of the fake SLURM."""

import json
import shutil
import subprocess
from pathlib import Path

import pytest
from typer.testing import CliRunner

from tokenmill.backends.slurm.cluster import limits
from tokenmill.backends.slurm.executor import SlurmExecutor
from tokenmill.cli import app
from tokenmill.executors.sites.site import Site
from tokenmill.operations.runs.remaining import estimate_run
from tokenmill.operations.watch import Watcher
from tokenmill.run_folder.jobs.job import Job, Resources

FIRST = "run words.yaml --run-dir held --executor slurm --site site.yaml --set lines=lines.jsonl --detach"
JOB = Job(name="long", entry="words_jobs.split", resources=Resources(time_seconds=7200))


def invoke(line):
    result = CliRunner().invoke(app, line.split())
    assert result.exit_code == 0, (result.output, result.exception)


def queued(job):
    names = subprocess.check_output(["squeue", "--noheader", "--format=%j"], text=True).split()
    return {name for name in names if f".{job}-" in name}


@pytest.fixture
def held(tmp_path, monkeypatch, fake_slurm):
    monkeypatch.chdir(tmp_path)
    fake_slurm.configure(max_running=0)
    shutil.copy(Path(__file__).parents[1] / "support/words.yaml", ".")
    Path("lines.jsonl").write_text("a line\n")
    Path("site.yaml").write_text("poll_seconds: 0.1\nsettle_seconds: 0.1\n")
    invoke(FIRST)
    return tmp_path / "held"


def test_resume_recreates_a_deleted_job_folder_and_keeps_other_queued_jobs(held):
    before = queued("split")
    shutil.rmtree(next(held.glob("jobs/count-*")))
    invoke("resume held --detach")
    assert list(held.glob("jobs/count-*/submissions/*"))
    assert queued("split") == before != set()


@pytest.mark.slow
def test_rerun_keeps_queued_jobs_when_the_run_record_lacks_a_resource_key(held):
    before = queued("split"), queued("count")
    record = json.loads((held / "run.json").read_text())
    del record["recipe"]["jobs"][0]["resources"]["gpus"]
    (held / "run.json").write_text(json.dumps(record))
    invoke("resume held --detach")
    invoke(FIRST)
    assert (queued("split"), queued("count")) == before


@pytest.mark.slow
@pytest.mark.parametrize("is_waiting", [True, False])
def test_dependent_job_is_resubmitted_only_if_it_waits_for_a_withdrawn_submission(held, is_waiting):
    if not is_waiting:  # it is submitted while its parent is complete, and then the parent is due again
        invoke("cancel held")
        invoke("resume held --executor local")
        for job in ("count", "split"):
            shutil.rmtree(next(held.glob(f"jobs/{job}-*")))
            invoke(FIRST)
    parent, child = queued("split"), queued("count")
    invoke("resume held --set split.time_seconds=7200 --detach")
    assert len(queued("split")) == len(queued("count")) == 1
    assert queued("split") != parent
    assert (queued("count") != child) == is_waiting


@pytest.mark.slow
def test_cancel_needs_no_slurm_for_a_superseded_job_that_was_already_cancelled(held, fake_slurm):
    (held / "jobs/notes.txt").touch()
    invoke("resume held --set split.target_bytes=70 --detach")
    invoke("cancel held")
    assert not queued("split")
    invoke("resume held --executor local")
    fake_slurm.fail("squeue", "Unable to contact slurm controller", times=-1)
    invoke("cancel held")


def test_slurm_outage_during_request_check_is_not_cached(fake_slurm, monkeypatch):
    executor = SlurmExecutor(Site(name="test"))
    fake_slurm.fail("scontrol", "Unable to contact slurm controller", times=-1)
    assert executor.check_requests([JOB]) == []
    monkeypatch.setattr(limits, "run_client", lambda _: "PartitionName=short Default=YES MaxTime=01:00:00")
    assert executor.check_requests([JOB]) == []  # the configuration still does not answer
    fake_slurm.mend("scontrol")
    assert "allows 60 min" in executor.check_requests([JOB])[0]


def test_changed_resources_only_warn_with_run_command_or_for_another_users_submission(held, caplog):
    before = queued("split")
    invoke(f"{FIRST} --set split.time_seconds=120")
    [intent] = held.glob("jobs/split-*/submissions/*/intent.json")
    intent.write_text(json.dumps(json.loads(intent.read_text()) | {"owner": "daemon"}))
    invoke("resume held --detach --set split.time_seconds=180")
    assert caplog.text.count("applies from its next submission") == 2
    assert queued("split") == before


@pytest.mark.slow
def test_time_left_estimate_includes_a_training_job_that_still_waits_for_its_data(held):
    Path("texts.jsonl").write_text('{"text": "a line"}\n')
    Path("train.yaml").write_text("""
name: train
inputs: {texts: texts.jsonl}
jobs:
  tokenizer:
    entry: tokenmill.data.tokenize.run_train
    inputs: {documents: texts}
    sharding: {mode: whole}
  tokens:
    entry: tokenmill.data.tokenize.run
    inputs: {documents: texts, tokenizer: tokenizer.tokenizer}
    sharding: {over: documents}
  train:
    entry: tokenmill.training.trainer.run
    inputs: {tokens: tokens.train}
    layout: gang
    config: {preset: smollm2-135m, seq_len: 2048, batch_size: 64, microbatch_size: 4, num_steps: 20000}
    resources: {gpus: 1, memory_bytes: 64_000_000_000}
""")
    options = "train.yaml --run-dir later --executor slurm --site site.yaml"
    plan = json.loads(CliRunner().invoke(app, f"plan {options} --json".split()).stdout)
    invoke(f"run {options} --detach")
    left = estimate_run(Watcher("later").poll())
    assert left.left_seconds == pytest.approx(plan["outlooks"]["train"]["run"]["seconds"], rel=0.01)
