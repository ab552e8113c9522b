"""``RUN@best`` and ``RUN@all``, and the weights of a run that is trained again in the same folder."""

import json
import random
import shutil
import string
import subprocess
from pathlib import Path
from unittest import mock

import pytest
import torch
from resumed_runs import tokenmill as command
from resumed_runs import write_inputs, write_recipe

import tokenmill
from tokenmill.errors import IdentityError, InputError
from tokenmill.executors.references.checkpoint_names import expand_all
from tokenmill.executors.references.run_results import open_result
from tokenmill.inference.resolving import resolve_model
from tokenmill.models.checkpoint import tensor_files
from tokenmill.recipes import load_recipe
from tokenmill.run_folder.history import TrainingHistory, is_superseded, locate_output
from tokenmill.run_folder.reading import read_run

VALIDATED = {"num_steps": 8, "heldout_every_steps": 1, "checkpoint_every_steps": 8}
LORA = {"rank": 2, "modules_to_save": ["embed"]}


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    write_inputs(tmp_path)
    item = {"task": "a", "id": "1", "query": "the", "choices": [" river", " stone"], "gold": 0}
    Path("items.jsonl").write_text(f"{json.dumps(item)}\n")


def train(kind, run_dir="run", **changes):
    return tokenmill.run(write_recipe(Path.cwd(), kind, **changes), run_dir, executor="local", quiet=True)


def overfit(kind, run_dir="run", **changes):
    """Train on a few random answers, so that the held-out loss is lowest well before the last step."""
    generator = random.Random(0)
    answers = ["".join(generator.sample(string.ascii_letters, k=2)) for _ in range(9)]
    rows = [{"prompt": f"say {number}", "completion": answer} for number, answer in enumerate(answers)]
    Path("rows.jsonl").write_text("".join(f"{json.dumps(row)}\n" for row in rows))
    options = VALIDATED | {"learning_rate": 0.05, "schedule": "constant"}
    if kind == "lora":
        options["lora"] = LORA
    return train(kind, run_dir, **options | changes)


def open_weights(name):
    return tensor_files.open_folder(resolve_model(name).url)


def find_lowest_loss(run):
    losses = {row["step"]: row.get("usual_heldout_loss", row.get("heldout_loss")) for row in run.metrics()}
    return min((step for step, loss in losses.items() if loss is not None), key=losses.get)


def locate_in_recipe(recipe, data, name):
    """Return the folder of the last model that a recipe reads if it is given this name."""
    inputs = load_recipe(recipe, [f"inputs.model={name}", f"inputs.{data}"]).inputs
    text = inputs["checkpoints" if recipe == "evaluate" else "model"][-1]
    result = open_result(text)
    return locate_output(*result) if result else text


@pytest.mark.parametrize("has_only_adapter", [False, pytest.param(True, marks=pytest.mark.slow)])
def test_commands_and_recipes_resolve_each_kind_of_name_to_the_same_weights(has_only_adapter):
    options = {"lora": LORA | {"merge": False}} if has_only_adapter else {}
    options |= {"num_steps": 4, "heldout_every_steps": 2, "keep_checkpoints_every_steps": 2}
    command(f"run {write_recipe(Path.cwd(), 'sft', **options)} -o run --stop-at-step 2")
    assert locate_in_recipe("evaluate", "items=items.jsonl", "run") == resolve_model("run").url
    assert open_weights("run").state.step == 2

    command("resume run")
    final = resolve_model("run")
    assert final.is_adapter == has_only_adapter
    final_names = ["run", "run/", "run:train", final.result, final.exact_name, final.url]
    urls = {name: resolve_model(name).url for name in [*final_names, "run@2", "run:train@2", "run@best"]}
    assert {name: locate_in_recipe("sft", "conversations=rows.jsonl", name) for name in urls} == urls
    assert {urls[name] for name in final_names} == {final.url}
    assert open_weights("run@2").state.step == 2


@pytest.mark.parametrize("kind", ["sft", pytest.param("lora", marks=pytest.mark.slow)])
def test_run_at_best_resolves_to_keep_best_result_and_is_included_in_run_at_all(kind):
    best = find_lowest_loss(overfit(kind, keep_best=True, keep_checkpoints_every_steps=8))
    assert best < 8
    assert resolve_model("run@best").url == resolve_model("run").url
    assert expand_all("run@all") == [f"run@{best}", "run@8"]
    assert expand_all("run:train@all") == [f"run:train@{best}", "run:train@8"]
    assert expand_all("run@8") == ["run@8"]
    assert "best validation" in resolve_model(f"run@{best}").origin.description
    assert f"best validation was at step {best}" in command("status run --checkpoints")
    assert "one model is needed" in command("generate run@all the", code=1)
    if kind == "lora":
        assert resolve_model("run@best", port="adapter").url == resolve_model("run", port="adapter").url


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["sft", "lora", "pretraining"])
def test_run_at_best_without_keep_best_requires_a_kept_checkpoint_of_that_step(kind):
    start = train if kind == "pretraining" else overfit
    options = VALIDATED | {"checkpoint_every_steps": 1, "keep_checkpoints_every_steps": 1}
    best = find_lowest_loss(start(kind, **options))
    command("gc run")
    assert open_weights("run@best").state.step == best
    assert expand_all("run@all") == [f"run@{step}" for step in range(1, 9)]
    if kind != "pretraining":
        overfit(kind, "sparse")
        with pytest.raises(InputError, match=rf"(?s)best validation at step {best}.*--keep-best"):
            resolve_model("sparse@best")


@pytest.mark.slow
def test_all_selector_lists_lora_checkpoints_and_the_unmerged_best_adapter():
    options = {"checkpoint_every_steps": 7, "lora": LORA | {"merge": False}}
    best = find_lowest_loss(overfit("lora", **options, keep_best=True))
    names = expand_all("run@all")
    assert names == [f"run@{step}" for step in sorted({best, 7, 8})]
    assert resolve_model("run@best").is_adapter
    command(f"evaluate {' '.join(names)} --tasks items.jsonl")


@pytest.mark.slow
def test_run_with_unmerged_adapter_resolves_to_that_adapter_on_its_base_model():
    run = train("lora", lora=LORA | {"merge": False})
    adapter = resolve_model("run", port="adapter")
    for name in ("run", "run:train"):
        model = resolve_model(name)
        assert (model.url, model.is_adapter, model.origin.warning) == (adapter.url, True, "")
    assert "no checkpoint from the job" in command("generate run:train.checkpoint the", code=1)
    score = tokenmill.load_model(adapter.url, quiet=True).score("the river")
    assert tokenmill.load_model(run, quiet=True).score("the river") == score
    command("export run whole")
    assert tokenmill.load_model("whole", quiet=True).score("the river") == pytest.approx(score, abs=0.05)
    assert "warning: run" not in command("evaluate run --tasks items.jsonl")
    for name in ("run", "run:train", "run:train.adapter"):
        recipe = load_recipe("sft", [f"inputs.model={name}", "inputs.conversations=rows.jsonl"])
        assert recipe.inputs["model"] == (adapter.url,)


@pytest.mark.slow
def test_run_at_best_as_recipe_input_stays_pinned_to_the_step_it_first_resolved_to(caplog):
    best = find_lowest_loss(overfit("sft", checkpoint_every_steps=1, keep_checkpoints_every_steps=1))
    recipe = write_recipe(Path.cwd(), "sft", num_steps=1)

    def start_from(name):
        command(f"run {recipe} -o later --model {name}")
        return read_run("later")["recipe"]["inputs"]["model"]

    assert start_from("run@8") == [resolve_model("run@8").url]
    first_best = [resolve_model(f"run@{best}").url]
    assert start_from("run@best") == start_from("run@best") == first_best
    assert "which this run started with" not in caplog.text
    with mock.patch.object(TrainingHistory, "best_step", 8):
        assert "no longer means" in command(f"run {recipe} -o later --model run@best", code=1)
        assert start_from("run@best --keep-old-inputs") == first_best
    assert "which this run started with" in caplog.text


@pytest.mark.slow
def test_run_at_best_may_resolve_to_a_step_before_the_branch_point():
    best = find_lowest_loss(overfit("sft", keep_best=True))
    command("resume run --from-step 8 --set train.num_steps=9")
    assert resolve_model("run@best").url == resolve_model("run").url
    assert f"run@{best}" in expand_all("run@all")


def test_branch_fails_if_the_weights_of_its_best_step_are_gone():
    best = find_lowest_loss(overfit("sft"))
    longer = "resume run --set train.num_steps=9 --set train.keep_best=true"
    assert f"no later step is better than step {best}" in command(longer, code=1)
    command("resume run --set jobs.train.config.keep_best=false")
    assert open_weights("run").state.step == 9


def test_model_and_run_objects_keep_their_weights_after_the_run_is_retrained():
    first = train("sft")
    model = tokenmill.load_model(first, quiet=True)
    url = resolve_model("run").url
    metrics = first.metrics()
    assert model.stored_place() == first.stored_place() == first.path
    assert not is_superseded(url)

    second = train("sft", seed=1, learning_rate=1e-6)
    assert is_superseded(url)
    assert first.metrics() == metrics != second.metrics() == tokenmill.open_run("run").metrics()
    assert {Path(path).parent for path in first.outputs("train", "checkpoint")} == {Path(url)}
    [listed] = json.loads(command("status run --json"))["superseded"]
    assert "learning_rate" in listed["differs_in"]
    for name in (model.stored_place(), first.stored_place(), listed["name"], f"{listed['name']}@6"):
        assert resolve_model(name).url == url
    assert tokenmill.load_model(first, quiet=True).score("the river") == model.score("the river")

    command("gc run --superseded")
    for deleted in (model, first):
        with pytest.raises(IdentityError):
            tokenmill.evaluate(deleted, tasks="items.jsonl", executor="local", quiet=True)


@pytest.mark.slow
def test_evaluate_export_and_run_accept_a_superseded_training_job_as_model():
    first = train("lora")
    weights = open_weights("run").tensors()
    train("lora", seed=1, learning_rate=1e-6)
    name = first.stored_place()
    assert "superseded" in command(f"evaluate {name} {name}@4 run --tasks items.jsonl")
    command(f"export {name} whole")
    command(f"export {name} adapter --format adapter")
    command(f"run evaluate --model {name} --items items.jsonl -o scores")
    recipe = write_recipe(Path.cwd(), "lora")
    tokenmill.run(
        recipe, "later", {"train.learning_rate": 1e-30}, model=first, tokenizer=first, executor="local"
    )
    torch.testing.assert_close(open_weights("later").tensors(), weights)
    command(f"run {recipe} -o again --resume-from-checkpoint {name}@4")
    torch.testing.assert_close(open_weights("again").tensors(), weights)


@pytest.mark.slow
def test_model_loaded_from_unfinished_run_stays_pinned_to_its_step():
    recipe = write_recipe(Path.cwd(), "lora")
    command(f"run {recipe} -o run --stop-at-step 2")
    model = tokenmill.load_model("run", quiet=True)
    assert model.stored_place().endswith("@2")
    command("resume run")
    assert open_weights(model.stored_place()).state.step == 2


@pytest.mark.slow
def test_queued_evaluation_never_scores_weights_replaced_after_submission(fake_slurm):
    train("sft")
    command("export run folder")
    url = resolve_model("run").url
    Path("site.yaml").write_text("poll_seconds: 0.1\nsettle_seconds: 0.1\n")
    fake_slurm.configure(max_running=1)
    Path("blocker.sh").write_text("#!/bin/sh\nwhile [ ! -e released ]; do sleep 0.1; done\n")
    subprocess.run(["sbatch", "blocker.sh"], check=True)
    placement = "--executor slurm --site site.yaml --detach"
    for model in ("run", "folder"):
        command(f"evaluate {model} --tasks items.jsonl --shards 1 -o {model}-scores {placement}")
    train("sft", seed=1, learning_rate=1e-6)
    shutil.rmtree("folder")
    command("export run folder")
    Path("released").touch()
    assert "replaced after the job was submitted" in wait_for("folder-scores")
    wait_for("run-scores")
    assert tokenmill.open_run("run-scores").state == "complete"
    plans = "".join(path.read_text() for path in Path("run-scores").glob("jobs/*/plan.jsonl"))
    assert url in plans
    assert resolve_model("run").url not in plans


def wait_for(run):
    command(f"status {run} --watch")
    return command(f"explain {run}", code=None)


@pytest.mark.slow
def test_adapter_is_evaluated_with_the_column_mapping_it_was_trained_with():
    Path("pets.csv").write_text("text,label\n" + "".join(f"pet {n},{n % 2}\n" for n in range(12)))
    recipe = Path(write_recipe(Path.cwd(), "lora", num_steps=1, lora={"rank": 2, "merge": False}))
    columns = "'examples.columns={prompt: text, completion: label}'"
    command(f"run {recipe} -o run --set inputs.rows=pets.csv --set {columns}")
    scores = tokenmill.evaluate("run", tasks="pets.csv", max_new_tokens=1, executor="local", quiet=True)
    assert [item["answer"] for item in scores.items()] == ["0", "1"] * 6
