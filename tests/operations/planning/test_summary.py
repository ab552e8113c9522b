"""The summary that a plan begins with: its figures, and its size at a terminal."""

import contextlib
import json
import os
import pty
import re
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
from typer.testing import CliRunner

from tokenmill import recipes, storage
from tokenmill.api.placement import PlacementOptions, make_executor
from tokenmill.backends.slurm.cluster.limits import ClusterFacts
from tokenmill.cli import app
from tokenmill.executors.control.preview import preview_recipe
from tokenmill.executors.frozen.snapshot import Snapshot, estimate_snapshot_bytes
from tokenmill.executors.planning.estimate import InputOrigin, JobEstimate
from tokenmill.executors.sites.site import Site
from tokenmill.operations.goodput import Attempt, AttemptHistory
from tokenmill.operations.planning.file_load import FileLoad
from tokenmill.operations.planning.summary import PlanSummary, _describe_hardware
from tokenmill.operations.planning.summary_text import format_summary
from tokenmill.recipes.role_checks import estimate_import
from tokenmill.run_folder.files.training_status import TrainingStatus
from tokenmill.run_folder.jobs.job import Job
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.training.planning.checkpoint_disk import CheckpointPlan, with_checkpoints

OWN = ("own-model", "--run-dir=run", "--set=inputs.documents=texts.jsonl")
DATA = ("data.yaml", "--run-dir=run")
SLURM = ("--executor=slurm", "--site=site.yaml")
GPUS = (
    "--set=jobs.train.resources+={tasks: 8, gpus: 1}",
    "--set=jobs.size.config={gpu_hours: 16, num_ranks: 8}",
)


@pytest.fixture(autouse=True)
def _inputs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Write 100 kB of text, and a recipe that declares 1,000 s and 50 MB for it, in four shards."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "")
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: {0, 1})
    Path("texts.jsonl").write_text((json.dumps({"text": "a" * 87}) + "\n") * 1000)
    Path("site.yaml").write_text("{name: mine, max_array_size: 100, core_hour_cost: 0.5, gpu_hour_cost: 2}")
    write_recipe(["clean"])


def write_recipe(names: list[str], **changes: Any) -> None:
    job = {
        "entry": "tokenmill.data.pipeline.run",
        "inputs": {"source": "texts"},
        "sharding": {"target_bytes": 25_000},
        "workload": {"seconds_per_gb": 10**7, "outputs": {"documents": 500}},
    }
    jobs = dict.fromkeys(names, job | changes)
    Path("data.yaml").write_text(
        json.dumps({"name": "data", "inputs": {"texts": "texts.jsonl"}, "jobs": jobs})
    )


def piped(*arguments: str) -> str:
    result = CliRunner().invoke(app, arguments)
    assert result.exit_code == 0, result.output
    return result.stdout


def summary(*arguments: str) -> dict[str, Any]:
    return json.loads(piped("plan", *arguments, "--json"))["summary"]


def at_terminal(*arguments: str) -> list[str]:
    """Return stdout and stderr as the rows of a terminal of 80 columns."""
    reader, writer = pty.openpty()
    command = [sys.executable, "-m", "tokenmill.cli", *arguments]
    printed = b""
    with subprocess.Popen(command, stdout=writer, stderr=writer):
        os.close(writer)
        with contextlib.suppress(OSError):  # Linux ends a terminal's output with EIO
            while chunk := os.read(reader, 65536):
                printed += chunk
    os.close(reader)
    lines = printed.decode().splitlines()
    return [line[start : start + 80] for line in lines for start in range(0, len(line) or 1, 80)]


@pytest.mark.not_quick
def test_plan_at_a_terminal_prints_only_a_short_summary() -> None:
    rows = at_terminal("plan", *OWN)
    assert len(rows) <= 15
    assert rows[1].startswith("time     about 10 min")
    assert [row.split()[0] for row in rows[-5:-1]] == ["on", "disk", "cost", "stops"]
    assert not Path("run").exists()


@pytest.mark.not_quick
@pytest.mark.slow_except("command0")
@pytest.mark.parametrize("command", [("plan", "--details"), ("run", "--dry-run", "--details")])
def test_plan_at_a_terminal_prints_batch_scripts_after_the_summary_on_request(
    command: tuple[str, ...],
) -> None:
    text = "\n".join(at_terminal(*command, *DATA, *SLURM))
    assert (
        text.index("stops    none: no check has found a reason to refuse the run")
        < text.index("#SBATCH")
        < text.index("nothing was written")
    )


@pytest.mark.not_quick
def test_a_dry_run_at_a_terminal_shows_one_script_and_names_the_others() -> None:
    write_recipe(["clean", "second", "third"])
    rows = at_terminal("run", "--dry-run", *DATA, *SLURM)
    assert sum(row.startswith("#!") for row in rows) == 1
    assert "--details shows 2 more scripts: second, third" in rows
    assert [row.split()[0] for row in rows[-4:-2]] == ["stops", "skipped"]
    assert piped("run", "--dry-run", *DATA, *SLURM).count("\n#!") == 3


@pytest.mark.not_quick
def test_piped_plan_prints_the_tables_and_then_one_batch_script_per_job() -> None:
    write_recipe(["clean", "second"])
    Path("site.yaml").write_text("{name: mine, max_array_size: 1}")
    text = piped("plan", *DATA, *SLURM)
    assert re.findall("(?m)^--- (.*)", text) == ["clean, 1 of 4", "second, 1 of 4"]
    assert text.index("core-hours asked") < text.index("#SBATCH")
    assert text.endswith("--details shows 6 more scripts: clean, second\n")
    assert piped("plan", *DATA, *SLURM, "--details").count("\n#!") == 8


@pytest.mark.not_quick
def test_run_ends_by_naming_only_the_final_output_unless_details_are_requested() -> None:
    write_recipe(["clean"], sharding={"mode": "whole"})
    recipe = json.loads(Path("data.yaml").read_text())
    recipe["jobs"]["again"] = recipe["jobs"]["clean"] | {"inputs": {"source": "clean.documents"}}
    Path("data.yaml").write_text(json.dumps(recipe))
    whole = piped("run", *DATA, "--executor=local", "--details")
    assert "clean/documents" in whole
    assert "core-hours\n" in whole
    command = ("run", *DATA, "--executor=local")
    for text in ("\n".join(at_terminal(*command)), piped(*command)):
        ending = text.partition("complete: 2 jobs, ")[2]
        assert "again/documents" in ending
        assert "clean/documents" not in ending


@pytest.mark.not_quick
def test_plan_summary_truncates_many_warnings_but_piped_output_has_them_all() -> None:
    names = [f"clean-{index}" for index in range(20)]
    write_recipe(names, sharding={"mode": "whole"})
    piped("run", *DATA, "--executor=local", "--quiet")
    write_recipe(names)
    rows = at_terminal("plan", *DATA)
    assert len(rows) == 15
    assert "messages in full" in rows[-1]
    assert piped("plan", *DATA).count("its config has changed") >= 20


@pytest.mark.slow
def test_plan_summary_with_an_error_still_fits_in_15_lines() -> None:
    layout = ("--set=jobs.train.resources.tasks=3", "--set=jobs.train.config.parallel.tp=2")
    rows = at_terminal("plan", *OWN, *layout)
    assert len(rows) <= 15
    assert "error: the number of ranks does not fit the parallel layout" in rows


def test_plan_summary_truncates_long_names_and_messages_to_80_columns() -> None:
    long = "x" * 200
    texts = dict.fromkeys(("stops", "warnings", "not_estimated"), (f"a\n\x1b[2J{long * 2}",) * 30)
    values = summary(*DATA) | texts | {"longest_job": long, "runs_on": long}
    values["file_load"] = FileLoad(num_files=10**9, busiest_job=long)
    lines, cut = format_summary(PlanSummary(**values), recipes.load_recipe("data.yaml"), has_details=False)
    assert len(lines) == 15
    assert all(len(line) <= 80 and line.isprintable() for line in lines)
    assert len(cut) == 60


def test_piped_plan_keeps_its_tables_quiet_output_and_json_keys() -> None:
    text = piped("plan", *DATA)
    assert text.startswith("recipe   data: 1 job\n")
    assert "core-hours asked" in text
    assert piped("plan", *DATA, "--quiet") == "clean to do\n"
    keys = {"core_hours", "cost", "limits", "jobs", "typical_core_hours", "outlooks", "summary", "files"}
    assert json.loads(piped("plan", *DATA, "--json")).keys() == keys


@pytest.mark.not_quick
@pytest.mark.parametrize(
    ("options", "seconds"), [(("--workers=1",), 3000), ((), 1500), (("--workers=4",), 1500), (SLURM, 250)]
)
def test_plan_time_estimate_runs_independent_jobs_serially_locally_but_not_on_slurm(
    options: tuple[str, ...], seconds: float
) -> None:
    write_recipe(["a", "b", "c"])
    found = summary(*DATA, *options)
    assert found["seconds"] == pytest.approx(seconds, rel=0.02)
    assert found["core_hours"] == pytest.approx(3000 / 3600, rel=0.02)
    code_bytes = estimate_snapshot_bytes("run") if options == SLURM else 0
    assert found["disk_bytes"] == pytest.approx(150e6 + code_bytes, rel=0.02)


@pytest.mark.not_quick
def test_plan_time_of_a_sweep_is_the_sum_of_the_time_budgets_of_its_members(monkeypatch) -> None:
    monkeypatch.delenv("OMP_NUM_THREADS", raising=False)  # with one thread each, members run side by side
    assert summary(*OWN, "--sweep=jobs.train.config.seed=1,2,3")["seconds"] == pytest.approx(1800, rel=0.1)


@pytest.mark.not_quick
def test_explicit_num_steps_replaces_the_time_budget_in_the_plan_estimate() -> None:
    found = summary(*OWN, "--set=jobs.train.config.num_steps=100000")
    assert (found["basis"], found["seconds"] > 3600) == ("typical", True)


@pytest.mark.slow
def test_plan_estimates_gpu_hours_and_cost_and_checks_the_local_gpu_count(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    plan = json.loads(piped("plan", *OWN, *GPUS, *SLURM, "--json"))
    found = plan["summary"]
    run = plan["outlooks"]["train"]["run"]
    assert (found["seconds"], found["gpu_hours"]) == pytest.approx(
        (run["seconds"], run["rank_hours"]), rel=0.01
    )
    assert found["cost"] == pytest.approx(2 * found["gpu_hours"] + 0.5 * found["core_hours"])
    assert "8 GPUs (planned as h100)" in found["runs_on"]
    assert "planned for GPUs" in summary(*OWN, *GPUS)["warnings"][0]
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "0,1")
    assert "GPUs" in summary(*OWN, *GPUS)["stops"][0]


@pytest.mark.slow
def test_planned_fine_tuning_time_grows_with_the_number_of_epochs() -> None:
    chat = ("chat-model", *OWN[1:], "--set=inputs.conversations=texts.jsonl")
    short, long = (summary(*chat, f"--set=jobs.sft.config.num_epochs={count}") for count in (1000, 2000))
    unsaved = summary(*chat, "--set=jobs.sft.config.num_steps=1")
    assert unsaved["disk_bytes"] < short["disk_bytes"] == long["disk_bytes"]
    assert long["longest_job"] == "sft"
    assert long["longest_seconds"] == pytest.approx(2 * short["longest_seconds"], rel=0.02)


def test_plan_says_that_it_has_no_estimate_for_a_job_with_unknown_workload() -> None:
    write_recipe(["clean"], workload={"seconds_per_gb": 0})
    assert summary(*DATA)["seconds"] is None
    assert "no estimate for clean" in piped("plan", *DATA)


def test_plan_reports_insufficient_disk_space_as_a_blocker() -> None:
    write_recipe(["clean"], workload={"seconds_per_gb": 1, "outputs": {"documents": 10**15}})
    assert "the disk may fill up" in summary(*DATA)["stops"][0]


@pytest.mark.not_quick
def test_plan_of_a_partly_finished_run_estimates_only_the_remaining_work(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    piped("run", *DATA, "--executor=local", "--quiet")
    assert "nothing is left to do" in piped("plan", *DATA)
    [job] = preview_recipe(recipes.load_recipe("data.yaml"), "run", make_executor(PlacementOptions()))
    folder = JobFolder(job.folder)
    Path(storage.local_path(folder.at("manifest.json"))).unlink()
    folder.drop_commits({3})
    assert summary(*DATA, "--workers=1")["seconds"] == pytest.approx(250, rel=0.02)

    steps = {"first_step": 0, "step": 50, "num_steps": 100, "checkpoint_step": 40}
    status = TrainingStatus(attempt="a", began=0, updated=500, seconds={"steps": 500}, **steps)
    attempt = Attempt(name="a", launch="l", outcome="lost", started=0, status=status)
    monkeypatch.setattr(AttemptHistory, "poll", lambda _: [attempt])
    assert summary(*DATA)["seconds"] == pytest.approx(600, rel=0.02)


def overrides_in(message: str) -> list[str]:
    return message[message.index("--set") :].split()


def bytes_in(folder: str) -> int:
    return sum(path.stat().st_size for path in Path(folder).rglob("*") if path.is_file())


@pytest.mark.not_quick
@pytest.mark.usefixtures("fake_slurm")
@pytest.mark.parametrize("minutes", [5, 10])
def test_detached_run_does_not_promise_to_finish_if_time_exceeds_the_partition_limit(
    minutes: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(ClusterFacts, "partitions", {"short": {"Default": "YES", "MaxTime": "00:05:00"}})
    monkeypatch.setattr("tokenmill.api.driving.drive_run", lambda *_: None)
    monkeypatch.setattr("tokenmill.backends.controllers.report_obstacles", lambda *_: None)
    monkeypatch.setattr("tokenmill.backends.slurm.controller._awaited_ids", lambda *_: ["7"])
    monkeypatch.setattr("tokenmill.backends.slurm.controller._has_open_job", lambda *_: True)
    monkeypatch.setattr("tokenmill.backends.slurm.controller._has_pending_gate", lambda *_: True)
    write_recipe(["a", "b"])
    said = CliRunner().invoke(app, ["run", *DATA, "-p", "short", f"--time={minutes}", "--detach"]).stderr
    assert ("pass --time 5 or another --partition" in said) == (minutes > 5)
    assert ("continues to its end" in said) == (minutes == 5)
    assert ("tokenmill status" in said.splitlines()[-1]) == (minutes > 5)


@pytest.mark.not_quick
@pytest.mark.usefixtures("fake_slurm")
def test_plan_reports_a_time_limit_above_the_partition_maximum_with_a_working_fix(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(ClusterFacts, "partitions", {"short": {"Default": "YES", "MaxTime": "00:05:00"}})
    monkeypatch.setattr("tokenmill.api.driving.drive_run", lambda *_: None)
    write_recipe(["a", "b"])
    assert not summary(*DATA, *SLURM)["stops"]
    write_recipe(["a", "b"], resources={"time_seconds": 3600})
    [stop] = summary(*DATA, *SLURM)["stops"]
    assert stop.startswith("a and 1 more: the time limit is 60 min, but partition short allows 5 min")
    assert stop in CliRunner().invoke(app, ["run", *DATA, *SLURM]).stderr
    assert not summary(*DATA, *SLURM, *overrides_in(stop))["stops"]

    Path("site.yaml").write_text('flags: {time: "6"}')
    assert 'flags: {time: "5"}' in summary(*DATA, *SLURM)["stops"][0]
    Path("site.yaml").write_text('flags: {time: "5"}')
    assert not summary(*DATA, *SLURM)["stops"]


@pytest.mark.not_quick
def test_plan_warns_that_a_time_budget_assumes_other_hardware_and_its_fix_works() -> None:
    command = ("plan", *OWN, *SLURM, "--set=jobs.train.resources+={tasks: 4, gpus: 1}")
    before = json.loads(piped(*command, "--json"))
    fix = overrides_in(before["summary"]["warnings"][0])
    after = json.loads(piped(*command, *fix, "--json"))
    for plan in (before, after):
        seconds = plan["outlooks"]["train"]["run"]["seconds"]
        assert plan["summary"]["longest_seconds"] == pytest.approx(seconds, abs=3)
    assert before["summary"]["longest_seconds"] < 60
    assert after["summary"]["longest_seconds"] == pytest.approx(600, rel=0.05)
    [remaining_warning] = after["summary"]["warnings"]  # the site names no GPU
    assert "the plan assumes h100" in remaining_warning


@pytest.mark.not_quick
def test_plan_disk_estimate_counts_the_code_snapshot_only_until_it_is_stored() -> None:
    before = summary(*DATA, *SLURM)["disk_bytes"]
    Snapshot([], Site(name="mine")).store(storage.absolute("run"))
    counted = before - summary(*DATA, *SLURM)["disk_bytes"]
    assert 0.5 < counted / bytes_in("run/code") < 3  # it depends on the bytecode that Python has cached


@pytest.mark.slow
@pytest.mark.parametrize("dtype", ["float32", "bfloat16"])
def test_planned_disk_use_of_a_model_import_follows_the_target_dtype(dtype: str) -> None:
    transformers = pytest.importorskip("transformers")
    sizes = transformers.LlamaConfig(
        hidden_size=64, intermediate_size=64, num_hidden_layers=1, num_attention_heads=2
    )
    transformers.LlamaForCausalLM(sizes).bfloat16().save_pretrained("model")
    job = {
        "entry": "tokenmill.training.checkpointing.pretrained.run_import",
        "inputs": {"model": "model"},
        "config": {"dtype": dtype},
        "sharding": {"mode": "whole"},
    }
    Path("data.yaml").write_text(json.dumps({"name": "a", "inputs": {"model": "model"}, "jobs": {"a": job}}))
    planned = summary(*DATA)["disk_bytes"]
    piped("run", *DATA, "--executor=local", "--quiet")
    assert planned == pytest.approx(bytes_in("run/jobs"), rel=0.05)


@pytest.mark.parametrize(
    ("stated", "weight_bytes"), [({"dtype": "bfloat16"}, 2), ({"torch_dtype": "float16"}, 2), ({}, 4)]
)
def test_import_disk_estimate_uses_two_bytes_per_weight_for_16_bit_models(
    stated: dict[str, str], weight_bytes: int
) -> None:
    sizes = {"hidden_size": 64, "intermediate_size": 64, "num_hidden_layers": 1, "num_attention_heads": 2}
    sizes |= {"max_position_embeddings": 64, "rms_norm_eps": 1e-5}
    Path("config.json").write_text(json.dumps({"model_type": "llama", "vocab_size": 99, **sizes, **stated}))
    job = Job(name="a", entry="tokenmill.training.checkpointing.pretrained.run_import")
    origin = InputOrigin(files=lambda: {"config.json": storage.absolute("config.json")})
    estimate = estimate_import(job, {"model": origin})
    assert 4 * estimate.disk_bytes == weight_bytes * estimate.model_bytes


@pytest.mark.not_quick
@pytest.mark.usefixtures("fake_slurm")
def test_shard_longer_than_the_time_limit_blocks_plan_and_run_until_a_fix_is_applied() -> None:
    Path("site.yaml").write_text("max_time_seconds: 3600")
    write_recipe(["a"], workload={"seconds_per_gb": 10**9})
    [stop] = summary(*DATA, *SLURM)["stops"]
    refused = CliRunner().invoke(app, ["run", *DATA, *SLURM, "--detach"])
    assert refused.exit_code
    assert stop in refused.stderr
    fixes = re.findall(r"--set ([\w.]+=\d+)", stop)
    assert [summary(*DATA, *SLURM, "--set", fix)["stops"] for fix in fixes] == [[], []]


def test_checkpoint_table_shows_the_disk_use_that_the_plan_summary_counts() -> None:
    plan = CheckpointPlan(num_bytes=100, num_recent=2, every_steps=10, every_seconds=0)
    estimate = with_checkpoints(JobEstimate(tables=(), values={}), plan, expected_bytes=100)
    assert estimate.disk_bytes == 100
    assert ("disk, counted in the summary", "100 B") in estimate.tables[0].rows


@pytest.mark.not_quick
def test_planned_file_count_includes_kept_checkpoints() -> None:
    command = (*OWN, "--steps=1000", "--save-steps=10", "--set=jobs.train.resources.tasks=2")
    few = summary(*command)["file_load"]["num_files"]
    many = summary(*command, "--set=jobs.train.config.keep_checkpoints_every_steps=10")["file_load"]
    assert many["num_files"] - few == 100 * (2 + 1 + 5)


@pytest.mark.not_quick
@pytest.mark.usefixtures("fake_slurm")
@pytest.mark.parametrize("hours", [1, 24])
def test_plan_warns_when_a_short_time_limit_causes_many_queue_waits(
    hours: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("tokenmill.operations.planning.needs.JobNeeds.seconds", 480 * 3600)
    write_recipe(["a"])
    found = summary(*DATA, *SLURM, f"--time={hours}:00:00")
    assert found["num_waits"] == 480 // hours
    assert any("a waits in the queue" in each for each in found["warnings"]) == (hours == 1)


def test_summary_names_each_kind_of_hardware_with_its_jobs() -> None:
    estimates = {name: JobEstimate(tables=(), values={}, hardware="a100-40gb") for name in "abcde"}
    assert _describe_hardware(list(estimates), estimates) == " (planned as a100-40gb)"
    estimates["train"] = JobEstimate(tables=(), values={}, hardware="a100")
    expected = " (planned as a100-40gb for a, b, c and 2 more; a100 for train)"
    assert _describe_hardware(list(estimates), estimates) == expected
