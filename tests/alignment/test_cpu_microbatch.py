"""The microbatch size that a job on CPUs chooses by its memory, and keeps when it resumes."""

import json
from dataclasses import replace

import pytest
import torch
from tools.lib.alignment_jobs import METHODS, run_task, task_of, write_sizes

from tokenmill.alignment import cpu_microbatch, model
from tokenmill.alignment.configs import OfflineConfig
from tokenmill.alignment.planning.fit import CPU_RESERVED_BYTES, choose, setup_of
from tokenmill.alignment.session import open_session
from tokenmill.api.estimates import estimate_jobs
from tokenmill.base import system
from tokenmill.executors.references.named_files import load_hardware
from tokenmill.models.checkpoint import tensor_files
from tokenmill.models.presets import preset
from tokenmill.recipes import load_recipe
from tokenmill.run_folder.jobs.job import Resources, TaskStopped
from tokenmill.run_folder.ledger import JobFolder

MUCH = 2_000_000_000
LITTLE = CPU_RESERVED_BYTES  # leaves nothing for the model
SHORT = {"num_steps": 3, "batch_size": 32, "learning_rate": 0.01, "heldout_examples": 0}
SHORT |= {"check_general_ability": False}
SIZES = preset("smollm2-135m", 49_152)


def with_memory(folder, inputs, memory_bytes, **fields):
    task = task_of(folder, inputs)
    return replace(task, job=replace(task.job, resources=Resources(memory_bytes=memory_bytes)), **fields)


def chosen_tokens(task, **options):
    with open_session(OfflineConfig(batch_size=32, **options), task) as session:
        return session.options.microbatch_tokens


def weights(outputs):
    return dict(tensor_files.open_pieces(outputs["checkpoint"]).tensors())


@pytest.mark.parametrize(("gigabytes", "expected"), [(2, 256), (4, 512), (6, 1024), (64, 1024)])
def test_plan_chooses_the_largest_microbatch_that_fits_the_request(gigabytes, expected, tmp_path):
    # The model's states take 2.3 GB, and 1,024 tokens have 1.5 GB of activations.
    write_sizes(tmp_path / "model", SIZES)
    (tmp_path / "rows.jsonl").write_text("{}\n")
    overrides = [f"inputs.model={tmp_path / 'model'}", f"inputs.conversations={tmp_path / 'rows.jsonl'}"]
    overrides.append(f"jobs.sft.resources.memory_bytes={gigabytes * 10**9}")
    estimate = estimate_jobs(load_recipe("sft", overrides))["sft"]
    assert estimate.values["config"]["microbatch_tokens"] == expected
    assert load_hardware("cpu").reserved_bytes == CPU_RESERVED_BYTES  # so the job has the plan's limit


def test_pipeline_keeps_small_microbatches():
    config = OfflineConfig(parallel=replace(OfflineConfig().parallel, pp=2))
    setup = setup_of(config, {"checkpoint": SIZES}, max_tokens=2048, world_size=2, is_gpu=False)
    assert choose(setup, 1e12).setup.microbatch_tokens == 256


def test_job_respects_its_request_its_cgroup_and_the_other_tasks(small, tmp_path, monkeypatch):
    inputs = small["conversations"]
    assert chosen_tokens(with_memory(tmp_path / "much", inputs, MUCH)) == 1024
    assert chosen_tokens(with_memory(tmp_path / "little", inputs, LITTLE)) == 256
    assert chosen_tokens(with_memory(tmp_path / "set", inputs, LITTLE), microbatch_tokens=3000) == 3000
    monkeypatch.setattr(system, "find_memory_cgroup", lambda: (2 * LITTLE, ""))
    monkeypatch.setattr(cpu_microbatch.os, "cpu_count", lambda: 2)
    assert chosen_tokens(with_memory(tmp_path / "alone", inputs, MUCH)) == 1024
    assert chosen_tokens(with_memory(tmp_path / "shared", inputs, MUCH, num_shards=2)) == 256
    # Each task of a SLURM array has a cgroup of its own.
    monkeypatch.setattr(JobFolder, "launch_order", lambda _: ["launch"])
    for executor, expected in [("local", 256), ("slurm", 1024)]:
        monkeypatch.setattr(JobFolder, "intent", lambda *_, executor=executor: {"executor": executor})
        assert chosen_tokens(with_memory(tmp_path / executor, inputs, MUCH, num_shards=2)) == expected


@pytest.mark.slow_except("sft-less")
@pytest.mark.parametrize(("first", "later"), [(MUCH, LITTLE), (LITTLE, MUCH)], ids=["less", "more"])
@pytest.mark.parametrize("method", ["sft", "dpo", "grpo"])
def test_job_resumed_with_other_memory_ends_with_the_same_weights(
    method, first, later, small, tmp_path, caplog
):
    module, kind, options = METHODS[method]

    def train(name, memory_bytes, **fields):
        return run_task(
            module, SHORT | options, with_memory(tmp_path / name, small[kind], memory_bytes, **fields)
        )

    with pytest.raises(TaskStopped):
        train("resumed", first, stop_requested=iter([False, True]).__next__)
    resumed = weights(train("resumed", later))
    assert ("config.microbatch_tokens=256" in caplog.text) == (later == LITTLE)
    torch.testing.assert_close(resumed, weights(train("undisturbed", first)), rtol=0, atol=0)
    other = weights(train("other", later))
    assert not all(torch.equal(value, other[name]) for name, value in resumed.items())  # the size matters


def test_planned_microbatch_size_is_a_limit_and_not_an_average(small, tmp_path, monkeypatch):
    divisions = []
    balanced = model.balanced

    def note(sizes, capacity, multiple, *, is_limit):
        divisions.append((capacity, is_limit))
        return balanced(sizes, capacity, multiple, is_limit=is_limit)

    monkeypatch.setattr(model, "balanced", note)
    run_task("sft", SHORT | {"num_steps": 1}, with_memory(tmp_path, small["conversations"], MUCH))
    assert divisions == [(1024, True)]


def test_job_that_continues_a_checkpoint_keeps_the_size_of_its_writer(small, tmp_path):
    inputs = small["conversations"]
    writer = tmp_path / "run/jobs/sft-0123456789"
    run_task("sft", SHORT | {"num_steps": 1}, with_memory(writer, inputs, LITTLE))
    job = {"name": "sft", "entry": "x.y", "config": {}, "after": [], "sharding": {}, "resources": {}}
    record = {"format": 1, "job": job}
    (writer / "job.yaml").write_text(json.dumps(record))
    task = with_memory(tmp_path / "run/jobs/sft-abcdefabcd", inputs, MUCH)
    task = replace(task, job=replace(task.job, branched_from="sft-0123456789@1"))
    assert chosen_tokens(task) == 256
