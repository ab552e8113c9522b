"""Tests of ``doctor --recipe``: the check job that is planned for each job, its checks, and the report."""

import functools
import json
from dataclasses import replace
from pathlib import Path
from unittest import mock

import pytest
import torch
from stage_programs import checking_on_cpu, wrong_paged_attention
from tools.lib.alignment_jobs import write_model
from tools.lib.tasks import new_task
from typer.testing import CliRunner

from tokenmill import cli, recipes
from tokenmill.api.estimates import build_request
from tokenmill.api.placement import PlacementOptions
from tokenmill.cli.doctor import DoctorOptions, _make_recipe_executor
from tokenmill.config.values import build
from tokenmill.doctor.recipe import job, rank
from tokenmill.doctor.recipe.planning import plan_checks
from tokenmill.doctor.recipe.results import RecipeResult, judge_recipe, read_job_result, recipe_table
from tokenmill.models.presets import preset
from tokenmill.recipes.loading import load_without_data
from tokenmill.run_folder.graph import lay_out

TINY = [
    f"jobs.train.config.{each}" for each in ("preset=test", "vocab_size=64", "seq_len=16", "dtype=float32")
]


def plan(name, *overrides, jobs=()):
    recipe = load_without_data(name, overrides)
    doctor = recipes.load_recipe("doctor").jobs[0]
    return plan_checks(recipe, jobs, functools.partial(build_request, recipe), doctor).gangs


def check(gang, run_dir):
    [node] = lay_out(gang, str(run_dir)).values()
    job.run(build(job.JobCheckConfig, node.job.config, "test"), new_task(node.folder.url))
    return read_job_result(node.job, node.folder, "", "logs")


@pytest.fixture
def model(trained_model):
    return Path(trained_model.checkpoint[0].url).parent


def test_doctor_check_job_copies_model_layout_and_resources_of_the_job_but_no_inputs():
    [gang] = plan("llama-8b", "jobs.train.config.seq_len=4096")["train"].jobs
    built = build(job.JobCheckConfig, gang.config, "test")
    assert built.models["checkpoint"].num_parameters == 8_030_261_248  # Llama 3 8B
    assert (built.pretraining.seq_len, built.pretraining.parallel.tp) == (4096, 2)
    own = gang.resources
    assert (own.tasks, own.gpus, gang.sized, own.node_groups) == (64, 1, ("cpus",), (2,))
    assert own.memory_bytes > 8e9
    assert (own.segments, own.time_seconds, gang.inputs) == (1, 1800, {})


def test_doctor_recipe_dry_run_sizes_the_check_by_job_resources_not_by_nodes_flag(tmp_path):
    words = ["--recipe", "llama-8b", "--site", "example", "--nodes", "3", "--gpus-per-node", "4", "--dry-run"]
    words += ["--set", "jobs.doctor.resources.time_seconds=600", "--set", "jobs.train.resources.tasks=32"]
    result = CliRunner().invoke(cli.app, ["doctor", *words, "--run-dir", str(tmp_path)])
    assert "#SBATCH --ntasks=32\n" in result.stdout, result.output
    assert "--nodes=3" not in result.stdout


@pytest.mark.not_quick
@pytest.mark.parametrize(
    ("words", "message"),
    [
        ("--job train", "--recipe NAME"),
        ("--recipe llama-8b --job trian", "--job train"),
        ("--recipe llama-8b", "too few GPUs"),
        ("--recipe llama-8b --set jobs.train.config.parallel.tp=3", "not fit the parallel layout"),
        ("--recipe sft", "--set inputs.model="),
        ("--recipe tokens", "omit --recipe"),
    ],
)
def test_doctor_rejects_invalid_arguments_before_anything_runs(words, message, tmp_path):
    result = CliRunner().invoke(cli.app, ["doctor", *words.split(), "--run-dir", str(tmp_path)])
    assert result.exit_code
    assert message in result.output
    assert not list(tmp_path.iterdir())


def test_doctor_checks_a_pretraining_job_without_its_training_data(tmp_path):
    options = "jobs.train.config+={parallel: {tp: 1}, mask_documents: true, check_first_step: false}"
    result = check(plan("llama-8b", *TINY, options)["train"], tmp_path)
    assert result.verdicts["training"]["outcome"] == "passed"


@pytest.mark.not_quick
def test_doctor_checks_a_fine_tuning_job_without_its_training_data(model, tmp_path):
    options = ["jobs.examples.config.max_tokens=16", "jobs.sft.config+={lora: {rank: 2}, nf4: true}"]
    result = check(plan("sft", f"inputs.model={model}", *options)["sft"], tmp_path)
    [(subject, verdict)] = result.verdicts.items()
    assert (subject.partition("-")[0], verdict["outcome"]) == ("learning", "passed")


@pytest.mark.not_quick
@pytest.mark.slow_except("dpo-1-0")
@pytest.mark.parametrize(("name", "num_stored", "depth"), [("dpo", 1, 0), ("sft", 0, 1)])
def test_doctor_builds_only_the_mtp_layers_that_a_fine_tuning_trains(name, num_stored, depth, tmp_path):
    write_model(tmp_path, replace(preset("test", 320), num_mtp_layers=num_stored))
    options = [f"inputs.model={tmp_path}/model", f"inputs.tokenizer={tmp_path}/tokenizer.json"]
    options += ["jobs.examples.config.max_tokens=16", f"jobs.{name}.config.mtp_depth={depth}"]
    with mock.patch.object(rank, "_run_batch", wraps=rank._run_batch) as run_batch:
        result = check(plan(name, *options)[name], tmp_path / "run")
    assert [len(call.args[0].chunks[0].mtp) for call in run_batch.call_args_list] == [depth]
    assert [verdict["outcome"] for verdict in result.verdicts.values()] == ["passed"]


@pytest.mark.not_quick
def test_doctor_reports_a_wrong_inference_kernel_by_name(model, tmp_path):
    gang = plan("batch", f"inputs.model={model}", "jobs.answer.config.engine.seq_len=32")["answer"]
    with checking_on_cpu(), wrong_paged_attention(torch.neg):
        result = RecipeResult(name="batch", jobs=[check(gang, tmp_path)])
    [finding] = judge_recipe(result)
    assert finding.kind == "broken"
    assert finding.text.endswith("at fault: paged_attention")
    assert recipe_table(result).rows[0][:4] == ("answer", "1", "engine", "broken")


@pytest.mark.slow
@pytest.mark.parametrize("name", ["moe-30b", "own-model", "chat-model", "train-and-evaluate", "mamba-2"])
def test_doctor_check_jobs_for_shipped_recipes_have_valid_configs(name):
    for gang in plan(name).values():
        assert build(job.JobCheckConfig, gang.jobs[0].config, name).models


@pytest.mark.slow
@pytest.mark.parametrize("name", ["dpo", "rlhf", "verifiable-rewards", "evaluate", "continue-pretraining"])
def test_doctor_passes_every_job_of_recipes_that_take_a_model_as_input(name, model, tmp_path):
    recipe = recipes.load_recipe(name, need_inputs=False)
    overrides = [
        f"inputs.{key}={model}" for key in recipe.inputs if key in ("model", "checkpoint", "checkpoints")
    ]
    overrides += [
        f"jobs.{each.name}.config.max_tokens=32" for each in recipe.jobs if "max_tokens" in each.config
    ]
    results = [check(gang, tmp_path) for gang in plan(name, *overrides).values()]
    assert list(judge_recipe(RecipeResult(name=name, jobs=results))) == []


@pytest.mark.slow
def test_doctor_recipe_command_checks_a_training_job_on_two_ranks(tmp_path):
    overrides = [*TINY, "jobs.train.resources={tasks: 2}", "jobs.doctor.config.matmul_seconds=0.1"]
    words = ["--recipe", "llama-8b", "--ranks-per-node", "1", *(f"--set={each}" for each in overrides)]
    result = CliRunner().invoke(cli.app, ["doctor", *words, "--run-dir", str(tmp_path)])
    assert result.exit_code == 0, result.output
    assert "First-step check of the recipe llama-8b" in result.stdout
    [found] = json.loads((tmp_path / "doctor.json").read_text())["recipe"]["jobs"]
    assert (found["ranks"], found["verdicts"]["training"]["outcome"]) == (2, "passed")


@pytest.mark.not_quick
@pytest.mark.parametrize(
    ("words", "text"),
    [("--gpus-per-node 4 --recipe llama-8b", "--ntasks-per-node=4"), ("", "this plan is for CPUs")],
)
def test_doctor_dry_run_prints_the_expected_message_when_sinfo_is_denied(words, text, fake_slurm, tmp_path):
    fake_slurm.fail("sinfo", "Access denied", times=-1)
    site = tmp_path / "site.yaml"
    site.write_text("name: mine\ngpu_partition: gpu\n")
    command = ["doctor", f"--site={site}", f"--run-dir={tmp_path}/run", "--dry-run", *words.split()]
    assert text in CliRunner().invoke(cli.app, command).output


@pytest.mark.not_quick
def test_doctor_refuses_to_check_only_the_cpus_of_a_gpu_partition(fake_slurm, tmp_path):
    fake_slurm.fail("sinfo", "Access denied", times=-1)
    site = tmp_path / "site.yaml"
    site.write_text("name: mine\ngpu_partition: gpu\n")
    result = CliRunner().invoke(cli.app, ["doctor", f"--site={site}", f"--run-dir={tmp_path}/run"])
    assert (result.exit_code, "the number of GPUs to check is unknown" in result.stderr) == (1, True)


@pytest.mark.parametrize("section", ["", "big"])
def test_site_section_does_not_override_the_doctor_gpus_per_node_option(section, tmp_path):
    site = tmp_path / "site.yaml"
    site.write_text(
        "name: mine\ngpu_jobs: {partition: gpu, gpus_per_node: 8}\nsections: {big: {partition: other}}\n"
    )
    placement = PlacementOptions(executor="slurm", site=str(site))
    options = DoctorOptions(gpus_per_node=4, dry_run=True)
    executor = _make_recipe_executor(options, placement, str(tmp_path / "run"))
    assert executor.site.for_kind(has_gpus=True, section=section).gpus_per_node == 4


def test_doctor_gpus_per_node_flag_overrides_the_site_for_the_cluster_check(tmp_path, monkeypatch):
    monkeypatch.setenv("PATH", str(tmp_path))  # no real client of SLURM is found
    site = tmp_path / "site.yaml"
    site.write_text("name: mine\ngpu_jobs: {partition: gpu, gpus_per_node: 2}\n")
    sites = []
    monkeypatch.setattr("tokenmill.cli.doctor.show_plan", lambda *arguments: sites.append(arguments[-1].site))
    command = ["doctor", f"--site={site}", f"--run-dir={tmp_path}/run", "--dry-run", "--gpus-per-node=4"]
    result = CliRunner().invoke(cli.app, command)
    assert [each.for_kind(has_gpus=True).gpus_per_node for each in sites] == [4], result.output
