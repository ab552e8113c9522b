"""A job gets no more shards than it has work, and a local job that runs a model gets the free cores."""

import json
from dataclasses import replace

import pytest
import yaml
from tools.lib.alignment_jobs import write_model

from tokenmill import recipes
from tokenmill.api.saved_command import describe_command
from tokenmill.api.threads import choose_threads, sets_threads
from tokenmill.run_folder.graph import lay_out
from tokenmill.run_folder.jobs.plan import make_plan


@pytest.fixture
def write_evaluation(tmp_path):
    write_model(tmp_path)

    def write(num_documents):
        lines = (json.dumps({"text": f"document {number}"}) + "\n" for number in range(num_documents))
        (tmp_path / "texts.jsonl").write_text("".join(lines))
        inputs = {"model": str(tmp_path / "model"), "tokenizer": str(tmp_path / "tokenizer.json")}
        models = {"own": {"checkpoint": "model", "tokenizer": "tokenizer"}}
        section = {"tasks": [str(tmp_path / "texts.jsonl")], "models": models}
        path = tmp_path / "recipe.yaml"
        path.write_text(yaml.safe_dump({"name": "own", "inputs": inputs, "benchmarks": section, "jobs": {}}))
        return str(path)

    return write


def find_job(recipe, name):
    return next(job for job in recipe.jobs if job.name == name)


@pytest.mark.parametrize(("num_documents", "num_shards"), [(1, 1), (3, 3), (20, 8)])
def test_perplexity_gets_at_most_one_shard_per_document(write_evaluation, num_documents, num_shards):
    recipe = recipes.load_recipe(write_evaluation(num_documents))
    assert len(make_plan(find_job(recipe, "evaluate-own"), {})) == num_shards
    # A stored run that has planned all eight shards keeps its folder.
    earlier = replace(recipe, jobs=tuple(replace(job, workload=None) for job in recipe.jobs))
    identities = {lay_out(variant, "/run")["evaluate-own"].identity for variant in (recipe, earlier)}
    assert len(identities) == 1


def test_scaling_ladder_gets_at_most_one_shard_per_training_run():
    overrides = ["jobs.ladder.config.flops=[2.5e11, 5e11, 1e12]", "jobs.ladder.config.vary=[]"]
    recipe = recipes.load_recipe("scaling-ladder", overrides, need_inputs=False)
    assert len(make_plan(find_job(recipe, "ladder"), {})) == 3


@pytest.mark.parametrize(
    ("overrides", "threads"),
    [([], 8), (["benchmarks.shards=2"], 4), (["benchmarks.engine={num_threads: 1}"], 0)],
)
def test_evaluation_divides_the_cores_among_its_tasks(write_evaluation, tmp_path, overrides, threads):
    path = write_evaluation(1)
    recipe = recipes.load_recipe(path, overrides)
    chosen = choose_threads(recipe, str(tmp_path / "run"), describe_command(path, overrides), 8)
    assert {job.name: job.resources.threads for job in chosen.jobs if job.resources.threads} == (
        {"evaluate-own": threads} if threads else {}
    )
    assert sets_threads(overrides) == (threads == 0)


@pytest.mark.parametrize(("options", "threads"), [("{}", 4), ("{num_threads: 1}", 0)])
def test_pretraining_gets_the_cores_unless_it_sets_its_threads(tmp_path, options, threads):
    path = tmp_path / "recipe.yaml"
    path.write_text(
        "name: own\ninputs: {tokens: null}\njobs:\n  train:\n    entry: tokenmill.training.trainer.run\n"
        "    layout: gang\n    inputs: {tokens: tokens}\n    resources: {tasks: 2}\n"
        f"    config: {options}\n"
    )
    recipe = recipes.load_recipe(str(path), need_inputs=False)
    chosen = choose_threads(recipe, str(tmp_path / "run"), describe_command(str(path), []), 8)
    assert find_job(chosen, "train").resources.threads == threads
