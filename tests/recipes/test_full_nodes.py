"""The shipped recipes use all GPUs of the nodes that they request, and a plan says when a job does not."""

import functools
import re
from dataclasses import replace
from pathlib import Path

import pytest
from answering_cluster import AnsweringCluster
from training_programs import write_tokens

import tokenmill
from tokenmill import recipes
from tokenmill.api.estimates import build_request, estimate_jobs
from tokenmill.api.placement import PlacementOptions, make_executor
from tokenmill.config.values import build, load_entry
from tokenmill.executors.demands import JobSize
from tokenmill.executors.launch import Launch
from tokenmill.executors.planning.forecast import granted_resources
from tokenmill.executors.references.named_files import named_files
from tokenmill.recipes.role_checks import estimate_pretraining_memory
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.training.planning.host_memory import GPU_PROCESS_BYTES

GPU_RECIPES = [
    name
    for name, path in named_files("configs/recipes").items()
    if re.search(r"gpus: [1-9]", Path(path).read_text())
]


@pytest.fixture(autouse=True)
def away_from_the_cluster(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    AnsweringCluster(monkeypatch).is_here = False


@functools.cache
def list_gpu_gangs(name):
    """Return a recipe and its gangs with GPUs, each with the host memory that a run would request."""
    recipe = recipes.load_recipe(name, need_inputs=False)
    gangs = []
    for job in recipe.jobs:
        if job.layout != "gang" or not job.resources.gpus:
            continue
        if job.kind.role == "pretraining":
            function, cls = load_entry(job.entry)
            config = build(cls, job.config, job.name)
            needed = estimate_pretraining_memory(function, config, build_request(recipe, job))
        else:
            others = {other.name for other in recipe.jobs} - {job.name}
            needed = estimate_jobs(recipe, skipped=others)[job.name].host_bytes[job.name]
        assert needed > GPU_PROCESS_BYTES, (name, job.name)
        resources = replace(job.resources, memory_bytes=max(needed, job.resources.memory_bytes))
        gangs.append(replace(job, resources=resources))
    return recipe, gangs


@pytest.mark.slow
def test_no_shipped_recipe_leaves_a_gpu_idle_on_any_shipped_site():
    assert {"llama-8b", "moe-30b", "smollm3-whole"} <= set(GPU_RECIPES)
    idle = []
    for site in named_files("slurm"):
        executor = make_executor(PlacementOptions(site=site), only_look=True)
        gpus_per_node = executor.site.for_kind(has_gpus=True).gpus_per_node or 8
        for name in GPU_RECIPES:
            recipe, gangs = list_gpu_gangs(name)
            for job in gangs:
                folder = JobFolder(f"/runs/a/jobs/{job.name}-0")
                folder.job = replace(job, resources=granted_resources(job, JobSize(), executor))
                launch = Launch(token="0", folder=folder, num_tasks=job.resources.tasks, recipe=recipe)
                num_nodes = int(re.search(r"#SBATCH --nodes=(\d+)", executor.preview(launch)[0])[1])
                if num_nodes > 1 and num_nodes * gpus_per_node != job.resources.tasks:
                    idle.append(f"{name}, {job.name}: {num_nodes} nodes of {site}")
    assert not idle


def plan(tmp_path, **options):
    tokens = write_tokens(tmp_path / "a.tokens", seed=0)
    heldout = write_tokens(tmp_path / "b.tokens", seed=1)
    overrides = {"inputs.tokens": tokens, "inputs.heldout": heldout, "jobs.train.config.vocab_size": 0}
    return tokenmill.plan("llama-1.2b", "run", overrides, site="nersc", quiet=True, **options)


def test_plan_requests_the_computed_memory_and_lets_ranks_choose_their_cores(tmp_path):
    script = plan(tmp_path).jobs["train"].scripts[0]
    assert "#SBATCH --nodes=2\n" in script
    assert " --cpu-bind=none " in script
    assert "TOKENMILL_SITE_BINDS_CORES" not in script


def test_memory_that_leaves_gpus_idle_is_named_and_slows_the_estimate(tmp_path, capsys, caplog):
    full = plan(tmp_path, tp=4).estimates["train"]
    sparse = plan(tmp_path, tp=4, mem_per_gpu="100G").estimates["train"]
    assert (full["hardware"]["devices_per_node"], sparse["hardware"]["devices_per_node"]) == (4, 2)
    assert sparse["asked"]["step_seconds"] > full["asked"]["step_seconds"]
    assert "holds only 2 with 107 GB of host memory each" in capsys.readouterr().err + caplog.text
