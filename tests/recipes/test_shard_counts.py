"""A job gets no more shards than it has work, and a local job that runs a model gets the free cores."""

import json
from dataclasses import replace
from pathlib import Path

import pytest
import yaml
from tools.lib.alignment_jobs import ROWS, run_job, run_task, task_of, write_model, write_rows

from tokenmill import recipes
from tokenmill.alignment.session import Session
from tokenmill.api.saved_command import describe_command
from tokenmill.api.threads import choose_threads, sets_threads
from tokenmill.backends.local import LocalExecutor
from tokenmill.config import yaml_values
from tokenmill.evaluation.harness.folder import MANIFEST, VERSION
from tokenmill.executors.control.driver import run_recipe
from tokenmill.run_folder.graph import lay_out
from tokenmill.run_folder.jobs.job import Sharding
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
    ("overrides", "num_shards"),
    [
        ([], [24, 9]),
        (["jobs.design.config.num_runs=6", "jobs.fit.config.num_seeds=2"], [6, 6]),
        (["jobs.design.config.num_runs=50", "jobs.fit.config.num_seeds=4"], [24, 9]),
    ],
)
def test_mixture_gets_at_most_one_shard_per_training_run(overrides, num_shards):
    recipe = recipes.load_recipe("mixture", overrides, need_inputs=False)
    assert [len(make_plan(find_job(recipe, name), {})) for name in ("swarm", "check")] == num_shards


@pytest.mark.parametrize(
    ("task_sizes", "max_items", "num_shards"), [([2, 1], 0, 3), ([50, 1], 4, 5), ([50], 0, 8)]
)
def test_lm_eval_gets_at_most_one_shard_per_item(tmp_path, task_sizes, max_items, num_shards):
    tasks = {f"task{index}": {"num_items": size} for index, size in enumerate(task_sizes)}
    (tmp_path / MANIFEST).write_text(json.dumps({"version": VERSION, "tasks": tasks}))
    overrides = [f"inputs.requests={tmp_path}", f"jobs.answers.config.max_items={max_items}"]
    recipe = recipes.load_recipe("lm-eval", overrides, need_inputs=False)
    assert len(make_plan(find_job(recipe, "answers"), {})) == num_shards


@pytest.mark.not_quick
def test_reference_shard_without_examples_loads_no_model(tmp_path, monkeypatch):
    inputs = write_model(tmp_path)
    config = {"kind": "preferences", "chat_template": "plain", "heldout_share": 0.0}
    rows = write_rows(tmp_path / "rows.jsonl", ROWS[:2])
    inputs |= run_job("prepare", config, tmp_path / "examples", rows=rows, **inputs)
    whole = task_of(tmp_path / "reference", inputs)
    whole.job = replace(whole.job, sharding=Sharding(mode="count", count=4))

    def count_written(index):
        task = replace(whole, shard=replace(whole.shard, index=index), num_shards=4, outputs=[])
        pieces = run_task("reference", {}, task)["examples"]
        return [len(Path(piece.url).read_text().splitlines()[1:]) for piece in pieces]

    assert count_written(1) == [1, 0]
    monkeypatch.delattr(Session, "model")
    assert count_written(2) == [0, 0]


@pytest.mark.not_quick
def test_shipped_recipes_fix_a_shard_count_only_for_known_jobs():
    """A new job with a fixed count should count its items, or load no model in an empty shard."""
    found = set()
    for path in (Path(__file__).parents[2] / "configs" / "recipes").glob("*.yaml"):
        jobs = yaml_values.load_yaml(str(path)).mapping.get("jobs", {})
        found |= {job["entry"] for job in jobs.values() if job.get("sharding", {}).get("count", 1) != 1}
    assert found == {
        "tokenmill.alignment.preferences.reference.run",
        "tokenmill.evaluation.harness.jobs.run_answers",
        "tokenmill.training.mixing.swarm.run",
        "tokenmill.training.scaling.ladder.run",
        # These have two shards, so that only a single item would leave one empty.
        "tokenmill.alignment.preferences.pairs.run",
        "tokenmill.evaluation.runner.run",
    }


@pytest.mark.not_quick
@pytest.mark.parametrize(("first_limit", "later_limit"), [(2, 8), (8, 2)])
def test_budget_obeys_omp_num_threads_until_its_run_begins(tmp_path, monkeypatch, first_limit, later_limit):
    monkeypatch.setattr("tokenmill.base.system.count_cores", lambda: 8)
    monkeypatch.setattr("tokenmill.base.system.read_core_quota", lambda: 0)
    values = yaml_values.load_yaml(recipes.find_recipe("chat-model"))

    def load(limit, *overrides, begun_run=""):
        monkeypatch.setenv("OMP_NUM_THREADS", str(limit))
        return recipes.recipe_of_values(values, overrides, need_inputs=False, begun_run=begun_run)

    first = load(first_limit)
    assert {find_job(first, name).config["num_threads"] for name in ("size", "sft", "dpo")} == {first_limit}
    assert load(later_limit, f"budget.cpus={first_limit}").jobs == first.jobs
    run_dir = str(tmp_path / "run")
    run_recipe(replace(first, jobs=(), inputs={}), run_dir, LocalExecutor())
    assert load(later_limit, begun_run=run_dir).jobs == first.jobs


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
